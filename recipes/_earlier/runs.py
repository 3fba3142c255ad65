"""Tell whether a run began with a release up to 0.6.0. It then keeps its classes, its held-out part and its division."""

from __future__ import annotations

import os
import zipfile
from collections.abc import Mapping
from typing import Any

from fsspec.core import url_to_fs

from lightning_dopt.data import PartitionedDataModule
from lightning_dopt.lightning import LightningDataModule, _private
from lightning_dopt.strategies.link import has_other_machines

from .._common.data_sharing import gather

MARK = "lightning_dopt.data_rules"
"""The entry that only later runs have: in the state of the data module, the facts of a hosted run, and an export."""

_private.note_checkpoints()  # also in spawned ranks, which create no data module


class VersionedData(LightningDataModule):
    """A data module that reads the data of a stored run by the rules with which that run began."""

    def __init__(self) -> None:
        super().__init__()
        self.began_earlier = False
        self._follows_host = False
        self._has_loaded = False
        """Whether the next ``setup`` is the one that :meth:`_follow` has asked for."""

    def mark(self) -> dict[str, int]:
        """Return the entry to store with a run."""
        return {} if self.began_earlier else {MARK: 1}

    def shared_facts(self) -> dict[str, Any]:
        """Return the mark in a hosted run, where machines join without a checkpoint."""
        is_hosted = self.trainer is not None and has_other_machines(self.trainer)
        return self.mark() if is_hosted else {}

    def follow_checkpoint(self, path: str) -> None:
        """Take the rules of a checkpoint that no Trainer will load, since its export is evaluated."""
        self.began_earlier = bool(_lacks_mark(path))

    def _look_ahead(self, stage: str, is_earlier_model: bool = False) -> None:
        """Choose the rules in ``setup``: the network is built for the classes before a checkpoint is loaded. Collective."""
        trainer: Any = self.trainer
        has_loaded, self._has_loaded = self._has_loaded, False
        if trainer is None or has_loaded:
            return
        path = _private.checkpoint_to_load(trainer)
        answers = gather(trainer, _lacks_mark(str(path)) if path else is_earlier_model or None)
        if stage == "fit" and trainer.datamodule is self and has_other_machines(trainer):
            facts = trainer.strategy.stored_facts()
            # A subclass may keep the mark out of the facts of a new run.
            if facts is not None and (MARK in facts or MARK in self.shared_facts()):
                self._follows_host = True
                answers = [MARK not in facts]
        self.began_earlier = next((answer for answer in answers if answer is not None), self.began_earlier)

    def _follow(self, state_dict: Mapping[str, Any]) -> bool:
        """Take the rules of a checkpoint that was chosen after ``setup``. Return whether ``setup`` must run again."""
        began_earlier = MARK not in state_dict
        if self._follows_host or began_earlier == self.began_earlier:
            return False
        self.began_earlier = began_earlier
        self._has_loaded = True
        _private.forget_training_loader(self.trainer)
        return True


def mark_of(trainer: Any) -> dict[str, int]:
    """Return the entry to store with the model of a Trainer."""
    data = getattr(trainer, "datamodule", None)
    data = data.data if isinstance(data, PartitionedDataModule) else data
    return data.mark() if isinstance(data, VersionedData) else {MARK: 1}


def _lacks_mark(path: str) -> bool | None:
    """Search the pickle of a checkpoint, which needs neither its tensors nor trust in it. ``None`` means no answer."""
    try:
        system, place = url_to_fs(os.path.join(path, "meta.pt") if os.path.isdir(path) else path)
        with system.open(place) as stream, zipfile.ZipFile(stream) as archive:
            (name,) = (name for name in archive.namelist() if name.endswith("/data.pkl"))
            return MARK.encode() not in archive.read(name)
    except (OSError, ValueError, zipfile.BadZipFile):  # the strategy reads it next, and reports its faults
        return None
