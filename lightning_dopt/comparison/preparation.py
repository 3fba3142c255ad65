"""Look at a task before its first run: prepare the data, and find out what its results depend on."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from itertools import islice
from pathlib import Path
from typing import Any

from lightning_dopt.comparison.fingerprint import Fingerprint
from lightning_dopt.comparison.limits import NeedsRealRanks, without_collectives
from lightning_dopt.comparison.simulated_trainer import SimulatedTrainer
from lightning_dopt.comparison.task import Job, Task
from lightning_dopt.errors import RefusalError

HASHED_BATCHES = 200


def prepare(task: Task, lr: float | None) -> str:
    """Call ``prepare_data``, and return the reason if that needs real ranks.

    Raises:
        ValueError: two modules share weights, so that each run would continue the one before it.
    """
    trainer = SimulatedTrainer(Job(task, None, lr, 0, 1), 0)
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


def task_hash(task: Task, lr: float | None, folder: Path) -> str:
    """Hash the arguments, the data sets with their first batches, and the files that attributes name."""
    found: list[Any] = [str(Fingerprint(task))]
    trainer = SimulatedTrainer(Job(replace(task, ranks=1), None, lr, 0, 1), 0)
    source = trainer.owners[0]
    for owner in trainer.owners:
        found += _named_files(owner, folder)
    # Data that only real ranks can load are known by their arguments and files.
    with suppress(NeedsRealRanks), without_collectives():
        for owner in trainer.owners:
            owner.setup("fit")
        found.append(str(Fingerprint(list(trainer.lightning_module.parameters()))))
        for loader in (source.train_dataloader(), source.val_dataloader()):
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
