"""Tiny data sets in the layouts of public ones, and what the recipes make of them."""

from __future__ import annotations

import csv
import io
import json
import re
import shlex
from functools import cache
from pathlib import Path

import yaml
from PIL import Image

from recipes.llm.classify import LabeledTexts
from recipes.llm.finetune import TextData
from recipes.llm.finetune.pretrained import Tokenization
from recipes.vision.pictures import PictureFolder
from tests.support.tiny_lm import tokenizer

MODEL = Tokenization("tiny", tokenizer())


@cache
def image(number: int) -> bytes:
    """Return a PNG file whose color is its number."""
    Image.new("RGB", (2, 2), (number % 256, number // 256, 200)).save(stream := io.BytesIO(), "PNG")
    return stream.getvalue()


def write(name: str, content: bytes | str | list) -> None:
    """Write bytes, a text, lines, or rows in the format of the extension."""
    file = Path(name)
    file.parent.mkdir(parents=True, exist_ok=True)
    if not isinstance(content, list):
        file.write_bytes(content if isinstance(content, bytes) else content.encode())
    elif not content or isinstance(content[0], str):
        file.write_text("".join(f"{line}\n" for line in content))
    elif file.suffix == ".jsonl":
        write(name, [json.dumps(row) for row in content])
    elif file.suffix == ".parquet":
        import pyarrow.parquet

        pyarrow.parquet.write_table(pyarrow.Table.from_pylist(content), file)
    else:
        with file.open("w", newline="") as stream:
            csv.writer(stream).writerows([content[0], *(row.values() for row in content)])


def images(path: str, **options) -> dict[str, list[tuple[int, str]]]:
    """Return the number and the class of the images in each split."""
    data = PictureFolder(path, **{"val_fraction": 0.0, "cache": ".cache"} | options)
    data.setup("fit")

    def number(each) -> int:
        low, high, _ = each.read().getpixel((0, 0))
        return low + 256 * high

    return {use: sorted((number(each), each.label) for each in own) for use, own in data.splits.items()}


def texts(path: str, kind: type[TextData] = LabeledTexts, **options) -> dict[str, list[tuple[int, str]]]:
    """Return the first number in each example of each split, and its class."""
    data = kind(path, **{"val_fraction": 0.0} | options)
    splits = dict(zip(("train", "val"), data._read(MODEL), strict=True))
    try:
        splits["test"] = data._read_test(MODEL)
    except ValueError:
        splits["test"] = []

    def entry(split, index: int) -> tuple[int, str]:
        number = int(re.search(r"\d+", MODEL.tokenizer.decode(split.row(index)[0]))[0])
        return number, split[index][2] if kind is LabeledTexts else ""

    found = {use: sorted(entry(split, index) for index in range(len(split))) for use, split in splits.items()}
    return found | ({"test": []} if found["test"] == found["val"] else {})


def sizes(splits: dict) -> list[int]:
    return [len(own) for own in splits.values()]


def pasted(message: object) -> list[list[str]]:
    """Return the words that a shell makes of each option that a message advises with a value."""
    value = r"""(?:'[^']*'|"[^"]*"|[^\s,;)'"])+"""
    return [shlex.split(advice) for advice in re.findall(rf"--data\.\w+ (?!chooses|or ){value}", str(message))]


def advised(message: object, number: int = 0) -> dict:
    """Return one of these options as an argument of a data module. ``test_advice.py`` takes them through ``dopt``."""
    name, value = pasted(message)[number]
    return {name.removeprefix("--data."): yaml.safe_load(value) if value.startswith("[") or value == "true" else value}
