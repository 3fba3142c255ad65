"""Continue a run on rows that have changed, and tell whether its model may have seen those that are now held out."""

from __future__ import annotations

import math
import os
from collections.abc import Iterable, Mapping, Sequence
from operator import itemgetter
from typing import Any

import torch

from lightning_dopt import export
from lightning_dopt.checkpoints.format import FORMAT
from lightning_dopt.checkpoints.rank_files import RankFiles
from lightning_dopt.checkpoints.resume import restart_epoch
from lightning_dopt.export import division
from lightning_dopt.lightning import (
    EarlyStopping,
    LightningDataModule,
    LightningModule,
    ModelCheckpoint,
    rank_zero_warn,
)
from lightning_dopt.strategies.link import has_other_machines

from .data_sharing import can_compare, gather, has_unseen_replicas
from .errors import InputError
from .resuming import another_run, compare
from .wording import listed, warn

METRIC = "may_have_seen_held_out"
"""Is logged as 1 with the scores of a model that has the mark of :mod:`lightning_dopt.export.division`."""
FRACTION = "--data.val_fraction"


class History:
    """The mark of a module's model, and the restart of its epoch after a change of the rows."""

    def __init__(self) -> None:
        self.mark: division.Mark = None
        self.rows_have_changed = False
        """Whether this fit resumes on other rows, until training starts."""
        self._is_of_run = False
        self._has_warned = False

    def start_from(self, name: str) -> None:
        """Take the mark of a model, if it is a local export."""
        self.mark = division.of_export(name)

    def join(self, mark: division.Mark) -> None:
        """Take the mark of a hosted run. A machine's own checkpoint cannot remove it."""
        self.mark = mark
        self._is_of_run = mark is not None

    def load(self, checkpoint: Mapping[str, Any]) -> None:
        """Take the mark of a checkpoint."""
        if not self._is_of_run:
            self.mark = checkpoint.get(export.KEY, {}).get("card", {}).get(division.MARK)

    def settle(self, trainer: Any) -> None:
        """Remove a mark that the data shows to be void. Any other stays for good once the model trains on. Collective."""
        data = trainer.datamodule
        if not self.mark:
            return
        if isinstance(data, DividedData) and not has_unseen_replicas(trainer) and {*self.mark} <= data.training_sets():
            self.mark = None
        elif trainer.state.fn == "fit":
            self.mark = []

    def change_rows(self, cause: str, holds_out_the_same: bool = False) -> None:
        """Note that this fit resumes on other rows than its checkpoint was trained on, and say what follows."""
        self.rows_have_changed = True
        if not holds_out_the_same:
            self.mark = []
        line = (
            f"{cause}; training continues with the current ones: the epoch begins again, and the best score is cleared"
        )
        if self.mark is not None:
            line += f"; {division.NOTE}"
            self._has_warned = True
        rank_zero_warn(f"{line}; to start a new run, use a different --name")

    def restart(self, trainer: Any) -> None:
        """Begin the epoch again, and clear the best scores. Call this in the module's ``on_train_start``."""
        self.rows_have_changed = False
        if isinstance(trainer.strategy, RankFiles):
            trainer.strategy.restart_epoch()
        else:
            epochs = trainer.fit_loop.epoch_progress.current
            if epochs.processed == epochs.ready:  # Lightning would begin a longer epoch at the old one's last batch
                trainer.fit_loop.epoch_loop.batch_progress.is_last_batch = False
            restart_epoch(trainer)
        for callback in trainer.callbacks:
            if isinstance(callback, ModelCheckpoint):
                callback.best_model_score = None
                callback.best_k_models = {}
                callback.kth_best_model_path = ""
            elif isinstance(callback, EarlyStopping):
                callback.best_score = torch.tensor(math.inf if callback.mode == "min" else -math.inf)
                callback.wait_count = 0

    def report(self, module: LightningModule, prefix: str) -> None:
        """Log the mark next to the scores of a validation or a test, and explain it once. Collective."""
        self.settle(module.trainer)
        if self.mark is None:
            return
        module.log(f"{prefix}/{METRIC}", 1.0, sync_dist=True, batch_size=1)
        if not self._has_warned:
            self._has_warned = True
            rank_zero_warn(division.NOTE)


class DividedData(LightningDataModule):
    """A data module that holds rows out by itself. Its module has a :class:`History`.

    A row is held out if its own hash lies within the lowest ``val_fraction`` of all possible hashes, so no machine trains on
    a row that another one scores. Only a run without other data makes exceptions: for a class or a split that would be empty,
    and for a prompt with several answers.
    """

    allow_missing_shards = False
    path: str
    val_fraction: float

    def __init__(self) -> None:
        super().__init__()
        self.facts_of_run: dict[str, Any] | None = None
        """The facts of the hosted run that this fit joins."""
        self.tested_split: str | None = None
        """After the ``setup`` of a test: ``test``, ``val``, or ``all`` for files that are tested as a whole."""
        self._is_alone = True
        """Whether no other rank or machine may have other data."""
        self._rule: dict[str, Any] = {}
        """The run's values of :meth:`_own_rule`."""
        self._missing: list[str] = []

    def training_sets(self) -> set[str]:
        """After ``setup``: return the hash of each distinct training set of the ranks; none if unknown. Collective."""
        raise NotImplementedError

    def _own_rule(self) -> dict[str, Any]:
        """Return the options that decide which hashes are held out."""
        return {FRACTION: self.val_fraction}

    def _of_rule(self, option: str) -> Any:
        return (self._rule or self._own_rule())[option]

    def _refuse_missing(self, missing: Mapping[str, Sequence[str]], uses: Iterable[str]) -> None:
        """Stop if shards for these uses are missing, unless other machines may have them."""
        if self.allow_missing_shards or has_unseen_replicas(self.trainer):
            return
        self._missing = [name for use in uses for name in missing.get(use, ())]
        if self.trainer is None or self.trainer.num_nodes == 1:
            _refuse_shards(self._missing)

    def _refuse_missing_on_all_nodes(self) -> None:
        """Stop if all ranks have missed a shard in :meth:`_refuse_missing`. Collective."""
        _refuse_shards(sorted(set.intersection(*map(set, gather(self.trainer, self._missing)))))

    def _require_comparable(self, what: str, option: str) -> None:
        if not can_compare(self.trainer):
            raise InputError(f"the machines of an elastic run cannot compare their {what}: set {option}")

    def _require_same_sets(self, before: set[str], kind: str) -> None:
        """Refuse to resume on other training sets. If the user allows changes, ranks with their own may have come or gone."""
        present = self.training_sets()
        if not (before < present or present < before):
            raise another_run(self.trainer, f"other training {kind}")
        name = "the number of training sets"
        compare(self.trainer, {name: len(before)}, {name: len(present)}, may_change=[name])

    @property
    def _history(self) -> History:
        module: Any = self.trainer and self.trainer.lightning_module
        return getattr(module, "history", None) or History()

    def _look_at_run(self, stage: str) -> None:
        """Agree with the other ranks on what is held out, and read the facts of a hosted run. Collective."""
        trainer: Any = self.trainer
        self.facts_of_run = None
        paths, rules = zip(*gather(trainer, (os.path.abspath(self.path), self._own_rule())), strict=True)
        has_others = trainer is not None and (trainer.num_nodes > 1 or has_unseen_replicas(trainer))
        self._is_alone = not has_others and len(set(paths)) == 1
        self._rule = max(rules, key=itemgetter(FRACTION))
        if stage != "fit" or trainer is None or trainer.datamodule is not self:
            return
        # A subclass may keep the entry out of its facts, and its new runs would then count as those of other rules.
        if division.RECIPE in self.shared_facts():
            self.facts_of_run = trainer.strategy.stored_facts()
        if self.facts_of_run is not None:
            self._history.join(division.of_hosted_run(self.facts_of_run))
            self._rule = {option: self.facts_of_run.get(option, own) for option, own in self._rule.items()}
        if self._rule != self._own_rule():
            shown = listed(f"{option} {value}" for option, value in self._rule.items())
            warn(f"all machines hold out by the same rule, so this one uses the run's {shown}")

    def shared_facts(self) -> dict[str, Any]:
        """Return the mark and the rule for a new hosted run. A machine that joins repeats the run's entries."""
        if self.trainer is None or not has_other_machines(self.trainer):
            return {}
        if self.facts_of_run is None:
            return {division.RECIPE: {"format": FORMAT, division.MARK: self._history.mark}, **self._rule}
        own = self.facts_of_run.items()
        return {name: value for name, value in own if name.startswith("lightning_dopt.") or name in self._rule}


def _refuse_shards(names: Sequence[str]) -> None:
    if names:
        advice = "add them, or pass --data.allow_missing_shards true"
        raise InputError(f"{len(names):,} shard(s) are missing: {listed(names, 3)}; {advice}")
