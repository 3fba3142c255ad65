"""Inputs without labels, and a file with a model's predictions for them."""

from __future__ import annotations

import csv
import json
import re
from pathlib import Path
from typing import Any, TextIO

from typing_extensions import override

from lightning_dopt.lightning import Callback, LightningDataModule, LightningModule

from ._common.errors import InputError

Row = dict[str, Any]
ENDINGS = (".csv", ".jsonl")
_FORMULA = re.compile(r"[\t\r]|\s*[-=+@\uff1d\uff0b\uff0d\uff20]")
_NUMBER_OR_DATE = re.compile(r"\s*\.?\d[-+\d/:.,eE% ]*")
_SHOWN_AS_WRITTEN = re.compile(r"-?(0|[1-9]\d{0,10})(\.\d*[1-9])?")


class Inputs(LightningDataModule):
    """The data of ``Trainer.predict``. A batch has the model's inputs, and their places in :attr:`rows`."""

    def __init__(self) -> None:
        super().__init__()
        self.rows: list[Row] = []
        """After ``setup``: the columns of each input, also of those that cannot be used."""


class PredictionFile(Callback):
    """Writes each row of an :class:`Inputs` data module with its prediction, in the order of the input.

    Args:
        path: A ``.csv`` file for spreadsheets, or a ``.jsonl`` file with all values exactly as they are. It is replaced.
    """

    def __init__(self, path: str = "predictions.csv") -> None:
        self.path = Path(path).expanduser()
        if self.path.suffix.lower() not in ENDINGS:
            raise InputError(f"{path}: the file for predictions must end in {' or '.join(ENDINGS)}")
        self._predictions: dict[int, Row] = {}

    @override
    def on_predict_start(self, trainer: Any, pl_module: LightningModule) -> None:
        if trainer.world_size > 1:
            raise InputError("predictions are written by one process; pass --trainer.devices 1")
        self._predictions = {}

    @override
    def on_predict_batch_end(
        self,
        trainer: Any,
        pl_module: LightningModule,
        outputs: Any,
        batch: Any,
        batch_idx: int,
        dataloader_idx: int = 0,
    ) -> None:
        self._predictions.update(zip(batch[1].tolist(), outputs, strict=True))

    @override
    def on_predict_end(self, trainer: Any, pl_module: LightningModule) -> None:
        blank = dict.fromkeys(next(iter(self._predictions.values()), ()))
        rows = [_joined(row, self._predictions.get(k, blank)) for k, row in enumerate(trainer.datamodule.rows)]
        # Names of files need not be valid Unicode.
        with self.path.open("w", encoding="utf-8", errors="backslashreplace", newline="") as file:
            if self.path.suffix.lower() == ".csv":
                _write_csv(rows, file)
            else:
                file.writelines(f"{_json(row)}\n" for row in rows)
        line = f"Wrote {len(self._predictions):,} prediction(s) to {self.path}"
        if len(rows) > len(self._predictions):
            line += f"; {len(rows) - len(self._predictions):,} more row(s) have none"
        print(line, flush=True)


def _joined(row: Row, prediction: Row) -> Row:
    """Add a prediction to a row. A column of the input with the same name is renamed."""
    kept = dict(row)
    for name in filter(row.__contains__, prediction):
        free = name
        while free in kept:
            free = f"input_{free}"
        kept[free] = kept.pop(name)
    return kept | prediction


def _write_csv(rows: list[Row], file: TextIO) -> None:
    columns = list(dict.fromkeys(name for row in rows for name in row))
    file.write("\ufeff")  # without this mark, Excel does not read UTF-8
    writer = csv.writer(file, quoting=csv.QUOTE_NONNUMERIC)
    writer.writerow(map(spreadsheet_cell, columns))
    writer.writerows([spreadsheet_cell(row.get(name)) for name in columns] for row in rows)


def spreadsheet_cell(value: Any) -> Any:
    """Put an apostrophe before a text that a spreadsheet would run as a formula, or change into a number or a date."""
    if value is None or isinstance(value, int | float):
        return value
    text = _json(value) if isinstance(value, list | dict) else str(value)
    is_interpreted = _FORMULA.match(text) or _NUMBER_OR_DATE.fullmatch(text)
    if is_interpreted and not _SHOWN_AS_WRITTEN.fullmatch(text):
        return f"'{text}"
    return text


def _json(value: Any) -> str:
    return json.dumps(value, ensure_ascii=False, default=str)
