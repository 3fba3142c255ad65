"""Find the images in a folder, with their classes and splits."""

from __future__ import annotations

import hashlib
import os
import re
import unicodedata
from collections import defaultdict
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import ArrayLike

from lightning_dopt.errors import RefusalError
from lightning_dopt.files import suffix, walk

from .._common.account import Account, refuse_doubts
from .._common.data_sets import layouts
from .._common.labels import label_name
from .._common.splits import split_of, split_of_path
from .._common.wording import listed, option
from .holdout import copies_of_held_out
from .images import PackedImages, Picture, counts_of, has_label, hash_of, select
from .labels import LabelTable, Row
from .masks import doubts_about_masks, is_mask
from .reading import FULL_BITS, LOOK, Look, is_image, look
from .tables import Tables

_LEVELS = f"choose the first level with {option('labels', 'CLASS/')}, or the second with {option('labels', '*/CLASS/')}"
_NAMED = 10
"""Files that a message names."""
_DAMAGED = 1000
"""Damaged images that a message names."""
_SAMPLE = 100
"""About so many images stand for all, where reading all would take too long."""
_DARK = 16
"""An image is nearly black if it stays below white divided by this."""


@dataclass
class Folder:
    """What a folder or a set of shards holds."""

    account: Account = field(default_factory=Account)
    splits: dict[str, Any] = field(default_factory=lambda: {"train": [], "val": [], "test": []})
    """The images of each split: a list, or :class:`PackedImages`."""
    gray: bool = False
    """Whether all images are known to have one channel."""
    bits: int | None = None
    """The bits that the brightest of the images with more than 8 uses, if there are any."""
    tables: list[LabelTable] = field(default_factory=list)
    """Where the classes are from; none if they are from folders."""
    classes_from: str | None = None
    """The tables or shards with their columns, in words."""
    looks: np.ndarray = field(default_factory=lambda: np.zeros(0, LOOK))
    """The kind of each image."""
    looked_at: Sequence[Picture] = ()
    """The image at each place of ``looks``."""
    declared: list[str] = field(default_factory=list)
    """All classes as the data set numbers them, if it does."""
    disputed: set[str] = field(default_factory=set)
    """The images that the tables give several classes."""
    warnings: list[str] = field(default_factory=list)
    """What the user should know, although the labels and the splits are clear."""
    left_out: dict[str, list[str]] = field(default_factory=dict)
    """Files that are not used, by the reason."""

    def leave_out(self, reason: str, file: object) -> None:
        """Note a file that is not used."""
        self.left_out.setdefault(reason, []).append(str(file))

    def notes(self) -> list[str]:
        """Name the files that are not used; of damaged images, each."""
        return [
            f"left out {len(files)} file(s) {reason}: {listed(files, _DAMAGED if 'read' in reason else _NAMED)}"
            for reason, files in self.left_out.items()
        ]

    def labels(self) -> set[str]:
        """Return the labels of all splits."""
        return {label for images in self.splits.values() for label in counts_of(images)}

    def refuse_empty(self, message: str) -> None:
        """Raise an error that says what was left out, if no image remains."""
        if not any(self.splits.values()):
            causes = (f"{len(files):,} file(s) {why}, such as {files[0]}" for why, files in self.left_out.items())
            raise RefusalError("; ".join([message, *causes, *self.account.faults[:1]]))

    def skip_labels(self, labels: Sequence[str], reason: str = "with a label of --data.ignore_labels") -> None:
        """Leave out the images with these labels."""
        skipped = set(map(label_name, labels))
        for split, images in self.splits.items() if skipped else ():
            chosen = has_label(images, lambda label: label_name(label) in skipped)
            for image in select(images, chosen):
                self.leave_out(reason, image.file)
            self.splits[split] = select(images, ~chosen)

    def leave_out_copies(self, content: dict[str, np.ndarray], tested: ArrayLike = ()) -> None:
        """Remove the copies of held-out images, and of further ``tested`` hashes, from training and from its ``content``."""
        train = self.splits["train"]
        copies = copies_of_held_out(train, content, np.asarray(tested, np.uint64))
        if copies.any():
            for image in select(train, copies):
                self.leave_out("that validation or testing has, too", image.file)
            self.splits["train"], content["train"] = select(train, ~copies), content["train"][~copies]

    def unify_labels(self, given: Sequence[str]) -> None:
        """Give one name to the labels of tables that mean one class, such as ``1`` and ``1.0``, unless each is ``given``."""
        spellings = defaultdict(list)
        for label in sorted(self.labels().difference(given)):
            spellings[label_name(label)].append(label)
        chosen = {name: own[0] if len(own) == 1 else name for name, own in spellings.items()}
        chosen |= {label_name(label): label for label in given}
        renamed = {label: chosen[name] for name, own in spellings.items() for label in own if label != chosen[name]}
        for split, images in self.splits.items() if renamed else ():
            if isinstance(images, PackedImages):
                images.labels = [renamed.get(label, label) for label in images.labels]
            else:
                self.splits[split] = sorted(replace(each, label=renamed.get(each.label, each.label)) for each in images)

    def keep_for_testing(self) -> str:
        """Keep one split as the test split, and return its name: ``test``, or else ``val``, or else ``all``."""
        split = next((name for name in ("test", "val") if self.splits[name]), "train")
        self.splits = {"train": [], "val": [], "test": self.splits[split]}
        return "all" if split == "train" else split


class Rules(NamedTuple):
    """The options that decide the classes in a folder."""

    labels: str | None = None
    """A table with files and classes, or the level of the classes, such as ``*/CLASS/``."""
    columns: Sequence[str] | None = None
    """The names of these two columns; ``None`` recognizes the usual ones."""
    classes: Sequence[str] = ()
    """Names of folders that are classes, although they look like splits."""
    ignored: Sequence[str] = ()

    @property
    def level(self) -> int | None:
        """The number of folders above those of the classes, if the user has said it."""
        return self.labels.count("*") if self.labels and re.fullmatch(r"(\*/)*CLASS/?", self.labels) else None

    @property
    def table(self) -> str | None:
        """The table of labels, if the user has named one."""
        return self.labels if self.level is None else None


def scan(root: Path, rules: Rules, account: Account | None = None) -> Folder:
    """List the images of a folder.

    Raises:
        ValueError: no such folder, no image with a class, or a table that cannot be used.
    """
    if not root.is_dir():
        cause = (
            "not a folder, a parquet file or a tar shard; unpack other archives" if root.exists() else "no such folder"
        )
        raise RefusalError(f"--data.path {root}: {cause}")
    files = {_name(file, root): file for file in walk(root)}
    names = [name for name, file in files.items() if is_image(file.suffix)]
    others = {file: name for name, file in files.items() if not is_image(file.suffix)}
    folder = Folder(account or Account())
    places = places_of(folder, root, names, others, rules)
    uses = folder.account.uses({split for split, label in places if label is not None})
    for name, (split, label) in zip(names, places, strict=True):
        if label is None:
            reason = "without a class in a table" if folder.tables else "outside the classes or the lists of splits"
            folder.leave_out("with several classes in a table" if name in folder.disputed else reason, files[name])
        elif use := uses[split]:
            folder.splits[use].append(Picture(label, name, str(files[name])))
    for pictures in folder.splits.values():
        pictures.sort()
    folder.refuse_empty(
        f"--data.path {root}: no images in subfolders of classes, such as {root / 'cat' / '1.jpg'}, or with a class in "
        "a table (--data.labels), and no parquet files or tar shards"
    )
    return folder


def places_of(
    folder: Folder, root: Path, names: Sequence[str], others: Mapping[Path, str], rules: Rules, depth: int = 0
) -> list[layouts.Place]:
    """Return the split and the class of each image in a folder or its archive, below the first ``depth`` folders.

    The classes are those of the given table, else those of the folders. If these name fewer than two, tables among the
    ``others`` do, which are files with their paths below the root. Any table or list there may name splits, and so may one next to
    the root that is known to be about its images.
    """
    account = folder.account
    kept = {name: name.rpartition("/")[0] for name in names if account.keeps(name)}
    by_folder = layouts.places(set(kept.values()), rules.classes, depth)
    # img2dataset numbers its folders, and writes a table next to each.
    numbered = {file for file in others if file.stem.isdigit() and others[file].removesuffix(".parquet") in by_folder}
    metadata = {file for file in others if file.stem.lower() == "metadata" and suffix(file) in (".jsonl", ".parquet")}
    known = Tables(list(kept), others, rules.columns, account)
    given = [known.required(Path(rules.table).expanduser())] if rules.table else []
    near = known.near(root, depth, metadata, given)

    of_folders = {split for split, _ in by_folder.values()}
    of_folders = of_folders if len(of_folders) > 1 else set()
    splits = known.splits(given + near, of_folders)
    if "train" in map(split_of, set(splits.values())) and not of_folders:
        kept = {name: kept[name] for name in kept if name in splits}
    has_table = given or any(table.label and table.has_header and table.file in others for table in near)
    doubts: list[str] = []
    if rules.level is not None or not (has_table or rules.columns):
        wanted = {path: by_folder[path] for path in kept.values() if by_folder[path][1] not in rules.ignored}
        wanted, doubts = layouts.judged(wanted, rules.classes, rules.level, account, _LEVELS)
        by_folder |= wanted
    places = {name: by_folder[path] for name, path in kept.items()}

    classes = {label for split, label in places.values() if split == "train" and label}
    are_holders = near and all(map(layouts.HOLDER.fullmatch, classes - {*rules.classes} or [""]))
    lacks_classes = len(classes) < 2 or are_holders or {file.stem for file in numbered} - {*rules.classes}
    labeled = [table for table in near if table.label and rules.level is None]
    tables = given or [table for table in labeled if table.file in others] or (labeled if len(classes) < 2 else [])
    if rules.columns is not None and not tables:
        raise RefusalError(f"--data.columns={rules.columns}: no table in {root} has them; name one with --data.labels")
    has_training = any(split_of(table.file.name) not in of_folders - {"train"} for table in tables)
    if rules.level is None and (lacks_classes or ((given or rules.columns) and has_training)):
        # These files are meant to have the labels, so their faults are reported.
        meant = metadata | numbered | {table.file for table in near if table.has_header and not tables}
        for file in sorted(meant.difference(table.file for table in tables)) if not given else ():
            if not tables or split_of_path(others[file].split("/")[:-1]) != "test":
                known.required(file)
        folder.tables += tables
        places = _by_tables(folder, known, tables) if tables else places
    else:
        known.complete(places, classes, tables)
    if not folder.tables:
        classes_of_masks = {label for label in rules.classes if is_mask(f"{label}/1.png")}
        skipped = {None, *rules.ignored, *classes_of_masks}
        refuse_doubts(doubts + doubts_about_masks(root, [name for name in places if places[name][1] not in skipped]))

    used = {table.file.resolve() for table in given + near}
    for file in (file for file in others if not used or file.resolve() not in used):
        folder.leave_out("without an image extension", root / others[file])
    places |= {name: (splits[name], places[name][1]) for name in places.keys() & splits if places[name][0] == "train"}
    return [places.get(name, ("train", None)) for name in names]


def _name(path: Path, root: Path) -> str:
    return unicodedata.normalize("NFC", path.relative_to(root).as_posix())  # macOS stores accents apart


def _by_tables(folder: Folder, known: Tables, tables: Sequence[LabelTable]) -> dict[str, layouts.Place]:
    found: dict[str, Row] = {}
    disputes: dict[str, str] = {}
    for name, row in (pair for table in tables for pair in known.rows(table)):
        if name is None:
            folder.leave_out("that are listed in a table but do not exist", f"{row.file} ({row.place})")
        elif row.label:
            first = found.setdefault(name, row)
            if label_name(first.label) != label_name(row.label):
                disputes.setdefault(name, f"{row.place}: {name} has a different class in {first.place}")
            found[name] = row if row.split else first
    if len(disputes) > max(1, len(found) // 10):
        advice = "an image can have only one class; for tags or boxes, train your own LightningModule with any strategy"
        raise RefusalError(f"{next(iter(disputes.values()))}, as have {len(disputes) - 1:,} more images; {advice}")
    folder.disputed |= disputes.keys()
    folder.classes_from = listed(f"{table.file} ({table.key}, {table.label})" for table in folder.tables)
    splits = {name: split_of_path(name.split("/")[:-1], alone=True) for name in found}
    return {name: (splits[name] or "train", row.label) for name, row in found.items() if name not in disputes}


def examine(folder: Folder, root: Path, check: bool, bits: int | None = None) -> None:
    """Decode the images, and note their channels and bits.

    Args:
        folder: From :func:`scan`.
        root: Its path.
        check: Decode all, and leave out those that fail. Otherwise only a sample tells the bits.
        bits: The bits of white; ``None`` takes those of the brightest image.

    Raises:
        ValueError: no image can be read.
    """

    def tried(picture: Picture) -> Look | ValueError:
        try:
            return look(picture.file)
        except ValueError as error:
            return error

    pictures = [picture for split in folder.splits.values() for picture in split]
    chosen = pictures if check else pictures[:: len(pictures) // _SAMPLE + 1]
    with ThreadPoolExecutor() as threads:  # Pillow decodes without Python's lock
        results = dict(zip(chosen, threads.map(tried, chosen), strict=True))
    looks = {picture: result for picture, result in results.items() if isinstance(result, Look)}
    if check:
        for result in results.values():
            if isinstance(result, ValueError):
                folder.leave_out("that cannot be read", result)
        folder.splits = {name: [picture for picture in own if picture in looks] for name, own in folder.splits.items()}
        folder.refuse_empty(f"--data.path {root}: no images can be read")
    folder.looks = np.array([tuple(seen) for seen in looks.values()], LOOK)
    folder.looked_at = list(looks)
    note_looks(folder, check, bits)


def note_looks(folder: Folder, check: bool, bits: int | None) -> None:
    """Note the channels and bits of the decoded images, and name those that the model will not see as they are meant."""
    looks = folder.looks
    is_seen = looks["channels"] > 0
    folder.gray = check and bool((looks["channels"] == 1).all())
    if looks["deep"].any():
        folder.bits = min(max(8, int(looks["brightest"][looks["deep"]].max()).bit_length()), FULL_BITS)
    white = np.where(looks["deep"], 2 ** (bits or folder.bits or FULL_BITS), 256)
    kinds = [
        (
            is_seen & (looks["brightest"] < white / _DARK),
            "are nearly black",
            "if they use fewer bits than they store, set --data.bits for gray ones, and save colored ones with 8 bits",
        ),
        (
            looks["translucent"],
            "are translucent and laid on white",
            "if their last band is no transparency, as with near infrared, save the bands to train on as RGB",
        ),
        (looks["partial"], "have further bands or pages that are not read", "save the bands to train on as RGB"),
    ]
    for found, what, remedy in kinds:
        if found.sum() * 10 > is_seen.sum():
            example = folder.looked_at[int(found.argmax())].file
            folder.warnings.append(f"{found.sum()} of {is_seen.sum()} images {what}, such as {example}: {remedy}")


def fingerprint(pictures: Sequence[Picture]) -> str:
    """A hash of the names, classes and sizes of all files and the contents of about a hundred, or of all images in shards."""
    digest = hashlib.sha256()
    if isinstance(pictures, PackedImages):
        names = [hash_of(os.fsencode(label)) for label in pictures.labels]
        digest.update(np.array(names, "<u8")[pictures.entries["label"]])
        digest.update(pictures.entries["hash"].astype("<u8"))
        return digest.hexdigest()
    for picture in pictures:
        of_table = "" if picture.label in picture.name.split("/")[:3] else picture.label
        digest.update(os.fsencode(f"{picture.name}\0{os.path.getsize(picture.file)}\0{of_table}"))
    for picture in pictures[:: len(pictures) // _SAMPLE + 1]:
        digest.update(Path(picture.file).read_bytes())
    return digest.hexdigest()
