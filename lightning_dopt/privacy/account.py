"""The account of a private run: what each step costs, and what the run has spent, also before a failure."""

from __future__ import annotations

import math
import os
from typing import Any, TypeVar

import torch

from lightning_dopt.checkpoints.own_paths import OwnPaths
from lightning_dopt.checkpoints.rank_files import RankFiles
from lightning_dopt.lightning import Trainer, rank_zero_info, rank_zero_warn
from lightning_dopt.privacy.budget import Budget, SharedHistory
from lightning_dopt.privacy.journal import FOLDER, Journal
from lightning_dopt.strategies import ReplicaStrategy

State = dict[str, Any]
Value = TypeVar("Value")


class Account:
    """Counts the steps of all fits of one callback, in the budget, the journal and the checkpoints.

    Args:
        delta: Probability with which the bound may fail.
    """

    def __init__(self, delta: float) -> None:
        self._budget = Budget(delta)
        self._shared = SharedHistory()
        self.known_noise = False
        """Whether the noise of some counted step follows from a seed."""
        self.batches = 0
        self.rest: list[float] | None = None
        """Noise, rate and number of the steps that the fit may still take; ``None`` before its first batch."""
        self.lost_batches = False
        """Whether batches may have been trained on after the checkpoint that this fit resumes."""
        self._journal: Journal | None = None
        self._loaded: State | None = None
        self._running = self._shares = self._lacks_limits = False

    @property
    def budget(self) -> Budget:
        """The budget, with the steps of ranks that this process has started."""
        if not self._running:
            self._budget.catch_up(self._shared.read())
        return self._budget

    def open(self, trainer: Trainer) -> None:
        """Begin a fit, before a checkpoint is loaded."""
        self._budget = self.budget
        self._running, self._shares = True, trainer.local_rank == 0
        self._loaded = self.rest = None
        self.lost_batches = self._lacks_limits = False

    def close(self) -> None:
        """End a fit."""
        if self._running and self._shares:
            self._shared.write(self._budget.history)
        self._running = False
        self.rest = [0.0, 1.0, 0]

    def begin(self, trainer: Trainer) -> None:
        """Count what the resumed run has sent after its checkpoint, and start the journal. Collective."""
        loaded = self._loaded
        run = loaded["run"] if loaded is not None and loaded["run"] else trainer.strategy.broadcast(Journal.new_run())
        journal = self._journal = Journal(trainer.global_rank, run)
        savers = [getattr(callback, "dirpath", None) for callback in trainer.checkpoint_callbacks]
        folders = [str(folder) for folder in savers if folder and not trainer.fast_dev_run]  # type: ignore[attr-defined]
        resumed = [folder_of(trainer.ckpt_path)] if loaded is not None and trainer.ckpt_path else []
        paths = trainer.strategy.store.paths if isinstance(trainer.strategy, RankFiles) else OwnPaths()
        if loaded is not None:
            places = [place for folder in [*resumed, *folders] for place in paths.places(folder)]
            self._recover(trainer, loaded, journal.read([*places, *_local(loaded["folders"])]))
        folders = [paths.here(folder) for folder in folders]
        resumed = [paths.here(folder) for folder in resumed]
        journal.write(self._budget.history, self.batches)
        for folder in folders:
            journal.keep_in(folder)
        for folder in resumed:
            try:
                journal.keep_in(folder)
            except OSError as error:
                rank_zero_warn(
                    f"DifferentialPrivacy: another run from {trainer.ckpt_path} will not count the steps of this one: {error}"
                )

    def _recover(self, trainer: Trainer, loaded: State, own: list[State]) -> None:
        records = [record for found in of_all_ranks(trainer, own) for record in found]
        before = self._budget.count
        for record in records:
            self._budget.catch_up(record["history"])
            self.batches = max(self.batches, record["batches"])
        self.lost_batches = self.batches > loaded["batches"] or not records
        if records and self._budget.count > before:
            lost = self._budget.count - before
            rank_zero_info(f"DifferentialPrivacy: counts {lost:g} more step(s), which were taken after the checkpoint")
        elif not records and loaded["rest"] is None:
            self._lacks_limits = bool(loaded["run"] or loaded["history"])  # otherwise no fit has written it
        elif not records and loaded["rest"][2]:
            self._budget.catch_up([*loaded["history"], loaded["rest"]])
            rank_zero_warn(
                f"DifferentialPrivacy: no rank finds {FOLDER}/{loaded['run']}-*.json next to the checkpoint, so all "
                f"{loaded['rest'][2]:g} further steps that its run could have taken are counted; copy that folder with it"
            )

    def plan(self, noise: float, rate: float, steps: float) -> None:
        """Note what the fit may still cost. That stands for the lost steps of a run that has left no word of its own limits."""
        self.rest = [noise, rate, steps]
        if self._lacks_limits:
            self._lacks_limits = False
            noises, rates, _ = zip(self.rest, *self._budget.history, strict=True)
            self._budget.spend(min(noises), max(rates), steps)
            rank_zero_warn(
                f"DifferentialPrivacy: this checkpoint has no journal, so all {steps:g} further steps that its run could have "
                "taken with this Trainer are counted"
            )

    def saved_to(self, path: Any) -> None:
        """Keep the journal next to a checkpoint."""
        if self._journal is not None:
            self._journal.keep_in(folder_of(path))

    def count(self, step: tuple[float, float, int] | None) -> None:
        """Count a batch before anything of it is sent; with the noise, rate and uses of its step, unless that is counted."""
        assert self._journal is not None
        self.batches += 1
        if step is not None:
            self._budget.spend(*step)
            if self._shares:
                self._shared.write(self._budget.history)
        self._journal.write(self._budget.history, self.batches)

    def state_dict(self) -> State:
        """Counts and names; nothing that depends on a sample."""
        journal = self._journal
        return {
            "history": [list(entry) for entry in self.budget.history],
            "known_noise": self.known_noise,
            "batches": self.batches,
            "run": journal.run if journal is not None else "",
            "folders": list(journal.folders) if journal is not None else [],
            "rest": self.rest,
        }

    def load_state_dict(self, state: State) -> None:
        """Add what a checkpoint has counted. Going back to an earlier state takes nothing back."""
        self.budget.catch_up(state["history"])
        self.known_noise |= state["known_noise"]
        self.batches = max(self.batches, state["batches"])
        self._loaded = state


def folder_of(path: Any) -> str:
    """The folder of a checkpoint."""
    return os.path.dirname(str(path)) or "."


def _local(folders: list[str]) -> list[str]:
    """Leave addresses out: a file must not decide which hosts a run connects to."""
    return [folder for folder in folders if os.path.isabs(folder) and "::" not in folder and "://" not in folder]


def of_all_ranks(trainer: Trainer, value: Value) -> list[Value]:
    """The plain data that each rank gives. Collective."""
    strategy = trainer.strategy
    if isinstance(strategy, ReplicaStrategy) and trainer.world_size > 1:
        return list(strategy.gather(value).values())
    return [strategy.broadcast(value, rank) for rank in range(trainer.world_size)]


def largest(trainer: Trainer, value: float) -> float:
    """The maximum over all ranks, which keeps their budgets equal, so that they stop together. Collective."""
    own = torch.tensor(value, dtype=torch.float64, device=trainer.strategy.root_device)
    return float(trainer.strategy.reduce(own, reduce_op="max")) if trainer.world_size > 1 else value


def steps_left(trainer: Trainer, index: int, poisson: bool, counted: bool) -> float:
    """The number of steps that a fit will still count, by the limits of its Trainer.

    Args:
        trainer: In a batch that has not been trained on yet.
        index: Index of that batch in its epoch.
        poisson: Whether each batch is a step; otherwise each epoch is.
        counted: Whether the present epoch is counted already.
    """
    batches, windows = int(trainer.num_training_batches), trainer.accumulate_grad_batches
    left = math.inf
    if trainer.max_epochs not in (None, -1):
        left = (trainer.max_epochs - trainer.current_epoch) * batches - index
    if trainer.max_steps != -1:
        epochs, steps = divmod(trainer.max_steps - trainer.global_step + index // windows, -(-batches // windows))
        left = min(left, epochs * batches + steps * windows - index)
    if poisson or left == math.inf:
        return left
    return math.ceil((left + index) / batches) - counted
