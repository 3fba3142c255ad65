"""What a data set says about itself, in its ``README.md``, timm's ``_info.json``, or the text files of CLIP Benchmark."""

from __future__ import annotations

import glob
import json
import os
import posixpath
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import yaml
from fsspec.utils import glob_translate

from lightning_dopt.files import first_line, read_bytes, read_text

from ..errors import InputError
from ..labels import label_name
from ..splits import split_of, split_of_path
from ..wording import listed

FILES = ("README.md", "_info.json", "info.json", "classnames.txt")
_BY_NAMES = "correct it, or pass --data.split train to go by the names of the files"
_RANGE = re.compile(r"\{(\d+)\.\.(\d+)\}")


def expanded(pattern: str) -> list[str]:
    """Return the names in a range such as ``train-{000..127}.tar``. Any other name stands for itself."""
    numbers = _RANGE.search(pattern)
    if numbers is None:
        return [pattern]
    first, last = numbers.groups()
    return [_RANGE.sub(f"{k:0{len(first)}}", pattern, count=1) for k in range(int(first), int(last) + 1)]


class Card:
    """The files, the splits and the classes of one configuration.

    Args:
        names: The paths of all shards within the data set.
        texts: Those of :data:`FILES` that it has, by their names.
        config: The option ``--data.config``. If the data set lists no configurations, it names a subfolder.

    Raises:
        InputError: there is no such configuration, or there are several without a default.
    """

    def __init__(self, names: Sequence[str], texts: Mapping[str, Path], config: str | None) -> None:
        self.names = list(names)
        """The shards that belong to no other configuration."""
        self.splits: dict[str, list[str]] = {}
        """The shards of each split; empty if only their names tell that."""
        self.classes: dict[str, list[str]] = {}
        """For each column of numbered classes, their names."""
        self.missing: dict[str, list[str]] = {}
        """For each split, the shards that it should have, too."""
        self.doubts: list[str] = []
        """Stop a run unless it names its split."""
        self.notes: list[str] = []
        self._config = config
        self._has_configs = False
        for name, file in texts.items():
            try:
                if name == "README.md":
                    self._read_header(file)
                elif name == "classnames.txt":
                    self._read_class_names(file)
                elif not self.splits:
                    self._read_info(file)
            except InputError:
                raise
            except (ValueError, TypeError, KeyError, AttributeError, yaml.YAMLError) as error:
                self.doubts.append(f"{file} is not understood ({first_line(error)}); {_BY_NAMES}")
        if config not in (None, "default") and not self._has_configs:
            self.names = [name for name in names if config in name.split("/")[:-1]]
            if not self.names:
                raise InputError(f"--data.config={config}: no such configuration or subfolder has shards")

    def _read_header(self, file: Path) -> None:
        if b"---" not in read_bytes(file, 64).replace(b"\0", b""):  # a plain README may have any encoding
            return
        found = re.match(r"\s*---\s*\n(.*?)\n---", read_text(file), re.DOTALL)
        # This loader keeps a class named `no` or `01` as it is written.
        header = (found and yaml.load(found[1], yaml.BaseLoader)) or {}
        self._choose({each["config_name"]: each for each in header.get("configs", ())})
        infos = _as_list(header.get("dataset_info", []))
        for info in infos:
            is_only = len(infos) == 1 and self._config is None
            if not is_only and info.get("config_name", self._config) != self._config:
                continue
            for feature in info.get("features", ()):
                if isinstance(feature.get("dtype"), dict) and "class_label" in feature["dtype"]:
                    names = feature["dtype"]["class_label"]["names"]
                    if isinstance(names, dict):
                        names = [names[number] for number in sorted(names, key=int)]
                    self.classes[feature["name"]] = names

    def _choose(self, configs: Mapping[str, Any]) -> None:
        patterns = {name: _patterns(each) for name, each in configs.items()}
        files = {
            name: {file for own in splits.values() for file in self._matching(own)} for name, splits in patterns.items()
        }
        present = [name for name in configs if files[name]]  # a download may have only some
        if not present:
            return
        self._has_configs = True
        if self._config is None:
            marked = [name for name in present if configs[name].get("default", "").lower() == "true"]
            self._config = present[0] if len(present) == 1 else next(iter(marked), "default")
        if self._config not in present:
            raise InputError(f"set --data.config to one of [{listed(present, 30)}]")
        own = files[self._config]
        if "" in patterns[self._config]:
            self.names = sorted(own)
            return
        self.names = sorted(own | set(self.names).difference(*files.values()))
        self._declare(patterns[self._config])

    def _read_info(self, file: Path) -> None:
        info = json.loads(read_text(file))
        if not isinstance(info, dict):  # a data file of that name
            return
        patterns = {}
        for split, about in info.get("splits", {}).items():
            if not about.get("alt_label"):  # such a split has the files of another one
                patterns[split] = [name for each in _as_list(about["filenames"]) for name in expanded(each)]
        self._declare(patterns)

    def _read_class_names(self, file: Path) -> None:
        """Each line names the class with its number in the ``.cls`` files."""
        if not any(name.endswith(".tar") for name in self.names):
            return
        names = [line.strip() for line in read_text(file).rstrip().splitlines()]
        counts = Counter(map(label_name, names))
        # Two of ImageNet's classes are "missile" there, and must not become one.
        if unclear := [repr(name) for name, count in counts.items() if count > 1 or not name]:
            self.notes.append(f"{file} has the empty or repeated name(s) {listed(unclear)}; classes keep their numbers")
        elif names:
            self.classes.setdefault("cls", names)

    def compare_counts(self, root: Path) -> None:
        """Note the shards that are missing from a local folder whose ``nshards.txt`` counts them."""
        present = set(self.names)
        for folder in sorted({posixpath.dirname(name) for name in present}):
            file = root / folder / "nshards.txt"
            if not file.is_file():
                continue
            count = read_text(file).strip()
            if not count.isdecimal():
                self.doubts.append(f"{file} is not a number; {_BY_NAMES}")
                continue
            expected = (posixpath.join(folder, f"{number}.tar") for number in range(int(count)))
            split = split_of_path(folder.split("/")) or "train"
            self.missing.setdefault(split, []).extend(name for name in expected if name not in present)

    def _declare(self, patterns: Mapping[str, list[str]]) -> None:
        self.splits = {split: files for split, own in patterns.items() if (files := self._matching(own))}
        self.missing = {split: [each for each in own if not self._matching([each])] for split, own in patterns.items()}

    def _matching(self, patterns: Sequence[str]) -> list[str]:
        found: list[str] = []
        for pattern in patterns:
            if glob.has_magic(pattern):
                found += filter(re.compile(glob_translate(pattern)).match, self.names)
            elif pattern in self.names:
                found.append(pattern)
        return list(dict.fromkeys(found))


def of_local(root: Path, names: Sequence[str], config: str | None, is_whole: bool) -> Card:
    """Return the card for files below a root. For a pattern or a subfolder, one that lists them all may lie further up.

    Args:
        root: The folder that the names start from.
        names: The paths of the files.
        config: The option ``--data.config``.
        is_whole: These are all files of the folder.
    """
    if (is_whole or config) and (texts := _texts_in(root)):
        return Card(names, texts, config)
    card = Card(names, {}, config)
    root = Path(os.path.abspath(root))
    for top in (root, *root.parents[:2]):
        if not (texts := _texts_in(top)):
            continue
        within = {(root / name).relative_to(top).as_posix(): name for name in card.names}
        try:
            outer = Card(list(within), texts, config)
        except (InputError, OSError):  # the path joins configurations on purpose, or the file is someone else's
            continue
        if top == root:
            card.doubts, card.notes = outer.doubts, outer.notes
        lists_all = not set(within).difference(*outer.splits.values())
        if lists_all or (top == root and not outer.splits):
            card.classes = outer.classes
            if "train" in map(split_of, outer.splits):  # otherwise the path has chosen what to train on
                card.splits = {split: [within[name] for name in own] for split, own in outer.splits.items()}
            break
    return card


def _texts_in(folder: Path) -> dict[str, Path]:
    return {name: folder / name for name in FILES if os.path.isfile(folder / name)}


def _patterns(config: Mapping[str, Any]) -> dict[str, list[str]]:
    """Return the patterns of each split. Those of a configuration that names no files have the key ``""``."""
    entries = config.get("data_files", [{"split": "", "path": "**"}])
    patterns: dict[str, list[str]] = {}
    for entry in _as_list(entries):
        named = entry if isinstance(entry, dict) else {"split": "train", "path": entry}
        paths = (posixpath.join(config.get("data_dir", ""), path) for path in _as_list(named["path"]))
        patterns.setdefault(named["split"], []).extend(map(posixpath.normpath, paths))
    return patterns


def _as_list(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]
