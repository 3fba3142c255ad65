"""The strategies, callbacks and modules that a private run allows."""

from __future__ import annotations

from torch.nn.modules.batchnorm import _BatchNorm

from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import DDPStrategy, LightningModule, SingleDeviceStrategy, Trainer
from lightning_dopt.strategies import NAMES, ReplicaStrategy
from lightning_dopt.strategies.link import require_fixed_ranks

_STRATEGIES = {SingleDeviceStrategy, DDPStrategy, ReplicaStrategy, *NAMES.values()}
_PACKAGES = ("lightning_dopt", "lightning", "pytorch_lightning")
_CALLBACKS = {
    "AdaptiveBatch",
    "CommHealth",
    "CommReport",
    "DifferentialPrivacy",
    "LeakageAudit",
    "LowRank",
    "Mergeability",
    "Progress",
    "RestartPoints",
    "RunStatus",
}
"""Callbacks that use only private gradients, weights, times and validation, or only print. Our others are refused."""
_INTERNAL = {"AfterCallbacks", "BeforeCallbacks", "FolderLock", "Opening", "Outcome", "RunLog", "Tracking"}
"""Callbacks that ``ReplicaStrategy`` and ``dopt fit`` add. They read no samples."""
_TUNERS = {"LearningRateFinder", "BatchSizeFinder"}


def check_trainer(trainer: Trainer, module: LightningModule) -> None:
    """Refuse a Trainer that is not known to keep the guarantee.

    Raises:
        ValueError: with the option and what to do.
    """
    _check_strategy(trainer)
    for callback in trainer.callbacks:  # type: ignore[attr-defined]
        kind = _library_class(callback)
        if kind.__module__.startswith("lightning_dopt.") and kind.__name__ not in _CALLBACKS | _INTERNAL:
            raise RefusalError(
                f"DifferentialPrivacy: {kind.__name__} works on the samples without clipping and noise; remove it"
            )
        if kind.__name__ in _TUNERS:
            raise RefusalError(
                f"DifferentialPrivacy: {kind.__name__} trains without callbacks, so without noise; tune on public data"
            )
    if not module.automatic_optimization:
        raise RefusalError("DifferentialPrivacy: needs automatic optimization")
    if getattr(trainer.precision_plugin, "scaler", None) is not None:
        raise RefusalError(
            "Trainer(precision='16-mixed'): DifferentialPrivacy does not work with a loss scale; use 'bf16-mixed'"
        )


def _check_strategy(trainer: Trainer) -> None:
    require_fixed_ranks("DifferentialPrivacy", trainer, "accounts for every step of every rank", "train on one machine")
    strategy = trainer.strategy
    if _library_class(strategy) not in _STRATEGIES:
        raise RefusalError(
            f"DifferentialPrivacy: needs strategy 'ddp', a ReplicaStrategy or a single device, not {type(strategy).__name__}"
        )
    if not isinstance(strategy, ReplicaStrategy):
        return
    for option in ("leave_out", "pace"):
        value = getattr(strategy, option)
        if value:
            raise RefusalError(
                f"{type(strategy).__name__}({option}={value!r}): DifferentialPrivacy needs every rank at every step"
            )


def _library_class(value: object) -> type:
    """Return the class of Lightning or of this package that a custom class builds on. Classes of recipes count as custom."""
    kinds = (kind for kind in type(value).__mro__ if not kind.__module__.startswith("lightning_dopt.recipes."))
    return next((kind for kind in kinds if kind.__module__.partition(".")[0] in _PACKAGES), object)


def check_module(module: LightningModule) -> None:
    """Refuse layers and parameters without a gradient of their own for each sample.

    Raises:
        ValueError: with the name and what to do.
    """
    for name, part in module.named_modules():
        if isinstance(part, _BatchNorm) and part.training:
            raise RefusalError(
                f"DifferentialPrivacy: the layer {name!r} ({type(part).__name__}) mixes the samples of a batch; use GroupNorm"
            )
    names = [name for name, p in module.named_parameters() if p.requires_grad and p.is_complex()]
    if names:
        raise RefusalError(f"DifferentialPrivacy: the parameter {names[0]!r} is complex; use real ones")
