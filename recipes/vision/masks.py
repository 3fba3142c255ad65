"""Recognize the masks of a segmentation data set by their names."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path

_MASK = re.compile(
    r"masks?|seg|segs|segmentations?(class|object)?|segmaps?|annotations?|annot|labels?|labelids|gt|gtfine|groundtruths?"
    r"|truths?|trimaps?"
)
_STEMS = ("mask", "seg", "annot", "label", "gt", "truth", "trimap")
"""Each of those words has one of these, which are found quickly among millions of names."""
_NEUTRAL = re.compile(r"(jpeg)?images?|imgs?|ground|leftimg8bit|sat")
"""Words in which the path of an image may differ from that of its mask."""


def doubts_about_masks(root: Path, names: Sequence[str]) -> list[str]:
    """Return a doubt if images have counterparts that are named as their masks."""
    text = " ".join(names).lower()
    has_stem = any(stem in text for stem in _STEMS)
    if not has_stem or not any(map(_MASK.fullmatch, set(re.findall("[a-z]{2,}", text)))):
        return []
    masks = list(filter(is_mask, names))
    by_name = {_without_kind(name): name for name in {*names} - {*masks}}
    by_place = {_without_folder(name): name for name in by_name.values()}
    pairs = []
    for mask in masks:
        counterpart = by_name.get(_without_kind(mask))
        folder = mask.lower().split("/")[-2:-1]
        # "mask" may be a class of faces.
        if counterpart is None and folder and folder != ["mask"] and _MASK.fullmatch(re.sub(r"[\W_]", "", folder[0])):
            counterpart = by_place.get(_without_folder(mask))
        if counterpart is not None:
            pairs.append((mask, counterpart))
    if not pairs:
        return []
    mask, counterpart = pairs[0]
    doubt = f"{len(pairs):,} file(s) look like masks, such as {root / mask} for {root / counterpart}"
    advice = "move them away, name the files to train on in a table (--data.labels), or list a class of masks in --data.classes"
    return [f"{doubt}; {advice}; for segmentation, train your own LightningModule with any strategy"]


def is_mask(name: str) -> bool:
    """Check whether a path has a word such as ``trimaps``."""
    return any(map(_MASK.fullmatch, _words(name)))


def _words(name: str) -> list[str]:
    return re.findall(r"[^\W_]+", name.rpartition(".")[0].lower())


def _without_kind(name: str) -> tuple[str, ...]:
    return tuple(word for word in _words(name) if not (_MASK.fullmatch(word) or _NEUTRAL.fullmatch(word)))


def _without_folder(name: str) -> tuple[str, ...]:
    *above, file = name.split("/")
    return *above[:-1], *_without_kind(file)
