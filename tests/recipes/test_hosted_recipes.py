"""``dopt fit RECIPE`` under ``dopt host`` and ``dopt join``, on tiny models. Each machine has a folder of its own."""

import os
import shutil
import sys
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from lightning_dopt_command import main
from tests.support import tiny_lm
from tests.support.hosted_commands import ROOT, machines  # noqa: F401
from tests.support.status import samples_of

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

STEPS = 12
MACHINES = ("rented", "home")

# Without it, the machine that is ready first would finish alone.
TOGETHER = f"""
import time
from pathlib import Path
from lightning.pytorch import Callback

class Together(Callback):
    def on_train_start(self, *_):
        Path("ready").touch()
        while not all(Path("..", name, "ready").exists() for name in {MACHINES}):
            time.sleep(0.02)
"""


def chats(folder, number):
    tiny_lm.save_chats(folder / "chats.jsonl", range(40 * number, 40 * number + 40))
    return "-c llm/finetune --model.name model --model.lora 2 --model.samples 0 --data.path chats.jsonl"


def texts(folder, number):
    (folder / "texts").mkdir()
    (folder / "texts" / "numbers.txt").write_text(" ".join(map(str, range(number, 3000))))
    return "-c llm/pretrain --model.name model --model.samples 0 --data.context 16"


def images(folder, number):
    pytest.importorskip("timm")
    from PIL import Image

    for k in range(24):
        (folder / f"photos/{k % 2}").mkdir(parents=True, exist_ok=True)
        Image.new("RGB", (16, 16), (10 * k, 90 * number, 255 * (k % 2))).save(folder / f"photos/{k % 2}/{k}.png")
    small = '--model.model_args {"channels":[8,8,8,8],"stem_width":8} --model.image_size 32 --data.batch_size 4'
    return f"-c vision/finetune --model.name resnet10t --model.pretrained false {small}"


def shards(folder, number):
    options = images(folder, number)
    from tests.support.image_folders import encoded_images, write_shard

    write_shard(folder / "shards/train.tar", encoded_images(48))
    return f"{options} --data.path shards --data.cache cache"


@pytest.mark.parametrize("recipe", [pytest.param(chats, marks=pytest.mark.smoke), texts, images, shards])
def test_two_machines_end_with_one_model(recipe, machines, capsys):  # noqa: F811
    model, started = tiny_lm.save_model(Path("model")), []
    for number, name in enumerate(MACHINES):
        folder = Path(name)
        shutil.copytree(model, folder / "model")
        (folder / "together.py").write_text(TOGETHER)
        fit = f"fit {recipe(folder, number)} --trainer.max_steps {STEPS} --trainer.accelerator cpu"
        command = [
            sys.executable,
            "-m",
            "lightning_dopt_command",
            *fit.split(),
            "--trainer.callbacks+=together.Together",
        ]
        role = ["join", "../rented/dopt_run/invitation"]
        if number == 0:
            role = ["host", "--port", machines.port, "--bind", "127.0.0.1"]
        words = [*role, "--name", name, "--", *command]
        started.append(machines.start(*words, variables={"PYTHONPATH": str(ROOT)}, cwd=folder))
        started[0].says("dopt join INVITATION")

    for each in started:
        assert each.status(600) == 0, each.said
        assert "starting it again" not in each.said
        assert "dopt export dopt_run my_model" in each.said

    word = Path("rented/dopt_run/invitation").read_text().strip()
    assert word not in started[1].said
    written = [path for name in MACHINES for path in Path(name).rglob("*") if path.is_file()]
    assert {"config.yaml", "last.ckpt"} <= {path.name for path in written}
    assert {path.name for path in written if word.encode() in path.read_bytes()} == {"invitation", "machine.json"}

    main(["status", "rented/dopt_run"])
    status = capsys.readouterr().out
    assert f"step {STEPS} of {STEPS}" in status
    assert all(samples_of(status)[name] > 0 for name in MACHINES), status
    assert recipe is not images or "validation accuracy" in status
    assert "machine rented has joined" not in started[1].said

    weights = []
    for name in MACHINES:  # the host has ended, so the second machine reads its own copy
        os.chdir(machines.folder / name)
        main(["export", "dopt_run", "my_model"])
        card = Path("my_model/README.md").read_text()
        assert f"`val/loss on {name}`" in card
        assert recipe is not images or f"`val/accuracy on {name}`" in card
        (file,) = Path("my_model").glob("*.safetensors")
        weights.append(load_file(file))
    torch.testing.assert_close(*weights, rtol=0, atol=0)
