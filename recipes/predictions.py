"""Inputs without labels, and a file with a model's predictions for them."""

from __future__ import annotations

import csv
import json
from pathlib import Path
from typing import Any, TextIO

from typing_extensions import override

from lightning_dopt.export.cells import spreadsheet_cell
from lightning_dopt.files.terminal import printable
from lightning_dopt.lightning import Callback, LightningDataModule, LightningModule
from lightning_dopt_command import atomic

from ._common.errors import InputError

Row = dict[str, Any]
ENDINGS = (".csv", ".jsonl")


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
        try:
            with atomic.replacing(self.path.resolve()) as temporary:
                self._write(rows, temporary)
        except OSError as error:
            raise InputError(f"cannot write {self.path}: {error.strerror}") from error
        line = f"Wrote {len(self._predictions):,} prediction(s) to {self.path}"
        if len(rows) > len(self._predictions):
            line += f"; {len(rows) - len(self._predictions):,} more row(s) have none"
        print(printable(line), flush=True)

    def _write(self, rows: list[Row], path: Path) -> None:
        # Names of files need not be valid Unicode.
        with path.open("w", encoding="utf-8", errors="backslashreplace", newline="") as file:
            if self.path.suffix.lower() == ".csv":
                _write_csv(rows, file)
            else:
                file.writelines(f"{_json(row)}\n" for row in rows)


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


def _json(value: Any) -> str:
    return json.dumps(value, ensure_ascii=False, default=str)
