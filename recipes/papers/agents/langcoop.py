"""``dopt recipes run agents/langcoop``: a car warns the next one in words instead of pixels.

After Gao et al., "LangCoop", arXiv 2504.13406. Only the prompts in stages and the packet of text are the paper's. A road of two
lanes stands in for CARLA, and a detector that writes a caption stands in for the vision of a vision-language model. Drivers are
scripted unless ``--model`` names a language model. These images are so plain that they compress to fewer bytes than the text.
:mod:`~lightning_dopt.recipes.papers.agents.cameras` has a vision-language model.
"""

from __future__ import annotations

import re
import zlib
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import product
from pathlib import Path

import torch
from torch import Tensor

from ..experiment import Row, command
from .language import CACHE, LanguageModel, Speaker

LANES = ("left", "right")
OBJECTS = ("truck", "tree", "cow", "rock")
SIZE, SHADE = 32, 50


@dataclass(frozen=True)
class Scene:
    """An obstacle in one lane that only the car ahead sees, and that car's distance in meters."""

    obstacle: str
    lane: str
    ahead: int

    def picture(self) -> Tensor:
        """Return the gray image of the car ahead; the shade of a square tells the kind of obstacle."""
        pixels, column = torch.zeros(SIZE, SIZE, dtype=torch.uint8), 4 + 16 * LANES.index(self.lane)
        pixels[8:16, column : column + 8] += SHADE * (1 + OBJECTS.index(self.obstacle))
        return pixels


SCENES = [Scene(*values) for values in product(OBJECTS, LANES, (20, 40))]


def caption(picture: Tensor) -> str:
    """Describe an image."""
    brightest = picture.view(SIZE, 2, -1).amax((0, 2))
    lane = int(brightest.argmax())
    obstacle = OBJECTS[int(brightest[lane]) // SHADE - 1]
    return f"A {obstacle} blocks the {LANES[lane]} lane. The {LANES[1 - lane]} lane is free."


def scripted(prompt: str, options: Sequence[str] = ()) -> str:
    """Drive by the sentences of a prompt; without information, keep right."""
    if not options:
        found = re.search(r"A \w+ blocks the \w+ lane", prompt)
        return found[0] if found else "nothing"
    blocked = re.search(r"blocks the (\w+) lane", prompt)
    return "left" if blocked and blocked[1] == "right" else "right"


def packet(speaker: Speaker, scene: Scene, picture: Tensor) -> str:
    """Ask in stages for objects and intent, and pack them with the position."""
    seen = caption(picture)
    objects = speaker(f"{seen} What is in the way, and in which lane?")
    intent = speaker(f"{seen} In the way: {objects}. Which lane is free to drive in?", LANES)
    return f"Car {scene.ahead} m ahead. In the way: {objects}. Intent: I take the free {intent} lane."


def drive(speaker: Speaker, received: str) -> str:
    """Return the lane that the second car takes."""
    return speaker(f"A van hides the road from you. {received} Which lane is free to drive in?", LANES)


def measure(speaker: Speaker) -> list[Row]:
    """Return collisions and bytes for each kind of message. Images are compressed without loss."""
    pictures = [scene.picture() for scene in SCENES]
    texts = [packet(speaker, scene, picture) for scene, picture in zip(SCENES, pictures, strict=True)]
    mirrored = [SCENES.index(Scene(s.obstacle, LANES[1 - LANES.index(s.lane)], s.ahead)) for s in SCENES]
    payloads = {
        "none": [b""] * len(SCENES),
        "pixels": [zlib.compress(picture.numpy().tobytes()) for picture in pictures],
        "text": [text.encode() for text in texts],
        "text of the mirrored scene": [texts[k].encode() for k in mirrored],
    }

    def read(name: str, payload: bytes) -> str:
        if name != "pixels":
            return payload.decode()
        return caption(torch.frombuffer(bytearray(zlib.decompress(payload)), dtype=torch.uint8))

    rows: list[Row] = []
    for name, sent in payloads.items():
        hits = sum(drive(speaker, read(name, own)) == scene.lane for scene, own in zip(SCENES, sent, strict=True))
        rows.append({"message": name, "bytes": sum(map(len, sent)) / len(sent), f"collisions of {len(SCENES)}": hits})
    return rows


def compare(seed: int, model: str | None = None, cache: Path | None = CACHE) -> list[Row]:
    """Drive through all scenes.

    Args:
        seed: Unused: nothing is random.
        model: A chat or sequence-to-sequence model for both drivers, such as google/flan-t5-base.
        cache: The file of the model's answers.
    """
    return measure(scripted if model is None else LanguageModel(model, cache))


if __name__ == "__main__":
    command(compare, seeds=1)
