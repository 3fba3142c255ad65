"""Tell by which rules a run began to read its data. It keeps its classes, its held-out part and its division."""

from __future__ import annotations

import os
import re
import zipfile
from collections.abc import Mapping
from typing import Any

from fsspec.core import url_to_fs

from lightning_dopt.data import PartitionedDataModule
from lightning_dopt.lightning import LightningDataModule, _private
from lightning_dopt.strategies.link import has_other_machines

from .._common.data_sharing import gather

MARK = "lightning_dopt.data_rules"
"""The entry with the number of the rules: in the state of the data module, the facts of a hosted run, and an export.

Runs up to 0.6.0 lack it, which counts as 0. Those of 0.7.0 have 1, and keep no account of their input.
"""
RULES = 2

_private.note_checkpoints()  # also in spawned ranks, which create no data module


class VersionedData(LightningDataModule):
    """A data module that reads the data of a stored run by the rules with which that run began."""

    def __init__(self) -> None:
        super().__init__()
        self.began_earlier = False
        """Whether the run began with a release up to 0.6.0."""
        self._judges = True
        self._follows_host = False
        self._has_loaded = False
        """Whether the next ``setup`` is the one that :meth:`_follow` has asked for."""

    @property
    def rules(self) -> int:
        """The number of the rules in use; see :data:`MARK`."""
        return 0 if self.began_earlier else 1 + self._judges

    def _take(self, rules: int) -> None:
        self.began_earlier = rules == 0
        self._judges = rules == RULES

    def mark(self) -> dict[str, int]:
        """Return the entry to store with a run."""
        return {MARK: self.rules} if self.rules else {}

    def shared_facts(self) -> dict[str, Any]:
        """Return the mark in a hosted run, where machines join without a checkpoint."""
        is_hosted = self.trainer is not None and has_other_machines(self.trainer)
        return self.mark() if is_hosted else {}

    def follow_checkpoint(self, path: str) -> None:
        """Take the rules of a checkpoint that no Trainer will load, since its export is evaluated."""
        if (rules := _rules_in(path)) is not None:
            self._take(rules)

    def _look_ahead(self, stage: str, of_model: int | None = None) -> None:
        """Choose the rules in ``setup``: the network is built for the classes before a checkpoint is loaded. Collective."""
        trainer: Any = self.trainer
        has_loaded, self._has_loaded = self._has_loaded, False
        if trainer is None or has_loaded:
            return
        path = _private.checkpoint_to_load(trainer)
        answers = gather(trainer, _rules_in(str(path)) if path else of_model)
        if stage == "fit" and trainer.datamodule is self and has_other_machines(trainer):
            facts = trainer.strategy.stored_facts()
            # A subclass may keep the mark out of the facts of a new run.
            if facts is not None and (MARK in facts or MARK in self.shared_facts()):
                self._follows_host = True
                answers = [facts.get(MARK, 0)]
        self._take(next((answer for answer in answers if answer is not None), self.rules))

    def _follow(self, state_dict: Mapping[str, Any]) -> bool:
        """Take the rules of a checkpoint that was chosen after ``setup``. Return whether ``setup`` must run again."""
        if self._follows_host or state_dict.get(MARK, 0) == self.rules:
            return False
        self._take(state_dict.get(MARK, 0))
        self._has_loaded = True
        _private.forget_training_loader(self.trainer)
        return True


def mark_of(trainer: Any) -> dict[str, int]:
    """Return the entry to store with the model of a Trainer."""
    data = getattr(trainer, "datamodule", None)
    data = data.data if isinstance(data, PartitionedDataModule) else data
    return data.mark() if isinstance(data, VersionedData) else {MARK: RULES}


def _rules_in(path: str) -> int | None:
    """Search the pickle of a checkpoint, which needs neither its tensors nor trust in it. ``None`` means no answer."""
    try:
        system, place = url_to_fs(os.path.join(path, "meta.pt") if os.path.isdir(path) else path)
        with system.open(place) as stream, zipfile.ZipFile(stream) as archive:
            (name,) = (name for name in archive.namelist() if name.endswith("/data.pkl"))
            # The key is followed by its place in the pickle's memo, and then by a number of one byte.
            found = re.search(MARK.encode() + rb"(?:q.|r.{4}|\x94)?K(.)", archive.read(name), re.DOTALL)
            return ord(found[1]) if found else 0
    except (OSError, ValueError, zipfile.BadZipFile):  # the strategy reads it next, and reports its faults
        return None
