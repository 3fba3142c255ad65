"""From a data set of the hub to a conversation, with a pretrained model and the commands that a user types.

It needs nothing of the checkout, so that it also tests the installed wheel. The hub of the data set is a stand-in.
"""

import json
import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import hub

pytestmark = [pytest.mark.pretrained, pytest.mark.slow, pytest.mark.timeout(1800)]


def test_a_named_experiment_on_hub_data_is_merged_and_answers(tmp_path: Path) -> None:
    from huggingface_hub import snapshot_download

    model = snapshot_download(
        "distilbert/distilgpt2", allow_patterns=["config.json", "tokenizer*.json", "model.safetensors"]
    )
    rows = [json.dumps({"question": f"Where is box {k}?", "answer": "In Oslo."}) + "\n" for k in range(42)]
    files = {
        "README.md": hub.card({"boxes": {"train": "a.jsonl", "test": "b.jsonl"}}),
        "a.jsonl": "".join(rows[:40]).encode(),
        "b.jsonl": "".join(rows[40:]).encode(),
    }
    with hub.serving("depot/questions", files, tmp_path) as env:

        def dopt(line: str) -> str:
            command = [sys.executable, "-m", "lightning_dopt_command", *shlex.split(line)]
            done = subprocess.run(command, cwd=tmp_path, env=os.environ | env, capture_output=True, text=True)
            assert done.returncode == 0, done.stdout + done.stderr
            return done.stdout

        dopt(
            f"fit -c llm/finetune --name second --model.name {shlex.quote(model)} --model.samples 0 --model.lr 3e-3 "
            "--model.lora 4 --model.lora_alpha 32 --model.lora_dropout 0.05 --model.lora_targets [c_fc,c_proj] "
            "--data.path depot/questions --data.config boxes --data.split train[:30] --data.val_split test "
            "--data.batch_size 1 --trainer.max_steps 20 --trainer.accelerator cpu --trainer.devices 1"
        )
        dopt("export runs/second/checkpoints/last.ckpt my_model --merge")
        assert dopt("chat my_model --prompt 'Where is box 77?' --max_new_tokens 9").strip() == "In Oslo."
    assert os.listdir(tmp_path / "runs") == ["second"]
    assert (tmp_path / "my_model/model.safetensors").exists()
    card = (tmp_path / "my_model/README.md").read_text()
    before, after = map(float, re.findall(r"`val/loss` \| (\S+)", card))
    assert after < before / 10
    for fact in ("depot/questions (boxes), split train[:30]", "training examples | `30`", "lora_alpha | `32`"):
        assert fact in card
