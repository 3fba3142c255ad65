"""``dopt recipes run agents/cameras``: LangCoop with a vision-language model, against small images.

After Gao et al., "LangCoop: Collaborative Driving with Language", arXiv 2504.13406. The car ahead sees a traffic light that is
hidden from the next one. Its model describes the scene, then the light, and sends the text. The same model in the next car reads
the text, or an image in the shortest of three formats, and decides whether to stop. Drawn scenes stand in for CARLA, and one
decision for driving. Needs the extra ``agents`` and Pillow, and downloads a model of 0.5 GB.
"""

from __future__ import annotations

import io
import zlib
from dataclasses import dataclass
from itertools import product
from typing import Any, Protocol

import torch
from PIL import Image, ImageDraw

from ..experiment import Row, command

COLORS = ("red", "green")
QUESTION, ANSWER = "What color is the traffic light?", " The traffic light is"
SIZE = 256


@dataclass(frozen=True)
class Scene:
    """The color of a traffic light, that of a car near it, which must not matter, and the light's place from the left."""

    light: str
    car: str
    left: int

    def picture(self) -> Image.Image:
        """Draw the view of the car ahead, without noise."""
        picture = Image.new("RGB", (SIZE, SIZE), "skyblue")
        draw, paint = ImageDraw.Draw(picture), {"red": "red", "green": "lime"}
        draw.rectangle((0, 130, SIZE, SIZE), "tan")
        draw.polygon([(108, 130), (148, 130), (240, SIZE), (16, SIZE)], "dimgray")
        draw.rounded_rectangle((108, 176, 148, 204), 8, "lightcyan", paint[self.car], 4)
        draw.rounded_rectangle((100, 196, 156, 218), 6, paint[self.car])
        for wheel in (104, 140):
            draw.rectangle((wheel, 218, wheel + 12, 226), "black")
        draw.rectangle((self.left + 20, 130, self.left + 26, 200), "black")
        draw.rounded_rectangle((self.left, 14, self.left + 46, 134), 8, "black")
        for lamp, name in enumerate(("red", "yellow", "green")):
            top = 20 + 38 * lamp
            draw.ellipse((self.left + 7, top, self.left + 39, top + 32), paint[name] if name == self.light else "#333")
        return picture


SCENES = [Scene(*values) for values in product(COLORS, COLORS, (24, 186))]


class Driver(Protocol):
    """What a car can ask of its model."""

    def describe(self, picture: Image.Image) -> str:
        """Return a sentence about the scene."""

    def light(self, message: str | Image.Image) -> str:
        """Return the one of :data:`COLORS` that a text or image shows."""


class VisionModel:
    """A model of the SmolVLM family that reads each image in one piece of 256 by 256 pixels.

    Args:
        name: On the Hugging Face Hub, or a folder.
    """

    def __init__(self, name: str) -> None:
        import transformers

        library: Any = transformers
        self.model = library.AutoModelForImageTextToText.from_pretrained(name).float().eval()
        config, edge = self.model.config, {"longest_edge": SIZE}
        self.processor = library.AutoProcessor.from_pretrained(
            name, do_image_splitting=False, size=edge, max_image_size=edge
        )
        self.processor.image_seq_len = (SIZE // config.vision_config.patch_size // config.scale_factor) ** 2

    def _inputs(self, message: str | Image.Image, question: str, begin: str = "") -> Any:
        if isinstance(message, str):
            content, pictures = [{"type": "text", "text": f"{message} {question}".strip()}], None
        else:
            content, pictures = [{"type": "image"}, {"type": "text", "text": question}], [message]
        text = self.processor.apply_chat_template([{"role": "user", "content": content}], add_generation_prompt=True)
        return self.processor(text=text + begin, images=pictures, return_tensors="pt")

    @torch.no_grad()
    def describe(self, picture: Image.Image) -> str:
        """See :class:`Driver`."""
        inputs = self._inputs(picture, "Describe the scene in one short sentence.")
        tokens = self.model.generate(**inputs, max_new_tokens=16, do_sample=False)[0, inputs.input_ids.shape[1] :]
        return str(self.processor.decode(tokens, skip_special_tokens=True)).strip().partition(".")[0] + "."

    @torch.no_grad()
    def light(self, message: str | Image.Image) -> str:
        """See :class:`Driver`; the more probable end of :data:`ANSWER`."""
        options = [self.processor.tokenizer.encode(f" {color}", add_special_tokens=False)[0] for color in COLORS]
        logits = self.model(**self._inputs(message, QUESTION, ANSWER), logits_to_keep=1).logits
        return COLORS[int(logits[0, -1, options].argmax())]


def shortest_file(picture: Image.Image, size: int) -> bytes:
    """Return the image with ``size`` pixels on each side, as the shortest of PNG, JPEG and WebP."""
    small, files = picture.resize((size, size), Image.Resampling.BOX), []
    for kind in ("PNG", "JPEG", "WEBP"):
        file = io.BytesIO()
        small.save(file, kind, quality=30, optimize=True)
        files.append(file.getvalue())
    return min(files, key=len)


def deflated(text: str) -> int:
    """Return the bytes of a text, compressed without a header if that is shorter."""
    compressor = zlib.compressobj(9, wbits=-15)
    return min(len(text.encode()), len(compressor.compress(text.encode()) + compressor.flush()))


def measure(driver: Driver, sizes: tuple[int, ...]) -> list[Row]:
    """Return bytes and wrong decisions for each kind of message."""
    pictures = [scene.picture() for scene in SCENES]
    lights = [driver.light(picture) for picture in pictures]
    short = [f"The traffic light is {light}." for light in lights]
    whole = [f"{driver.describe(picture)} {text}" for picture, text in zip(pictures, short, strict=True)]

    def row(name: str, lengths: list[int], answers: list[str]) -> Row:
        wrong = sum(answer != scene.light for answer, scene in zip(answers, SCENES, strict=True))
        return {"message": name, "bytes": sum(lengths) / len(lengths), f"wrong of {len(SCENES)}": wrong}

    rows = [row("none", [0], [driver.light("")] * len(SCENES))]
    for name, texts in {"text: scene and light": whole, "text: light": short}.items():
        rows.append(row(name, [deflated(text) for text in texts], [driver.light(text) for text in texts]))
    for size in sizes:
        files = [shortest_file(picture, size) for picture in pictures]
        answers = [driver.light(Image.open(io.BytesIO(file)).convert("RGB")) for file in files]
        rows.append(row(f"image, {size} by {size}", [len(file) for file in files], answers))
    return [*rows, row("the sender's answer as a number", [1], lights)]


def compare(
    seed: int, model: str = "HuggingFaceTB/SmolVLM-256M-Instruct", sizes: tuple[int, ...] = (8, 32, 128)
) -> list[Row]:
    """Decide in all scenes.

    Args:
        seed: Unused: nothing is random.
        model: A model of the SmolVLM family, for both cars.
        sizes: Pixels on each side of the images that are sent.
    """
    return measure(VisionModel(model), sizes)


if __name__ == "__main__":
    command(compare, seeds=1)
