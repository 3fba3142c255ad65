"""Audits of a plan on two small tasks, with simulated ranks: classes of handwritten digits, and the next word of a text."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cache, cached_property
from typing import Any

import torch
from torch import Tensor, nn
from torch.func import functional_call
from torch.nn.functional import cross_entropy

from lightning_dopt._utils.random import key
from lightning_dopt.engine.simulate import Simulation
from lightning_dopt.errors import RefusalError
from lightning_dopt.plan import Plan
from lightning_dopt.privacy.audit.finding import Finding, audit
from lightning_dopt.privacy.audit.neighbor import Neighbor
from lightning_dopt.privacy.audit.samples import Prior

LR = 0.05
VOCABULARY = 1000
WINDOW = 8
"""Words in front of the one to predict."""
_KNOWN = 1000
"""Samples that an attacker knows, and no rank trains on."""
_PATIENCE = 2000
"""Steps in which two messages must have been sent."""


@dataclass(eq=False)
class Task:
    """Samples with their classes, and a model."""

    inputs: Tensor
    labels: Tensor
    model: Callable[[], nn.Module]

    def batch(self, size: int, *seed: int) -> tuple[Tensor, Tensor]:
        """Random samples for training."""
        generator = torch.Generator().manual_seed(key(*seed))
        chosen = torch.randint(_KNOWN, len(self.inputs), (size,), generator=generator)
        return self.inputs[chosen], self.labels[chosen]

    @cached_property
    def prior(self) -> Prior:
        """What an attacker knows."""
        prior = Prior()
        prior.add((self.inputs[:_KNOWN], self.labels[:_KNOWN]))
        return prior


@cache
def digits() -> Task:
    """Scikit-learn's 1,797 handwritten digits of 8 x 8 pixels, and a network with two convolutions (10 thousand parameters).

    Raises:
        ImportError: scikit-learn is not installed.
    """
    try:
        from sklearn.datasets import load_digits
    except ImportError:
        raise ImportError("the audit on images needs scikit-learn: pip install scikit-learn") from None
    data = load_digits()
    images = torch.from_numpy(data.images).float()[:, None] / 16
    return Task(images, torch.from_numpy(data.target).long(), _convolutions)


def _convolutions() -> nn.Module:
    first, second = nn.Conv2d(1, 16, 3, padding=1), nn.Conv2d(16, 32, 3, stride=2, padding=1)
    return nn.Sequential(first, nn.ReLU(), second, nn.ReLU(), nn.Flatten(), nn.Linear(512, 10))


@cache
def words() -> Task:
    """Windows of eight words from the help texts of Python, and a network that predicts the next one (64 thousand parameters)."""
    from pydoc_data.topics import topics

    text = re.findall(r"[a-z]+", " ".join(topics.values()).lower())
    known = {word: k for k, (word, _) in enumerate(Counter(text).most_common(VOCABULARY - 1), start=1)}
    windows = torch.tensor([known.get(word, 0) for word in text]).unfold(0, WINDOW + 1, WINDOW + 1)
    windows = windows[torch.randperm(len(windows), generator=torch.Generator().manual_seed(0))]
    return Task(windows[:, :-1].contiguous(), windows[:, -1].contiguous(), _next_word)


def _next_word() -> nn.Module:
    return nn.Sequential(
        nn.Embedding(VOCABULARY, 32), nn.Flatten(), nn.Linear(32 * WINDOW, 32), nn.ReLU(), nn.Linear(32, VOCABULARY)
    )


def audited(
    plan: Plan, task: Task, batch_size: int, messages: int = 1, warmup: int = 3, **options: Any
) -> list[Finding]:
    """Train two simulated ranks with SGD, and audit messages of the first.

    Args:
        plan: The plan.
        task: Data and model.
        batch_size: Samples per step and rank.
        messages: Number of messages to audit.
        warmup: Messages to send before, so that error memories are not empty.
        options: Further arguments of :func:`audit`.

    Raises:
        ValueError: the plan sends less than two messages in 2000 steps.
    """
    with torch.random.fork_rng():
        torch.manual_seed(0)
        model, copy = task.model(), task.model()

    def backward(rank: int, parameters: Mapping[str, Tensor], step: int) -> None:
        batch = task.batch(batch_size, rank, step)
        if rank == 0:
            neighbor.trains_on(batch)
        cross_entropy(functional_call(model, dict(parameters), (batch[0],)), batch[1]).backward()  # type: ignore[no-untyped-call]

    run = Simulation(plan, 2, lambda _: dict(model.named_parameters()), backward, lambda p: torch.optim.SGD(p, LR))
    neighbor = Neighbor(run.engines[0])
    found: list[Finding] = []
    last = 0
    while len(found) < messages:
        if run.engines[0].step > last + _PATIENCE:
            raise RefusalError(f"this plan sends less than two messages in {_PATIENCE} steps; use shorter rounds")
        neighbor.attach()
        run.run(1)
        view = neighbor.received()
        if view is None:
            continue
        last = run.engines[0].step
        warmup -= 1
        if warmup < 0:
            with torch.random.fork_rng():
                found.append(audit(copy, lambda b: cross_entropy(copy(b[0]), b[1]), view, task.prior, **options))
    return found
