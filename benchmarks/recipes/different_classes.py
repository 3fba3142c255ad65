"""``vision/finetune`` on two ranks that each hold five classes of CIFAR-10, with and without frozen statistics of BatchNorm."""

from __future__ import annotations

import argparse
import json
import os
import tempfile
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from lightning.pytorch import Trainer
from lightning.pytorch.strategies import DDPStrategy
from lightning_dopt.recipes.vision.finetune import Finetune
from lightning_dopt.recipes.vision.pictures import PictureFolder
from PIL import Image

from benchmarks.second_machine.jobs import DATA
from benchmarks.tables import RESULTS
from lightning_dopt.outer import BoundedNesterov
from lightning_dopt.strategies import SlowLinkStrategy

ROUNDS = {"sync_every": 8, "fragments": 4, "overlap": 2}
"""The first setting of ``slow_link``, fixed so that the result does not depend on times."""
UNCORRECTED = BoundedNesterov(control_variates=False)
CASES = [
    ("`slow_link`", partial(SlowLinkStrategy, **ROUNDS), None),
    ("`slow_link` without control variates", partial(SlowLinkStrategy, **ROUNDS, outer=UNCORRECTED), None),
    ("DDP", DDPStrategy, None),
    ("DDP", DDPStrategy, False),
]


class OwnFolder(PictureFolder):
    """Each rank reads the subfolder with its number."""

    def setup(self, stage: str) -> None:
        self.path = str(Path(self.path, str(self.trainer.global_rank)))
        super().setup(stage)


def write(root: Path) -> None:
    with np.load(Path(os.environ[DATA], "cifar10_12k", "cifar10_12k.npz")) as arrays:
        for split, source, count in (("train", "train", 2000), ("val", "test", 500)):
            for k, (pixels, label) in enumerate(
                zip(arrays[f"{source}_images"][:count], arrays[f"{source}_labels"], strict=False)
            ):
                file = root / str(label // 5) / split / str(label) / f"{k}.png"
                file.parent.mkdir(parents=True, exist_ok=True)
                Image.fromarray(pixels).save(file)


def run(root: str, strategy: Any, freeze: bool | None) -> list[str]:
    torch.manual_seed(0)
    quiet = {
        "logger": False,
        "enable_checkpointing": False,
        "enable_progress_bar": False,
        "enable_model_summary": False,
    }
    length = {"max_epochs": 3, "check_val_every_n_epoch": 3, "num_sanity_val_steps": 0}
    trainer = Trainer(
        accelerator="cpu", devices=2, strategy=strategy(start_method="fork"), default_root_dir=root, **length, **quiet
    )
    trainer.fit(Finetune(image_size=48, freeze_statistics=freeze), OwnFolder(root))
    return [f"{trainer.callback_metrics[name]:.2f}" for name in ("val/loss", "val/acc")]


def main() -> None:
    argparse.ArgumentParser(description=__doc__).parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)  # they can triple the time of a step
    rows = []
    with tempfile.TemporaryDirectory() as root:
        write(Path(root))
        for name, strategy, freeze in CASES:
            statistics = "of each batch" if freeze is False else "pretrained"
            rows.append([name, statistics, *run(root, strategy, freeze)])
            print(*rows[-1], sep=" | ", flush=True)
    table = {"columns": ["strategy", "statistics", "validation loss", "accuracy"], "rows": rows}
    method = {"command": "python -m benchmarks.recipes.different_classes", "hardware": "CPU", "spread": "one run each"}
    (RESULTS / "different_classes.json").write_text(json.dumps(method | table, indent=1) + "\n")


if __name__ == "__main__":
    main()
