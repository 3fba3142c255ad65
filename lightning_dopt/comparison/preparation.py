"""Look at a task before its first run: prepare the data, and find out what its results depend on."""

from __future__ import annotations

import os
import warnings
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any

from torch.utils.data import DataLoader, RandomSampler

from lightning_dopt.comparison.clients import Clients, sharing_samples
from lightning_dopt.comparison.fingerprint import Fingerprint
from lightning_dopt.comparison.limits import NeedsRealRanks, without_collectives
from lightning_dopt.comparison.simulated_trainer import SimulatedTrainer
from lightning_dopt.comparison.task import Job, Task, seeded_call, test_loader
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import is_overridden

HASHED_BATCHES = 200
_COMPARED_SAMPLES = 16


def prepare(task: Task, lr: float | None) -> str:
    """Call ``prepare_data``, and return the reason if that needs real ranks.

    Raises:
        ValueError: two modules share weights, so that each run would continue the one before it.
    """
    module = task.make_module(lr, 0)
    trainer = SimulatedTrainer(Job(task, None, lr, 0, 1), 0, module, sharing_samples(task.data))
    source = trainer.owners[0]
    needed = {"train_dataloader": source, "val_dataloader": source, "validation_step": module}
    if task.test:
        needed["test_dataloader"] = source
    for hook, owner in needed.items():
        if not is_overridden(hook, owner):
            raise RefusalError(f"compare(module=..., data=...): {type(owner).__name__} needs a {hook}")
    one, other = (Fingerprint(task.make_module(lr, 0)).parameters for _ in range(2))
    if set(map(id, one)) & set(map(id, other)):
        raise RefusalError(
            "compare(module=...): its copies share trainable weights; pass a function that creates all layers at each call"
        )
    try:
        for owner in trainer.owners:
            owner.prepare_data()
    except NeedsRealRanks as reason:
        return str(reason)
    return ""


def with_own_data(task: Task, lr: float | None) -> Task:
    """Note whether the ranks load different samples by themselves, so that these are not divided again."""
    try:
        clients = Clients(Job(task, None, lr, 0, 1))
        if "train_dataloader" in clients.shared_loaders:
            return task
        first = clients.loader(clients.trainer(0), "train_dataloader")
        if not isinstance(first, DataLoader) or clients.division.leaves_alone(first):
            return task
        describe = partial(_samples, by_sampler=task.partition is None)
        others = (clients.loader(clients.trainer(rank), "train_dataloader") for rank in {1, task.ranks - 1})
        if {describe(first)} == set(map(describe, others)):
            return task
    except NeedsRealRanks:
        if task.partition is None and "use_distributed_sampler" not in task.trainer:
            warnings.warn(
                "compare: cannot see whether each rank loads its own samples, and divides them; if it does, set "
                "trainer={'use_distributed_sampler': False}, and otherwise partition='iid'",
                stacklevel=3,
            )
        return task
    if task.partition is not None:
        warnings.warn(
            "compare(partition=...): divides again what each rank loads for itself; leave it out", stacklevel=3
        )
    return replace(task, has_own_data=True)


def _samples(loader: Any, by_sampler: bool) -> str:
    """Hash which samples a loader has, but not their order."""

    def read() -> list[Any]:
        indices = list(range(len(loader.dataset)))
        if by_sampler and not isinstance(loader.sampler, RandomSampler):
            indices = sorted({int(index) for batch in loader.batch_sampler or [indices] for index in batch})
        return [indices, *(loader.dataset[index] for index in indices[:: max(1, len(indices) // _COMPARED_SAMPLES)])]

    return str(Fingerprint(seeded_call(read, 0)))


def task_hash(task: Task, lr: float | None, folder: Path) -> str:
    """Hash the arguments, the data sets with their first batches, and the files that attributes name."""
    found: list[Any] = [str(Fingerprint(task))]
    whole = replace(task, ranks=1, partition=None, has_own_data=True)
    trainer = SimulatedTrainer(Job(whole, None, lr, 0, 1), 0, *whole.make(lr, 0))
    source = trainer.owners[0]
    for owner in trainer.owners:
        found += _named_files(owner, folder)
    # Data that only real ranks can load are known by their arguments and files.
    with suppress(NeedsRealRanks), without_collectives():
        for owner in trainer.owners:
            owner.setup("fit")
        found.append(str(Fingerprint(list(trainer.lightning_module.parameters()))))
        loaders = [source.train_dataloader(), source.val_dataloader()]
        if task.test:
            loaders.append(test_loader(trainer, 0))
        for loader in loaders:
            dataset = getattr(loader, "dataset", loader)
            found += [str(Fingerprint(dataset)), *_named_files(dataset, folder)]
            found += (str(Fingerprint(batch)) for batch in islice(loader, HASHED_BATCHES))
        for owner in trainer.owners:
            owner.teardown("fit")
    return str(Fingerprint(found))


def _named_files(owner: object, results: Path) -> Iterator[tuple[str, int, int]]:
    values = [*getattr(owner, "__dict__", {}).values(), *getattr(owner, "hparams", {}).values()]
    for value in values:
        names = value if isinstance(value, list | tuple) else [value]
        for name in names:
            if not isinstance(name, str | Path) or not os.path.exists(os.path.expanduser(name)):
                continue
            path = Path(name).expanduser().resolve()
            # A folder such as "." changes with every stored run.
            if results.resolve().is_relative_to(path) or Path.cwd().is_relative_to(path):
                continue
            for file in filter(Path.is_file, [path, *sorted(path.rglob("*"))]):
                yield str(file), file.stat().st_size, file.stat().st_mtime_ns
