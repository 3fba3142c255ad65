"""Checkpoints and exports of low-rank methods, each for a custom module, a Llama and a ViT.

0.4.0 has written all methods, and 0.5.0 those that can start from the dense weights, with ``init="svd"``.
0.6.0 has written the diagonal, with checkpoints that it has merged after the fit.
Those of later releases were merged as they were saved.
"""

import json
import os

import timm
import torch
from lightning.pytorch import LightningModule
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.utils.data import DataLoader

from lightning_dopt import export, lowrank
from lightning_dopt.callbacks import LowRank
from tests.releases.archives import FROZEN, contents
from tests.releases.families import Net
from tests.support.trainer_tools import trainer

FILE = FROZEN / "0.4.0" / "low_rank.zip"
FILE_OF_SVD = FROZEN / "0.5.0" / "low_rank.zip"
WITH_DIAGONAL = ("0.6.0", "0.7.0", "0.8.0", "0.9.0", "0.10.0")
FILES_OF_DIAGONAL = {release: FROZEN / release / "low_rank.zip" for release in WITH_DIAGONAL}
SAVED, STEPS = 5, 7
METHODS = {
    "crnet": "crnet",
    "factored": "factored",
    "cola": "cola",
    "sltrain": lowrank.SLTrain(density=0.2),
    "lora": "lora",
    "relora": lowrank.ReLoRA(every=4),
    "grass": lowrank.Grass(every=4),
}
WITH_SVD = ("factored", "sltrain")


class Task(LightningModule):
    def outputs(self, model=None):
        model = self.model if model is None else model
        outputs = model(self.inputs)
        return getattr(outputs, "logits", outputs).flatten()

    def training_step(self, batch):
        return (self.outputs() - 1).square().mean()

    def configure_optimizers(self):
        return torch.optim.AdamW([p for p in self.parameters() if p.requires_grad], 0.002, eps=1e-3)


class Custom(Task):
    inputs = torch.arange(12.0).sin().view(3, 4)

    def __init__(self):
        super().__init__()
        self.model = Net().model


class Llama(Task):
    inputs = torch.arange(4)[None]

    def __init__(self):
        import transformers

        super().__init__()
        sizes = {"hidden_size": 8, "intermediate_size": 12, "num_hidden_layers": 2, "num_attention_heads": 2}
        self.model = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=8, **sizes))

    def on_save_checkpoint(self, checkpoint):
        checkpoint[export.KEY] = export.describe(self.model)


class ViT(Task):
    inputs = torch.arange(96.0).sin().view(2, 3, 4, 4)
    name = "vit_tiny_patch16_224"

    def __init__(self):
        super().__init__()
        self.sizes = {"depth": 2, "embed_dim": 6, "img_size": 4, "patch_size": 2}
        self.model = timm.create_model(self.name, num_classes=2, **self.sizes)

    def on_save_checkpoint(self, checkpoint):
        checkpoint[export.KEY] = {
            "kind": "timm",
            "prefix": "model.",
            "name": self.name,
            "num_classes": 2,
            "in_chans": 3,
            "label_names": ["no", "yes"],
            "pretrained_cfg": {"input_size": [3, 4, 4], "mean": [0.0] * 3, "std": [1.0] * 3},
            "model_args": self.sizes,
        }


TASKS = {"custom": Custom, "llama": Llama, "vit": ViT}


def fit(task, method, resume, **options):
    """Train in the working directory, and return the last outputs. A resumed run begins with other weights."""
    torch.manual_seed(int(resume))
    module = TASKS[task]()
    saver = ModelCheckpoint(".", "saved", every_n_train_steps=SAVED)
    saver.dirpath = "run"  # relative, since it is stored
    callback = LowRank(2, METHODS.get(method, method), **options)
    made = trainer("auto", 1, max_steps=STEPS, callbacks=[callback, saver])
    made.fit(module, DataLoader(range(100)), ckpt_path="run/saved.ckpt" if resume else None)
    return module.outputs().tolist()


def files(folder, methods=METHODS, **options):
    for task, kind in TASKS.items():
        for method in methods:
            own = folder / task / method
            own.mkdir(parents=True)
            os.chdir(own)
            last = fit(task, method, resume=False, **options)
            saved = LowRank.load(kind(), "run/saved.ckpt").outputs().tolist()
            export.export_checkpoint("run/saved.ckpt", "model")
            (own / "outputs.json").write_text(json.dumps({"saved": saved, "last": last}))
    os.chdir(FROZEN)
    return contents(folder, "**/*")
