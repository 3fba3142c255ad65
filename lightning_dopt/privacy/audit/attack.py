"""Attacks: reconstruct the inputs of a rank from one of its messages, by matching gradients."""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor, nn

from lightning_dopt.errors import RefusalError
from lightning_dopt.privacy.audit.generator import GenerativePrior
from lightning_dopt.privacy.audit.neighbor import View
from lightning_dopt.privacy.audit.samples import inputs, with_inputs

PULLS = (0.0, 0.01, 0.1)
"""How strongly reconstructions are pulled to the prior: not at all for exact messages, more for noisy ones."""


class Target:
    """A copy of the model, with which an attacker computes gradients of guesses.

    Args:
        module: The copy.
        loss: Returns the loss of a batch, computed with the copy.
        view: The message to match.
    """

    def __init__(self, module: nn.Module, loss: Callable[[Any], Tensor], view: View) -> None:
        self.module, self.loss, self.start, self.sparse = module, loss, view.start, view.sparse
        self.own = dict(module.named_parameters())
        self.update = {name: t.to(self.own[name]) for name, t in view.update.items()}
        self.norm = math.sqrt(sum(float(t.double().square().sum()) for t in self.update.values()))
        self.move(0.0)

    @torch.no_grad()
    def move(self, share: float) -> None:
        """Set the copy to ``start - share * update``: 0 is before the first local step, 1 after the last."""
        for name, value in self.start.items():
            self.own[name].copy_(value)
        for name, value in self.update.items() if share else ():
            self.own[name].sub_(value, alpha=share)

    @property
    def parameters(self) -> list[Tensor]:
        """Those that the message tells of."""
        return [self.own[name] for name in self.update]

    def gradients(self, batch: Any, graph: bool = False) -> list[Tensor]:
        """Gradients of the loss of a batch by :attr:`parameters`."""
        torch.manual_seed(0)  # the same random choices of the model each time
        found = torch.autograd.grad(self.loss(batch), self.parameters, create_graph=graph, allow_unused=True)
        return [torch.zeros_like(p) if g is None else g for g, p in zip(found, self.parameters, strict=True)]

    def distance(self, batch: Any) -> Tensor:
        """One minus the cosine between the message and the gradients of a batch, ``|g / |g| - u / |u||^2 / 2``.

        In a sparse message, only the elements that were sent count.
        """
        found, updates = self.gradients(batch, graph=True), list(self.update.values())
        if self.sparse:
            found = [g * (u != 0) for g, u in zip(found, updates, strict=True)]
        norm = (torch.stack([g.square().sum() for g in found]).sum() + 1e-30).sqrt()
        parts = [(g / norm - u / self.norm).square().sum() for g, u in zip(found, updates, strict=True)]
        return 0.5 * torch.stack(parts).sum()


def reconstruct(
    target: Target,
    batch: Any,
    guess: Tensor,
    surrogate: bool = False,
    pull: float = 0.0,
    tv: float = 0.0,
    iterations: int = 100,
    on_iteration: Callable[[], None] = lambda: None,
    *,
    generator: GenerativePrior | None = None,
) -> Tensor:
    """Find inputs with gradients like the message.

    Minimizes the cosine distance with L-BFGS, from a guess on. Everything else in the batch, such as labels, is taken as known.

    Args:
        target: The model and the message.
        batch: The batch with the unknown inputs; they are not looked at.
        guess: The first inputs, shape (samples, ...).
        surrogate: Compute gradients at the best point between the first and the last local step, which is learned, too.
        pull: Weight of the mean squared distance to the guess.
        tv: Weight of the total variation over the last two dimensions, for images.
        iterations: Steps of L-BFGS.
        on_iteration: Called after each evaluation.
        generator: Search among its outputs instead of all inputs, with ``iterations`` steps of Adam for each of its layers.

    Returns:
        The inputs, shaped like ``guess``.

    Source: Zhu et al., "Deep Leakage from Gradients", arXiv 1906.08935; cosine distance and total variation: Geiping et al.,
    "Inverting Gradients", arXiv 2003.14053; surrogate model: Zhu, Yao, Blaschko, "Surrogate Model Extension", arXiv 2306.00127.
    """
    if not target.norm:
        return guess.clone()
    place = guess.new_zeros((), requires_grad=True)  # of the surrogate, before the sigmoid
    others = [place] if surrogate else []

    def evaluate(x: Tensor) -> Tensor:
        share = float(place.detach().sigmoid())
        if surrogate:
            target.move(share)
        loss = target.distance(with_inputs(batch, x)) + pull * (x - guess).square().mean() + tv * variation(x)
        wanted = [x, *target.parameters] if surrogate else [x]
        x.grad, *found = torch.autograd.grad(loss, wanted, allow_unused=True)
        if surrogate:
            slopes = [(g * u).sum() for g, u in zip(found, target.update.values(), strict=True) if g is not None]
            place.grad = -torch.stack(slopes).sum().to(place) * share * (1.0 - share)
        on_iteration()
        return loss.detach()

    if generator is not None:
        x = generator.search(evaluate, guess, iterations, others)
    else:
        x = guess.detach().clone().requires_grad_()
        optimizer = torch.optim.LBFGS(
            [x, *others], max_iter=iterations, history_size=20, line_search_fn="strong_wolfe",
            tolerance_grad=1e-12, tolerance_change=1e-14,
        )  # fmt: skip
        optimizer.step(lambda: evaluate(x))  # type: ignore[no-untyped-call]
    target.move(0.0)
    return x.detach() if x.isfinite().all() else guess.clone()


def variation(images: Tensor) -> Tensor:
    """Mean absolute difference of neighboring pixels; 0 for inputs with fewer than two dimensions per sample."""
    if images.dim() < 3:
        return images.new_zeros(())
    return images.diff(dim=-1).abs().mean() + images.diff(dim=-2).abs().mean()


def revealed_tokens(target: Target, batch: Any, frequencies: Callable[[int], Tensor]) -> tuple[Tensor, Tensor, Tensor]:
    """Guess which tokens a rank has trained on: those with the largest change of their embedding.

    Args:
        target: The model and the message.
        batch: The batch; only the number of its different tokens is looked at.
        frequencies: Returns the share of each token in other data.

    Returns:
        The tokens in the batch, those guessed from the message, and as many guessed from frequencies alone.

    Raises:
        ValueError: the model looks up none of the tokens in an ``nn.Embedding``, or the message does not tell of it.
    """
    tokens = inputs(batch).long().unique()  # type: ignore[no-untyped-call]
    rows = target.update[_embedding(target, batch, tokens)].double().norm(dim=1).cpu()
    common = frequencies(len(rows))
    order = rows + 1e-9 * max(float(rows.max()), 1e-30) * common  # of equal rows the more frequent tokens
    return tokens.cpu(), order.topk(len(tokens)).indices, common.topk(len(tokens)).indices


def _embedding(target: Target, batch: Any, tokens: Tensor) -> str:
    """The name of the first embedding that the loss looks tokens up in, not positions."""
    looked_up: list[tuple[nn.Module, Tensor]] = []
    with ExitStack() as hooks, torch.no_grad():
        for layer in (m for m in target.module.modules() if isinstance(m, nn.Embedding)):
            hooks.enter_context(layer.register_forward_hook(lambda m, args, _: looked_up.append((m, args[0]))))
        target.loss(batch)
    for used, indices in looked_up:
        names = [name for name in target.update if target.own[name] is used.weight]
        if names and torch.isin(indices, tokens).all():
            return names[0]
    raise RefusalError(
        "the audit of tokens needs an nn.Embedding that is trained and sent, and that looks up the first tensor"
    )
