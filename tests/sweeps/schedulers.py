"""The schedulers of torch and timm."""

from functools import partial

import timm.scheduler
from torch.optim import lr_scheduler

from tests.sweeps.cases import Case

WARMUP = {"warmup_t": 3, "warmup_lr_init": 0.0}
ARGUMENTS = {
    "LambdaLR": {"lr_lambda": lambda step: min(1, step / 4)},
    "MultiplicativeLR": {"lr_lambda": lambda step: 0.9},
    "StepLR": {"step_size": 5},
    "MultiStepLR": {"milestones": [5, 9]},
    "ExponentialLR": {"gamma": 0.9},
    "CosineAnnealingLR": {"T_max": 8},
    "ReduceLROnPlateau": {"mode": "max", "patience": 0},
    "CyclicLR": {"base_lr": 1e-4, "max_lr": 2e-3, "step_size_up": 3},
    "CosineAnnealingWarmRestarts": {"T_0": 5},
    "OneCycleLR": {"max_lr": 2e-3, "total_steps": 20},
    "CosineLRScheduler": {"t_initial": 10, **WARMUP},
    "MultiStepLRScheduler": {"decay_t": [5, 9], "decay_rate": 0.5, **WARMUP},
    "PlateauLRScheduler": {"patience_t": 2, **WARMUP},
    "PolyLRScheduler": {"t_initial": 10, **WARMUP},
    "StepLRScheduler": {"decay_t": 5, "decay_rate": 0.5, **WARMUP},
    "WSDLRScheduler": {"t_initial": 12, "decay_t": 4, **WARMUP},
    "TanhLRScheduler": {"t_initial": 10, **WARMUP},
}


def scheduled(kind, model, usual):
    optimizer = usual(model.parameters())
    if kind is lr_scheduler.SequentialLR:
        scheduler = kind(optimizer, _two(optimizer), [4])
    elif kind is lr_scheduler.ChainedScheduler:
        scheduler = kind(_two(optimizer))
    else:
        scheduler = kind(optimizer, **ARGUMENTS.get(kind.__name__, {}))
    when = {"monitor": "val_loss"} if kind is lr_scheduler.ReduceLROnPlateau else {"interval": "step"}
    return [optimizer], [{"scheduler": scheduler, **when}]


def _two(optimizer):
    return [lr_scheduler.LinearLR(optimizer), lr_scheduler.ExponentialLR(optimizer, 0.9)]


def cases():
    kinds = [getattr(lr_scheduler, name) for name in lr_scheduler.__all__ if name != "LRScheduler"]
    kinds += [kind for name, kind in vars(timm.scheduler).items() if name.endswith("LRScheduler")]
    return {kind.__name__: Case(optimizer=partial(scheduled, kind)) for kind in kinds}
