"""Images without labels, for ``dopt predict``."""

from __future__ import annotations

import warnings
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import torch
from timm.data import create_transform
from torch import Tensor
from torch.utils.data import DataLoader
from typing_extensions import override

from lightning_dopt.files import walk
from lightning_dopt.tools import check_int
from lightning_dopt_command.system.files import in_order

from .._common.account import Account
from .._common.data_sets.choice import Wanted
from .._common.errors import InputError
from .._common.loading import default_workers, start_method
from .._common.wording import listed
from ..predictions import Inputs
from . import reading, shard_index, shards, sources
from .images import Picture
from .reading import SUFFIXES


class ImageInputs(Inputs):
    """Images that are prepared as in validation.

    Args:
        path: An image, or a folder with images at any depth, or shards as for training.
        batch_size: Images in a batch.
        num_workers: Processes that load images; ``None`` means none for a CPU, and up to 8 otherwise.
        columns: In shards, the first one has the images; ``None`` recognizes it.
        cache: See ``PictureFolder``.
        config: The configuration of a data set.
    """

    def __init__(
        self,
        path: str,
        *,
        batch_size: int = 32,
        num_workers: int | None = None,
        columns: list[str] | None = None,
        cache: str | None = None,
        config: str | None = None,
    ) -> None:
        super().__init__()
        self.path = Path(path).expanduser()
        self.batch_size = check_int(type(self).__name__, "batch_size", batch_size, 1)
        self.num_workers = num_workers
        self.columns = columns
        self.cache = cache
        self._shards = sources.shards_of(path, Wanted(config), None, Account()).sources
        if not self._shards and not self.path.exists():
            raise InputError(f"{path}: no such file or folder")

    @override
    def setup(self, stage: str) -> None:
        """Find the images. A damaged one keeps its row, without a prediction."""
        inputs: list[shards.Input]
        if self._shards:
            options = shard_index.Options(self.columns and self.columns[:1], needs_labels=False)
            inputs = list(shards.inputs(self._shards, options, self.cache))
        else:
            with ThreadPoolExecutor() as threads:
                inputs = list(threads.map(_input, self._files()))
        self.rows = [row for row, _ in inputs]
        self._readable: Any = [(place, image) for place, (_, image) in enumerate(inputs) if isinstance(image, Picture)]
        damaged = [image for _, image in inputs if isinstance(image, str)]
        if not self._readable:
            raise InputError(f"{self.path}: has no image that can be read: {listed(damaged, 3)}")
        if damaged:
            warnings.warn(f"cannot read {len(damaged):,} image(s): {listed(damaged)}", stacklevel=1)

    def _files(self) -> list[str]:
        if not self.path.is_dir():
            return [str(self.path)]
        found = in_order(walk(self.path))
        others = [file for file in found if file.suffix.lower() not in SUFFIXES]
        if len(others) == len(found):
            raise InputError(f"{self.path}: the folder has no images")
        if others:
            warnings.warn(f"skipped {len(others):,} file(s) that are not images: {listed(others, 3)}", stacklevel=1)
        return [str(file) for file in found if file.suffix.lower() in SUFFIXES]

    @override
    def predict_dataloader(self) -> DataLoader[Any]:
        assert self.trainer is not None
        module: Any = self.trainer.lightning_module
        module.require_classes()
        workers = default_workers(self.trainer) if self.num_workers is None else self.num_workers
        return DataLoader(
            self._readable,
            batch_size=self.batch_size,
            collate_fn=partial(_batch, module.data_config, module.bits),
            num_workers=workers,
            multiprocessing_context=start_method(workers),
        )


def _input(file: str) -> shards.Input:
    try:
        reading.look(file)
    except ValueError as error:
        return {"file": file}, str(error)
    return {"file": file}, Picture("", file, file)


def _batch(config: dict[str, Any], bits: int, entries: list[tuple[int, Picture]]) -> tuple[Tensor, Tensor]:
    places, pictures = zip(*entries, strict=True)
    transform = create_transform(**config)
    mode = reading.mode_of(config["input_size"][0])
    images = [transform(picture.read(bits=bits).convert(mode)) for picture in pictures]
    return torch.stack(images), torch.tensor(places)
