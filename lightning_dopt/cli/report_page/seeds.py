"""Find the logs that differ only in their seed."""

from __future__ import annotations

import re
from collections.abc import Hashable, Sequence
from pathlib import Path

from lightning_dopt.cli.report_page.resumed import Log

_SEED = re.compile(r"[-_ ,.]?(?<![a-z])seed[-_= ]?(\d+)", re.IGNORECASE)


def grouped(logs: Sequence[Log]) -> list[list[Log]]:
    """Return the seeds of each experiment. If a seed occurs twice, something unknown differs, and the logs stay apart."""
    experiments: dict[Hashable, list[Log]] = {}
    for log in logs:
        experiments.setdefault(_experiment(log), []).append(log)
    groups = []
    for members in experiments.values():
        if len(set(map(_seed, members))) == len(members):
            groups.append(members)
        else:
            groups += [[log] for log in members]
    places = {log.folders: place for place, log in enumerate(logs)}
    return sorted(groups, key=lambda group: places[group[0].folders])


def without_seed(folder: Path) -> Path:
    """Return the folder that names all seeds of an experiment."""
    return Path(*(_SEED.sub("", part) for part in folder.parts))


def _seed(log: Log) -> tuple[str, ...]:
    return (*log.settings.seeds, *_SEED.findall(str(log.folders[0])))


def _experiment(log: Log) -> Hashable:
    folder = log.folders[0]
    # Without a known strategy, only the user's names can say that two runs have the same one.
    is_known = log.settings.strategy and log.settings.seeds
    if not is_known and not _SEED.search(str(folder)):
        return folder
    if folder.name.startswith("version_"):
        folder = folder.parent
    # An unfinished run would spoil the mean of the final losses.
    return without_seed(folder), log.settings.apart_from_seeds, log.loss.steps[-1], frozenset(log.metrics)
