"""The data of ``vision/finetune``: a folder or shards of images, the same on all ranks or one for each rank."""

from __future__ import annotations

import os
import sys
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import Any

import numpy as np
import torch
from lightning.pytorch.utilities import rank_zero_info
from timm.data import create_transform
from torch import Tensor
from torch.utils.data import DataLoader

from lightning_dopt.data import PartitionSampler
from lightning_dopt.errors import RefusalError
from lightning_dopt.export.division import BY_COUNT, RECIPE
from lightning_dopt.files.terminal import printable
from lightning_dopt.strategies import PipelineStrategy
from lightning_dopt.tools import check_float, check_int

from .._common import resuming
from .._common.account import Account, refuse_doubts
from .._common.classes import RankClasses, agree, shares_differ, with_one_example
from .._common.classifier import build_network, has_all, stored_classes
from .._common.continuing import SkippingTrained, continuing, loader_class
from .._common.data_sets import hub
from .._common.data_sets.choice import Wanted
from .._common.data_sharing import (
    Shares,
    can_compare,
    gather,
    has_unseen_replicas,
    on_every_rank,
)
from .._common.data_weights import DataWeights, id_of_file
from .._common.errors import InputError
from .._common.given_classes import spelled
from .._common.history import FRACTION, DividedData
from .._common.labels import as_declared, common_order, label_name
from .._common.loading import default_workers, start_method
from .._common.splits import NO_TEST_SPLIT, split_of
from .._common.wording import listed
from . import folders, holdout, network, reading, shard_index, shards, sources
from .folders import Folder
from .images import PackedImages, Picture, counts_of, has_label, select
from .loading import LabeledImages, SeekingLoader
from .sheet import contact_sheet

_DRAWN = 40
"""Classes on a contact sheet."""
_SEED = "--data.seed"


class PictureFolder(DividedData):
    """Images in ``path/CLASS/``, in ``path/SPLIT/CLASS/``, with their classes in a table, or in shards, for :class:`Finetune`.

    Ranks with the same images divide them; a rank with other images reads all of its own. The classes are those of all
    ranks together. The model says how images are resized and normalized.

    Args:
        path: A folder, parquet files or tar shards, also as a pattern, or a data set of the hub. Each rank may name its own.
        batch_size: Images per rank and step.
        val_fraction: About this share is held out for validation, each image by its own hash, unless there is a ``val`` folder.
        classes: Names of all classes, in the order of their labels. ``None`` takes the data set's order, or sorts them.
        min_crop: Training sees random crops, of at least this part of an image's area.
        flip: Mirror half of the images in training; turn it off for text and digits.
        check: Decode all images at the start, and leave out damaged ones. Otherwise a damaged one ends the run when it is
            read, and the model has three channels even if all images are gray.
        num_workers: Loader processes per rank; ``None`` means none for a CPU, and up to 8 otherwise.
        seed: Seed of the split and of the order.
        labels: A table of files and their classes, or the level of the folders that are classes: ``CLASS/``, ``*/CLASS/``
            and so on. ``None`` judges the folders and the tables.
        columns: The names or positions of the columns of files and classes in it, or in shards. ``None`` recognizes them.
        channels: 1 or 3; ``None`` means 1 if the images of all ranks are gray.
        bits: The bits in use in 16-bit gray images, such as 12. ``None`` takes those of the brightest image.
        aa: An augmentation policy of timm, such as ``rand-m9-mstd0.5``. That one is RandAugment.
        color_jitter: The strength of random changes of color, such as 0.4. timm ignores it with most policies.
        reprob: The probability of random erasing.
        ignore_labels: Labels that mean "no class"; their images are skipped.
        weights: A CSV file of ``dopt recipes run weigh``. Examples are repeated or left out in proportion to their weights.
        test_path: The folder for ``dopt test``; ``None`` uses the test split of ``path``.
        cache: The folder for the indexes of shards, and for copies of compressed ones. ``None`` means
            ``~/.cache/lightning_dopt/images``.
        config: The configuration of a data set in shards.
        split: Its split for training, such as ``train[:1000]``.
        val_split: Its split for validation; ``None`` takes one that is named so.
        split_by: The column that has the splits, a pattern of the lists that do, or ``none``. ``None`` recognizes them.
        allow_missing_shards: Use the shards that are there. Otherwise one that no node has stops a run, unless it is hosted.
    """

    def __init__(
        self,
        path: str = "photos",
        *,
        batch_size: int = 32,
        val_fraction: float = 0.1,
        classes: list[str | int | float | bool] | None = None,
        min_crop: float = 0.6,
        flip: bool = True,
        check: bool = True,
        num_workers: int | None = None,
        seed: int = 0,
        labels: str | None = None,
        columns: list[str | int] | None = None,
        channels: int | None = None,
        bits: int | None = None,
        aa: str | None = None,
        color_jitter: float | None = None,
        reprob: float = 0.0,
        ignore_labels: list[str | int] | None = None,
        weights: str | None = None,
        test_path: str | None = None,
        cache: str | None = None,
        config: str | None = None,
        split: str | None = None,
        val_split: str | None = None,
        split_by: str | None = None,
        allow_missing_shards: bool = False,
    ) -> None:
        super().__init__()
        name = type(self).__name__
        self.path, self.flip, self.check = path, flip, check
        self.batch_size = check_int(name, "batch_size", batch_size, 1)
        self.val_fraction = check_float(name, "val_fraction", val_fraction, 0.0, 1.0, open_high=True)
        self.min_crop = check_float(name, "min_crop", min_crop, 0.0, 1.0, open_low=True)
        self.num_workers = None if num_workers is None else check_int(name, "num_workers", num_workers, 0)
        self.seed = check_int(name, "seed", seed, 0)
        if classes is not None and len(set(classes)) != len(classes):
            raise RefusalError(f"{name}(classes={classes}): names a class twice")
        if columns is not None and len(columns) != 2:
            raise RefusalError(f"--data.columns={columns}: must be [FILE,LABEL]")
        if bits is not None and check_int(name, "bits", bits, 1) > reading.FULL_BITS:
            raise RefusalError(f"--data.bits={bits}: must be at most {reading.FULL_BITS}")
        if channels not in (None, 1, 3):
            raise RefusalError(f"--data.channels={channels}: must be 1 or 3")
        self.aa = _checked_policy(aa)
        self.color_jitter = None if color_jitter is None else check_float(name, "color_jitter", color_jitter, 0.0)
        self.reprob = check_float(name, "reprob", reprob, 0.0, 1.0)
        self.ignore_labels = [str(label) for label in ignore_labels or ()]
        self.weights = weights
        self.test_path = test_path
        self.cache = cache
        self.allow_missing_shards = allow_missing_shards
        self._wanted = Wanted(config, split, val_split)
        self._is_packed = False
        self._began_by_count = False
        """Whether this run, or that of the model it began with, has held out a number of images."""
        self.labels, self.split_by = labels, split_by
        self.columns = columns and [str(column) for column in columns]
        self.has_given_classes = classes is not None
        self._typed_classes = classes
        self._given = None if classes is None else spelled(classes, ())
        self._given_bits = bits
        self._given_channels = channels
        self.classes: list[str] = []
        """The classes of all ranks, after ``setup``."""
        self.sites_differ = False
        """Whether ranks have the classes in very different shares, or may do so because they cannot compare them."""
        self.channels = 3
        """After ``setup``: 1 if the images of all ranks are gray, otherwise 3."""
        self.bits = reading.FULL_BITS
        """After ``setup``: the bits of white in images with more than 8."""
        self.splits: dict[str, Sequence[Picture]] = {}
        """This rank's images for ``train``, ``val`` and ``test``, after ``setup``."""
        self._shares: dict[str, Shares] = {}
        self._fingerprints: dict[str, str] = {}
        self._drawn: tuple[Sequence[Picture], np.ndarray, np.ndarray] | None = None
        """The images that validation was taken from, their draws, and whether each is scored."""
        self._samples: list[dict[str, Any]] = []
        """The ``state`` of the :class:`holdout.Sample` of each training set."""
        self._stored: list[str] = []
        """The classes of the run that this fit continues, or of the export that is evaluated."""

    def setup(self, stage: str) -> None:
        """Find the images, and agree with the other ranks on the classes and on who reads what. Collective."""
        if self._given is None:
            self._require_comparable("folders", "--data.classes '[a, b, ...]'")
        self._look_at_run(stage)
        self._stored = stored_classes(self, stage) if stage == "fit" else self._classes_of_model()
        folder = self._find(stage)
        if self._began_by_count:
            self._score_by_count()
        if self.trainer is None or self.trainer.local_rank == 0:  # a warning would be shown on the first node only
            for note in folder.notes() + folder.warnings:
                print(f"warning: {printable(note)}", file=sys.stderr)
        lines = self._summary(folder)
        if stage == "test":
            source = f"{self.test_path or self.path} (split: {self.tested_split}): {self._origins['test']}"
            lines = [f"Testing on {self._shares['test'].total:,} images of {source}"]
        for line in lines:
            rank_zero_info(printable(line))
        build_network(self.trainer, self, stage)

    def _look_at_run(self, stage: str) -> None:
        """Also find out whether the model began by count. A hosted run knows that better than a newcomer."""
        super()._look_at_run(stage)
        module: Any = self.trainer and self.trainer.lightning_module
        own = getattr(module, "pretrained", False) and network.began_by_count(getattr(module, "name", ""))
        self._began_by_count = any(gather(self.trainer, own)) or (self._began_by_count and stage != "fit")
        if (facts := self.facts_of_run) is not None:
            self._began_by_count = FRACTION not in facts or BY_COUNT in facts.get(RECIPE, {})

    def _classes_of_model(self) -> list[str]:
        module = self.trainer and self.trainer.lightning_module
        name = str(getattr(module, "name", ""))
        config = network.source_config(name) if name.startswith("local-dir:") else {}
        return list(getattr(module, "label_names", None) or config.get("label_names") or ())

    def _find(self, stage: str) -> Folder:
        folder, fingerprints = on_every_rank(self.trainer, lambda: self._read(stage))
        self._refuse_missing_on_all_nodes()
        self.splits = folder.splits
        if stage == "fit":
            samples = gather(self.trainer, (fingerprints["train"], self._sample.state))
            self._samples = list(dict(samples).values())
        if stage == "test" and not any(gather(self.trainer, bool(self.splits["test"]))):
            for by_split in (self.splits, fingerprints, self._origins):
                by_split["test"] = by_split["val"]  # type: ignore[assignment]
            self.tested_split = "val"
            if self.splits["test"]:
                folder.warnings.append(f"{self.path} {NO_TEST_SPLIT}")
        self._fingerprints = fingerprints
        for split, images in self.splits.items():
            self._shares[split] = Shares(self.trainer, fingerprints[split], len(images), at_random=split == "train")
        self._agree_on_classes(folder, stage)
        options = self._given_channels, self._given_bits
        ranks = gather(self.trainer, (dict(counts_of(self.splits["train"])), folder.gray, folder.bits, options))
        if any(rank[3] != ranks[0][3] for rank in ranks):
            raise InputError("--data.channels or --data.bits differs between the ranks")
        self.sites_differ = shares_differ([rank[0] for rank in ranks]) or (
            self._given is not None and has_unseen_replicas(self.trainer)
        )
        gray = all(rank[1] for rank in ranks) and can_compare(self.trainer)
        self.channels = self._given_channels or (1 if gray else 3)
        self.bits = self._given_bits or max(rank[2] or 0 for rank in ranks) or reading.FULL_BITS
        if folder.bits and not self._given_bits:
            self._require_comparable("images", f"--data.bits {folder.bits}")
        needed = {"validate": "val", "test": "test"}.get(stage)
        if needed is not None and not self._shares[needed].total:
            raise InputError(f"--data.path {self.path}: no images to {stage} on: put some into {needed}/CLASS/")
        return folder

    def _agree_on_classes(self, folder: Folder, stage: str) -> None:
        self._found = set(chain.from_iterable(gather(self.trainer, sorted(folder.labels()))))
        if self._typed_classes is not None:
            self._given = spelled(self._typed_classes, self._found)
        train, val, test = (counts_of(self.splits[name]) for name in ("train", "val", "test"))
        own = RankClasses(list(train), dict(val), list(test), self._given, has_cells=folder.classes_from is not None)
        own = own._replace(holds_out=self._drawn is not None)
        if not own.has_cells and len(own.labels) == 1:
            paths = (picture.name.split("/") for picture in chain.from_iterable(self.splits.values()))
            own = own._replace(inner=sorted({path[1] for path in paths if len(path) > 2}))
        ranks, orders = zip(*gather(self.trainer, (tuple(own), folder.declared)), strict=True)
        declared = as_declared(self._found, common_order(orders), self.ignore_labels)
        self.classes, notes = agree([RankClasses(*rank) for rank in ranks], stage == "fit", declared)
        self._labels = self._given or [name for name in self.classes if name in self._found]
        folder.warnings += notes
        if stage == "fit" and len(self._labels) < 2:
            hint = f", or name {Path(self.path, own.train[0])}" if own.inner else ""
            remedy = "make a subfolder for each class, or a table (--data.labels)"
            if self._is_packed and folder.classes_from:
                remedy = "choose shards or rows that have others"
            raise InputError(f"--data.path {self.path}: found only one class, {own.train[0]!r}: {remedy}{hint}")
        if stage == "fit" and self._given is None and has_all(self._stored, self._labels):
            self.classes = self._stored

    def _read(self, stage: str) -> tuple[Folder, dict[str, str]]:
        test_path = self.test_path if stage == "test" else None
        path = test_path or self.path
        root = Path(path).expanduser()
        tested = self._tested_elsewhere() if stage != "test" else np.zeros(0, np.uint64)
        folder = self._scan(path, stage, is_for_test=bool(test_path))
        if folder.classes_from is not None:
            folder.unify_labels(self._given or ())
        folder.skip_labels(self.ignore_labels)
        self.tested_split = "test"
        if test_path or (stage == "test" and split_of(root.name, alone=True) == "test"):
            self.tested_split = folder.keep_for_testing()
        if self._is_packed:
            folders.note_looks(folder, self.check, self._given_bits)
        else:
            folders.examine(folder, root, self.check, self._given_bits)
        splits = folder.splits
        self._origins = {split: _origin(pictures, folder) for split, pictures in splits.items()}
        draws = self._hold_out(folder, tested)
        if stage == "fit" and not splits["train"]:
            place = "files that are named so" if self._is_packed else "train/CLASS/"
            other = "val" if splits["val"] else "test"
            advice = f"; to train on the others, pass --data.split {other}" if splits[other] else ""
            raise RefusalError(f"--data.path {self.path}: no images for training in {place}{advice}")
        if stage == "fit":
            self._sample = holdout.Sample(splits["train"], draws)
        if stage == "fit" and self.weights is not None:
            keys = (id_of_file(image.file, image.label) for image in splits["train"])
            splits["train"] = DataWeights(self.weights).resampled(splits["train"], keys)
        return folder, {split: folders.fingerprint(pictures) for split, pictures in splits.items()}

    def _scan(self, path: str, stage: str, is_for_test: bool) -> Folder:
        uses = {"train", "val", "test"} if stage == "test" else {"train", "val"}
        if is_for_test:
            uses.remove("train")
        wanted, split_by = (self._wanted, self.split_by) if path == self.path else (Wanted(), None)
        account = Account(split_by, wanted.split)
        found = sources.shards_of(path, wanted, uses, account)
        account.inner = found.inner
        refuse_doubts(found.doubts if stage == "fit" else ())
        present = [use for use in ("test", "val", "train") if any(source.split == use for source in found.sources)]
        self._refuse_missing(found.missing, present[:1] if stage == "test" else ["train", "val"])
        self._is_packed = bool(found.sources)
        unnamed = {*(self._given or self._stored), *self.ignore_labels}.difference(*found.classes.values())
        if any(map(str.isdigit, unnamed)):  # the model or the options know classes by number
            found.classes = {}
        rules = folders.Rules(self.labels, self.columns, self._given or (), self.ignore_labels)
        if not self._is_packed:
            return folders.scan(Path(path).expanduser(), rules, account)
        if self.weights is not None:
            raise InputError(f"--data.weights={self.weights}: is for folders of image files, and {path} has shards")
        options = shard_index.Options(self.columns, self.check, True, rules.table is not None, split_by)
        return shards.scan(found, options, self.cache, rules, account)

    def _tested_elsewhere(self) -> np.ndarray:
        """Return the hashes of the images of a local ``test_path``."""
        if self.test_path and self.test_path != self.path and not hub.name_in(self.test_path):
            with suppress(ValueError):  # it may be on another machine, and `dopt test` reports its faults
                folder = self._scan(self.test_path, "test", is_for_test=True)
                folder.keep_for_testing()
                return holdout.contents(folder.splits, reads_all=True)["test"]
        return np.zeros(0, np.uint64)

    def _own_rule(self) -> dict[str, Any]:
        return super()._own_rule() | {_SEED: self.seed}

    def _hold_out(self, folder: Folder, tested: np.ndarray) -> np.ndarray | None:
        """Leave out the copies of held-out images. Unless there is a validation split, make one, and return the other draws."""
        splits = folder.splits
        fraction = self._of_rule(FRACTION)
        holds_out = bool(fraction and splits["train"] and not splits["val"])
        content = holdout.contents(splits, reads_all=holds_out or tested.size > 0)
        folder.leave_out_copies(content, tested)
        self._drawn = trained = None
        if holds_out and splits["train"]:
            images, numbers = splits["train"], content["train"]
            draws = holdout.draws(numbers, self._of_rule(_SEED))
            held = scored = holdout.by_threshold(images, draws, fraction, keeps_classes=self._is_alone)
            if not held.any():
                held = holdout.by_count(images, draws, fraction)
                scored = held & self._is_alone
            for image in select(images, held & ~scored):  # a test may score them
                folder.leave_out("that are held out, but too few for the validation of several machines", image.file)
            for split, chosen in (("train", ~held), ("val", scored)):
                splits[split] = select(images, chosen)
                content[split] = numbers[chosen]
            self._drawn = images, draws, scored
            trained = draws[~held]
            self._origins["val"] = "held out from the training data" if splits["val"] else "none"
        folder.warnings += holdout.warnings_about_copies(splits, content)
        return trained

    def _score_by_count(self) -> None:
        """Leave the images out of validation that a run by count has trained on. Collective."""
        for use in ["val", "test"] if self.tested_split == "val" else ["val"]:
            if self._drawn is not None:
                images, draws, scored = self._drawn
                self.splits[use] = select(images, scored & holdout.by_count(images, draws, self.val_fraction))
                self._fingerprints[use] = folders.fingerprint(self.splits[use])
            self._shares[use] = Shares(self.trainer, self._fingerprints[use], len(self.splits[use]))

    def shared_facts(self) -> dict[str, Any]:
        """Return what all sites must agree on, by the option that sets it."""
        facts = super().shared_facts()
        if facts and self.facts_of_run is None and self._began_by_count:
            facts[RECIPE][BY_COUNT] = True
        return facts | {"--data.classes": self.classes, "--data.channels": self.channels}

    def rule_for_export(self) -> dict[str, bool]:
        """Return how the run began, so that a test of its export scores no image that it has trained on."""
        return {BY_COUNT: self._began_by_count}

    # ------------------------------------------------------------------ reports

    def card_facts(self) -> dict[str, Any]:
        """After ``setup``: what the model card says about the data."""
        return {
            "source on the first machine": os.path.basename(os.path.abspath(self.path)),
            "training images": self._shares["train"].total,
            "validation images": self._shares["val"].total,
            "classes": listed(self.classes, 50),
            "batch size of a rank": self.batch_size,
            **{
                option: value
                for option, value in self._options().items()
                if value is not None and "batch" not in option
            },
        }

    def preview(self, model: Any, examples: int = 3, sheet: str = "contact_sheet.png") -> str:
        """Read the folder, draw a contact sheet, and return the report of ``dopt data``.

        Args:
            model: From :meth:`Finetune.without_weights`.
            examples: Images of each class that are drawn for training, and as many for validation.
            sheet: The file of the contact sheet.
        """
        folder = self._find("fit")
        config = model.input_for(self)
        counts = {split: counts_of(own) for split, own in self.splits.items()}
        names = list(dict.fromkeys([*self.classes, *counts["test"]]))
        width = max(map(len, ["class", *names]))
        lines = [*self._summary(folder), *folder.notes(), *(f"warning: {note}" for note in folder.warnings)]
        lines += ["", f"{'class':<{width}}" + "".join(f"{s:>9}" for s in counts)]
        lines += [f"{name:<{width}}" + "".join(f"{count[name]:>9,}" for count in counts.values()) for name in names]
        rows = {}
        with torch.random.fork_rng(devices=[]):
            torch.default_generator.manual_seed(self.seed)
            for name in self.classes[:_DRAWN]:
                train, val = (self._inputs(split, name, config, examples) for split in ("train", "val"))
                rows[f"{name}: {len(train)} as in training, then {len(val)} as in validation"] = train + val
        contact_sheet(rows, config).save(os.path.expanduser(sheet))
        size = " x ".join(map(str, config["input_size"]))
        return "\n".join([*lines, "", f"{sheet} shows {len(rows)} classes as the model will see them, as {size}"])

    def _inputs(self, split: str, label: str, config: dict[str, Any], count: int) -> list[Tensor]:
        images = self.splits[split]
        own = select(images, has_label(images, label.__eq__))
        dataset = self._dataset(own[:: max(1, len(own) // count)][:count], split, self.classes, config, self.bits)
        return [dataset[k][0] for k in range(len(dataset))]

    def _summary(self, folder: Folder) -> list[str]:
        train, origins = self._shares["train"], self._origins
        sets = f", in {len(train.readers)} different data sets" if len(train.readers) > 1 else ""
        tested = f", {self._shares['test'].total} for testing" if self._shares["test"].total else ""
        rare = with_one_example(sum(map(counts_of, self.splits.values()), Counter()))
        deep = f"; white is {2**self.bits - 1} ({self.bits} bits)" if folder.bits else ""
        return [
            f"{self.path}: training: {origins['train']}; validation: {origins['val']}; testing: {origins['test']}",
            f"{len(self.classes)} classes, from {folder.classes_from or 'folders'}: {listed(self.classes, 20)}{rare}",
            f"{train.total} images for training and {self._shares['val'].total} for validation{tested}{sets}{deep}",
            *filter(None, [str(folder.account)]),
            *(f"the first image: {image.file} is {image.label!r}" for image in self.splits["train"][:1]),
        ]

    # ------------------------------------------------------------------ loaders

    def train_dataloader(self) -> DataLoader[Any]:
        """Augmented images, in equally many batches on all ranks."""
        assert self.trainer is not None
        sampler = self._shares["train"].training(self.seed)
        # A hosted run divides the order by itself, and a pipeline may repeat batches.
        follows_counters = not has_unseen_replicas(self.trainer) and not isinstance(
            self.trainer.strategy, PipelineStrategy
        )
        if self._is_packed and follows_counters:
            sampler = SkippingTrained(sampler, self.trainer, self.batch_size)
            return self._loader("train", sampler, SeekingLoader, generator=torch.Generator())
        sampler = continuing(sampler, self.trainer, self.batch_size)
        return self._loader("train", sampler, loader_class(sampler))

    def val_dataloader(self) -> DataLoader[Any] | list[DataLoader[Any]]:
        """Every image for validation once, on one rank; no loader if no rank has any."""
        return self._loader("val", self._shares["val"].validation()) if self._shares["val"].total else []

    def test_dataloader(self) -> DataLoader[Any]:
        """Every image of the folder ``test`` once, on one rank."""
        return self._loader("test", self._shares["test"].validation())

    def _loader(
        self, split: str, sampler: PartitionSampler, kind: type[DataLoader[Any]] = DataLoader, **options: Any
    ) -> DataLoader[Any]:
        assert self.trainer is not None
        module: Any = self.trainer.lightning_module  # whose classes may be those of a checkpoint
        training = split == "train"
        pictures = self.splits[split] or next(pictures for pictures in self.splits.values() if pictures)[:1]
        workers = default_workers(self.trainer) if self.num_workers is None else self.num_workers
        dataset: Any = self._dataset(pictures, split, module.label_names, module.data_config, module.bits)
        dataset.dopt_data_id = self._fingerprints[split]  # tells a hosted run which machines have the same files
        return kind(
            dataset,
            self.batch_size,
            sampler=sampler,
            drop_last=training and len(sampler) >= self.batch_size,
            num_workers=workers,
            multiprocessing_context=start_method(workers),
            pin_memory=self.trainer.strategy.root_device.type == "cuda",
            **options,
        )

    def _dataset(
        self, pictures: Sequence[Picture], split: str, classes: Sequence[str], config: dict[str, Any], bits: int
    ) -> LabeledImages:
        # The model's classes may be spelled as in the table that it was trained on.
        numbers = {label_name(name): number for number, name in enumerate(classes)}
        numbers |= {name: number for number, name in enumerate(classes)}
        if unknown := [name for name in self._labels if not numbers.keys() & {name, label_name(name)}]:
            raise InputError(f"--data.path {self.path}: the model does not know the class {unknown[0]!r}")
        labels = {name: numbers[name if name in numbers else label_name(name)] for name in self._labels}
        training = split == "train"
        augmentation = {
            "scale": (self.min_crop, 1.0),
            "hflip": 0.5 * self.flip,
            "color_jitter": self.color_jitter,
            "auto_augment": self.aa,
            "re_prob": self.reprob,
            "re_mode": "pixel",
        }
        transform = create_transform(**config, is_training=training, **(augmentation if training else {}))
        # Validation decodes whole images, as timm does with the exported model.
        at_least = 2 * round(max(config["input_size"]) / self.min_crop**0.5) if training else None
        return LabeledImages(pictures, labels, config["input_size"][0], transform, at_least, bits)

    # ------------------------------------------------------------------ checkpoints

    def _options(self) -> dict[str, Any]:
        names = ("batch_size", "val_fraction", "seed", "min_crop", "flip", "aa", "color_jitter", "reprob")
        return {f"--data.{name}": getattr(self, name) for name in names}

    def state_dict(self) -> dict[str, Any]:
        """Return a hash of each distinct data set for training, and the options."""
        if not self._shares:
            return {}
        sets = {"sites": self._data_sets("train"), "held_out": self._held_out(), "samples": self._samples}
        return {**sets, "options": self._options(), BY_COUNT: self._began_by_count}

    def _data_sets(self, split: str) -> list[str]:
        return sorted(digest for digest, _ in self._shares[split].readers)

    def _held_out(self) -> list[str]:
        return self._data_sets("val") + self._data_sets("test")

    def training_sets(self) -> set[str]:
        """See :class:`DividedData`."""
        return set(self._data_sets("train"))

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Refuse to continue a run with other images. After an update, additions or an allowed change, the epoch begins again."""
        trainer: Any = self.trainer
        if state_dict.get(BY_COUNT, True):
            self._began_by_count = True
            self._score_by_count()
        if trainer.state.fn != "fit":
            return
        now = self._options()
        if has_unseen_replicas(trainer):  # each machine chooses its own
            del now["--data.batch_size"]
        resuming.compare(trainer, state_dict.get("options", now), now, may_change=now)
        before = set(state_dict.get("sites", ()))
        if not can_compare(trainer) or before == self.training_sets():
            return
        holds_out_the_same = state_dict.get("held_out") == self._held_out()
        if BY_COUNT not in state_dict and before == set(gather(trainer, self._fingerprint_by_count())):
            holds_out_the_same = True
        elif not state_dict.get("other_rules"):
            holds_out_the_same = self._accept_other_images(state_dict, holds_out_the_same)
        self._history.change_rows(f"{trainer.ckpt_path} was trained on different images", holds_out_the_same)

    def _fingerprint_by_count(self) -> str:
        """Return the name that 0.9.0 has for the training set of these files."""
        if self._drawn is None:
            return self._fingerprints["train"]
        images, draws, _ = self._drawn
        return folders.fingerprint(select(images, ~holdout.by_count(images, draws, self.val_fraction)))

    def _accept_other_images(self, state_dict: dict[str, Any], holds_out_the_same: bool) -> bool:
        """Refuse other images than added ones, unless the user allows them. Return whether none that was trained on is scored."""
        trainer: Any = self.trainer
        before, now = set(state_dict.get("sites", ())), self.training_sets()
        if before < now or now < before:
            self._require_same_sets(before, "images")
            return holds_out_the_same
        if trainer.lightning_module.resume.is_finished:
            raise resuming.another_run(trainer, "other training images, which has finished")
        stored = state_dict.get("samples", [])
        # A rank that holds out by the threshold never scores an image that it still trains on.
        is_safe = holds_out_the_same or (self._drawn is not None and not self._began_by_count)
        is_unchanged = self._fingerprints["train"] in before
        has_grown = [is_unchanged or each["size"] < self._sample.state["size"] for each in stored]
        own = [is_safe and grown and self._sample.has(each) for each, grown in zip(stored, has_grown, strict=True)]
        found = gather(trainer, own)
        if stored and all(map(any, found)) and all(map(any, zip(*found, strict=True))):
            return True
        if not resuming.allows_changes(trainer):
            raise resuming.another_run(trainer, "other training images", can_continue=True)
        return holds_out_the_same


def _checked_policy(aa: str | None) -> str | None:
    if aa is None:
        return None
    try:
        create_transform(32, is_training=True, auto_augment=aa)
    except (AssertionError, ValueError, KeyError) as error:
        raise InputError(
            f"--data.aa {aa}: timm has no such policy; try rand-m9-mstd0.5, augmix-m3 or original"
        ) from error
    return aa


def _origin(pictures: Sequence[Picture], folder: Folder) -> str:
    """Name the folders of a split."""
    if isinstance(pictures, PackedImages):
        return listed((pictures.shards[number].name for number in np.unique(pictures.entries["shard"])), 3)
    found = set()
    for picture in pictures:
        above = picture.name.split("/")[:-1]
        if not folder.tables:
            above = ["CLASS" if name == picture.label and k else name for k, name in enumerate(above)]
            above = above[: above.index("CLASS") + 1] if "CLASS" in above else ["CLASS", *filter(split_of, above[1:2])]
        found.add("/".join(above[:3] or ["."]) + "/")
    return listed(sorted(found), 3)
