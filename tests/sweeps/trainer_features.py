"""The callbacks, precisions and tuner of Lightning."""

from dataclasses import replace
from functools import partial
from typing import get_args

import torch
from lightning.fabric.plugins.precision.precision import _PRECISION_INPUT_STR
from lightning.pytorch import callbacks
from lightning.pytorch.tuner import Tuner

from lightning_dopt import lowrank
from tests.sweeps.cases import Case, NextToken, plain_sgd


class Unfreezes(callbacks.BaseFinetuning):
    def freeze_before_training(self, module):
        self.freeze(module.backbone)

    def finetune_function(self, module, epoch, optimizer):
        if epoch == 1:
            self.unfreeze_and_add_param_group(module.backbone, optimizer)


class Writes(callbacks.BasePredictionWriter):
    def write_on_batch_end(self, trainer, module, prediction, *_):
        assert prediction.isfinite()


class Bar(callbacks.ProgressBar):
    def disable(self):
        pass


SUBCLASSES = {"ProgressBar": Bar, "BaseFinetuning": Unfreezes, "BasePredictionWriter": Writes}
SEARCH = {"min_lr": 1e-4, "max_lr": 1e-2, "update_attr": False}
ARGUMENTS = {
    "BackboneFinetuning": {"unfreeze_backbone_at_epoch": 1},
    "BatchSizeFinder": {"max_trials": 1},
    "EarlyStopping": {"monitor": "val_loss", "min_delta": 100, "patience": 1},
    "EMAWeightAveraging": {"decay": 0.5},
    "GradientAccumulationScheduler": {"scheduling": {1: 2}},
    "LearningRateFinder": {"num_training_steps": 14, **SEARCH},
    "ModelCheckpoint": {"monitor": "val_loss", "save_last": True},
    "ModelPruning": {"pruning_fn": "l1_unstructured", "amount": 0.1, "use_lottery_ticket_hypothesis": False},
    "OnExceptionCheckpoint": {"dirpath": "."},
    "StochasticWeightAveraging": {"swa_lrs": 1e-3, "swa_epoch_start": 2},
    "ThroughputMonitor": {"batch_size_fn": len},
    "Timer": {"duration": "00:01:00:00"},
}


def with_callback(name):
    kind = SUBCLASSES.get(name, getattr(callbacks, name))
    return {
        "callbacks": [kind(**ARGUMENTS.get(name, {}))],
        "logger": "Monitor" in name,
        "enable_progress_bar": "ProgressBar" in name,
    }


def predict(trainer, module):
    trainer.predict(module, torch.utils.data.DataLoader(range(2)))


def cases():
    found = {name: Case(options=partial(with_callback, name)) for name in callbacks.__all__}
    found["BasePredictionWriter"] = Case(options=partial(with_callback, "BasePredictionWriter"), before=predict)
    for precision in get_args(_PRECISION_INPUT_STR):
        found[precision] = Case(options=partial(dict, precision=precision))
    found["16-true"] = replace(found["16-true"], optimizer=plain_sgd)  # Adam's epsilon is zero in float16
    converted = {"model": lambda: lowrank.convert(NextToken(), "crnet", rank=0.25, init="random"), "low_rank": None}
    for name in ("BackboneFinetuning", "BaseFinetuning"):
        found[name] = replace(found[name], advice={"LowRank": ("call lowrank.convert first", converted)})
    found["lr_find"] = Case(before=lambda made, module: Tuner(made).lr_find(module, num_training=14, **SEARCH))
    found["scale_batch_size"] = Case(before=lambda made, module: Tuner(made).scale_batch_size(module, max_trials=1))
    return found
