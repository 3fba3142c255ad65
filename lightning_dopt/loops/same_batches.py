"""Name the data of a loop with loaders that the package is not given, and warn if machines train on the same batches.

Machines compare two kinds of hashes through the store. The first indices of a loader are equal even if each machine augments its
samples differently. The inputs of the model cover streams, and loops without a loader.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, suppress
from typing import Any

import torch
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler

from lightning_dopt._utils.patch import patch
from lightning_dopt._utils.tensors import tensors
from lightning_dopt.engine.equal import digests
from lightning_dopt.loops.order import MachineSampler
from lightning_dopt.strategies.machine.datasets import is_indexed, keyed_hash
from lightning_dopt.strategies.machine.features.self_check import find
from lightning_dopt.strategies.machine.identity import DataNames, reads_everything
from lightning_dopt.strategies.machine.loaders import TrainingData
from lightning_dopt.strategies.machine.rounds import SiteRounds
from lightning_dopt_command.store.client import DamagedError
from lightning_dopt_command.store.log import SITE, number_of

FOLDER = "batches"
"""Holds ``<label>/<site>``, with one hash in each object."""
INDICES = 8
"""The number of first indices that stand for an order."""
COMPARED = 8
"""The most machines that one compares itself with."""


class SameBatches:
    """Compares the batches of this machine's first rank with those of the others. No step waits for the store.

    Args:
        rounds: The rounds of a machine that has entered its run.
    """

    def __init__(self, rounds: SiteRounds) -> None:
        self._rounds = rounds
        self._compares = rounds.leader.leads
        self._steps = 0
        self._inputs: list[int] = []
        """The hashes of the model's inputs in this step."""
        self._last_read: tuple[Any, list[Any]] | None = None
        """The batch sampler that has made the last batch, and its first indices."""
        self._loaders: dict[int, Any] = {}
        """The loaders that have begun a pass, by the ``id`` of their batch sampler."""
        self._dataset: str | None = None
        """The name of the data set that the loop trains on."""
        self._watches_samplers = self._compares
        self._patches = ExitStack()
        if self._compares:
            self._watch_samplers()

    def _watch_samplers(self) -> None:
        batches_of = BatchSampler.__iter__
        begin_pass = DataLoader.__iter__

        def watched(batch_sampler: BatchSampler) -> Iterator[list[int]]:
            first: list[int] = []
            for batch in batches_of(batch_sampler):
                if self._watches_samplers:
                    first += batch[: INDICES - len(first)]
                    self._last_read = batch_sampler, first
                yield batch

        def watched_pass(loader: DataLoader[Any]) -> Any:
            self._loaders[id(loader.batch_sampler)] = loader
            return begin_pass(loader)

        self._patches.callback(patch(BatchSampler, __iter__=watched))
        self._patches.callback(patch(DataLoader, __iter__=watched_pass))

    def before_forward(self, inputs: Any) -> None:
        """Note the arguments of a forward pass that trains."""
        if self._labels(self._rounds.loop.step):
            self._inputs += digests(tensor for tensor in tensors(inputs) if tensor.layout == torch.strided)

    def _labels(self, step: int) -> list[str]:
        """Return the names under which the inputs after so many steps of the run are compared."""
        labels = []
        if self._compares and not self._steps:
            labels.append("first")
        # A loop may choose its batches by the step. A late machine then has another first batch, and the same later ones.
        if self._compares and (step + 1).bit_count() == 1:
            labels.append(f"step-{step + 1}")
        return labels

    def after_step(self) -> None:
        """Compare what this step has trained on, if that is due."""
        inputs, self._inputs = self._inputs, []
        if inputs:
            for label in self._labels(self._rounds.loop.step - 1):
                self._publish(label, inputs)
        self._steps += 1
        if not self._watches_samplers:
            return
        batch_sampler, indices = self._last_read or (None, [])
        sampler = getattr(batch_sampler, "sampler", None)
        if self._steps == 1 and id(batch_sampler) in self._loaders:
            self._name_data(self._loaders[id(batch_sampler)], sampler)
        if len(indices) < INDICES and self._steps < INDICES:
            return
        self._stop_watching()
        # The indices of a stream are None.
        if indices and indices[0] is not None and not isinstance(sampler, MachineSampler):
            self._publish("order", (self._dataset, _order_of(sampler, indices)))

    def _name_data(self, loader: Any, sampler: Any) -> None:
        """Name the data of the loader that the first step has trained on, for this machine's weight in the rounds."""
        names = DataNames(self._rounds.key)
        # A new shuffle in each epoch gives any part of a DistributedSampler all samples in time.
        shuffles = isinstance(sampler, MachineSampler) or (type(sampler) is DistributedSampler and sampler.shuffle)
        self._dataset = names.of_dataset(loader) if is_indexed(loader) else None
        is_whole = is_indexed(loader) and (shuffles or reads_everything(sampler))
        self._rounds.loaders.data = [TrainingData(self._dataset if is_whole else names.of_loader(loader))]

    def _publish(self, label: str, description: Any) -> None:
        own = keyed_hash(self._rounds.key, description).encode()

        async def start() -> None:
            self._rounds.site.tasks.spawn(self._compare(f"{FOLDER}/{label}", own))

        assert self._rounds.leader.background is not None
        self._rounds.leader.background.run(start())

    async def _compare(self, folder: str, own: bytes) -> None:
        member = self._rounds.site.member
        client = member.client
        # Each machine writes before it lists, so at least one of two sees the other.
        await client.write(f"{folder}/{member.site}", own)
        sites = filter(SITE.fullmatch, await client.names(folder))
        others = sorted(site for site in sites if number_of(site) != member.number)
        for other in others[:COMPARED]:
            with suppress(DamagedError):
                if await client.read(f"{folder}/{other}") == own and self._compares:
                    self._compares = False
                    line = (
                        f"machine {member.options.name} trains on the same batches as machine number {number_of(other)}, so it "
                        "adds nothing; shuffle with a different seed on each machine, as in "
                        "DistributedSampler(data, seed=1000 * run.site_number)"
                    )
                    find(self._rounds, "batches", line)

    def _stop_watching(self) -> None:
        self._watches_samplers = False
        self._last_read = None
        self._loaders.clear()
        self._patches.close()

    def close(self) -> None:
        """Compare nothing from now on."""
        self._compares = False
        self._stop_watching()


def _order_of(sampler: Any, indices: list[Any]) -> Any:
    """Describe the order of a sampler. With different numbers of devices, the first ranks have different parts of it."""
    if type(sampler) is DistributedSampler and sampler.shuffle:
        return sampler.rank, sampler.seed
    return indices
