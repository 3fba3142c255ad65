"""Audits one message: how well an attack does, next to a guess without any message."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Literal

import torch
from torch import Tensor, nn

from lightning_dopt.errors import RefusalError
from lightning_dopt.privacy.audit.attack import PULLS, Target, reconstruct, revealed_tokens
from lightning_dopt.privacy.audit.generator import GenerativePrior
from lightning_dopt.privacy.audit.influence import inversion_influence
from lightning_dopt.privacy.audit.neighbor import View
from lightning_dopt.privacy.audit.samples import Prior, first, inputs, joined, psnr

Attack = Literal["auto", "dlg", "sme", "score"]


@dataclass(frozen=True)
class Finding:
    """What a message reveals."""

    quality: float
    """For images and other numbers: the peak signal-to-noise ratio (PSNR) of the reconstruction, in dB. For text: the share of the
    batch's different tokens that are found."""
    baseline: float
    """The same for a guess without messages."""
    tokens: bool
    """Whether the inputs are tokens."""
    originals: Tensor
    guesses: Tensor
    """Those without messages."""
    reconstructions: Tensor

    @property
    def advantage(self) -> float:
        """What the message adds to the guess."""
        return self.quality - self.baseline


def audit(
    module: nn.Module,
    loss: Callable[[Any], Tensor],
    view: View,
    prior: Prior,
    attack: Attack = "auto",
    samples: int = 32,
    tv: float = 0.0,
    iterations: int = 100,
    on_iteration: Callable[[], None] = lambda: None,
    *,
    generator: GenerativePrior | None = None,
) -> Finding:
    """Attack one message, and rate the result by the data that it was computed from.

    The attack is as strong as it can be made: it knows the labels, begins from the mean input of each class, and of several
    reconstructions that trust the message more or less the best one counts, which a real attacker cannot tell. So the guess
    without messages is a lower bound.

    Args:
        module: A copy of the model, which is changed.
        loss: Returns the loss of a batch, computed with the copy.
        view: The message.
        prior: What is known about the data without it.
        attack: ``"dlg"`` matches gradients, ``"sme"`` those of a surrogate model on the way of several local steps; ``"auto"``
            chooses. ``"score"`` predicts the error instead of reconstructing. Tokens are found by their embeddings with each.
        samples: Number of samples to reconstruct, at most.
        tv: See :func:`reconstruct`.
        iterations: See :func:`reconstruct`.
        on_iteration: See :func:`reconstruct`.
        generator: Reconstruct with and without it; see :func:`reconstruct`.

    Raises:
        ValueError: batches without inputs, tokens without an embedding, or a generator without a reconstruction.
    """
    batch = joined(view.batches)
    if generator is not None and (attack == "score" or not inputs(batch).is_floating_point()):
        raise RefusalError("audit(generator=...): needs inputs in floating point, and another attack than 'score'")
    target = Target(module, loss, view)
    if not inputs(batch).is_floating_point():
        truth, found, common = revealed_tokens(target, batch, prior.frequencies)
        shares = [float(torch.isin(truth, guess).double().mean()) for guess in (found, common)]
        return Finding(shares[0], shares[1], True, truth, common, found)
    batch = first(batch, samples)
    originals, guess = inputs(batch), prior.guess(batch)
    baseline = psnr(originals, guess)
    if attack == "score":
        error = inversion_influence(target, batch)
        near = originals + error if error.isfinite().all() else guess
        tried = [near]
    else:
        surrogate = attack == "sme" or (attack == "auto" and view.local and len(view.batches) > 1)
        tried = [
            reconstruct(
                target, batch, guess, surrogate, pull / prior.variance, tv, iterations, on_iteration, generator=each
            )
            for each in ([None] if generator is None else [None, generator])
            for pull in PULLS
        ]
    best = max([guess, *tried], key=lambda images: psnr(originals, images))
    return Finding(psnr(originals, best), baseline, False, originals, guess, best)
