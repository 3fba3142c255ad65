"""Runs of ``vision/finetune`` of 0.6.0 on shards, saved within an epoch, with what each rank has read and ended with."""

import json
import os
from pathlib import Path

from lightning.pytorch import seed_everything
from lightning.pytorch.callbacks import ModelCheckpoint

from recipes.vision.finetune import Finetune
from recipes.vision.pictures import PictureFolder
from tests.releases.archives import FROZEN, contents
from tests.support.image_folders import encoded_images, write_shard, write_tar
from tests.support.trainer_tools import flat, on_ranks, trainer

FILE = FROZEN / "0.6.0" / "shards.zip"
RUNS = ("tar", "parquet", "archive")
SAVED, STEPS = 6, 10
NETWORK = {"depth": 1, "embed_dim": 4, "num_heads": 1, "patch_size": 4, "qkv_bias": False}


def write_data(folder):
    """The classes take turns. The parquet files number them against the alphabet, and have a split without a usual name."""
    images = encoded_images(40, side=4)
    in_turns = [image for pair in zip(images[:20], images[20:], strict=True) for image in pair]
    for number, part in enumerate((in_turns[:14], in_turns[14:])):
        write_shard(folder / f"tar/set/data/train-{number}.tar", part)
        write_shard(folder / f"parquet/set/data/{('extra', 'train')[number]}-00000-of-00001.parquet", part)
    members = {f"photos/{label}/{number}.png": content for number, (label, content) in enumerate(in_turns)}
    write_tar(folder / "archive/set/photos.tar", {"photos/LICENSE.txt": b"free"} | members)


def fit(resume, *callbacks):
    seed_everything(0, verbose=False)
    module = Finetune("test_vit", pretrained=False, image_size=8, model_args=NETWORK, lr=0.01)
    data = PictureFolder("set", batch_size=4, val_fraction=0.2, cache="../cache")
    saver = ModelCheckpoint(".", "saved", every_n_train_steps=SAVED)
    saver.dirpath = "run"  # relative, since it is stored
    made = trainer("slow_link", max_steps=STEPS, callbacks=[*callbacks, saver])
    made.fit(module, data, ckpt_path="run/saved.ckpt" if resume else None)
    own = [data.splits["train"][index] for index in data.train_dataloader().sampler.indices.tolist()]
    return {
        "weights": flat(module).tolist(),
        "classes": module.label_names,
        "trained": [image.span.hash for image in own],
        "held out": [image.span.hash for image in data.splits["val"]],
    }


def train(folder, resume, fit=fit):
    """Return for each rank the result of each run."""

    def job(rank):
        results = {}
        for name in RUNS:
            os.chdir(Path(folder, name))
            results[name] = fit(resume)
        return results

    return on_ranks(job, timeout=200)


def files(folder):
    write_data(folder)
    results = train(folder, resume=False)
    return contents(folder, *(f"{name}/**/*" for name in RUNS)) | {"results.json": json.dumps(results)}
