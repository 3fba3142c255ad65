"""FlowSharpness and Lojasiewicz: measure the loss surface around the weights of rank 0, on a copy of the module."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

from lightning_dopt._utils.checks import check_float, check_int
from lightning_dopt._utils.tensors import at_least_float32
from lightning_dopt._utils.tensors import copied as copied_batch
from lightning_dopt.contrib.measures.flow import flat_gradient, flow_sharpness
from lightning_dopt.contrib.measures.lojasiewicz import fit_lojasiewicz
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import Callback, LightningModule, Trainer, rank_zero_warn
from lightning_dopt.strategies.base.copied import copied
from lightning_dopt.strategies.lockstep import check_one_loss
from lightning_dopt.strategies.sequence_parallel.strategy import SequenceParallelStrategy
from lightning_dopt.strategies.sharded import ShardedStrategy


def check_whole_model(owner: str, trainer: Trainer) -> None:
    """Refuse strategies under which rank 0 cannot compute a gradient alone.

    Raises:
        ValueError: the strategy divides the model, the sequence or the loss.
    """
    check_one_loss(owner, trainer, refused=(SequenceParallelStrategy, ShardedStrategy))


class _OnCopy(Callback, ABC):
    """Logs a measure of the loss of one batch, after every ``every_n_steps`` optimizer steps."""

    def __init__(self, every_n_steps: int, batch: Any) -> None:
        self.every_n_steps = check_int(type(self).__name__, "every_n_steps", every_n_steps, 1)
        self.batch = batch
        self._measured = 0

    @abstractmethod
    def _measure(self, loss: Callable[[], Tensor], parameters: list[Tensor]) -> dict[str, float]:
        """Return the metrics."""

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Refuse on all ranks what a measurement would fail on."""
        owner = type(self).__name__
        check_whole_model(owner, trainer)
        if not pl_module.automatic_optimization:
            raise RefusalError(f"{owner}: computes gradients by training_step, which needs automatic optimization")
        if trainer.world_size > 1 and any(isinstance(part, nn.SyncBatchNorm) for part in pl_module.modules()):
            raise RefusalError(f"{owner}: runs the model on rank 0 alone, which needs sync_batchnorm=False")
        self._measured = trainer.global_step
        with copied(owner, trainer, pl_module):
            pass

    def on_train_batch_end(self, trainer: Trainer, pl_module: LightningModule, _: Any, batch: Any, *__: Any) -> None:
        """Measure, if it is due."""
        step = trainer.global_step
        # A slow machine of a hosted run may have skipped the multiple itself.
        is_due = step // self.every_n_steps > self._measured // self.every_n_steps
        if not (trainer.is_global_zero and is_due):
            return
        self._measured = step
        data = at_least_float32(batch if self.batch is None else trainer.strategy.batch_to_device(self.batch))
        with copied(type(self).__name__, trainer, pl_module) as (copy, loss_of):

            def loss() -> Tensor:
                torch.manual_seed(0)  # the same random choices of the model each time
                return loss_of(copied_batch(data))

            found = self._measure(loss, [p for p in copy.parameters() if p.requires_grad])
        pl_module.log_dict(found, rank_zero_only=True)


class FlowSharpness(_OnCopy):
    """Logs ``flow/sharpness``: the largest eigenvalue of the Hessian where gradient flow from the present weights would end.

    .. code-block:: python

        Trainer(callbacks=[FlowSharpness(every_n_steps=1000)])

    ``flow/loss`` is the loss there, and ``flow/converged`` is 0 if ``steps`` did not suffice. Rank 0 measures on a copy of its
    replica while the others wait, so ``training_step`` must not communicate. Training does not change.

    Args:
        every_n_steps: Optimizer steps between measurements.
        batch: The data of the loss, such as all training data; by default the last batch of rank 0.
        steps: See :func:`~lightning_dopt.contrib.measures.flow_sharpness`.
        tolerance: See :func:`~lightning_dopt.contrib.measures.flow_sharpness`.

    Raises:
        ValueError: an option out of range; when ``fit`` starts, a strategy that divides the model, manual optimization,
            synchronized BatchNorm, or a module that cannot be copied.
    """

    def __init__(self, every_n_steps: int = 500, batch: Any = None, steps: int = 1000, tolerance: float = 1e-4) -> None:
        super().__init__(every_n_steps, batch)
        self.steps = check_int("FlowSharpness", "steps", steps, 1)
        self.tolerance = check_float("FlowSharpness", "tolerance", tolerance, 0.0)

    def _measure(self, loss: Callable[[], Tensor], parameters: list[Tensor]) -> dict[str, float]:
        end = flow_sharpness(loss, parameters, self.steps, self.tolerance)
        if not end.converged:
            rank_zero_warn(f"FlowSharpness(steps={self.steps}): the flow has not ended; raise steps or tolerance")
        return {"flow/sharpness": end.sharpness, "flow/loss": end.loss, "flow/converged": float(end.converged)}


class Lojasiewicz(_OnCopy):
    """Fits ``|gradient| >= constant * (loss - minimum) ** exponent`` to all measurements so far, from the second one on.

    .. code-block:: python

        Trainer(callbacks=[Lojasiewicz(every_n_steps=20)])

    Logs ``lojasiewicz/exponent``, ``lojasiewicz/constant`` and ``lojasiewicz/path``, the length that gradient flow travels at
    most from the highest to the lowest measured loss. Rank 0 measures on a copy of its replica, in one backward pass, so
    ``training_step`` must not communicate. Training does not change. Checkpoints keep the measurements.

    Args:
        every_n_steps: Optimizer steps between measurements.
        batch: The data of the loss, such as all training data. The default, the last batch of rank 0, suits full batches only.
        minimum: See :func:`~lightning_dopt.contrib.measures.fit_lojasiewicz`.

    Raises:
        ValueError: as :class:`FlowSharpness`.
    """

    def __init__(self, every_n_steps: int = 10, batch: Any = None, minimum: float = 0.0) -> None:
        super().__init__(every_n_steps, batch)
        self.minimum = check_float("Lojasiewicz", "minimum", minimum, -float("inf"), open_low=True, open_high=True)
        self.losses: list[float] = []
        self.norms: list[float] = []

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Forget the measurements of another Trainer's run; a checkpoint is loaded after this."""
        if stage == "fit" and not trainer.global_step:
            self.losses, self.norms = [], []

    def _measure(self, loss: Callable[[], Tensor], parameters: list[Tensor]) -> dict[str, float]:
        value = loss()
        norm = flat_gradient(value, parameters).norm()
        if not (value.isfinite() and norm.isfinite()):
            return {}
        self.losses.append(float(value.detach()))
        self.norms.append(float(norm))
        lowest = min(self.losses)
        if lowest < self.minimum:  # a measure must not end a run
            rank_zero_warn(f"Lojasiewicz(minimum={self.minimum!r}): nothing is fitted, since a loss is below it")
            return {}
        fit = fit_lojasiewicz(self.losses, self.norms, self.minimum)
        if fit is None:
            return {}
        found = {"exponent": fit.exponent, "constant": fit.constant, "path": fit.path(max(self.losses), lowest)}
        return {f"lojasiewicz/{name}": number for name, number in found.items()}

    def state_dict(self) -> dict[str, Any]:
        """Return the measurements."""
        return {"losses": list(self.losses), "norms": list(self.norms)}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Continue with saved measurements."""
        self.losses, self.norms = list(state_dict["losses"]), list(state_dict["norms"])
