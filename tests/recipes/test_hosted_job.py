"""The tutorial's commands as typed, behind NAT: train, kill a machine, let it return, export, chat.

It needs only the tutorial and the README of the checkout, so that it also tests the installed wheel from an empty folder.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from tests.support import forked, pages, tools
from tests.support.status import samples_of

pytestmark = [pytest.mark.pretrained, pytest.mark.slow, pytest.mark.timeout(1800)]

DOPT = [sys.executable, "-m", "lightning_dopt_command"]
LINK = ["slow", "--mbit=20", "--ms=20", "--nat", "--open=29600", "--disks=disks"]
CANNOT_MAKE_NODES = 125
ROOT = Path(__file__).parents[2]
TUTORIAL = ROOT / "docs" / "tutorial.md"
MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
STEPS = 64

# It holds each machine until the other has done its part, however fast they are. EVENTS is a folder that both see.
WITNESS = """
import os, time
from pathlib import Path
from lightning.pytorch import Callback

events, life = Path(os.environ["EVENTS"]), os.environ["LIFE"]

def until(name):
    while not (events / name).exists():
        time.sleep(0.05)

class Witness(Callback):
    steps = 0

    def on_train_batch_start(self, *_):
        (events / f"{life} trains").touch()

    def on_train_batch_end(self, trainer, *_):
        self.steps += 1
        with open(events / f"{life} steps", "a") as file:
            print(trainer.global_step, file=file)
        if life == "host" and self.steps == 1:
            until("first trains")
        if life == "host" and self.steps == 32:
            until("second trains")
        if life == "first" and self.steps == 16:
            (events / "power cut").touch()
            until("never")
"""

# What a person does at each machine. Of the variables that `dopt slow` sets for ranks, none is left.
PERSON = """
import os, subprocess, sys, time
from pathlib import Path

events, dopt, fit = Path(os.environ["EVENTS"]), [sys.executable, "-m", "lightning_dopt_command"], sys.argv[1:]
of_ranks = ("RANK", "WORLD_SIZE", "MASTER_", "TORCHELASTIC", "SOCKET_IFNAME", "_DOPT")
plain = {name: value for name, value in os.environ.items() if not any(part in name for part in of_ranks)}

def start(life, *words):
    with open(events / f"{life} log", "w") as log:
        return subprocess.Popen([*dopt, *words, "--", *fit], env=plain | {"LIFE": life}, stdout=log, stderr=log)

def until(path, launcher=None):
    while not path.exists():
        if launcher is not None and launcher.poll() is not None:
            sys.exit(f"ended before {path.name}")
        time.sleep(0.05)

if os.environ["RANK"] == "0":
    os.chdir("alice")
    host = start("host", "host")
    until(Path("dopt_run/invitation"), host)
    (events / "letter").write_text(Path("dopt_run/invitation").read_text())
    (events / "letter").rename(events / "invitation")
    sys.exit(host.wait())
os.chdir("bob")
until(events / "invitation")
join = ["join", (events / "invitation").read_text().strip()]
first = start("first", *join)
until(events / "power cut", first)
first.kill()
first.wait()
sys.exit(start("second", *join).wait())
"""


def dopt(folder: Path, *words: str) -> str:
    if words[0] == "export":  # test_use_job.py starts this command as a new interpreter
        return forked.run([*DOPT, *words], folder, timeout=600)
    return subprocess.run([*DOPT, *words], cwd=folder, check=True, stdout=subprocess.PIPE, text=True).stdout


def train(root: Path, events: Path, fit: list[str]) -> list[int]:
    """Return the bytes that each machine has sent."""
    witness = ["--trainer.callbacks.every_n_train_steps=12", "--trainer.callbacks+=witness.Witness"]
    command = [*DOPT, *LINK, "--report=link.json", "--timeout=1500", "--grace=10", "--"]
    command += [sys.executable, "-c", PERSON, *DOPT, *fit, *witness]
    variables = {"OMP_NUM_THREADS": "1", "CUDA_VISIBLE_DEVICES": "", "EVENTS": str(events)}
    done = subprocess.run(command, cwd=root, env=os.environ | variables)
    assert done.returncode == 0, "\n".join(f"{log.name}:\n{log.read_text()}" for log in events.glob("* log"))
    return json.loads((root / "link.json").read_text())["sent"]


def test_the_tutorial(tmp_path: Path) -> None:
    peft, transformers = pytest.importorskip("peft"), pytest.importorskip("transformers")
    trial = subprocess.run([*DOPT, *LINK, "--", "true"], cwd=tmp_path, capture_output=True, text=True)
    if trial.returncode == CANNOT_MAKE_NODES:
        tools.missing(trial.stderr.strip())
    ask_before, copy, hosting, joining, ask_status, export, ask_after = (
        words[1:] for words in pages.commands(TUTORIAL)
    )
    fit = hosting[3:]
    assert hosting == ["host", "--", "dopt", *fit]
    assert joining == ["join", "INVITATION", "--", "dopt", *fit]
    first_answer = dopt(tmp_path, *ask_before)  # this also downloads the model, which the machines cannot
    base = transformers.AutoModelForCausalLM.from_pretrained(MODEL).float().eval()
    host, home, events = tmp_path / "disks/node0/alice", tmp_path / "disks/node1/bob", tmp_path / "events"
    events.mkdir()
    for folder in (host, home):
        folder.mkdir()
        (folder / "witness.py").write_text(WITNESS)
        dopt(folder, *copy)

    sent = train(tmp_path, events, fit)

    steps = {life: list(map(int, (events / f"{life} steps").read_text().split())) for life in ("host", "second")}
    for taken in steps.values():
        assert taken == sorted(set(taken))  # none is repeated; the slower machine may leave some out
        assert taken[-1] == STEPS
    assert steps["second"][0] > 1  # it has continued the run
    assert max(sent) < 4 * base.num_parameters() / 10  # the pretrained weights never travel
    assert "dopt export dopt_run my_model" in (events / "host log").read_text()
    assert "dopt export dopt_run my_model" in (events / "second log").read_text()
    assert "no sign of" not in (events / "host log").read_text()
    status = dopt(host, *ask_status)
    assert f"step {STEPS} of {STEPS}" in status
    samples = samples_of(status)
    assert sorted(name.partition("-")[0] for name in samples) == ["node0", "node1"]  # it has returned under its name
    assert all(count > 0 for count in samples.values())

    word = (events / "invitation").read_bytes().strip()
    written = [path for path in home.rglob("*") if path.is_file()] + [events / "first log", events / "second log"]
    assert [path.name for path in written if word in path.read_bytes()] == ["machine.json"]

    dopt(host, "export", "dopt_run", "adapter")
    assert "own copy" in dopt(home, "export", "dopt_run", "adapter")  # the host has ended
    exported = [peft.load_peft_weights(str(folder / "adapter")) for folder in (host, home)]
    torch.testing.assert_close(*exported)

    dopt(host, *export)
    tokenizer = transformers.AutoTokenizer.from_pretrained(host / "my_model")
    chats = [json.loads(line)["messages"] for line in (host / "chats.jsonl").read_text().splitlines()[:4]]
    texts = [tokenizer(tokenizer.apply_chat_template(chat, tokenize=False), return_tensors="pt") for chat in chats]

    def total_loss(model: torch.nn.Module) -> float:
        with torch.no_grad():
            return sum(float(model(**text, labels=text.input_ids).loss) for text in texts)

    before = total_loss(base)
    tuned = transformers.AutoModelForCausalLM.from_pretrained(host / "my_model").float().eval()
    assert total_loss(tuned) < before
    answer = dopt(host, *ask_after)
    assert answer.strip()
    assert not answer.startswith(first_answer.strip())

    outputs = {"host": (events / "host log").read_text(), "join": (events / "first log").read_text(), "status": status}
    print(first_answer, *outputs.values(), answer, sep="\n")  # `pytest -s` shows what the pages can quote
    for page in (TUTORIAL, ROOT / "README.md"):
        assert not pages.misquoted(page, outputs)
