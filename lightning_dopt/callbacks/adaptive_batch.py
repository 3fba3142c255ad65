"""AdaptiveBatch: accumulate gradients over more batches when their noise dominates."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_dopt._utils.checks import check_float, check_int
from lightning_dopt._utils.random import key
from lightning_dopt.callbacks.run_state import engine_of
from lightning_dopt.engine import Engine
from lightning_dopt.engine.distance import gathered_sketches
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import Callback, LightningModule, Trainer
from lightning_dopt.strategies.link import require_fixed_ranks

_SEED = 0x5EED
_TINY = 1e-12


class AdaptiveBatch(Callback):
    """Increases ``accumulate_grad_batches`` when the norm test requires a larger batch; never decreases it.

    .. code-block:: python

        Trainer(strategy="adloco", callbacks=[AdaptiveBatch(largest=16)])

    At each step with communication, ranks compare their gradients ``g_m`` by sketches of 256
    numbers each. With ``M`` ranks at a batch of ``b`` each, ``b <- max(b, b sum_m |g_m - g|^2 / ((M - 1) M eta^2 |g|^2))``, so that
    the noise of the mean gradient ``g`` stays below ``eta`` times its norm. If only groups of ranks share a model, the largest
    batch of all groups is used. All ranks use the same number. It changes only where a window of accumulated batches ends, so
    the plan's rounds keep their number of optimizer steps.

    The smallest batch is that of the loader, which should fill the memory; increasing the loader's own batch first
    is not implemented. Learning rates do not change. Logs ``batch/accumulate`` and ``batch/requested``, in batches of the loader.

    Args:
        eta: Tolerated noise, relative to the mean gradient, above 0.
        largest: Largest number of batches to accumulate.
        threshold: Accumulate only if more than this many batches are requested; the authors' code uses 2.

    Raises:
        ValueError: an option out of range; when training starts, another strategy than :class:`ReplicaStrategy`, a plan that
            averages gradients (so that their noise cannot be measured), manual optimization, two passes per step, or unequal paces.

    Source: "AdLoCo", arXiv 2508.18182, its adaptive batches and switch mode; merging is ``plans.adloco``.
    """

    needs_single_ranks = True
    """Keeps a strategy from joining the ranks of a machine by itself, which would average their gradients."""

    def __init__(self, eta: float = 0.8, largest: int = 64, threshold: float = 1.0) -> None:
        self.eta = check_float("AdaptiveBatch", "eta", eta, 0.0, open_low=True, open_high=True)
        self.largest = check_int("AdaptiveBatch", "largest", largest, 1)
        self.threshold = check_float("AdaptiveBatch", "threshold", threshold, 1.0)
        self.requested = 1.0
        self._first = 1
        self._now: int | None = None

    @property
    def accumulate(self) -> int:
        """Batches per optimizer step, according to the tests so far."""
        asked = math.ceil(self.requested) if self.requested > self.threshold else 1
        return max(self._first, min(self.largest, asked))

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Refuse a hosted run before this machine joins it."""
        if stage == "fit":
            require_fixed_ranks("AdaptiveBatch", trainer, "compares the gradients of all replicas at one step")

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Refuse unsupported options; continue from a checkpoint."""
        engine = engine_of(trainer, "AdaptiveBatch")
        if not pl_module.automatic_optimization:
            raise RefusalError("AdaptiveBatch: accumulates gradients, which needs automatic optimization")
        if any(sync.what.slot == "gradients" for sync in engine.plan):
            raise RefusalError(
                "AdaptiveBatch: the plan averages gradients, so their noise cannot be measured; use local updates"
            )
        if engine.passes > 1:
            raise RefusalError(
                "AdaptiveBatch: a correction of the plan takes two passes on one batch, which does not work with accumulation"
            )
        pace = getattr(trainer.strategy, "pace", None)
        if pace is not None:
            raise RefusalError(f"ReplicaStrategy(pace={pace!r}): AdaptiveBatch needs every rank at every step")
        if self._now is None:
            self._first = self._now = trainer.accumulate_grad_batches
            self.requested = max(self.requested, float(self._first))
        trainer.accumulate_grad_batches = self._now

    def on_before_optimizer_step(self, trainer: Trainer, pl_module: LightningModule, optimizer: Optimizer) -> None:
        """Run the norm test at steps with communication."""
        engine = engine_of(trainer)
        taken = trainer.accumulate_grad_batches
        whole = trainer.fit_loop.epoch_loop.batch_progress.current.ready % taken == 0  # the last window may be short
        if not whole or not engine.communicates():
            return
        rows = engine.run(
            gathered_sketches(_gradients(engine), engine.world, key(_SEED, engine.step), "adaptive batch")
        )
        self.requested = max(self.requested, taken * largest_ratio(rows, _groups(engine), self.eta))
        pl_module.log_dict({"batch/requested": self.requested, "batch/accumulate": float(self.accumulate)})

    def on_train_batch_end(self, trainer: Trainer, pl_module: LightningModule, *_: Any) -> None:
        """Apply the new number at the end of a window."""
        ready, now = trainer.fit_loop.epoch_loop.batch_progress.current.ready, trainer.accumulate_grad_batches
        if self.accumulate != now and ready % now == 0 and ready % self.accumulate == 0:
            self._take(trainer)

    def on_train_epoch_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Apply the new number at the start of an epoch."""
        progress = trainer.fit_loop.epoch_loop.batch_progress
        if progress.is_last_batch or progress.current.ready == 0:  # else a resumed run continues within the epoch
            self._take(trainer)

    def _take(self, trainer: Trainer) -> None:
        trainer.accumulate_grad_batches = self._now = self.accumulate

    def state_dict(self) -> dict[str, Any]:
        """Requested and current batches."""
        return {"requested": self.requested, "first": self._first, "now": self._now}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Continue with the saved batches."""
        self.requested, self._first = float(state_dict["requested"]), int(state_dict["first"])
        self._now = state_dict["now"]


def _gradients(engine: Engine) -> list[Tensor]:
    """One vector per buffer of parameters; zeros for missing gradients."""
    gradients = {name: torch.zeros_like(p) if p.grad is None else p.grad for name, p in engine.parameters.items()}
    return [torch.cat([gradients[field.name].reshape(-1) for field in lane.fields]) for lane in engine.flat.lanes]


def _groups(engine: Engine) -> list[list[int]]:
    """Groups of ranks that share a model after the next round of parameters; one group of all without such a sync."""
    n = engine.world.size
    runner = next((r for r in engine.runners if r.sync.what.slot == "parameters"), None)
    if runner is None:
        return [list(range(n))]
    topology = runner.sync.topology
    groups = {tuple(sorted({rank, *topology.row(n, rank, runner.rounds)})) for rank in range(n)}
    return [list(group) for group in sorted(groups)]


def noise_ratio(gradients: Tensor, eta: float) -> float | None:
    """Factor on the batch size for the norm test: ``sum_m |g_m - g|^2 / ((M - 1) M eta^2 |g|^2)`` with the mean ``g``.

    The numerator over ``M (M - 1)`` estimates the variance of ``g``; at 1 its root is ``eta`` times the norm of ``g``.

    Args:
        gradients: One row per rank (or a sketch that preserves norms), shape (M, d), all with the same batch size.
        eta: Tolerated noise, above 0.

    Returns:
        The factor, ``None`` if there is only one rank or the mean vanishes.
    Source: the norm test of Byrd, Chin, Nocedal, Wu, "Sample size selection in optimization methods for machine learning"
    (2012), in the form of AdLoCo, arXiv 2508.18182.
    """
    count = len(gradients)
    mean = gradients.mean(0)
    energy = float(mean.square().sum())
    if count < 2 or energy < _TINY:
        return None
    spread = float((gradients - mean).square().sum())
    return spread / ((count - 1) * count * eta**2 * energy)


def largest_ratio(gradients: Tensor, groups: Sequence[Sequence[int]], eta: float) -> float:
    """The largest :func:`noise_ratio` of the groups of ranks, each a list of rows; 0 if it is undefined for all."""
    ratios = [noise_ratio(gradients[list(group)], eta) for group in groups]
    return max((ratio for ratio in ratios if ratio is not None), default=0.0)
