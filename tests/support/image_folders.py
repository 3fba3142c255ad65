"""Folders of images, and a tiny model for them."""

from __future__ import annotations

from pathlib import Path

from PIL import Image

from recipes.vision.finetune import Finetune


def save(file: Path, image: Image.Image, **options) -> Path:
    file.parent.mkdir(parents=True, exist_ok=True)
    image.save(file, **options)
    return file


def tiny(name: str = "resnet10t", **options) -> Finetune:
    small = {"resnet10t": {"channels": [8, 8, 8, 8], "stem_width": 8}, "vit_tiny_patch16_224": {"depth": 1}}[name]
    return Finetune(name, **{"image_size": 32, "pretrained": False, "model_args": small} | options)
