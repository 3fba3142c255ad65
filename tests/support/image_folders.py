"""Folders of images, and a tiny model for them."""

from __future__ import annotations

import io
import json
import tarfile
from pathlib import Path

import numpy as np
from PIL import Image

from recipes.vision.finetune import Finetune


def save(file: Path, image: Image.Image, **options) -> Path:
    file.parent.mkdir(parents=True, exist_ok=True)
    image.save(file, **options)
    return file


def tiny(name: str = "resnet10t", **options) -> Finetune:
    small = {"resnet10t": {"channels": [8, 8, 8, 8], "stem_width": 8}, "vit_tiny_patch16_224": {"depth": 1}}[name]
    return Finetune(name, **{"image_size": 32, "pretrained": False, "model_args": small} | options)


def encoded_images(count: int, side: int = 12, seed: int = 0) -> list[tuple[str, bytes]]:
    """Return the class and the PNG file of noisy images, sorted by class. Cats are redder."""
    random = np.random.default_rng(seed)
    images = []
    for number in range(count):
        label = "cat" if number < count // 2 else "dog"
        pixels = random.integers(0, 128, (side, side, 3), dtype=np.uint8)
        pixels[..., 0] += 127 * (label == "cat")
        content = io.BytesIO()
        Image.fromarray(pixels).save(content, "PNG")
        images.append((label, content.getvalue()))
    return images


def write_tar(file: Path, members: dict[str, bytes]) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    with tarfile.open(file, "w:gz" if file.suffix == ".gz" else "w") as tar:
        for name, content in members.items():
            member = tarfile.TarInfo(name)
            member.size = len(content)
            tar.addfile(member, io.BytesIO(content))


def write_shard(file: Path, images: list[tuple[str, bytes]]) -> None:
    """Write a tar shard with JSON files, or a parquet file as ``datasets`` does."""
    if file.suffix != ".parquet":
        members = {}
        for number, (label, content) in enumerate(images):
            members |= {f"{number:04}.png": content, f"{number:04}.json": json.dumps({"label": label}).encode()}
        write_tar(file, members)
        return
    import datasets

    names = ["dog", "cat"]
    features = datasets.Features({"image": datasets.Image(), "label": datasets.ClassLabel(names=names)})
    columns = {
        "image": [{"bytes": content, "path": None} for _, content in images],
        "label": [names.index(label) if label else -1 for label, _ in images],
    }
    file.parent.mkdir(parents=True, exist_ok=True)
    datasets.Dataset.from_dict(columns, features).to_parquet(file, batch_size=100)
