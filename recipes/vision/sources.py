"""Tell what ``--data.path`` names: a folder of images, shards, or a data set of the hub."""

from __future__ import annotations

import glob
import os
from collections.abc import Collection, Iterable
from pathlib import Path

from lightning_dopt.files import is_hidden, walk

from .._common.account import Account
from .._common.data_sets import card, hub
from .._common.data_sets.choice import Selection, Source, Wanted, naming, select
from .._common.data_sets.formats import format_of
from .._common.data_sets.layouts import FIGURES
from .._common.data_sets.repository import Repository
from .._common.errors import InputError
from .._common.wording import listed
from .reading import is_image


def shards_of(path: str, wanted: Wanted, uses: Collection[str] | None, account: Account) -> Selection:
    """Return the shards that a path means; none for image files.

    The hub gives only those for these ``uses``, such as ``train`` and ``val``. ``None`` asks for every shard.
    """
    everything = Wanted(wanted.config, "all")
    root = Path(path).expanduser()
    is_folder = root.is_dir()
    files = _shards_among(walk(root)) if is_folder else _named_by(str(root))
    if not files and not root.exists() and not format_of(root) and (name := hub.name_in(path)):
        repository = Repository(name)
        names = [file.as_posix() for file in _shards_among(map(Path, sorted(repository.files)))]
        with naming(name):
            if not names:
                return hub.DataSet(name, wanted.config).select(wanted)
            about = repository.card(names, wanted.config)
            return repository.select(about, wanted if uses else everything, uses or ["train"])
    if files and not is_folder:
        root = Path(os.path.commonpath([file.parent for file in files]))
    names = list(filter(account.keeps, (file.relative_to(root).as_posix() for file in files)))
    if not uses and (wanted.config is None or not is_folder or not names):
        return Selection([Source(root / name, name, "test") for name in names])
    with naming(path):
        about = card.of_local(root, names, wanted.config, is_folder)
        if is_folder:
            about.compare_counts(root)
        found = select(root, about, wanted if uses else everything, is_on_hub=False)
    if not is_folder and not glob.has_magic(path):  # the user has named each shard
        found.missing.clear()
    return found


def _named_by(path: str) -> list[Path]:
    """Return the shards of a file's name, of a pattern, or of a range."""
    if os.path.exists(path):
        names = [path]
    elif (names := card.expanded(path)) == [path]:
        names = [name for name in sorted(glob.glob(path, recursive=True)) if not is_hidden(os.path.basename(name))]
    elif missing := [name for name in names if not os.path.isfile(name)]:
        raise InputError(f"--data.path {path}: no such file: {listed(missing, 3)}")
    return [Path(name) for name in names if os.path.isfile(name) and format_of(Path(name))]


def _shards_among(files: Iterable[Path]) -> list[Path]:
    """An archive next to its unpacked images is no shard, and neither is a table of their labels."""
    images = 0
    shards = []
    for file in files:
        images += is_image(file.suffix)
        if images > FIGURES:
            return []
        # `datasets` keeps the results of `map` next to the files of `save_to_disk`.
        if format_of(file) and not file.name.startswith(("metadata.", "cache-")):
            shards.append(file)
    return shards
