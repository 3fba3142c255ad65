"""The data of ``vision/finetune``: a folder of pictures, the same on all ranks or one for each site."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from lightning.pytorch import LightningDataModule
from lightning.pytorch.utilities import rank_zero_info, rank_zero_warn
from PIL import Image
from timm.data import create_transform
from torch import Tensor
from torch.utils.data import DataLoader, Dataset, Sampler

from lightning_dopt.tools import check_float, check_int

from ..sites import PAD, InputError, Shares, can_compare, gather, leave_process_group, on_every_rank
from . import folders
from .folders import Folder, Picture

IGNORED = -100
"""The label of a picture that only fills a batch."""
_NAMED = 10
"""Files that a message names."""


class PictureFolder(LightningDataModule):
    """Pictures in ``path/CLASS/``, or in ``path/train/CLASS/`` beside ``val`` and ``test``, for :class:`Finetune`.

    Ranks with the same pictures divide them; a site with other pictures reads all of its own. The classes are those of all
    sites together. The model says how pictures are resized and normalized.

    Args:
        path: The folder; each site may name its own.
        batch_size: Pictures per rank and step.
        val_fraction: Part of each class that is held out for validation, unless there is a folder ``val``.
        classes: Names of all classes, in the order of their labels; ``None`` sorts those of the folders.
        min_crop: Training sees random crops, of at least this part of a picture's area.
        flip: Mirror half of the pictures in training; wrong for writing.
        check: Decode all pictures at the start, and leave out damaged ones. Otherwise a damaged one ends the run when it is
            read, and the model has three channels even if all pictures are gray.
        num_workers: Processes of each rank that load; ``None`` means none for a CPU, and up to 8 otherwise.
        seed: Seed of the split and of the order.
    """

    def __init__(
        self,
        path: str = "photos",
        *,
        batch_size: int = 32,
        val_fraction: float = 0.1,
        classes: list[str] | None = None,
        min_crop: float = 0.6,
        flip: bool = True,
        check: bool = True,
        num_workers: int | None = None,
        seed: int = 0,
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
            raise ValueError(f"{name}(classes={classes}): names a class twice")
        self._given = classes
        self.classes: list[str] = []
        """The classes of all sites, after ``setup``."""
        self.sites_differ = False
        """Whether a site lacks some of the classes."""
        self.channels = 3
        """After ``setup``: 1 if the pictures of all sites are gray, otherwise 3."""
        self.splits: dict[str, list[Picture]] = {}
        """This rank's pictures for ``train``, ``val`` and ``test``, after ``setup``."""
        self._shares: dict[str, Shares] = {}

    def setup(self, stage: str) -> None:
        """Find the pictures, and agree with the other ranks on the classes and on who reads what. Collective."""
        if self._given is None and not can_compare(self.trainer):
            raise InputError(
                "the workers of an elastic run cannot compare their folders: set --data.classes '[a, b, ...]'"
            )
        folder, fingerprints = on_every_rank(self.trainer, lambda: self._read(stage))
        self.splits = folder.splits
        self._shares = {
            split: Shares(self.trainer, fingerprints[split], len(self.splits[split])) for split in self.splits
        }
        pictures = [picture for split in self.splits.values() for picture in split]
        labels = sorted({picture.label for picture in pictures})
        inner = sorted({picture.name.split("/")[1] for picture in pictures if picture.name.count("/") > 1})
        sites = gather(self.trainer, (labels, inner if len(labels) == 1 else [], folder.gray, self._given))
        self.classes = _classes([site[0] for site in sites], [site[1] for site in sites], [site[3] for site in sites])
        self.sites_differ = any(site[0] != sites[0][0] for site in sites)
        self.channels = 1 if all(site[2] for site in sites) and can_compare(self.trainer) else 3
        if stage == "fit" and len(self.classes) < 2:
            hint = f", or name {Path(self.path, labels[0])}" if inner else ""
            raise InputError(
                f"--data.path {self.path}: one class only, {labels[0]!r}: make a subfolder for each class{hint}"
            )
        needed = {"validate": "val", "test": "test"}.get(stage)
        if needed is not None and not self._shares[needed].total:
            raise InputError(f"--data.path {self.path}: no pictures to {stage} on: put some into {needed}/CLASS/")
        train = self._shares["train"]
        rank_zero_info(
            f"{len(self.classes)} classes, {train.total} pictures for training and {self._shares['val'].total} for validation"
            + (f", at {len(train.sites)} sites with pictures of their own" if len(train.sites) > 1 else "")
        )

    def _read(self, stage: str) -> tuple[Folder, dict[str, str]]:
        folder = folders.scan(Path(self.path).expanduser(), self.check)
        splits = folder.splits
        if self.trainer is None or self.trainer.local_rank == 0:  # a warning would be shown on the first node only
            for reason, files in folder.left_out.items():
                named = files if "read" in reason else files[:_NAMED]
                more = ", ..." if len(named) < len(files) else ""
                print(f"warning: left out {len(files)} file(s) {reason}: {', '.join(named)}{more}", file=sys.stderr)
        if not splits["val"]:
            splits["train"], splits["val"] = folders.hold_out(splits["train"], self.val_fraction, self.seed)
        if stage == "fit" and not splits["train"]:
            raise ValueError(f"--data.path {self.path}: no pictures for training in train/CLASS/")
        return folder, {split: folders.fingerprint(pictures) for split, pictures in splits.items()}

    def train_dataloader(self) -> DataLoader[Any]:
        """Augmented pictures, in equally many batches on all ranks."""
        return self._loader("train", self._shares["train"].training(self.seed))

    def val_dataloader(self) -> DataLoader[Any] | list[DataLoader[Any]]:
        """Every picture for validation once, on one rank; no loader if no site has any."""
        return self._loader("val", self._shares["val"].validation()) if self._shares["val"].total else []

    def test_dataloader(self) -> DataLoader[Any]:
        """Every picture of the folder ``test`` once, on one rank."""
        return self._loader("test", self._shares["test"].validation())

    def _loader(self, split: str, sampler: Sampler[int]) -> DataLoader[Any]:
        assert self.trainer is not None
        module: Any = self.trainer.lightning_module  # whose classes may be those of a checkpoint
        if unknown := sorted(set(self.classes) - set(module.label_names)):
            raise InputError(f"--data.path {self.path}: the model does not know the class {unknown[0]!r}")
        config, training = module.data_config, split == "train"
        augmentation = {"scale": (self.min_crop, 1.0), "hflip": 0.5 * self.flip, "color_jitter": None}
        transform = create_transform(**config, is_training=training, **(augmentation if training else {}))
        # Validation decodes whole pictures, as timm does with the exported model.
        at_least = 2 * round(max(config["input_size"]) / self.min_crop**0.5) if training else None
        pictures = self.splits[split] or next(pictures for pictures in self.splits.values() if pictures)[:1]
        on_cpu = self.trainer.strategy.root_device.type == "cpu"
        spare = (os.cpu_count() or 1) // self.trainer.num_devices - 1
        return DataLoader(
            _Pictures(pictures, module.label_names, config["input_size"][0], transform, at_least),
            self.batch_size,
            sampler=sampler,
            drop_last=training and len(sampler) >= self.batch_size,  # type: ignore[arg-type]
            num_workers=(0 if on_cpu else max(0, min(8, spare))) if self.num_workers is None else self.num_workers,
            pin_memory=self.trainer.strategy.root_device.type == "cuda",
            worker_init_fn=leave_process_group,
        )

    def state_dict(self) -> dict[str, Any]:
        """Digests of the pictures for training at all sites."""
        return {"sites": sorted(digest for digest, _ in self._shares["train"].sites)} if self._shares else {}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Say so if a run continues with other pictures."""
        assert self.trainer is not None
        if self.trainer.state.fn == "fit" and can_compare(self.trainer) and state_dict != self.state_dict():
            rank_zero_warn(
                f"{self.trainer.ckpt_path} was trained on other pictures, and its run continues with the present ones;"
                " for a new run, set --trainer.callbacks.dirpath to another folder"
            )


def _classes(labels: Sequence[list[str]], inner: Sequence[list[str]], given: Sequence[list[str] | None]) -> list[str]:
    """The classes of all ranks.

    Args:
        labels: The classes of each rank.
        inner: For each rank with one class only, the subfolders of that class.
        given: The option ``classes`` of each rank.
    """
    found = sorted({label for site in labels for label in site})
    if any(other != given[0] for other in given):
        raise InputError("--data.classes differs between the ranks")
    for rank, subfolders in enumerate(inner):
        if (set(subfolders) - set(labels[rank])) & {*found, "train"}:
            raise InputError(
                f"rank {rank}: {labels[rank][0]!r} holds the classes, and is none itself: add it to --data.path"
            )
    if given[0] is not None:
        if unknown := [label for label in found if label not in given[0]]:
            raise InputError(f"--data.classes lacks the folder {unknown[0]!r}")
        return given[0]
    spelled: dict[str, str] = {}
    for label in found:
        other = spelled.setdefault(label.strip().casefold(), label)
        if other != label and not any(other in site and label in site for site in labels):
            raise InputError(f"sites spell a class {other!r} and {label!r}: rename one, or list both in --data.classes")
    return found


class _Pictures(Dataset[tuple[Tensor, int]]):
    def __init__(
        self,
        pictures: Sequence[Picture],
        classes: Sequence[str],
        channels: int,
        transform: Callable[[Image.Image], Tensor],
        at_least: int | None,
    ) -> None:
        self.pictures, self.transform, self.at_least = pictures, transform, at_least
        self.labels = {name: label for label, name in enumerate(classes)}
        self.mode = "L" if channels == 1 else "RGB"

    def __len__(self) -> int:
        return len(self.pictures)

    def __getitem__(self, index: int) -> tuple[Tensor, int]:
        picture = self.pictures[index]
        try:
            image = folders.read(picture.file, self.at_least)
        except ValueError as error:
            raise InputError(f"cannot read {error}: remove it, or let --data.check true leave it out") from error
        return self.transform(image.convert(self.mode)), IGNORED if index == PAD else self.labels[picture.label]
