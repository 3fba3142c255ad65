"""Runs of the recipes, saved within an epoch. Most have inputs that 0.7.0 and 0.8.0 read differently."""

import json
import os
from pathlib import Path

import torch
from lightning.pytorch import seed_everything
from lightning.pytorch.callbacks import ModelCheckpoint

from recipes.llm.classify import LabeledTexts, TextClassifier
from recipes.llm.finetune import CausalLM, TextData
from recipes.vision.finetune import Finetune
from recipes.vision.pictures import PictureFolder
from tests.releases.archives import FROZEN, contents
from tests.releases.shards import NETWORK
from tests.support.image_folders import encoded_images, write_tar
from tests.support.tiny_lm import tokenizer, transformers
from tests.support.trainer_tools import flat, on_ranks, trainer

FILES = {release: FROZEN / release / "readers.zip" for release in ("0.7.0", "0.8.0", "0.9.0", "0.10.0")}
IMAGES = {
    "plain": "set",
    "lists": "set/images",
    "nested": "set",
    "copies": "set",
    "table": "set",
    "shards": "set",
    "archive": "set.tar",
}
CHATS = {"prompts": "set", "source": "set"}
LABELED = {"columns": "set", "delta": "set/*/*.parquet"}
RUNS = IMAGES | CHATS | LABELED
REFUSED = ("columns", "delta")
"""The inputs on which 0.8.0 begins no run."""
NAMES = {"0.7.0": list(RUNS), "0.8.0": [name for name in RUNS if name not in REFUSED]}
NAMES["0.9.0"] = NAMES["0.10.0"] = NAMES["0.8.0"]
SAVED, STEPS = 1, 3


def _write(file, content):
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_bytes(content if isinstance(content, bytes) else content.encode())


def _write_rows(file, rows):
    import pyarrow.parquet

    file.parent.mkdir(parents=True, exist_ok=True)
    if file.suffix == ".parquet":
        pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), file)
    else:
        _write(file, "".join(json.dumps(row) + "\n" for row in rows))


def write_images(folder):
    images = encoded_images(24, side=4)
    splits = ["train", "train", "train", "test"] * 6
    listed = {f"images/{label}/{k}.png": content for k, (label, content) in enumerate(images)}
    for split in ("train", "test"):
        names = [f"{label}/{k}\n" for k, (label, _) in enumerate(images) if splits[k] == split]
        listed[f"meta/{split}.txt"] = "".join(names).encode()
    write_tar(folder / "archive/set.tar", listed)
    for name, content in listed.items():
        _write(folder / "lists/set" / name, content)
    for k, (label, content) in enumerate(images):
        _write(folder / f"plain/set/{label}/{k}.png", content)
        _write(folder / f"nested/set/fold{k % 2}/{label}/{k}.png", content)
        _write(folder / f"table/set/images/{k}.png", content)
        _write(folder / f"copies/set/train/{label if k else '#recycle'}/{k}.png", content)
        if splits[k] == "test":
            _write(folder / f"copies/set/test/{label}/{k}.png", content)
    rows = [f"{k},{23 - k}.png,{images[23 - k][0]},{int(splits[k] == 'train')}\n" for k in range(24)]
    _write(folder / "table/set/labels.csv", "id,photo,label,is_train\n" + "".join(rows))
    marks = ["train", "train", "ood_test", "val"] * 6
    rows = [{"image": content, "label": label, "split": marks[k]} for k, (label, content) in enumerate(images)]
    _write_rows(folder / "shards/set/a.parquet", rows)


def write_texts(folder):
    splits = ["train", "train", "train", "test"] * 6
    chats = [{"prompt": f"q{k // 3}", "completion": f"a{k}", "split": splits[k]} for k in range(24)]
    _write_rows(folder / "prompts/set/chats.jsonl", chats)
    rows = [{"text": f"document {k}"} if k % 2 else {"prompt": f"q{k}", "completion": "a"} for k in range(24)]
    for name, own in {"train": rows[:16], "val": rows[16:20], "test": rows[20:], "all": rows}.items():
        _write_rows(folder / f"source/set/{name}.jsonl", own)
    _write_rows(folder / "source/set/_temporary/0.jsonl", [{"text": "half written"}])
    rows = [
        {"review": f"r{k}", "category": "abc"[k % 3], "sentiment": "xy"[k % 2], "split": splits[k]} for k in range(24)
    ]
    _write_rows(folder / "columns/set/reviews.jsonl", rows)
    rows = [{"text": f"t{k}", "class": "ab"[k % 2]} for k in range(24)]
    _write_rows(folder / "delta/set/label=x/part-0.parquet", rows)
    _write_rows(folder / "delta/set/label=y/part-1.parquet", rows[:8])
    _write_rows(folder / "delta/set/_delta_log/0.json", [{"remove": {"path": "label=x/part-0.parquet"}}])


def write_model(folder):
    seed_everything(0, verbose=False)
    sizes = {"hidden_size": 4, "intermediate_size": 4, "num_hidden_layers": 1, "num_attention_heads": 1}
    config = transformers.LlamaConfig(vocab_size=259, eos_token_id=0, tie_word_embeddings=True, **sizes)
    transformers.AutoModelForCausalLM.from_config(config).save_pretrained(folder)
    tokenizer().save_pretrained(folder)


def job_of(name):
    """Return the module and the data of a run, from within its folder."""
    options = {"batch_size": 2, "val_fraction": 0.2}
    if name in IMAGES:
        module = Finetune("test_vit", pretrained=False, image_size=8, model_args=NETWORK, lr=0.01)
        return module, PictureFolder(RUNS[name], cache="../cache", **options)
    if name in CHATS:
        return CausalLM("../model", lr=0.01, samples=0), TextData(RUNS[name], context=32, **options)
    return TextClassifier("../model", lr=0.01), LabeledTexts(RUNS[name], context=32, **options)


def fit(name, resume, *callbacks, steps=STEPS):
    seed_everything(0, verbose=False)
    module, data = job_of(name)
    saver = ModelCheckpoint(".", "saved", every_n_train_steps=SAVED, save_top_k=-1)
    saver.dirpath = "run"  # relative, since it is stored
    made = trainer("ddp", max_steps=steps, limit_val_batches=0, callbacks=[*callbacks, saver])
    made.fit(module, data, ckpt_path="run/saved.ckpt" if resume else None)
    own = data.train_dataloader().sampler.indices.tolist()
    if name in IMAGES:
        train, val = ([f"{image.name}: {image.label}" for image in data.splits[split]] for split in ("train", "val"))
    else:
        train, val = ([str(split.row(k)[0].tolist()) for k in range(len(split))] for split in (data.train, data.val))
    return {
        "weights": flat(module)[-200:].tolist(),
        "classes": getattr(module, "label_names", None),
        "trained": [train[index] for index in own],
        "held out": val,
    }


def train(folder, names, resume, fit=fit):
    """Return for each rank the result of each run."""

    def job(rank):
        results = {}
        for name in names:
            os.chdir(Path(folder, name))
            results[name] = fit(name, resume)
        return results

    return on_ranks(job, timeout=200)


def _relative(value, folder):
    """A language model is stored with its absolute path."""
    if type(value) is dict:
        return {key: _relative(inner, folder) for key, inner in value.items()}
    return value.replace(str(folder), "..") if isinstance(value, str) else value


def files(folder, names):
    write_images(folder)
    write_texts(folder)
    write_model(folder / "model")
    results = train(folder, names, resume=False)
    for name in (CHATS | LABELED).keys() & names:
        file = folder / name / "run/saved.ckpt"
        torch.save(_relative(torch.load(file), folder), file)
    stored = contents(folder, "model/*", "*/set/**/*", "*/set.tar", "*/run/saved.ckpt")
    return stored | {"results.json": json.dumps(results)}
