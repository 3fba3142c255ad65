"""Metrics from the folders that Lightning's loggers write, also after a spreadsheet has saved them again."""

from __future__ import annotations

import re
import warnings
from collections.abc import Iterable
from functools import reduce
from pathlib import Path

from lightning_dopt.cli.report_page.run import Series
from lightning_dopt.files import (
    CutOffError,
    FileError,
    Table,
    first_line,
    read_table,
    suffix,
    walk,
)

Metrics = dict[str, Series]
"""Logged numbers by name."""

TIME = "time/elapsed_s"
"""Seconds since the start of training, which ``callbacks.CommReport`` logs."""
WALL_TIME = "time/wall_s"
"""Seconds since the first of TensorBoard's events."""

_COUNTERS = (TIME, "comm/bytes", "comm/total_bytes", "comm/latencies", "comm/stall_s")
_OURS = ("comm/", "time/", "consensus/")
_MISSING = ("", "-", "na", "n/a", "#n/a", "null", "none", "<na>")
_GROUPED = re.compile(r"[-+]?[1-9]\d{0,2}([.,])\d{3}(\1\d{3})*")
"""Digits in groups of three, which may also be a number with three decimals."""
_FRACTION = re.compile(r"[-+]?\d*([.,])\d+([eE][-+]?\d+)?")
_Rows = list[tuple[int, list[str]]]


def log_folders(folder: Path) -> list[Path]:
    """Find the folders with metrics in a folder, such as ``version_0`` and ``version_1``; a table stands for itself.

    Raises:
        FileNotFoundError: there is no such folder, or no metrics in it.
    """
    folder = folder.expanduser()
    if folder.is_file():
        return [folder.parent if _is_table(folder) or _is_events(folder) else folder]
    if not folder.is_dir():
        raise FileNotFoundError(f"{folder}: no such folder")
    errors: list[FileError] = []
    found = {file.parent for file in walk(folder, errors) if _is_table(file) or _is_events(file)}
    for error in errors:
        warnings.warn(str(error), stacklevel=2)
    if not found:
        raise FileNotFoundError(f"{folder}: no metrics.csv or TensorBoard events in it")
    return sorted(found, key=natural)


def _is_table(file: Path) -> bool:
    return file.name.lower().startswith(("metrics.csv", "metrics.tsv")) and suffix(file) in (".csv", ".tsv")


def _is_events(file: Path) -> bool:
    return file.name.startswith("events.out.tfevents.")


def natural(path: Path) -> list[tuple[int, str]]:
    """Sorts ``version_10`` after ``version_9``."""
    return [(len(part) if part.startswith("version_") else 0, part) for part in path.parts]


def metrics(folder: Path) -> Metrics:
    """Read what ``CSVLogger`` or ``TensorBoardLogger`` have written into a folder, or one table.

    Raises:
        FileError: the file cannot be read, or is not one of these loggers.
        ImportError: TensorBoard's events, without the package ``tensorboard``.
    """
    if folder.is_file():
        return _from_table(folder)
    files = sorted(folder.iterdir(), key=lambda file: (file.name != "metrics.csv", file.name))
    table = next(filter(_is_table, files), None)
    return _from_table(table) if table else reduce(continued, map(_from_events, filter(_is_events, files)), {})


def continued(earlier: Metrics, later: Metrics) -> Metrics:
    """Join the metrics of a run and of its resumption, which replaces the steps that it repeats.

    Counters that began again at zero continue from their earlier value.
    """
    joined = dict(earlier)
    for name, series in later.items():
        kept = [point for point in earlier.get(name, ()) if point[0] < series.steps[0]]
        restarted = kept and (name == WALL_TIME or (name.startswith(_COUNTERS) and series.values[0] < kept[-1][1]))
        offset = kept[-1][1] if restarted else 0.0
        joined[name] = Series.of([*kept, *((step, offset + value) for step, value in series)])
    return joined


# ---------------------------------------------------------------------- CSVLogger


def _from_table(file: Path) -> Metrics:
    table, rows = _read(file)
    decimal = _decimal_mark(cell for _, cells in rows for cell in cells)
    names = _names(file, table.line, table.header)
    points: dict[str, list[tuple[int, float]]] = {}
    texts: dict[str, str] = {}
    left_out = []
    for line, cells in rows:
        if _is_header(cells):  # of another file that was appended
            names = _names(file, line, cells)
            continue
        try:
            row = {name: _number(cell, decimal) for name, cell in zip(names, cells, strict=False) if cell and name}
        except ValueError as error:
            raise FileError(f"{file}, line {line}: {error}") from None
        step = row.get("step")
        if len(cells) > len(names) and "".join(cells[len(names) :]).strip():
            left_out.append(f"line {line}: {len(cells)} fields, the header has {len(names)}")
        elif step is None or not step.is_integer():
            left_out.append(f"line {line}: has no whole number as its step")
        else:
            for name, value in row.items():
                if value is not None:
                    points.setdefault(name, []).append((int(step) + 1, value))
                elif (cell := cells[names.index(name)].strip()).lower() not in _MISSING:
                    texts.setdefault(name, f"{file}, line {line}: {cell[:40]!r} under {name!r} is not a number")
    if left_out and not points:
        raise FileError(f"{file}, {left_out[0]}")
    notes = [f"{text}, and is left out" for name, text in texts.items() if name in points]
    for note in notes + [f"{file}, {first}; {len(left_out)} row(s) left out" for first in left_out[:1]]:
        warnings.warn(note, stacklevel=2)
    return {name: _series(found) for name, found in points.items()}


def _decimal_mark(cells: Iterable[str]) -> str:
    """Return the mark of the first number that has only one meaning; it is empty if there is none."""
    numbers = (_FRACTION.fullmatch(cell) for cell in map(str.strip, cells) if not _GROUPED.fullmatch(cell))
    return next((number[1] for number in numbers if number), "")


def _number(cell: str, decimal: str) -> float | None:
    text = re.sub(r"(?<=\d)[\s'\u2019](?=\d{3})", "", cell.strip())
    if "," in text and "." in text:
        group, decimal = sorted(",.", key=text.rindex)
        text = text.replace(group, "")
    grouped = _GROUPED.fullmatch(text)
    if grouped and grouped[1] == "," and not decimal:
        raise ValueError(f"the comma in {text!r} may be decimal, or group digits; write the number without it")
    if grouped and decimal and grouped[1] != decimal:
        text = text.replace(grouped[1], "")
    try:
        return float(text.replace(decimal or ".", "."))
    except ValueError:
        return None


def _read(file: Path) -> tuple[Table, _Rows]:
    """Read the rows that are complete."""
    table = read_table(file, _is_header)
    if not table.header:
        raise FileError(f"{file}: is empty")
    if not _is_header(table.header):
        raise FileError(f"{file}, line {table.line + 1}: not written by CSVLogger: the header has no column 'step'")
    rows: _Rows = []
    try:
        rows.extend(table.rows)
    except CutOffError as error:
        warnings.warn(f"{error}; the rows before it are used", stacklevel=2)
        return table, rows
    if rows and not table.ends_line:
        line, last = rows[-1]
        if len(last) < min((len(cells) for _, cells in rows[:-1]), default=len(table.header)):
            warnings.warn(f"{file}, line {line}: is cut off, and left out", stacklevel=2)
            rows.pop()
        elif last[-1]:
            doubt = f"has no line end; if the run was killed, {last[-1][:40]} may lack digits"
            warnings.warn(f"{file}, line {line}: {doubt}", stacklevel=2)
    return table, rows


def _is_header(cells: list[str]) -> bool:
    return any(cell.strip().lower() == "step" for cell in cells if cell)


def _names(file: Path, line: int, header: list[str]) -> list[str]:
    """Return the names of the columns, with those that the report looks up in lower case."""
    names = [name.strip() for name in header]
    names = [n.lower() if n.lower() in ("step", "epoch") or n.lower().startswith(_OURS) else n for n in names]
    if len(set(names) - {""}) < len(names) - names.count(""):
        twice = next(name for name in names if name and names.count(name) > 1)
        raise FileError(f"{file}, line {line}: two columns are named {twice!r}")
    return names


def _series(points: Iterable[tuple[int, float]]) -> Series:
    """Sort points; where steps go back, a resumed run has repeated them, and its values count."""
    listed = list(points)
    series = Series.of(listed)
    return series if series.steps == [step for step, _ in listed] else Series.of(dict(listed).items())


# ---------------------------------------------------------------------- TensorBoardLogger


def _from_events(file: Path) -> Metrics:
    try:
        from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
    except ImportError as error:
        raise ImportError(f"{file.parent}: TensorBoard's events need its package: pip install tensorboard") from error
    try:
        events = EventAccumulator(str(file), size_guidance={"scalars": 0})  # 0 keeps all
        events.Reload()
    except Exception as error:  # of protobuf, or of TensorBoard's own kinds
        warnings.warn(f"{file}: cannot be read, and is left out: {first_line(error)}", stacklevel=2)
        return {}
    scalars = {name: events.Scalars(name) for name in events.Tags()["scalars"] if name != "hp_metric"}
    found = {name: _series((event.step + 1, event.value) for event in each) for name, each in scalars.items()}
    if scalars:
        start = events.FirstEventTimestamp()
        times = {event.step + 1: event.wall_time - start for each in scalars.values() for event in each}
        found[WALL_TIME] = Series.of(times.items())
    return found
