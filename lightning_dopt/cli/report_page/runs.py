"""Runs from their folders: which metric is the loss, and what bytes and time follow from what was logged."""

from __future__ import annotations

import re
import warnings
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from lightning_dopt.cli.report_page.logs import TIME, WALL_TIME, Metrics, log_folders, metrics
from lightning_dopt.cli.report_page.resumed import Log, joined
from lightning_dopt.cli.report_page.run import LoggedRun, Series
from lightning_dopt.cli.report_page.seeds import grouped, without_seed
from lightning_dopt.cli.report_page.settings import Settings, settings
from lightning_dopt.comm import Link
from lightning_dopt.comm.ledger import all_reduce_bytes
from lightning_dopt.errors import RefusalError

BYTES_OF_FLOAT = 4


@dataclass(frozen=True)
class Options:
    """What the files may not tell."""

    link: Link | None = None
    """A link to estimate the time over."""
    train: str = ""
    """Name of the training loss; empty takes the metric with ``loss`` in its name."""
    val: str = ""
    """Name of the validation loss; empty takes the metric with ``val`` and ``loss`` in its name."""
    parameters: int | None = None
    """Number of trained parameters of runs that do not tell."""
    world_size: int | None = None
    """World size of runs that do not tell."""
    group_seeds: bool = field(default=False, kw_only=True, repr=False)
    """Whether runs that differ only in their seed become one."""


def runs(folders: Sequence[Path], options: Options = Options()) -> list[LoggedRun]:
    """Read all runs in some folders. Those that cannot be read or have no loss are left out with a warning.

    Raises:
        FileNotFoundError: no such folder, or no metrics in any.
        ValueError: no run can be read and has logged a loss.
        ImportError: a package is missing that reads the files of all runs.
    """
    problems: list[Exception] = []
    found: list[Path] = []
    for folder in folders:
        try:
            found += (place.resolve() for place in log_folders(folder))
        except FileNotFoundError as error:
            if not folder.expanduser().exists():  # a mistyped name
                raise
            problems.append(error)
    logs = []
    for place in dict.fromkeys(found):
        try:
            logs.append(_log(place, options))
        except (ValueError, OSError, ImportError) as error:
            problems.append(error)
    if not logs:
        raise problems[0] if problems else RefusalError("no folder is given")
    for problem in problems:
        warnings.warn(f"{problem}; this run is left out", stacklevel=2)
    whole = joined(logs)
    groups = grouped(whole) if options.group_seeds else [[log] for log in whole]
    places = [group[0].folders[0] for group in groups]
    shared = [without_seed(place) if len(group) > 1 else place for place, group in zip(places, groups, strict=True)]
    names = _names(shared if len(set(shared)) == len(shared) else places)
    return [_of_seeds(name, group, options) for name, group in zip(names, groups, strict=True)]


def _of_seeds(name: str, logs: Sequence[Log], options: Options) -> LoggedRun:
    seeds = tuple(_run(name, log, options) for log in logs)
    if len(seeds) == 1:
        return seeds[0]
    folders = ", ".join(_names([log.folders[0] for log in logs]))
    note = f"seeds: {folders}; the numbers of single ranks and links are those of the first"
    return replace(seeds[0], name=f"{name} ({len(seeds)} seeds)", seeds=seeds, notes=(*seeds[0].notes, note))


def _log(place: Path, options: Options) -> Log:
    logged = metrics(place)
    if not (_loss(logged, options.train, False) or _loss(logged, options.val, True)):
        raise RefusalError(f"{place}: {_no_loss(logged, options)}")
    return Log((place,), logged, settings(place))


def _names(folders: Sequence[Path]) -> list[str]:
    """Short names that differ: without the folders that all share, and without ``version_0`` where it is not needed."""
    parts = [folder.parts for folder in folders]
    short = [each[:-1] if each[-1].startswith("version_") else each for each in parts]
    if len(set(short)) == len(short):
        parts = short
    shared = next((k for k, each in enumerate(zip(*parts, strict=False)) if len(set(each)) > 1), min(map(len, parts)))
    return ["/".join(each[min(shared, len(each) - 1) :]) for each in parts]


def _no_loss(logged: Metrics, options: Options) -> str:
    asked = " or ".join(repr(name) for name in (options.train, options.val) if name) or "metric with 'loss' in its name"
    names = ", ".join(name for name in logged if name not in ("step", "epoch", WALL_TIME)) or "nothing"
    return f"no {asked}; choose with --train NAME or --val NAME from what was logged: {names}"


def _loss(logged: Metrics, name: str, validation: bool) -> str:
    """The logged name of a loss: the given one, or else the shortest of those logged most often; empty if there is none."""
    if name:
        return name if name in logged else next((each for each in logged if each.lower() == name.lower()), "")
    losses = [each for each in logged if "loss" in each.lower() and _of_validation(each) is validation]
    losses.sort(key=lambda each: (-len(logged[each]), len(each)))
    return losses[0] if losses else ""


def _of_validation(name: str) -> bool | None:
    """Whether a metric was logged in validation or in training; ``None`` for those that belong to neither curve."""
    words = re.split(r"[^a-z]+", name.lower())
    validation = any(re.match("val(?!ue)|eval|dev$", word) for word in words)
    by_batch = validation and words[-1] == "step"  # its steps are batches of validation
    return None if by_batch or {"test", "merge"} & set(words) else validation


def _run(name: str, log: Log, options: Options) -> LoggedRun:
    logged, told = log.metrics, log.settings
    train_name, val_name = _loss(logged, options.train, False), _loss(logged, options.val, True)
    train, val = logged.get(train_name, Series()), logged.get(val_name, Series())
    messages = _messages(logged, told, options, sorted({*train.steps, *val.steps}))
    seconds = logged.get(TIME) or logged.get(WALL_TIME, Series())
    waited = logged.get("comm/stall_s", Series())
    notes = [messages.note, "" if seconds else "time was not logged; lightning_dopt.callbacks.CommReport does it"]
    if log.resumed_at:
        notes.append(f"resumed: {', '.join(folder.name for folder in log.folders)} are one run")
    over_link = Series()
    if options.link is not None:
        over_link = link_seconds(options.link, seconds, waited, messages.sent, messages.latencies)
        if seconds and messages.sent and not over_link:
            notes.append("time over the link needs comm/latencies, which lightning_dopt.callbacks.CommReport logs")
        if over_link and messages.estimated:
            notes.append(
                "time over the link also has the communication that DDP did here, since it is not logged apart"
            )
    return LoggedRun(
        name=name,
        strategy=told.strategy,
        train=train,
        val=val,
        loss_name=val_name or train_name,
        sent=messages.sent,
        sent_is_estimated=messages.estimated,
        sent_is_partial=messages.partial,
        sent_by_rank=_by_rank(logged, "comm/total_bytes"),
        seconds=seconds,
        link_seconds=over_link,
        distance=logged.get("consensus/distance", Series()),
        waited=_waited(logged),
        traffic=_traffic(logged),
        notes=tuple(filter(None, notes)),
    )


@dataclass(frozen=True)
class _Messages:
    """Bytes that a rank has sent, and how often a latency has passed."""

    sent: Series
    latencies: Series
    estimated: bool = False
    note: str = ""
    partial: bool = False


def _messages(logged: Metrics, told: Settings, options: Options, steps: list[int]) -> _Messages:
    """As logged; for DDP, which logs nothing, those of a ring all-reduce of all gradients in every step."""
    latencies = logged.get("comm/latencies", Series())
    if "comm/total_bytes" in logged:
        return _Messages(logged["comm/total_bytes"], latencies)
    if "comm/bytes" in logged:
        note = "comm/total_bytes was not logged: bytes are comm/bytes, without the start, validations and checkpoints"
        return _Messages(logged["comm/bytes"], latencies, note=note, partial=True)
    if not told.may_be_ddp:
        return _Messages(Series(), Series(), note="bytes were not logged")
    size, parameters = told.world_size or options.world_size, told.parameters or options.parameters
    if size is None or parameters is None:
        missing = " and ".join(["-n"] * (size is None) + ["--parameters"] * (parameters is None))
        return _Messages(Series(), Series(), note=f"bytes were not logged; to estimate those of DDP, add {missing}")
    per_step = all_reduce_bytes(BYTES_OF_FLOAT * parameters, size)
    sent = Series(steps, [float(step * per_step) for step in steps])
    latencies = Series(steps, [float(2 * (size - 1) * step) for step in steps])
    note = f"bytes are estimated: a ring all-reduce of {parameters:,} gradients over {size} ranks in every step"
    return _Messages(sent, latencies, True, note)


def link_seconds(link: Link, seconds: Series, waited: Series, sent: Series, latencies: Series) -> Series:
    """Estimate the time over a link: measured time without waiting, then each message as if nothing else happened meanwhile.

    Args:
        link: The link of each rank.
        seconds: Measured time.
        waited: The part of it spent waiting; if empty it counts as computing.
        sent: Bytes sent.
        latencies: How often a latency has passed.

    Returns:
        Seconds at the steps of ``seconds`` at which the others are known, too.
    """
    points = []
    for step, time in seconds:
        nbytes, passed = sent.at(step), latencies.at(step) if link.ms else 0.0
        if nbytes is not None and passed is not None:
            computing = max(0.0, time - (waited.at(step) or 0.0))
            points.append((step, computing + link.transfer(nbytes) + passed * link.ms * 1e-3))
    return Series.of(points)


def _waited(logged: Metrics) -> dict[int, float]:
    """Seconds by rank; those of rank 0 if no others were logged."""
    own = {0: logged["comm/stall_s"].values[-1]} if "comm/stall_s" in logged else {}
    return _by_rank(logged, "comm/stall_s") or own


def _by_rank(logged: Metrics, metric: str) -> dict[int, float]:
    """The last values of ``<metric>/<rank>``."""
    ranks = {int(key[1]): series for name, series in logged.items() if (key := re.fullmatch(rf"{metric}/(\d+)", name))}
    return {rank: series.values[-1] for rank, series in sorted(ranks.items())}


def _traffic(logged: Metrics) -> dict[tuple[int, int], float]:
    links = {name: re.fullmatch(r"comm/sent/(\d+)/(\d+)", name) for name in logged}
    return {(int(link[1]), int(link[2])): logged[name].values[-1] for name, link in links.items() if link}
