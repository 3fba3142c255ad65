"""Choose among the files of a published set of texts, by the same rules as among shards of images."""

from __future__ import annotations

import re
from collections.abc import Collection
from pathlib import Path

from huggingface_hub import cached_assets_path

from lightning_dopt_command import atomic
from lightning_dopt_command.system.files import in_order

from ..._common.data_sets import card, formats, hub
from ..._common.data_sets.cache import key_of
from ..._common.data_sets.choice import Selection, Wanted, named, naming, rows_in_slices, select
from ..._common.data_sets.names import COUNTED, splits_by_names
from ..._common.data_sets.repository import Repository
from ..._common.errors import InputError
from ..._common.wording import warn
from . import files

_PUSHED = re.compile(r"data/\w+-\d{5}-of-\d{5}[^/]*\.parquet")
"""The names that ``push_to_hub`` gives."""


class OnHub:
    """A data set of the hub. Parquet files are downloaded by split, wherever that gives the rows that ``datasets`` gives."""

    def __init__(self, name: str, config: str | None) -> None:
        self._name = name
        self._repository = Repository(name)
        names = sorted(set(self._repository.files).difference(card.FILES, ["dataset_infos.json"]))
        self._converted = None
        if any(each.endswith(".parquet") for each in names):
            with naming(name):
                self._card = self._repository.card(names, config)
            declared = [each for own in self._card.splits.values() for each in own]
            self._card.names = declared or self._card.names
            is_parquet = bool(declared) and all(each.endswith(".parquet") for each in declared)
            if is_parquet or all(map(_PUSHED.fullmatch, names)):
                self.splits = list(self._card.splits or splits_by_names(names))
                return
        self._converted = hub.DataSet(name, config)
        self.splits = list(self._converted.splits)

    def select(self, wanted: Wanted, uses: Collection[str]) -> Selection:
        """Download the splits that are chosen for some uses."""
        with naming(self._name):
            if self._converted is None and (self._card.splits or wanted.split != "all"):
                found = self._repository.select(self._card, wanted, uses)
                in_file = formats.class_names(found.sources[0].file) if found.classes else {}
                if all(in_file.get(column) == names for column, names in found.classes.items()):
                    return found
            # `datasets` writes the card's classes into its files, and has an order of its own for unlisted splits.
            self._converted = self._converted or hub.DataSet(self._name, wanted.config)
            return self._converted.select(wanted, uses)


def local(path: str, found: list[Path], wanted: Wanted) -> Selection:
    """Choose among the files of a path. There are no sources if no option, card or count in their names says how."""
    root = files.root_of(path)
    if root.is_file():
        root = root.parent
    names = [file.relative_to(root).as_posix() for file in in_order(found)]
    with naming(path):
        about = card.of_local(root, names, wanted.config, is_whole=Path(path).expanduser().is_dir())
        splits = about.splits
        if not splits and all(map(COUNTED.search, names)):
            splits = splits_by_names(names)
        if any(wanted) or named(splits, "train"):
            return select(root, about, wanted, is_on_hub=False)
    return Selection([], doubts=about.doubts)


def files_of(found: Selection) -> dict[str, list[Path]]:
    """Return the files for ``train``, ``val`` and ``test``, and say what is left out."""
    for note in found.notes:
        warn(note)
    counted = [(source, _count_rows(source.file)) for source in found.sources if source.cut]
    slices = zip(counted, rows_in_slices(counted), strict=True)
    splits: dict[str, list[Path]] = {"train": [], "val": [], "test": []}
    for source in found.sources:
        if not source.cut:
            splits[source.split].append(source.file)
            continue
        (_, count), rows = next(slices)
        if rows := range(rows.start, min(rows.stop, count)):
            splits[source.split].append(source.file if len(rows) == count else _slice(source.file, rows))
    return splits


def _count_rows(file: Path) -> int:
    from pyarrow import parquet

    if formats.format_of(file) is None:
        raise InputError(f"{file}: only parquet and Arrow files can be sliced; name a whole split")
    with formats.blaming(file), file.open("rb") as stream:
        if formats.format_of(file) == "arrow":
            return sum(map(len, formats.batches_of(file, stream)[1]))
        return int(parquet.read_metadata(stream).num_rows)


def _slice(file: Path, rows: range) -> Path:
    """Return a file in the cache with some rows of a parquet or Arrow file."""
    from pyarrow import parquet

    state = file.stat()
    key = key_of(str(file.resolve()), state.st_size, state.st_mtime_ns)
    folder = cached_assets_path("lightning_dopt", "slices")
    folder.chmod(0o700)  # local texts may be private
    part = folder / f"{file.stem}-rows-{rows.start}-{rows.stop}-{key}.parquet"
    if part.exists():
        return part
    with formats.blaming(file), file.open("rb") as stream, atomic.replacing(part) as temporary:
        schema, batches = formats.batches_of(file, stream, 1024)
        with parquet.ParquetWriter(temporary, schema) as writer:
            start = 0
            for batch in batches:
                writer.write_batch(batch[max(0, rows.start - start) : rows.stop - start])
                start += len(batch)
                if start >= rows.stop:
                    break
    return part
