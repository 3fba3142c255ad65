"""Time and memory of reading images from shards for ``vision/finetune``, next to streaming them with ``datasets``."""

from __future__ import annotations

import argparse
import io
import json
import tarfile
import tempfile
from functools import partial
from pathlib import Path
from typing import Any

import datasets
import numpy as np
import pyarrow
from lightning_dopt.recipes.vision.pictures import PictureFolder
from PIL import Image
from pyarrow import parquet

from benchmarks.recipes.tokenizing import CORES, in_fork
from benchmarks.tables import RESULTS

SHARDS = 4
ROW_GROUP = 100
"""The rows that ``datasets`` writes into a group of a parquet file with images."""


def write(folder: Path, kind: str, count: int) -> None:
    """Write JPEG files of about 16 kB. A suffix after their end makes them distinct."""
    stream = io.BytesIO()
    Image.fromarray(np.random.default_rng(0).integers(0, 256, (160, 160, 3), np.uint8)).save(stream, "JPEG")
    folder.mkdir()
    for shard in range(SHARDS):
        numbers = range(shard, count, SHARDS)
        contents = [stream.getvalue() + str(number).encode() for number in numbers]
        file = folder / f"train-{shard}.{kind}"
        if kind == "parquet":
            table = pyarrow.table({"jpg": contents, "cls": [number % 10 for number in numbers]})
            parquet.write_table(table, file, row_group_size=ROW_GROUP, compression="none")
            continue
        with tarfile.open(file, "w") as tar:
            for number, content in zip(numbers, contents, strict=True):
                for name, data in ((f"{number}.jpg", content), (f"{number}.cls", str(number % 10).encode())):
                    member = tarfile.TarInfo(name)
                    member.size = len(data)
                    tar.addfile(member, io.BytesIO(data))


def ours(folder: Path) -> None:
    data = PictureFolder(str(folder), val_fraction=0.0, cache=f"{folder}-cache")
    data.setup("fit")
    images = data.splits["train"]
    for index in data._shares["train"].training():
        images[index].read()


def streamed(folder: Path, kind: str) -> None:
    datasets.config.HF_UPDATE_DOWNLOAD_COUNTS = False
    builder = "webdataset" if kind == "tar" else kind
    rows: Any = datasets.load_dataset(builder, data_files=f"{folder}/*", split="train", streaming=True)
    for row in rows.cast_column("jpg", datasets.Image()).shuffle(seed=0, buffer_size=1000):
        row["jpg"].load()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--images", type=int, default=4000, help="of the smaller set; the larger has ten times as many")
    parser.add_argument("--hardware", default=f"{CORES} virtual CPU cores")
    parser.add_argument("--output", type=Path, default=RESULTS / "image_shards.json")
    given = parser.parse_args()
    rows = []
    for kind in ("tar", "parquet"):
        for count in (given.images, 10 * given.images):
            with tempfile.TemporaryDirectory() as temporary:
                folder = Path(temporary, "set")
                in_fork(partial(write, folder, kind, count))
                size = sum(file.stat().st_size for file in folder.iterdir())
                readers = {
                    "first start": partial(ours, folder),
                    "later start": partial(ours, folder),
                    "`datasets`, streaming": partial(streamed, folder, kind),
                }
                for name, work in readers.items():
                    _, _, seconds, megabytes = in_fork(work)
                    rows.append(
                        [f"{kind}, {count:,} images, {size / 1e6:.0f} MB", name, f"{seconds:.1f}", f"{megabytes:.0f}"]
                    )
                    print(*rows[-1], sep=" | ", flush=True)
    command = f"python -m benchmarks.recipes.image_shards --images {given.images}"
    method = {"command": command, "hardware": given.hardware, "spread": "one run each"}
    columns = ["data", "one pass", "processor s", "MB more"]
    given.output.write_text(json.dumps({**method, "columns": columns, "rows": rows}, indent=1) + "\n")


if __name__ == "__main__":
    main()
