"""TRL under the real ``dopt host`` and ``dopt join``, behind NAT: torchrun on one machine, and a crash on the other."""

from __future__ import annotations

import json
import os
import subprocess
import sys

import pytest
from safetensors.torch import load_file

from tests.support import tools
from tests.support.hugging_face import pretrained  # noqa: F401
from tests.support.repository import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

DOPT = [sys.executable, "-m", "lightning_dopt_command"]
LINK = ["slow", "--nat", "--open=29600", "--disks=disks"]
CANNOT_MAKE_NODES = 125
STEPS = 48

# Each machine waits until the other has done its part, however fast they are. EVENTS is a folder that both see.
TRAIN = f"""
import json, os, signal, sys, time
from pathlib import Path
import datasets, peft, transformers, trl
import lightning_dopt as dopt

events = Path(os.environ["EVENTS"])
life = "host" if "LOCAL_RANK" in os.environ else "second" if (events / "first").exists() else "first"
steps = []

def until(name):
    while not (events / name).exists():
        time.sleep(0.05)

class Witness(transformers.TrainerCallback):
    def on_step_begin(self, args, state, control, **_):
        (events / life).touch()
        steps.append(state.global_step + 1)
        if life == "host" and steps[-1] > 1:
            until("first" if steps[-1] < 24 else "second")
        if life == "first" and list(Path("out").glob("*/lightning_dopt.ckpt")):
            os.kill(os.getpid(), signal.SIGKILL)

rows = datasets.Dataset.from_list([{{"text": " ".join("abcdefgh"[k % 8 :])}} for k in range(96)])
args = trl.SFTConfig("out", max_steps={STEPS}, save_steps=8, learning_rate=0.01, use_cpu=True, bf16=False, report_to=[])
lora = peft.LoraConfig(r=2, task_type="CAUSAL_LM")
trainer = trl.SFTTrainer(sys.argv[1], args, train_dataset=rows, peft_config=lora, callbacks=[Witness()])
dopt.attach_trainer(trainer, "slow_link")
trainer.train(resume_from_checkpoint=True)
trainer.save_model("adapter")
if trainer.is_world_process_zero():
    Path("steps.json").write_text(json.dumps(steps))
"""

# What a person types at each machine. Of the variables that `dopt slow` sets for ranks, none is left.
PERSON = """
import os, subprocess, sys, time
from pathlib import Path

letter, dopt = Path(os.environ["EVENTS"], "invitation"), [sys.executable, "-m", "lightning_dopt_command"]
of_ranks = ("RANK", "WORLD_SIZE", "MASTER_", "TORCHELASTIC", "SOCKET_IFNAME", "_DOPT")
plain = {name: value for name, value in os.environ.items() if not any(part in name for part in of_ranks)}

def until(path):
    while not (path.exists() and path.read_text().endswith("\\n")):
        time.sleep(0.05)
    return path.read_text()

if os.environ["RANK"] == "0":
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]
    host = subprocess.Popen([*dopt, "host", "--", *torchrun, *sys.argv[1:]], env=plain)
    letter.write_text(until(Path("dopt_run/invitation")))
    sys.exit(host.wait())
sys.exit(subprocess.call([*dopt, "join", until(letter).strip(), "--", sys.executable, *sys.argv[1:]], env=plain))
"""


def test_both_machines_save_the_same_adapter(tmp_path, pretrained):  # noqa: F811
    (events := tmp_path / "events").mkdir()
    (script := tmp_path / "train.py").write_text(TRAIN)
    environment = os.environ | {"EVENTS": str(events), "PYTHONPATH": str(ROOT), "HF_HUB_OFFLINE": "1", "CI": "1"}
    command = [*DOPT, *LINK, "--timeout=800", "--grace=10", "--", sys.executable, "-c", PERSON, script, pretrained]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
    if done.returncode == CANNOT_MAKE_NODES:
        tools.missing(done.stderr.strip())
    assert done.returncode == 0, done.stderr[-6000:]
    assert "died of SIGKILL; starting it again" in done.stdout + done.stderr

    disks = [tmp_path / "disks" / name for name in ("node0", "node1")]
    host, home = (json.loads((disk / "steps.json").read_text()) for disk in disks)
    assert max(host + home) == STEPS
    assert home[0] > 8  # it has continued after its checkpoint
    adapters = [disk / "adapter" / "adapter_model.safetensors" for disk in disks]
    assert adapters[0].read_bytes() == adapters[1].read_bytes()
    assert all(tensor.any() for tensor in load_file(adapters[0]).values())
