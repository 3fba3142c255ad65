"""The data set of ``vision/finetune``, and a loader that resumes an epoch without reading its earlier images."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from PIL import Image
from torch import Tensor
from torch.utils.data import DataLoader, Dataset
from typing_extensions import override

from lightning_dopt.checkpoints.rng import RandomStream

from .._common.class_scores import IGNORED
from .._common.data_sharing import PAD
from .._common.errors import InputError
from . import reading
from .images import Picture, hash_of


@dataclass(eq=False, repr=False)
class LabeledImages(Dataset[tuple[Tensor, int]]):
    """Decodes and transforms images.

    Args:
        pictures: The images.
        labels: The number of each class.
        channels: Those of the model's input.
        transform: Makes that input.
        at_least: See :func:`reading.read`.
        bits: See :func:`reading.read`.
    """

    pictures: Sequence[Picture]
    labels: Mapping[str, int]
    channels: int
    transform: Callable[[Image.Image], Tensor]
    at_least: int | None
    bits: int
    seed: int | None = None
    """If it is set, it decides the augmentations of a batch together with the batch's indices."""

    def __len__(self) -> int:
        return len(self.pictures)

    def __getitem__(self, index: int) -> tuple[Tensor, int]:
        picture = self.pictures[index]
        try:
            image = picture.read(self.at_least, self.bits)
        except ValueError as error:
            raise InputError(f"cannot read {error}: remove it, or start again with --data.check true") from error
        inputs = self.transform(image.convert(reading.mode_of(self.channels)))
        return inputs, IGNORED if index == PAD else self.labels[picture.label]

    def __getitems__(self, indices: Sequence[int]) -> list[tuple[Tensor, int]]:
        if self.seed is None:
            return [self[index] for index in indices]
        stream = RandomStream()
        stream.seed(_seed_of(self.seed, *indices))
        with stream.active():
            return [self[index] for index in indices]


def _seed_of(*numbers: int) -> int:
    return hash_of(str(numbers).encode()) >> 1


class SeekingLoader(DataLoader[Any]):
    """Loads :class:`LabeledImages` with a sampler that leaves out what the epoch has trained on.

    A strategy resumes any other loader by loading those batches again, which takes hours in a large data set.
    No batch depends on the random numbers of an earlier one here, so the resume is exact all the same.
    """

    @override
    def __iter__(self) -> Iterator[Any]:  # type: ignore[override]
        # As a generator, this runs at the first batch, when Lightning has restored its counters and set the epoch.
        sampler: Any = self.sampler
        self.dataset.seed = _seed_of(sampler.seed, sampler.epoch)  # type: ignore[attr-defined]
        yield from super().__iter__()

    def state_dict(self) -> dict[str, Any]:
        """Return nothing, since the Trainer's counters have the position. A loader with this method is not replayed."""
        return {}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """See :meth:`state_dict`."""
