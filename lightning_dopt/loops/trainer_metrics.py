"""Give the evaluations of the Trainer of transformers the same metrics on all machines of a hosted run.

Early stopping, a plateau scheduler and the choice of the best checkpoint then agree, as under DDP.
"""

from __future__ import annotations

from numbers import Real
from typing import Any

from torch.utils.data import SequentialSampler

from lightning_dopt.lightning import rank_zero_info
from lightning_dopt.loops.order import innermost_sampler
from lightning_dopt.sites.features.metrics.exchange import Merged, Part
from lightning_dopt.sites.features.metrics.roster import Profile
from lightning_dopt.sites.patience import LONGEST_WAIT
from lightning_dopt.strategies.machine.datasets import keyed_hash
from lightning_dopt.strategies.machine.features.metrics import MetricSharing

_TIMES = ("_runtime", "_per_second", "_time")
"""The ends of the names of metrics that describe a machine."""


class SharedEvaluations:
    """The evaluations of one ``train``, on every rank. All methods are collective.

    Args:
        sharing: The feature of a machine that has joined its run.
    """

    def __init__(self, sharing: MetricSharing) -> None:
        self._sharing = sharing
        self._rounds = sharing.rounds
        self._has_announced = self._is_open = self._has_explained = False
        self._datasets = 1
        self._rounds.run(self._start)

    async def _start(self) -> None:
        self._sharing.open()

    def merged(self, loader: Any, metrics: dict[str, Any], samples: int, prefix: str) -> dict[str, Any]:
        """Return the metrics of one data set of an evaluation, as means over the machines that follow their samples."""
        rounds = self._rounds
        data = None if self._has_announced else self._name_of(loader)
        own = {name: float(value) for name, value in metrics.items() if _is_shared(name, value)}
        begins = not self._is_open
        self._has_announced = self._is_open = True

        async def merge() -> Merged:
            site = rounds.site
            roster = self._sharing.roster
            if data is not None:
                await roster.attempt(roster.announce(Profile(site.options.name, data)), LONGEST_WAIT)
            if begins:
                await self._sharing.exchange.begin(2 * rounds.loop.step, rounds.has_last_model, site.mode.model_id)
            return await self._sharing.exchange.merge(keyed_hash("", prefix), [samples, own], _means)

        result = rounds.run(merge)
        self._datasets = result["datasets"]
        if self._datasets > 1 and not self._has_explained:
            self._has_explained = True
            rank_zero_info(
                "attach_trainer: the machines have different evaluation data, so each metric is the mean of theirs, weighted "
                "by their samples"
            )
        return metrics | dict(result["value"])

    def _name_of(self, loader: Any) -> str:
        loaders = self._rounds.loaders
        base = getattr(loader, "base_dataloader", loader)
        is_whole = type(innermost_sampler(base)) is SequentialSampler
        name = loaders.names.of_dataset(base) if is_whole else loaders.names.of_loader(base)
        return loaders.names.joined([name], loaders.number)

    def end(self) -> None:
        """Tell the other machines that this evaluation has no further data set."""

        async def end() -> None:
            self._sharing.exchange.end(self._datasets)

        if self._is_open:
            self._is_open = False
            self._rounds.run(end)


def _is_shared(name: str, value: Any) -> bool:
    return isinstance(value, Real) and not name.endswith(_TIMES)


def _means(parts: list[Part]) -> dict[str, float]:
    means = {}
    for name in parts[0].value[1]:
        weighted = [(samples, metrics[name]) for samples, metrics in (part.value for part in parts) if name in metrics]
        means[name] = sum(samples * value for samples, value in weighted) / sum(samples for samples, _ in weighted)
    return means
