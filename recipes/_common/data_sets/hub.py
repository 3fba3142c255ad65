"""Data sets of the Hugging Face hub with files that are not read as they are. ``datasets`` turns them into Arrow files."""

from __future__ import annotations

import inspect
import re
import sys
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from lightning_dopt.files import first_line

from ..errors import InputError
from .card import Card
from .choice import Selection, Wanted, select

_PREFIX = re.compile(r"hf://(datasets/)?|https://huggingface\.co/datasets/")


def name_in(path: str) -> str | None:
    """Return the name of the data set that a path means, or ``None`` if it is local or looks like a mistyped local path."""
    from ...llm.finetune.files import format_of

    if prefix := _PREFIX.match(path):
        return path[prefix.end() :].rstrip("/")
    is_owner_and_name = re.fullmatch(r"\w[\w.-]*/\w[\w.-]*", path)
    if is_owner_and_name and not Path(path).parent.exists() and not format_of(Path(path)):
        return path
    return None


class DataSet:
    """A downloaded data set. Code that comes with it is not run.

    Args:
        name: Such as ``stanfordnlp/imdb``.
        config: Its configuration, which the hub's pages call a subset; ``None`` takes the default one.

    Raises:
        InputError: it cannot be loaded.
    """

    def __init__(self, name: str, config: str | None) -> None:
        import datasets

        self.name = name
        options = {}
        if "trust_remote_code" in inspect.signature(datasets.load_dataset_builder).parameters:  # before datasets 4
            options["trust_remote_code"] = False
        with self._loading():
            builder: Any = datasets.load_dataset_builder(name, config, **options)
            builder.download_and_prepare()
            filled = [split for split, about in builder.info.splits.items() if about.num_examples]
            self.splits = {
                split: [each["filename"] for each in builder.as_dataset(split).cache_files] for split in filled
            }
            """The files of each split."""

    def select(self, wanted: Wanted, uses: Collection[str] = ("train", "val", "test")) -> Selection:
        """Return the files of the splits that are chosen for some uses."""
        card = Card([], {}, None)
        card.splits = self.splits
        found = select(Path(), card, wanted, is_on_hub=True)
        found.sources = [source for source in found.sources if source.split in uses]
        return found

    @contextmanager
    def _loading(self) -> Iterator[None]:
        """Turn errors of the block into one line, and keep its progress bars out of logs."""
        import datasets

        hides = not datasets.are_progress_bars_disabled() and not sys.stderr.isatty()
        if hides:
            datasets.disable_progress_bars()
        try:
            yield
        except Exception as error:  # of the hub, the network, or a reader
            if configs := re.search(r"(?:available configs|not found\. Available): (\[.*?\])", str(error)):
                raise InputError(f"--data.path={self.name}: set --data.config to one of {configs[1]}") from error
            raise InputError(
                f"--data.path={self.name}: no such file or folder, and it cannot be loaded from the hub: {first_line(error)}"
            ) from error
        finally:
            if hides:
                datasets.enable_progress_bars()
