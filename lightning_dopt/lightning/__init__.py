"""Names from Lightning, imported from ``lightning`` or ``pytorch_lightning``.

Both packages contain the same code, but classes of one do not work with the other. So this package imports all
Lightning names from here. ``_deferred.py`` chooses the package.
"""

from __future__ import annotations

import re
from importlib import import_module
from typing import TYPE_CHECKING

from lightning_dopt import _deferred
from lightning_dopt._utils import user_code

PACKAGE = _deferred.chosen or "lightning"
"""``"lightning"`` or ``"pytorch_lightning"``."""
VERSION: str = import_module(PACKAGE).__version__

# This comes before the imports that an old version would fail.
if [int(number) for number in re.findall(r"\d+", VERSION)[:2]] < [2, 4]:
    raise ImportError(
        f'lightning_dopt needs {PACKAGE} 2.4 or later, and found {VERSION}: pip install "{PACKAGE}>=2.4,<2.7"'
    )

if TYPE_CHECKING or PACKAGE == "lightning":
    import lightning.fabric as fabric
    import lightning.pytorch as pytorch
    from lightning.fabric.utilities.data import _set_sampler_epoch as set_sampler_epoch
    from lightning.pytorch.trainer.connectors.checkpoint_connector import _CheckpointConnector as CheckpointConnector
    from lightning.pytorch.utilities.combined_loader import CombinedLoader
    from lightning.pytorch.utilities.data import _update_dataloader as update_dataloader
    from lightning.pytorch.utilities.exceptions import SIGTERMException
    from lightning.pytorch.utilities.model_helpers import is_overridden
else:
    import lightning_fabric as fabric
    import pytorch_lightning as pytorch
    from lightning_fabric.utilities.data import _set_sampler_epoch as set_sampler_epoch
    from pytorch_lightning.trainer.connectors.checkpoint_connector import _CheckpointConnector as CheckpointConnector
    from pytorch_lightning.utilities.combined_loader import CombinedLoader
    from pytorch_lightning.utilities.data import _update_dataloader as update_dataloader
    from pytorch_lightning.utilities.exceptions import SIGTERMException
    from pytorch_lightning.utilities.model_helpers import is_overridden


# An editor follows imports, but not the attributes of a package.
if TYPE_CHECKING:
    from lightning.fabric.utilities import move_data_to_device
    from lightning.fabric.utilities.data import sized_len
    from lightning.pytorch import Callback, LightningDataModule, LightningModule, Trainer
    from lightning.pytorch.accelerators import Accelerator
    from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint, OnExceptionCheckpoint, ProgressBar, Timer
    from lightning.pytorch.loggers.logger import DummyLogger
    from lightning.pytorch.plugins import (
        AsyncCheckpointIO,
        CheckpointIO,
        ClusterEnvironment,
        Precision,
        TorchCheckpointIO,
    )
    from lightning.pytorch.strategies import (
        DDPStrategy,
        ModelParallelStrategy,
        ParallelStrategy,
        SingleDeviceStrategy,
        StrategyRegistry,
    )
    from lightning.pytorch.trainer.states import TrainerFn, TrainerStatus
    from lightning.pytorch.utilities import grad_norm, rank_zero_info, rank_zero_only
    from lightning.pytorch.utilities.exceptions import MisconfigurationException
else:
    Callback = pytorch.Callback
    LightningDataModule = pytorch.LightningDataModule
    LightningModule = pytorch.LightningModule
    Trainer = pytorch.Trainer
    Accelerator = pytorch.accelerators.Accelerator
    ModelCheckpoint = pytorch.callbacks.ModelCheckpoint
    OnExceptionCheckpoint = pytorch.callbacks.OnExceptionCheckpoint
    EarlyStopping = pytorch.callbacks.EarlyStopping
    ProgressBar = pytorch.callbacks.ProgressBar
    Timer = pytorch.callbacks.Timer
    AsyncCheckpointIO = pytorch.plugins.AsyncCheckpointIO
    CheckpointIO = pytorch.plugins.CheckpointIO
    TorchCheckpointIO = pytorch.plugins.TorchCheckpointIO
    ClusterEnvironment = pytorch.plugins.ClusterEnvironment
    Precision = pytorch.plugins.Precision
    DummyLogger = pytorch.loggers.logger.DummyLogger
    DDPStrategy = pytorch.strategies.DDPStrategy
    ModelParallelStrategy = pytorch.strategies.ModelParallelStrategy
    ParallelStrategy = pytorch.strategies.ParallelStrategy
    SingleDeviceStrategy = pytorch.strategies.SingleDeviceStrategy
    StrategyRegistry = pytorch.strategies.StrategyRegistry
    MisconfigurationException = pytorch.utilities.exceptions.MisconfigurationException
    TrainerFn = pytorch.trainer.states.TrainerFn
    TrainerStatus = pytorch.trainer.states.TrainerStatus
    move_data_to_device = fabric.utilities.move_data_to_device
    grad_norm = pytorch.utilities.grad_norm
    rank_zero_info = pytorch.utilities.rank_zero_info
    rank_zero_only = pytorch.utilities.rank_zero_only
    sized_len = fabric.utilities.data.sized_len


@rank_zero_only
def rank_zero_warn(message: str, line: user_code.SourceLine | None = None) -> None:
    """Warn on rank 0, at a line of the user's code: by default the one that is running, such as the call of ``fit``."""
    user_code.warn(message, line)


__all__ = [
    "PACKAGE",
    "VERSION",
    "Accelerator",
    "AsyncCheckpointIO",
    "Callback",
    "CheckpointConnector",
    "CheckpointIO",
    "ClusterEnvironment",
    "CombinedLoader",
    "DDPStrategy",
    "DummyLogger",
    "EarlyStopping",
    "LightningDataModule",
    "LightningModule",
    "MisconfigurationException",
    "ModelCheckpoint",
    "ModelParallelStrategy",
    "OnExceptionCheckpoint",
    "ParallelStrategy",
    "Precision",
    "ProgressBar",
    "SIGTERMException",
    "SingleDeviceStrategy",
    "StrategyRegistry",
    "Timer",
    "TorchCheckpointIO",
    "Trainer",
    "TrainerFn",
    "TrainerStatus",
    "fabric",
    "grad_norm",
    "is_overridden",
    "move_data_to_device",
    "rank_zero_info",
    "rank_zero_warn",
    "set_sampler_epoch",
    "sized_len",
    "update_dataloader",
]
