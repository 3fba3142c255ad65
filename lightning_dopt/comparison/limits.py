"""The limits of simulated ranks. Only what is listed here is simulated, so a new feature of Lightning gets real ranks."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from lightning_dopt._utils.patch import patch
from lightning_dopt._utils.tensors import live_state
from lightning_dopt.comparison.methods import only_runs_plan
from lightning_dopt.lightning import LightningDataModule, LightningModule

_CALLED = (
    "forward",
    "training_step",
    "validation_step",
    "configure_optimizers",
    "prepare_data",
    "setup",
    "teardown",
    "on_validation_epoch_start",
    "on_validation_epoch_end",
)
_WITHOUT_EFFECT = ("test", "predict", "checkpoint", "state_dict", "on_exception")
"""Parts of the names of hooks that play no role in a comparison."""
_TRAINER_OPTIONS = (
    "gradient_clip_val",
    "gradient_clip_algorithm",
    "accumulate_grad_batches",
    "use_distributed_sampler",
)
_TRAINER_VALUES: dict[str, Any] = {
    "accelerator": ("cpu", "gpu", "cuda"),
    "precision": (32, "32", "32-true"),
    "callbacks": (None, []),
}
_STRATEGY_VALUES = {"pace": None, "leave_out": 0, "patience": None, "on_lost_peer": "end"}
_LIBRARIES = ("torch", "torchmetrics", "lightning", "pytorch_lightning", "lightning_fabric")


class NeedsRealRanks(BaseException):
    """Simulated ranks could give another result, for the reason in the text. A module's ``except Exception`` must not hide it."""


def check_options(strategy: Any, trainer: Mapping[str, Any]) -> None:
    """Check the strategy and the options of the Trainer."""
    if not only_runs_plan(strategy):
        raise NeedsRealRanks(f"{type(strategy).__name__} is more than a plan")
    if strategy.evaluate == "anchor":
        raise NeedsRealRanks("the strategy has evaluate='anchor'")
    for name, value in _STRATEGY_VALUES.items():
        if getattr(strategy, name) != value:
            raise NeedsRealRanks(f"the strategy has {name}={getattr(strategy, name)!r}")
    if strategy.measure_every or vars(strategy).get("_precision_plugin") or strategy.accelerator:
        raise NeedsRealRanks("the strategy has measure_every, a precision plugin or an accelerator")
    for name, value in trainer.items():
        if name not in _TRAINER_OPTIONS and value not in _TRAINER_VALUES.get(name, ()):
            raise NeedsRealRanks(f"the Trainer has the option {name}")


def check_hooks(module: LightningModule, data: LightningDataModule | None) -> None:
    """Check that Lightning would call nothing that simulated ranks do not call."""
    if not module.automatic_optimization:
        raise NeedsRealRanks("the module uses manual optimization")
    for step in (module.training_step, module.validation_step):
        if "dataloader_iter" in inspect.signature(step).parameters:
            raise NeedsRealRanks("the module takes a dataloader_iter")
    _check_overrides(module, LightningModule)
    if data is not None:
        _check_overrides(data, LightningDataModule)


def _check_overrides(owner: object, base: type) -> None:
    own_classes = [cls for cls in type(owner).__mro__ if cls not in base.__mro__]
    for name in (name for holder in (owner, *own_classes) for name in vars(holder)):
        is_hook = inspect.isfunction(getattr(base, name, None)) and not hasattr(nn.Module, name)
        is_called = name in _CALLED or name.endswith("_dataloader")
        if is_hook and not is_called and not any(part in name for part in _WITHOUT_EFFECT):
            raise NeedsRealRanks(f"{type(owner).__name__} has the hook {name}")


@contextmanager
def without_collectives() -> Iterator[None]:
    """Notice code that uses ``torch.distributed``, also if it would skip that without a process group."""
    answer = dist.is_initialized
    reason = "the module or its data use torch.distributed"

    def is_initialized() -> bool:
        if sys._getframe(1).f_globals.get("__name__", "").partition(".")[0] not in _LIBRARIES:
            raise NeedsRealRanks(reason)
        return answer()

    undo = patch(dist, is_initialized=is_initialized)
    try:
        yield
    except (ValueError, RuntimeError) as error:
        if "process group" in str(error):
            raise NeedsRealRanks(reason) from error
        raise
    finally:
        undo()


class Weights:
    """Notices a step that writes parameters, also through ``.data``. It compares sums, since copies take far longer."""

    def __init__(self, module: nn.Module) -> None:
        self._holders = [part._parameters for part in module.modules() if part._parameters]

    @contextmanager
    def unchanged(self, hook: str) -> Iterator[None]:
        """Check the block."""
        sums, facts = self._summary()
        yield
        later_sums, later_facts = self._summary()
        if facts != later_facts or not _equal(sums, later_sums):
            raise NeedsRealRanks(f"{hook} changes the module's parameters")

    def _summary(self) -> tuple[Tensor, list[object]]:
        weights = [weight for holder in self._holders for weight in holder.values() if weight is not None]
        sums = torch.stack([weight.data.sum() for weight in weights])
        return sums, [(id(weight), weight.requires_grad) for weight in weights]


@contextmanager
def unchanged(module: nn.Module, hook: str, trained: bool = False) -> Iterator[None]:
    """Check that a hook leaves a module's tensors and attributes alone; with ``trained``, all that no plan averages."""
    tensors, facts = _state(module, trained)
    copies = [tensor.detach().clone() for tensor in tensors]
    yield
    tensors, later_facts = _state(module, trained)
    if facts != later_facts or not all(map(_equal, tensors, copies)):
        raise NeedsRealRanks(f"{hook} changes the module's state")


def _state(module: nn.Module, trained: bool) -> tuple[list[Tensor], list[object]]:
    tensors: list[Tensor] = [*module.parameters(), *module.buffers()]
    facts: list[object] = [(id(weight), weight.requires_grad) for weight in module.parameters()]
    if trained:
        saved = live_state(module).items()
        averaged = {id(t) for name, t in saved if t.is_floating_point() or name.endswith("num_batches_tracked")}
        tensors = [buffer for buffer in module.buffers() if id(buffer) not in averaged]
    for part in module.modules():
        if not hasattr(part, "metric_state"):
            facts += [value for value in vars(part).values() if isinstance(value, int | float)]
            facts += [len(value) for value in vars(part).values() if isinstance(value, list | dict | set)]
            tensors += [value for value in vars(part).values() if isinstance(value, Tensor)]
    return tensors, [*facts, *(tensor.shape for tensor in tensors)]


def _equal(one: Tensor, other: Tensor) -> bool:
    return torch.equal(one, other) or torch.allclose(one, other, rtol=0, atol=0, equal_nan=True)
