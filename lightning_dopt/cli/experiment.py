"""``--name`` of ``dopt fit``: an experiment with its own logs and checkpoints."""

from __future__ import annotations

import os
import re
from contextlib import suppress
from typing import Any

from jsonargparse import Namespace
from typing_extensions import override

from lightning_dopt.checkpoints import whole_files
from lightning_dopt.lightning import Callback, LightningModule
from lightning_dopt.strategies import ElasticStrategy
from lightning_dopt.strategies.hosted.strategy import AtSite
from lightning_dopt_command.errors import BadInputError
from lightning_dopt_command.system import files

_KEY = "experiment_name"


def add_name(parser: Any) -> None:
    """Add the option."""
    parser.add_argument("--name", dest=_KEY, metavar="NAME", help="keep logs and checkpoints in runs/NAME")


def apply_name(config: Namespace) -> None:
    """Replace the name by the options that it stands for, so that the saved configuration has only those of Lightning.

    Args:
        config: The parsed options of the subcommand.

    Raises:
        BadInputError: a folder cannot have that name.
    """
    name = config.pop(_KEY, None)
    if name is None:
        return
    if not re.fullmatch(r"\w[\w .,=+-]*", name):
        raise BadInputError(f"--name={name}: must be a folder's name, such as rank16; a model is set by --model.name")
    trainer = config.trainer
    loggers = [each.init_args for each in components(trainer.logger) if "name" in each.init_args]
    for logger in loggers:
        logger.name = name
    if not loggers:
        trainer.default_root_dir = f"{trainer.default_root_dir or 'runs'}/{name}"
    for callback in components(trainer.callbacks):
        folder = callback.init_args.get("dirpath")
        if folder is not None:
            callback.init_args.dirpath = _renamed(str(folder), name)


def components(given: Any) -> list[Namespace]:
    """Return the classes with arguments that an option such as ``callbacks`` names."""
    if not isinstance(given, list):
        given = [given]
    return [each for each in given if isinstance(each, Namespace) and "init_args" in each]


def _renamed(folder: str, name: str) -> str:
    """Replace the experiment in the folder of a recipe. Any other folder gets a subfolder."""
    if re.fullmatch(r"runs/[^/]+/checkpoints", folder):
        return f"runs/{name}/checkpoints"
    return f"{folder.rstrip('/')}/{name}"


class FolderLock(Callback):
    """Keeps a second fit out of the folder of a recipe's checkpoint, until :meth:`close` or the end of this process."""

    _descriptor: int | None = None

    @override
    def setup(self, trainer: Any, pl_module: LightningModule, stage: str) -> None:
        """Take the lock on rank 0, or refuse on all ranks."""
        homes = [each.dirpath for each in trainer.callbacks if getattr(each, "is_home_of_restarts", False)]
        # Sites and elastic workers of one run each have a rank 0, and may share a folder.
        if not homes or isinstance(trainer.strategy, AtSite | ElasticStrategy) or trainer.fast_dev_run:
            return
        is_taken = False
        if trainer.is_global_zero and whole_files.is_local(homes[0]):
            # Some network disks have no locks, and a folder that cannot be written is refused later.
            with suppress(OSError):
                os.makedirs(homes[0], exist_ok=True)
                self._descriptor = os.open(os.path.join(homes[0], ".lock"), os.O_RDWR | os.O_CREAT, 0o666)
                is_taken = not files.lock(self._descriptor, is_inherited=False)
        if trainer.strategy.broadcast(is_taken):
            raise BadInputError(f"another run is training in {homes[0]}; give this one a different --name")

    def close(self) -> None:
        """Release the lock."""
        if self._descriptor is not None:
            os.close(self._descriptor)
