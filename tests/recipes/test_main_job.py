"""The main jobs as a user runs them: two nodes with disks of their own behind 20 Mbit/s, stopped, resumed, exported.

The nodes have the hosts file of Debian, different home folders, and only the three variables of the guide to two machines.
It needs nothing of the checkout, so that it also tests the installed wheel from an empty folder.
"""

from __future__ import annotations

import csv
import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import numpy as np
import pytest
import torch

from tests.support import forked, tools

pytestmark = [pytest.mark.pretrained, pytest.mark.slow, pytest.mark.timeout(1800)]

DOPT = [sys.executable, "-m", "lightning_dopt_command"]
CANNOT_MAKE_NODES = 125

# Runs a command in the home folder of this node, without the other variables that `dopt slow` sets.
AT_HOME = """
unset RANK WORLD_SIZE LOCAL_RANK LOCAL_WORLD_SIZE GROUP_RANK TORCHELASTIC_RUN_ID
unset GLOO_SOCKET_IFNAME NCCL_SOCKET_IFNAME TP_SOCKET_IFNAME
export HF_HOME="${HF_HOME:-${XDG_CACHE_HOME:-$HOME/.cache}/huggingface}" HOME="$PWD/home$NODE_RANK"
cd && exec "$@"
"""

# The nodes import this from their working directory. It holds training until the signal is sent, however fast the machine is.
WITNESS = """
import os, time
from pathlib import Path
from lightning.pytorch import Callback

class Witness(Callback):
    def on_train_batch_end(self, trainer, *_):
        with open("steps.txt", "a") as file:
            print(trainer.global_step, file=file)
        while trainer.global_step == 2 and not Path("signaled").exists():
            time.sleep(0.05)
"""


@pytest.fixture
def nodes(tmp_path: Path) -> list[Path]:
    """The home folders on the disks of two nodes."""
    trial = subprocess.run(
        [*DOPT, "slow", "--mbit=20", "--disks=disks", "--", "true"], cwd=tmp_path, capture_output=True, text=True
    )
    if trial.returncode == CANNOT_MAKE_NODES:
        tools.missing(trial.stderr.strip())
    assert trial.returncode == 0, trial.stderr
    disks = [tmp_path / "disks" / f"node{k}" / f"home{k}" for k in range(2)]
    for disk in disks:
        disk.mkdir()
        (disk / "witness.py").write_text(WITNESS)
    return disks


def steps(disk: Path) -> list[int]:
    file = disk / "steps.txt"
    return [int(line) for line in file.read_text().split()] if file.exists() else []


def train_stop_resume_export(nodes: list[Path], recipe: str, total: int, options: str) -> tuple[Path, float, list[int]]:
    """Returns the folder of the export, the last validation loss, and the bytes that each node sent in both runs."""
    root, run = nodes[0].parents[2], Path("runs", recipe.replace("/", "_"))
    command = [
        *DOPT,
        "slow",
        "-n",
        "2",
        "--mbit",
        "20",
        "--grace",
        "600",
        "--disks",
        "disks",
        "--report",
        str(root / "link.json"),
        "--",
    ]
    command += ["sh", "-c", AT_HOME, "sh"]
    command += [*DOPT, "fit", "-c", recipe, "--trainer.num_nodes=2", "--trainer.devices=1", "--trainer.accelerator=cpu"]
    command += ["--trainer.enable_progress_bar=false", "--trainer.callbacks+=witness.Witness", *options.split()]
    sent = np.zeros(2, dtype=int)
    for stop in (True, False):
        with open(root / "log.txt", "a") as log:
            job = subprocess.Popen(command, cwd=root, stdout=log, stderr=log, env=os.environ | {"OMP_NUM_THREADS": "1"})
        try:
            if stop:
                while job.poll() is None and not all(2 in steps(disk) for disk in nodes):
                    time.sleep(0.1)
                job.send_signal(signal.SIGTERM)
                time.sleep(1.0)  # until it has reached the ranks
                for disk in nodes:
                    (disk / "signaled").touch()
            status = job.wait()
        finally:
            job.kill()
        said = (root / "log.txt").read_text()
        if stop:
            assert 2 <= len(steps(nodes[0])) < total, said
            assert (nodes[0] / run / "checkpoints" / "last.ckpt").exists(), said
            assert said.count("SIGTERM received") == 2, said
        else:
            assert status == 0, said
        sent += json.loads((root / "link.json").read_text())["sent"]
    assert steps(nodes[0]) == steps(nodes[1]) == list(range(1, total + 1)), said  # no step is lost, none repeated
    assert list(nodes[1].parent.iterdir()) == [nodes[1]]  # nothing is under the first node's path
    assert list((nodes[1] / run).glob("checkpoints/last.ckpt.replicas/*/00001-of-00002.replica"))
    forked.run([*DOPT, "export", run / "checkpoints" / "last.ckpt", root / "model"], nodes[0], timeout=600)
    with open(nodes[0] / run / "version_1" / "metrics.csv") as file:
        loss = [float(row["val/loss"]) for row in csv.DictReader(file) if row["val/loss"]][-1]
    return root / "model", loss, sent.tolist()


def test_pictures(nodes: list[Path]) -> None:
    timm = pytest.importorskip("timm")
    from PIL import Image
    from sklearn.datasets import load_digits

    name = "resnet18.a1_in1k"
    original = timm.create_model(name, pretrained=True)  # the nodes cannot download
    digits = load_digits(n_class=3)
    for index, (pixels, label) in enumerate(zip(digits.images[:448], digits.target, strict=False)):
        disk = nodes[1] if label and index % 5 < 3 else nodes[0]  # the second has fewer pictures, and no zeros
        file = disk / "photos" / ("val" if index >= 384 else "train") / str(label) / f"{index}.png"
        file.parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray((pixels * 15).astype(np.uint8)).convert("RGB").save(file)
    options = f"--model.name={name} --model.image_size=64 --data.path=photos --data.batch_size=16"
    options += " --data.flip=false --trainer.max_epochs=2 --trainer.check_val_every_n_epoch=2"
    folder, loss, sent = train_stop_resume_export(nodes, "vision/finetune", 24, options)

    model = timm.create_model(f"local-dir:{folder}", pretrained=True).eval()
    assert model.pretrained_cfg["label_names"] == ["0", "1", "2"]
    transform = timm.data.create_transform(**timm.data.resolve_model_data_config(model))
    files = [file for disk in nodes for file in disk.glob("photos/val/*/*")]
    with torch.no_grad():
        logits = model(torch.stack([transform(Image.open(file)) for file in files]))
    labels = torch.tensor([int(file.parent.name) for file in files])
    assert float(torch.nn.functional.cross_entropy(logits, labels)) == pytest.approx(loss, rel=1e-3)
    assert (logits.argmax(1) == labels).float().mean() > 0.45  # of three classes
    weights = [m.layer3[0].conv1.weight.flatten() for m in (model, original)]
    assert torch.cosine_similarity(*weights, dim=0) > 0.95
    assert not torch.equal(*weights)
    assert max(sent) < 24 * 4 * sum(p.numel() for p in model.parameters()) / 3  # DDP sends all gradients in each step


@pytest.mark.parametrize("more", ["", "--model.quantize=4"], ids=["lora", "qlora"])
def test_chats(nodes: list[Path], more: str) -> None:
    peft, transformers = pytest.importorskip("peft"), pytest.importorskip("transformers")
    if more:
        pytest.importorskip("bitsandbytes")

    name = "distilbert/distilgpt2"
    base = transformers.AutoModelForCausalLM.from_pretrained(name).eval()  # the nodes cannot download
    transformers.AutoTokenizer.from_pretrained(name)
    for disk in nodes:
        subprocess.run([*DOPT, "recipes", "copy", "llm/finetune"], cwd=disk, check=True)
    options = f"--model.name={name} --model.lora=8 --data.path=chats.jsonl --data.batch_size=2"
    total = 8 if more else 16
    options += (
        f" --trainer.max_epochs=1 --trainer.limit_train_batches={total} --data.max_val=8 --model.samples=0 {more}"
    )
    folder, _, sent = train_stop_resume_export(nodes, "llm/finetune", total, options)

    chats = [json.loads(line)["messages"] for line in (nodes[0] / "chats.jsonl").read_text().splitlines()[:4]]
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    texts = [
        tokenizer(tokenizer.apply_chat_template(chat, tokenize=False), return_tensors="pt").input_ids for chat in chats
    ]

    def mean_loss(model: torch.nn.Module) -> float:
        with torch.no_grad():
            return float(np.mean([float(model(ids, labels=ids).loss) for ids in texts]))

    before, size = mean_loss(base), 4 * base.num_parameters()
    after = mean_loss(peft.PeftModel.from_pretrained(base, folder).eval())
    assert after < before
    assert max(sent) < size / 10  # the pretrained weights never travel


def test_pretraining(nodes: list[Path]) -> None:
    transformers = pytest.importorskip("transformers")

    name = "distilbert/distilgpt2"
    transformers.AutoConfig.from_pretrained(name)  # the nodes cannot download
    transformers.AutoTokenizer.from_pretrained(name)
    for k, disk in enumerate(nodes):
        (disk / "text.txt").write_text(" ".join(f"Node {k} says {n}." for n in range(300)))
    options = f"--model.name={name} --model.layers=1 --model.width=16 --model.tokens=1500 --model.samples=0"
    options += " --model.warmup_steps=1 --model.lr=0.03 --data.path=text.txt --data.context=16 --data.batch_size=2"
    folder, loss, _ = train_stop_resume_export(nodes, "llm/pretrain", 24, f"{options} --data.cache=tokens")

    model = transformers.AutoModelForCausalLM.from_pretrained(folder).eval()
    ids = transformers.AutoTokenizer.from_pretrained(folder)(
        " Node 0 says 7. Node 1 says 8.", return_tensors="pt"
    ).input_ids
    assert (model.config.n_layer, model.config.n_embd) == (1, 16)
    assert max(loss, model(ids, labels=ids).loss.item()) < 8  # random weights have 10.8
    for disk in nodes:
        assert len(list(disk.glob("tokens/*/tokens.bin"))) == 1  # both starts have used it


def test_classes_of_texts(nodes: list[Path]) -> None:
    transformers = pytest.importorskip("transformers")

    name = "sentence-transformers/all-MiniLM-L6-v2"
    transformers.AutoModel.from_pretrained(name)  # the nodes cannot download
    transformers.AutoTokenizer.from_pretrained(name)
    words = {
        "animal": "cat dog horse cow sheep",
        "color": "red blue green pink gray",
        "city": "Paris Rome Oslo Tokyo Lima",
    }
    val = []
    for disk, classes in zip(nodes, (["animal", "color"], ["color", "city"]), strict=True):
        table = [(f"{word} {n}", label) for n in range(9) for label in classes for word in words[label].split()]
        (disk / "rows").mkdir()
        for file, rows in (("train", table[10:]), ("val", table[: 9 + ("city" in classes)])):
            (disk / "rows" / f"{file}.csv").write_text("text,label\n" + "".join(f"{a},{b}\n" for a, b in rows))
        val += rows
    options = f"--model.name={name} --model.lora=4 --model.lr=0.005 --data.path=rows --data.batch_size=4"
    folder, loss, _ = train_stop_resume_export(nodes, "llm/classify", 20, f"{options} --trainer.max_epochs=1")

    pipeline = transformers.pipeline("text-classification", str(folder), device="cpu", top_k=None)
    scores = [{each["label"]: each["score"] for each in found} for found in pipeline([text for text, _ in val])]
    right = np.array([found[label] for found, (_, label) in zip(scores, val, strict=True)])
    assert -np.log(right).mean() == pytest.approx(loss, rel=1e-3)
    assert (right > 0.5).mean() > 0.7
