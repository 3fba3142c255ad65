"""A file next to the checkpoints that counts each step before it is sent, so that a resumed run knows of lost steps."""

from __future__ import annotations

import json
import secrets
from collections.abc import Iterable
from typing import Any

from fsspec.core import url_to_fs

from lightning_dopt.checkpoints import whole_files

FOLDER = "privacy_budget"


class Journal:
    """One rank's record of a run. It holds counts only, and is kept in every folder that has a checkpoint of the run.

    Args:
        rank: This rank.
        run: The name of the run, the same on all ranks and in all its checkpoints.
    """

    def __init__(self, rank: int, run: str) -> None:
        self.rank, self.run = rank, run
        self.folders: list[str] = []
        self._record: dict[str, Any] = {"history": [], "batches": 0}

    @staticmethod
    def new_run() -> str:
        """Return a name that no other run has."""
        return secrets.token_hex(8)

    def keep_in(self, folder: Any) -> None:
        """Keep the record in this folder, too.

        Raises:
            OSError: it cannot be written.
        """
        folder = whole_files.real(folder) if whole_files.is_local(folder) else str(folder)
        if folder not in self.folders:
            self._write(folder)
            self.folders.append(folder)

    def write(self, history: list[list[float]], batches: int) -> None:
        """Replace the record, and wait until it is on the disk.

        Args:
            history: History of the budget.
            batches: Number of batches that the run has trained on, with those that a failure has lost.
        """
        self._record = {"history": history, "batches": batches}
        for folder in self.folders:
            self._write(folder)

    def _write(self, folder: str) -> None:
        def write(part: str) -> None:
            files, path = url_to_fs(part)
            files.pipe_file(path, json.dumps(self._record).encode())

        whole_files.replace(f"{folder}/{FOLDER}/{self.run}-{self.rank}.json", write)

    def read(self, folders: Iterable[str]) -> list[dict[str, Any]]:
        """The records of this run that this rank finds, of any rank. A damaged one counts as missing."""
        records = []
        for folder in dict.fromkeys(folders):
            files, path = url_to_fs(f"{folder}/{FOLDER}")
            for name in files.ls(path, detail=False) if files.exists(path) else ():
                if name.rpartition("/")[2].startswith(f"{self.run}-") and name.endswith(".json"):
                    records += _parsed(files.cat_file(name))
        return records


def _parsed(text: bytes) -> list[dict[str, Any]]:
    try:
        record = json.loads(text)
        history = [[float(noise), float(rate), float(count)] for noise, rate, count in record["history"]]
        return [{"history": history, "batches": int(record["batches"])}]
    except (ValueError, KeyError, TypeError):
        return []
