"""Read an image as people store it, in the same way for training and for the exported model."""

from __future__ import annotations

import io
import os
import warnings
from typing import Any, NamedTuple

import numpy as np
from PIL import Image, ImageOps
from torch import Tensor

from lightning_dopt.errors import RefusalError
from lightning_dopt.pretrained.config_file import read_config

SUFFIXES = frozenset(
    [
        ".avif",
        ".bmp",
        ".gif",
        ".heic",
        ".heif",
        ".jfif",
        ".jp2",
        ".jpe",
        ".jpeg",
        ".jpg",
        ".pbm",
        ".pgm",
        ".png",
        ".pnm",
        ".ppm",
        ".tif",
        ".tiff",
        ".webp",
    ]
)
MAX_PIXELS = 2**28
"""The size of the largest image: 268 megapixels, where the cameras of phones have up to 200."""
# Pillow's own limit is lower, holds for every crop too, and names no file.
if Image.MAX_IMAGE_PIXELS is not None and Image.MAX_IMAGE_PIXELS < MAX_PIXELS:
    Image.MAX_IMAGE_PIXELS = MAX_PIXELS
    warnings.filterwarnings("error", category=Image.DecompressionBombWarning)
FULL_BITS = 16
"""The bits of white in a deep image, unless the data shows fewer."""


class Look(NamedTuple):
    """What the pixels of an image show of its kind."""

    channels: int
    brightest: int
    """Its largest value, as it is stored if the image is ``deep``, otherwise up to 255."""
    deep: bool
    """Whether it has integers of more than 8 bits."""
    translucent: bool = False
    """Whether most of its pixels are neither opaque nor clear, which suggests a band that is no transparency."""
    partial: bool = False
    """Whether it is a TIFF file with bands or pages that are not read."""


LOOK = np.dtype([("channels", "u1"), ("brightest", "i4"), ("deep", "?"), ("translucent", "?"), ("partial", "?")])
"""A :class:`Look` in an array."""
UNSEEN = Look(0, 0, deep=False)
"""Stands for an image that was not decoded."""
_SAMPLES_PER_PIXEL = 277
"""A tag of TIFF."""


def prepare(file: str | os.PathLike[str], model: str | os.PathLike[str]) -> Tensor:
    """Return an image as validation has given it to a model, of shape (channels, height, width).

    Args:
        file: The image.
        model: The folder that ``dopt export`` has written.

    Raises:
        ValueError: the image cannot be read.
    """
    from timm.data import create_transform, resolve_data_config

    if os.path.isdir(file):
        raise RefusalError(f"{file} is a folder; pass one image, or use `dopt predict MODEL {file}` for all of them")
    config = read_config(model)
    settings = resolve_data_config(pretrained_cfg=config["pretrained_cfg"])
    image = read(os.fspath(file), bits=config.get("bits", FULL_BITS))
    prepared: Tensor = create_transform(**settings)(image.convert(mode_of(settings["input_size"][0])))
    return prepared


def is_image(name: str) -> bool:
    """Check whether a name, or an extension alone, is that of an image."""
    return f".{name.rpartition('.')[2].lower()}" in SUFFIXES


def mode_of(channels: int) -> str:
    """Return Pillow's mode for the input of a model."""
    return "L" if channels == 1 else "RGB"


def read(file: str, at_least: int | None = None, bits: int = FULL_BITS, *, content: bytes | None = None) -> Image.Image:
    """An image as a viewer shows it: upright, on white where it is transparent, in the mode ``L`` or ``RGB``.

    Args:
        file: The file; of an animation, the first frame is read.
        at_least: Lets a JPEG be decoded at a fraction of its size, down to this many pixels for each side.
        bits: The bits that an image with 16 uses.
        content: The bytes of the image, if ``file`` only names it.

    Raises:
        ValueError: the file is damaged or cannot be read; the message names it.
    """
    return _plain(_on_white(_upright(file, at_least, content)[0]), bits)


def look(file: str, *, content: bytes | None = None) -> Look:
    """Decode an image, and return its kind.

    Raises:
        ValueError: as :func:`read`.
    """
    image, partial = _upright(file, 1, content)
    if image.mode[0] == "I":
        return Look(1, int(np.asarray(image).max()), deep=True, partial=partial)
    translucent = False
    if image.mode in ("RGBA", "LA"):
        counts = image.getchannel("A").histogram()
        translucent = 2 * sum(counts[1:255]) > sum(counts) or counts[0] == sum(counts)
    plain = _plain(_on_white(image), FULL_BITS)
    return Look(len(plain.getbands()), int(np.asarray(plain).max()), False, translucent, partial)


def _upright(file: str, at_least: int | None, content: bytes | None) -> tuple[Image.Image, bool]:
    """Decode an image. Also return whether it is only a part of a TIFF file."""
    try:
        # Given a name, Pillow maps an uncompressed TIFF into memory with the size that it has after it is turned.
        with open(file, "rb") if content is None else io.BytesIO(content) as stream, Image.open(stream) as stored:
            if stored.width * stored.height > MAX_PIXELS:
                raise Image.DecompressionBombError
            if at_least is not None:
                stored.draft(None, (at_least, at_least))
            partial = stored.format == "TIFF" and _has_more(stored)
            stored.load()
            return ImageOps.exif_transpose(stored) or stored, partial
    except (Image.DecompressionBombError, Image.DecompressionBombWarning) as error:
        raise RefusalError(f"{file} (has more than {MAX_PIXELS:,} pixels; scale it down)") from error
    except Exception as error:  # Pillow's decoders raise many kinds
        reason = "not an image that Pillow reads" if isinstance(error, Image.UnidentifiedImageError) else error
        raise RefusalError(f"{file} ({reason})") from error


def _has_more(tiff: Any) -> bool:
    return bool(tiff.is_animated or tiff.tag_v2.get(_SAMPLES_PER_PIXEL, 1) > len(tiff.getbands()))


def _on_white(image: Image.Image) -> Image.Image:
    if image.mode[0] in "IF":
        return image
    mode = "L" if image.mode in ("1", "L", "LA") else "RGB"
    if ("A" in image.getbands()[1:] and image.mode != "LAB") or "transparency" in image.info:
        image = Image.alpha_composite(Image.new("RGBA", image.size, "white"), image.convert("RGBA"))
    return image.convert(mode)


def _plain(image: Image.Image, bits: int) -> Image.Image:
    """Scale integers and floats to 8 bits: ``convert`` would clip at 255, and give a white image."""
    if image.mode[0] not in "IF":
        return image
    values = np.nan_to_num(np.asarray(image, dtype=np.float64))
    low, high = min(values.min(), 0.0), max(values.max(), _white(image.mode, values.max(), bits))
    return Image.fromarray(((values - low) * (255 / (high - low))).round().astype(np.uint8))


def _white(mode: str, brightest: float, bits: int) -> float:
    """The value of white: floats go up to 1 or, if some are far above it, to 255."""
    if mode != "F":
        return 2.0**bits - 1
    return 1.0 if brightest < 2 else 255.0
