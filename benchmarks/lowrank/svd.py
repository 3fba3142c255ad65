"""``python -m benchmarks.lowrank.svd CIFAR.npz``: factor a pretrained ResNet by SVD, fine-tune it under gossip, and export it."""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import lightning as L  # noqa: N812
import numpy
import timm
import torch
from torch import Tensor
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset

from benchmarks import tables
from lightning_dopt import export
from lightning_dopt.callbacks import LowRank

NAME, STEPS, RATE = "resnet18.a1_in1k", 100, 2e-3
STARTS: dict[str, Any] = {"dense": None, "rank 64, plain SVD": "svd", "rank 64, from scratch": "random"}
WITH_TIMM_ALONE = """
import sys, timm, torch
model = timm.create_model("local-dir:model", pretrained=True).eval().requires_grad_(False)
images, labels = torch.load("test.pt")
assert "lightning_dopt" not in sys.modules
print(float((model(images).argmax(1) == labels).float().mean()))
"""


class Classifier(L.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.model = timm.create_model(NAME, pretrained=True, num_classes=10)

    def training_step(self, batch: list[Tensor]) -> Tensor:
        return functional.cross_entropy(self.model(batch[0]), batch[1])

    def configure_optimizers(self) -> Any:
        optimizer = torch.optim.AdamW(self.parameters(), fused=True)
        schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, RATE, STEPS)
        return [optimizer], [{"scheduler": schedule, "interval": "step"}]

    def on_save_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        about = {"kind": "timm", "prefix": "model.", "name": NAME, "num_classes": 10, "in_chans": 3}
        checkpoint[export.KEY] = about | {
            "label_names": list("0123456789"),
            "pretrained_cfg": self.model.pretrained_cfg,
        }


def _samples(arrays: Any, part: str) -> tuple[Tensor, Tensor]:
    images = torch.from_numpy(arrays[f"{part}_images"]).permute(0, 3, 1, 2).contiguous() / 255
    return (images - 0.45) / 0.225, torch.from_numpy(arrays[f"{part}_labels"]).long()


def measure(init: Any, arrays: Any, folder: Path) -> list[str]:
    """Return the weights of a model in training, and the accuracy of its export."""
    L.seed_everything(0)
    module = Classifier()
    callbacks: list[L.Callback] = [L.pytorch.callbacks.ModelCheckpoint(folder, "last", every_n_train_steps=STEPS)]
    if init is not None:
        callbacks.append(LowRank(64, "factored", init=init, calibration_batches=0))
    quiet: dict[str, Any] = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    trainer = L.Trainer(
        accelerator="cpu", devices=2, strategy="gossip_notebook", max_steps=STEPS, callbacks=callbacks, **quiet
    )
    trainer.fit(module, DataLoader(TensorDataset(*_samples(arrays, "train")), 32, shuffle=True))
    export.export_checkpoint(folder / "last.ckpt", folder / "model")
    torch.save(_samples(arrays, "test"), folder / "test.pt")
    accuracy = float(subprocess.check_output([sys.executable, "-c", WITH_TIMM_ALONE], cwd=folder))
    return [f"{sum(weight.numel() for weight in module.parameters()) / 1e6:.1f}", f"{100 * accuracy:.1f} %"]


def main() -> None:
    torch.set_num_threads(1)
    arrays = dict(numpy.load(sys.argv[1]))
    rows = []
    for name, init in STARTS.items():
        with tempfile.TemporaryDirectory() as folder:
            rows.append([name, *measure(init, arrays, Path(folder))])
        print(*rows[-1], flush=True)
    command = "python -m benchmarks.lowrank.svd cifar10_12k.npz"
    spread = f"one seed; {STEPS} steps of 64 images at 32 pixels, with one untuned learning rate for all"
    table = tables.Table(["model", "million weights", "accuracy"], rows, command, "CPU", spread)
    (tables.RESULTS / "lowrank_svd.json").write_text(json.dumps(vars(table), indent=1) + "\n")


if __name__ == "__main__":
    main()
