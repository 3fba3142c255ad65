"""Find stains on generated images of cloth with anomalib's STFPM, which sets its threshold in validation."""

import sys
import tempfile
from pathlib import Path

import numpy as np
from anomalib.data import Folder
from anomalib.engine import Engine
from anomalib.models import Stfpm
from lightning.pytorch import seed_everything
from PIL import Image

import lightning_dopt  # noqa: F401  # the one new line: it makes strategy="slow_link" known

SIZE, STAIN = 64, 14


def write_images(folder: Path, count: int, has_stain: bool) -> None:
    """Write images of stripes with noise."""
    folder.mkdir()
    random = np.random.default_rng(int(has_stain))
    for number in range(count):
        stripes = 128 + 50 * np.sin(np.arange(SIZE) / 2 + random.uniform(0, 2 * np.pi))
        pixels = stripes[:, None, None] + random.normal(0, 8, (SIZE, SIZE, 3))
        if has_stain:
            top, left = random.integers(SIZE - STAIN, size=2)
            pixels[top : top + STAIN, left : left + STAIN] = random.uniform(0, 255, 3)
        Image.fromarray(pixels.clip(0, 255).astype(np.uint8)).save(folder / f"{number:03d}.png")


if __name__ == "__main__":
    seed_everything(0)
    with tempfile.TemporaryDirectory() as root:
        write_images(Path(root, "good"), 240, has_stain=False)
        write_images(Path(root, "stained"), 48, has_stain=True)
        data = Folder("cloth", "good", root, abnormal_dir="stained", train_batch_size=8, num_workers=0, seed=0)
        model = Stfpm(pre_processor=Stfpm.configure_pre_processor((SIZE, SIZE)), visualizer=False)
        engine = Engine(
            max_epochs=4,
            accelerator="cpu",
            strategy=sys.argv[1],
            devices=int(sys.argv[2]),
            default_root_dir=root,
            enable_progress_bar=False,
        )
        engine.fit(model, datamodule=data)
        (scores,) = engine.test(model, datamodule=data, verbose=False)
        if engine.trainer.is_global_zero:
            print(f"F1 score: {scores['image_F1Score']:.3f}")
