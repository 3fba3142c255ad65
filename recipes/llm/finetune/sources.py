"""Turn the options of the data module into files for training and validation, from local paths or from the hub."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from pathlib import Path

from ..._common.data_sets import hub, names
from ..._common.data_sets.choice import Selection, Wanted, named
from ..._common.errors import InputError
from . import files, shards

Find = Callable[[str, str, bool], dict[str, list[Path]]]
"""Takes a path, the name of its option, and whether all files are for training. Returns the files of each split."""


@dataclass
class SourceFiles:
    """The files of each split."""

    train: list[Path]
    val: list[Path] = field(default_factory=list)
    left_out: list[Path] = field(default_factory=list)
    """Files of other splits, such as those for testing."""
    on_hub: dict[str, str] = field(default_factory=dict)
    """For ``train`` and ``val``, the name of the split if it is from the hub."""
    inner: dict[str, str] = field(default_factory=dict)
    """See :attr:`Selection.inner`."""
    doubts: list[str] = field(default_factory=list)
    """See :attr:`Selection.doubts`."""
    missing: dict[str, list[str]] = field(default_factory=dict)
    """See :attr:`Selection.missing`."""


def choose(paths: list[str], val_path: files.Paths | None, wanted: Wanted, find: Find) -> SourceFiles:
    """Find or download the files that these options of :class:`TextData` name.

    Raises:
        InputError: the options contradict each other, or name nothing to train on.
    """
    if val_path is not None and wanted.val_split is not None:
        raise InputError("--data.val_path and --data.val_split both name the validation data; pass only one")
    if name := hub.name_in(", ".join(paths)):
        found = _download(name, wanted, with_validation=val_path is None)
    else:
        found = _local(paths, "--data.path", wanted, find)
    if not found.train:
        raise InputError(f"--data.path={', '.join(paths)}: no split is left for training; set --data.split")
    if val_path is None:
        return found
    return _with_validation(found, val_path, find)


def _local(paths: list[str], option: str, wanted: Wanted, find: Find) -> SourceFiles:
    takes_all = wanted == Wanted(split="all")
    if any(wanted) and not takes_all and len(paths) > 1:
        raise InputError("--data.config, --data.split and --data.val_split choose within one --data.path, not a list")
    found = _find_all(find, paths, option, whole=any(wanted))
    selection = Selection([])
    if not takes_all and len(paths) == 1:
        selection = shards.local(paths[0], found.train + found.val + found.left_out, wanted)
    if selection.sources:
        splits = shards.files_of(selection)
        found = SourceFiles(splits["train"], splits["val"], splits["test"], inner=selection.inner)
    found.doubts = selection.doubts
    if not all(files.root_of(path).is_file() for path in paths):  # otherwise the user has named each shard
        uses = {"train": found.train, "val": found.val, "test": found.left_out}
        found.missing = selection.missing or {use: _missing(own) for use, own in uses.items()}
    return found


def _missing(shards: list[Path]) -> list[str]:
    return names.missing_shards(Path(), [file.as_posix() for file in shards if names.COUNTED.search(file.name)])


def for_testing(paths: list[str], config: str | None, find: Find, is_named: bool) -> SourceFiles:
    """Return the files to test on as those that are ``left_out``, and those whose rows may have a test split as ``train``.

    Args:
        paths: Local paths, or a data set of the hub.
        config: The configuration of that data set.
        find: Sorts the files of a path into splits.
        is_named: The user has named these paths for the test. Without a test split, they stand for their validation split,
            or else for all their files.
    """
    if name := hub.name_in(", ".join(paths)):
        data_set = shards.OnHub(name, config)
        for kind, use in (("test", "left_out"), ("val", "val"), ("train", "train")):
            if (splits := named(data_set.splits, kind)) and (is_named or kind != "val"):
                chosen = shards.files_of(data_set.select(Wanted(config, splits[0]), ["train"]))["train"]
                return SourceFiles(**{"train": [], use: chosen})
        return SourceFiles([])
    return _local(paths, "--data.test_path" if is_named else "--data.path", Wanted(config), find)


def _download(name: str, wanted: Wanted, with_validation: bool) -> SourceFiles:
    uses = ["train", "val"] if with_validation else ["train"]
    selection = shards.OnHub(name, wanted.config).select(wanted, uses)
    splits = shards.files_of(selection)
    if wanted.config is not None:
        name = f"{name} ({wanted.config})"
    found = SourceFiles(splits["train"], splits["val"], inner=selection.inner, doubts=selection.doubts)
    found.on_hub["train"] = f"{name}, split {selection.chosen['train']}"
    if found.val:
        found.on_hub["val"] = f"split {wanted.val_split or selection.chosen['val']}"
    return found


def _find_all(find: Find, paths: list[str], option: str, whole: bool) -> SourceFiles:
    """Return the files of all paths, each once. With ``whole`` all are under ``train``."""
    splits: dict[str, list[Path]] = {"train": [], "val": [], "test": []}
    seen: set[Path] = set()
    for path in paths:
        for name, found in find(path, option, whole).items():
            splits[name] += [file for file in found if file.absolute() not in seen]
            seen.update(file.absolute() for file in found)
    return SourceFiles(splits["train"], splits["val"], splits["test"])


def _with_validation(found: SourceFiles, val_path: files.Paths, find: Find) -> SourceFiles:
    """Validate on the files of ``val_path`` only, and do not train on them."""
    given = _local(files.as_list(val_path), "--data.val_path", Wanted(split="all"), find)
    val = given.train
    resolved = {file.resolve() for file in val}
    train = [file for file in found.train if file.resolve() not in resolved]
    left_out = [file for file in found.left_out + found.val if file.resolve() not in resolved]
    if not train:
        raise InputError(f"--data.val_path={val_path}: has all files of --data.path, and leaves none to train on")
    missing = found.missing | {"val": given.missing.get("train", [])}
    return replace(found, train=train, val=val, left_out=left_out, missing=missing)
