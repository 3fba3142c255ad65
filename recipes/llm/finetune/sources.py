"""Turn the options of the data module into files for training and validation, from local paths or from the hub."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from ..._common.data_sets import hub, names
from ..._common.errors import InputError
from ..._common.splits import split_of
from ..._common.wording import listed
from . import files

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


def choose(
    paths: list[str],
    val_path: files.Paths | None,
    config: str | None,
    split: str | None,
    val_split: str | None,
    find: Find,
) -> SourceFiles:
    """Find or download the files that these options of :class:`TextData` name.

    Raises:
        InputError: the options contradict each other, or name nothing to train on.
    """
    if val_path is not None and val_split is not None:
        raise InputError("--data.val_path and --data.val_split both name the validation data; pass only one")
    path = ", ".join(paths)
    name_on_hub = hub.name_in(path)
    has_hub_options = config is not None or val_split is not None or split not in (None, "all")
    if name_on_hub:
        found = _download(name_on_hub, config, split, val_split, with_validation=val_path is None)
    elif has_hub_options:
        raise InputError(
            f"--data.config, --data.split and --data.val_split only apply to a data set on the hub, and {path} is a local "
            "path: name its files in --data.path and --data.val_path"
        )
    else:
        found = _find_all(find, paths, "--data.path", whole=split == "all")
        _warn_about_shards(found, is_meant=split == "all" or len(paths) > 1)
    if val_path is None:
        return found
    return _with_validation(found, val_path, find)


def _warn_about_shards(found: SourceFiles, is_meant: bool) -> None:
    """Name missing shards, and several splits in training unless that ``is_meant``."""
    counted = [file.as_posix() for file in found.train + found.val if names.COUNTED.search(file.name)]
    doubts = names.doubts_about_count(counted)
    series = names.series_in([file.as_posix() for file in found.train])
    if len(series) > 1 and not is_meant:
        doubts.append(f"training joins {listed(series)}; to choose one, pass --data.path '{series[0]}-*'")
    for doubt in doubts:
        warnings.warn(doubt, stacklevel=1)


def for_testing(paths: list[str], config: str | None, find: Find, is_named: bool) -> list[Path]:
    """Return the files of the test split.

    Args:
        paths: Local paths, or a data set of the hub.
        config: The configuration of that data set.
        find: Sorts the files of a path into splits.
        is_named: The user has named these paths for the test. Without a test split, they stand for their validation split,
            or else for all their files.
    """
    kinds = ("test", "val", "train") if is_named else ("test",)
    if name := hub.name_in(", ".join(paths)):
        data_set = hub.DataSet(name, config)
        splits = [split for kind in kinds for split in data_set.named(kind)]
        return data_set.files(splits[0], "--data.path") if splits else []
    found = _find_all(find, paths, "--data.test_path" if is_named else "--data.path", whole=False)
    if is_named or all(split_of(Path(path).stem) == "test" and Path(path).is_file() for path in paths):
        return found.left_out or found.val or found.train
    return found.left_out


def _download(
    name: str, config: str | None, split: str | None, val_split: str | None, with_validation: bool
) -> SourceFiles:
    data_set = hub.DataSet(name, config)
    split, val_split = data_set.choose(split, val_split)
    if config is not None:
        name = f"{name} ({config})"
    found = SourceFiles(data_set.files(split, "--data.split"))
    found.on_hub["train"] = f"{name}, split {split}"
    if val_split is not None and with_validation:
        found.val = data_set.files(val_split, "--data.val_split")
        found.on_hub["val"] = f"split {val_split}"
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
    val = _find_all(find, files.as_list(val_path), "--data.val_path", whole=True).train
    resolved = {file.resolve() for file in val}
    train = [file for file in found.train if file.resolve() not in resolved]
    left_out = [file for file in found.left_out + found.val if file.resolve() not in resolved]
    if not train:
        raise InputError(f"--data.val_path={val_path}: has all files of --data.path, and leaves none to train on")
    return SourceFiles(train, val, left_out, found.on_hub)
