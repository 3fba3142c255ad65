"""The options of ShardedStrategy that choose how layers are split over ranks."""

from __future__ import annotations

from lightning_dopt._utils.checks import check_choice, check_int
from lightning_dopt._utils.part import as_part
from lightning_dopt.compress.base import Codec, Compressor
from lightning_dopt.errors import RefusalError


def check_split(owner: str, split: str | None, chunks: int | str, activations: Compressor | None) -> Compressor | None:
    """Check the options that all splits have, and return the compressor of activations.

    Raises:
        ValueError: an option cannot work.
    """
    if split is None:
        if chunks != 1 or activations is not None:
            raise RefusalError(
                f"{owner}(chunks={chunks!r}, activations={activations!r}): have no effect without split="
            )
        return None
    check_choice(owner, "split", split, ("tensor", "experts"))
    if chunks != "auto" or split == "tensor":
        check_int(owner, "chunks", chunks, 1)
    if activations is None:
        return None
    codec = as_part(owner, "activations", activations, Codec)
    if not isinstance(codec, Compressor):
        raise RefusalError(
            f"{owner}(activations={codec!r}): a memory would add the error of some tokens to others; use Int8(block=64)"
        )
    if codec.layerwise:
        raise RefusalError(f"{owner}(activations={codec!r}): is made for matrices of weights; use Int8(block=64)")
    return codec


def refuse_gathering(owner: str, **options: object) -> None:
    """Refuse the options of gathered weights, which a split by tensor does not have.

    Raises:
        ValueError: such an option is set.
    """
    for option, value in options.items():
        if value not in (None, 1, "free"):
            raise RefusalError(
                f"{owner}(split='tensor', {option}={value!r}): weights are never gathered; use activations=, layers= or between="
            )
