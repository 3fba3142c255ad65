"""Give the evaluations of the Trainer of transformers the same metrics on all machines of a hosted run.

Early stopping, a plateau scheduler and the choice of the best checkpoint then agree, as under DDP.
"""

from __future__ import annotations

import math
from itertools import takewhile
from numbers import Real
from typing import Any

import torch.distributed as dist
from torch.utils.data import SequentialSampler

from lightning_dopt.comm import plain
from lightning_dopt.lightning import rank_zero_info, rank_zero_warn
from lightning_dopt.loops.order import innermost_sampler
from lightning_dopt.sites import states
from lightning_dopt.sites.features.metrics import later
from lightning_dopt.sites.features.metrics.best import Candidate, Claim, quality
from lightning_dopt.sites.features.metrics.exchange import LAST_SILENCE, Merged
from lightning_dopt.sites.features.metrics.roster import ENDING, Profile
from lightning_dopt.sites.patience import LONGEST_WAIT
from lightning_dopt.strategies.machine.features.metrics import MetricSharing, digest_of
from lightning_dopt.strategies.machine.identity import DataNames

_TIMES = ("_runtime", "_per_second", "_time")
"""The ends of the names of metrics that describe a machine."""


class SharedEvaluations:
    """The evaluations of one ``train`` and those after it, on every rank. All methods are collective.

    Args:
        sharing: The feature of a machine that has joined its run.
        while_training: Whether the Trainer evaluates by itself, and so at the same steps on all machines.
    """

    def __init__(self, sharing: MetricSharing, while_training: bool) -> None:
        self._while_training = while_training
        self._sharing = sharing
        self._rounds = sharing.rounds
        self._has_announced = self._is_open = self._has_explained = False
        self._number = -1
        self._validations = self._rounds.validations
        self._validations.datasets = self._rounds.run(sharing.open)
        self.datasets_of_best = self._validations.datasets
        """The number of datasets that the Trainer's best score covers; 0 if that is not known."""
        if not while_training:
            self._rounds.run(lambda: self._announce(""))

    async def _announce(self, data: str) -> None:
        roster = self._sharing.roster
        await roster.attempt(roster.announce(Profile(roster.entry.options.name, data)), LONGEST_WAIT)

    def merged(self, loader: Any, metrics: dict[str, Any], samples: int, prefix: str) -> dict[str, Any]:
        """Return the metrics of one data set of an evaluation, as means over the machines that follow their samples."""
        rounds = self._rounds
        if rounds.active and not self._while_training:
            return metrics
        own = [samples, {name: float(value) for name, value in metrics.items() if _is_shared(name, value)}]
        result = self._merge(loader, prefix, own) if rounds.active else self._merge_later(loader, prefix, own)
        if result is None:
            return metrics
        self._validations.datasets = result["datasets"]
        self._validations.is_hidden = bool(result["missing"])
        if result["missing"]:
            rank_zero_warn(
                f"attach_trainer: an evaluation does not cover the data of machine {min(result['missing'])}, which has other "
                "weights or is away, so it does not count for the best model"
            )
        if result["datasets"] > 1 and not self._has_explained:
            self._has_explained = True
            rank_zero_info(
                "attach_trainer: the machines have different evaluation data, so each metric is the mean of theirs, weighted "
                "by their samples"
            )
        return metrics | dict(result["value"])

    def _merge(self, loader: Any, prefix: str, own: list[Any]) -> Merged:
        rounds = self._rounds
        data = None if self._has_announced else self._name_of(loader, rounds.loaders.names)
        begins = not self._is_open
        self._has_announced = self._is_open = True

        async def merge() -> Merged:
            if data is not None:
                await self._announce(data)
            if begins:
                # A callback may evaluate again at the same step.
                self._number = max(2 * rounds.loop.step, self._number + 1)
                await self._sharing.exchange.begin(
                    self._number, ENDING if rounds.has_last_model else 2 * rounds.loop.step
                )
            return await self._sharing.exchange.merge(prefix, self._validations.model, own, _means)

        result: Merged = rounds.run(merge)
        return result

    def _merge_later(self, loader: Any, prefix: str, own: list[Any]) -> Merged | None:
        attendance = later.attendance()
        result = None
        if attendance is not None:
            data = self._name_of(loader, DataNames(self._rounds.key))
            attendance.background.run(attendance.begin(data, digest_of(self._rounds.loop.module)))
            result = attendance.background.run(attendance.merge(prefix, own, _means))
            attendance.background.run(attendance.end())
        return plain.broadcast(result, 0) if dist.is_initialized() else result

    def _name_of(self, loader: Any, names: DataNames) -> str:
        base = getattr(loader, "base_dataloader", loader)
        is_whole = type(innermost_sampler(base)) is SequentialSampler
        name = names.of_dataset(base) if is_whole else names.of_loader(base)
        return names.joined([name], self._rounds.loaders.number)

    def end(self) -> None:
        """Tell the other machines that this evaluation has no further data set."""

        async def end() -> None:
            self._sharing.exchange.end(self._validations.datasets)

        if self._is_open:
            self._is_open = False
            self._rounds.run(end)

    def wait_for_better(self, score: float | None, greater_is_better: bool) -> list[Candidate]:
        """Let a machine with a better score store the run's result first. Return the models of all, the best first.

        Args:
            score: That of the model in the module, if it has one.
            greater_is_better: The Trainer's argument.
        """
        rounds = self._rounds
        hashes = {"": digest_of(rounds.loop.module)}

        async def rank() -> list[Candidate]:
            roster = self._sharing.roster
            step = rounds.site.head.step
            own = None
            if score is not None:
                cost = -score if greater_is_better else score
                datasets = min(self.datasets_of_best, self._validations.datasets)
                own = Candidate(
                    machine=roster.number, path="", score=score, cost=cost, datasets=datasets, hashes=hashes
                )
            await self._sharing.best.claim(Claim(step=step, candidates={"": own}, hashes={}))
            claimed = filter(None, (claim["candidates"].get("") for claim in self._sharing.best.claims.values()))
            ranked = sorted(claimed, key=lambda one: (quality(one), one["machine"]))
            better = {one["machine"] for one in takewhile(lambda one: one["machine"] != roster.number, ranked)}

            async def missing() -> set[int]:
                return set() if await states.exists(roster.client, step, states.RESULT) else better

            await roster.wait_for("the best model", missing)
            return ranked

        async def attempt() -> list[Candidate] | None:
            return await self._sharing.roster.attempt(rank(), math.inf, LAST_SILENCE) if rounds.site.head.last else None

        return list(rounds.run(attempt) or ())


def _is_shared(name: str, value: Any) -> bool:
    return isinstance(value, Real) and not name.endswith(_TIMES)


def _means(parts: list[Any]) -> dict[str, float]:
    means = {}
    for name in parts[0][1]:
        weighted = [(samples, metrics[name]) for samples, metrics in parts if name in metrics]
        means[name] = sum(samples * value for samples, value in weighted) / sum(samples for samples, _ in weighted)
    return means
