"""The shell blocks of the README and the guides run as typed, page by page, in a folder with what their text presumes.

Other machines are loopback, a bucket is a folder, models of the hub are tiny ones in folders of the same names, and
training ends after a few steps. Most Python programs are forks, since a new interpreter imports torch for ten seconds.
"""

import contextlib
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from tests.support import tiny_lm
from tests.support.forked import Forked
from tests.support.full import FULL
from tests.support.hosted_commands import until
from tests.support.ports import free_port
from tests.support.versions import QUANTIZES, SPLIT_MODELS

ROOT = Path(__file__).parents[2]
README = ROOT / "README.md"
CONFIG = ROOT / "docs" / "guides" / "add_to_project.md"
"""Its first YAML block is the ``config.yaml`` of all pages."""
HOSTED = ROOT / "docs" / "guides" / "hosted_scripts.md"
"""Its first Python block is the ``train.py`` of a hosted run."""
BLOCK = re.compile(r"^```sh\n(.*?)^```", re.MULTILINE | re.DOTALL)
GUIDES = [README, *sorted(ROOT.glob("docs/guides/*.md")), ROOT / "docs/methods/failures.md"]
PAGES = [page for page in GUIDES if BLOCK.search(page.read_text())]
DOPT = [sys.executable, "-m", "lightning_dopt.cli"]
PROGRAMS = {"dopt": DOPT, "python": [sys.executable], "torchrun": [sys.executable, "-m", "torch.distributed.run"]}
ELSEWHERE = ("git", ".", "pip", "make")
"""CI clones, installs and makes."""
NEW_INTERPRETERS = (["dopt", "workers"], ["dopt", "slow"], ["python", "-W"])
"""Their processes cannot be forks."""
WITH_FULL = (*NEW_INTERPRETERS, ["dopt", "audit"])
"""These take long, and run with ``FULL=1`` only."""
CANNOT_MAKE_NODES = 125
SHORT = shlex.split("--trainer.max_steps 4 --trainer.log_every_n_steps 2 --trainer.limit_val_batches 2")
SCRIPT = """
from lightning.pytorch import Trainer
from lightning.pytorch.demos.boring_classes import BoringModel

import lightning_dopt

Trainer(accelerator="cpu", max_steps=4, logger=False, enable_checkpointing=False, {}).fit(BoringModel())
"""
AFTER_THE_OTHER = """
import os, subprocess, sys, time

while not os.path.exists("other/dopt_run/machine.json"):
    time.sleep(0.1)
sys.exit(subprocess.Popen(sys.argv[1:]).wait())
"""


def prepare(text):
    """Write the files that a page takes for the user's own."""
    Path("config.yaml").write_text(re.search(r"```yaml\n(.*?)```", CONFIG.read_text(), re.DOTALL)[1])
    if "llm" in text:
        tiny_lm.save_model(Path("HuggingFaceTB/SmolLM2-135M-Instruct"))
        if "dopt recipes copy" not in text:
            tiny_lm.save_chats(Path("chats.jsonl"), range(40))
        tiny_lm.save_chats(Path("ours.jsonl"), range(40))
        Path("theirs.csv").write_text("prompt,completion\n" + "".join(f"Say {k}.,{k}\n" for k in range(40, 80)))
    if "--data.path texts" in text:
        Path("texts").mkdir()
        Path("texts/numbers.txt").write_text(" ".join(map(str, range(1000))))
    if "llm/classify" in text:
        tiny_lm.save_model(Path("distilbert/distilbert-base-uncased"))
        Path("reviews.csv").write_text("text,label\n" + "".join(f"Number {k},{k % 2}\n" for k in range(80)))
    if "photos" in text:
        from PIL import Image

        for k in range(24):
            Path(f"photos/{k % 2}").mkdir(parents=True, exist_ok=True)
            Image.new("RGB", (16, 16), (10 * k, 0, 255 * (k % 2))).save(f"photos/{k % 2}/{k}.png")


def script(line):
    """Return the ``train.py`` that the text next to a command describes."""
    if line.startswith(("dopt host", "dopt join")):
        return re.search(r"```python no-run\n(.*?)```", HOSTED.read_text(), re.DOTALL)[1]
    if "workers" in line:
        return SCRIPT.format("devices=1, strategy=lightning_dopt.ElasticStrategy(lightning_dopt.plans.diloco(2))")
    nodes = 2 if re.search("NODE_RANK|--nnodes=2", line) else 1
    per_node = re.search(r"--nproc-per-node.(\d)", line)
    return SCRIPT.format(f"num_nodes={nodes}, devices={per_node[1] if per_node else 1}, strategy='slow_link'")


def local(block):
    """Replace the addresses of other machines."""
    block = re.sub(r"10\.0\.0\.\d+|0\.0\.0\.0|[\w.]+\.example\.org|\b(alpha|beta)\b", "127.0.0.1", block)
    block = block.replace("29500", str(free_port())).replace("29510", str(free_port()))
    return re.sub(r"\b(s3|gs|az)://", f"{Path.cwd()}/", block)


def jobs(block):
    """Yield the commands that run at the same time, each with its environment."""
    exported = {name: value for name, value in os.environ.items() if not name.endswith(("RANK", "WORLD_SIZE"))}
    together = []
    for line in local(block).replace("\\\n", " ").splitlines():
        words, env = shlex.split(line, comments=True), dict(exported)
        target = exported if words[:1] == ["export"] and words.pop(0) else env
        while words and re.match(r"[A-Z_]+=", words[0]):
            name, _, value = words.pop(0).partition("=")
            target[name] = value
        if not words or words[0] in ELSEWHERE or (words[:2] in WITH_FULL and not FULL):
            continue
        if "train.py" in words:
            Path("train.py").write_text(script(line))
        together.append((words, env))
        if words[:2] == ["dopt", "host"]:  # the next command joins it
            continue
        if "NODE_RANK" in exported and "fit" in words:  # the comment says: the same on the second machine
            together.append((words, env | {"NODE_RANK": "1"}))
        if "--node-rank=0" in words:
            together.append(([word.replace("--node-rank=0", "--node-rank=1") for word in words], env))
        if len(together) == 2 or not (line.startswith("NODE_RANK=") or "--total" in words):
            yield together
            together = []
    assert not together


def launch(words, env, log):
    """Start ``dopt host`` here, or ``dopt join`` in a copy of this folder. The host's command waits until the other has come."""
    cut = words.index("--")
    launcher, command = words[1:cut], words[cut + 1 :]
    command = [*PROGRAMS[command[0]], *command[1:], *(SHORT if "fit" in command else [])]
    if launcher[0] == "host":
        folder = "."
        shutil.rmtree("other", ignore_errors=True)
        shutil.copytree(".", "other")
        launcher += ["--port", str(free_port()), "--bind", "127.0.0.1"]
        Path("after_the_other.py").write_text(AFTER_THE_OTHER)
        command = [sys.executable, "after_the_other.py", *command]
    else:
        folder = "other"
        until(Path("dopt_run/invitation").exists)
        launcher[launcher.index("INVITATION")] = Path("dopt_run/invitation").read_text().strip()
    line = [sys.executable, "-m", "lightning_dopt_command", *launcher, "--", *command]
    return Forked(line, cwd=folder, env=env, stdout=log, stderr=log, start_new_session=True)


def run(job):
    """Run commands at the same time; all must succeed."""
    started = []
    try:
        for number, (words, env) in enumerate(job):
            if words[:2] in (["dopt", "host"], ["dopt", "join"]):
                with open(f"log{number}", "w") as log:
                    started.append(launch(words, env, log))
                continue
            short = SHORT if "fit" in words else []
            bind = ["--bind", f"127.0.0.1:{free_port()}"] if "workers" in words and "--total" not in words else []
            command = [*PROGRAMS[words[0]], *words[1:2], *bind, *words[2:], *short]
            if "fit" in words and "vision/finetune" in words:
                command += ["--model.image_size", "32"]
            start = subprocess.Popen if words[:2] in NEW_INTERPRETERS else Forked
            with open(f"log{number}", "w") as log:
                started.append(start(command, env=env, stdout=log, stderr=log, start_new_session=True))
        for number, program in enumerate(started):
            allowed = (0, CANNOT_MAKE_NODES) if "slow" in program.args else (0,)
            assert program.wait(300) in allowed, (
                f"{shlex.join(job[number][0])}\n{Path(f'log{number}').read_text()[-4000:]}"
            )
    finally:
        for program in started:
            if program.poll() is None:
                program.terminate()  # a launcher stops its ranks
                with contextlib.suppress(subprocess.TimeoutExpired):
                    program.wait(30)
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(program.pid, signal.SIGKILL)
                program.wait()


def marked(page):
    downloads = "vision/finetune" in "".join(BLOCK.findall(page.read_text()))
    splits = page.stem == "finetune_split"
    return pytest.param(page, id=page.stem, marks=[pytest.mark.pretrained] * downloads + [SPLIT_MODELS] * splits)


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("page", [marked(page) for page in PAGES])
def test_blocks_run_as_typed(page, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    monkeypatch.setenv("HF_DEACTIVATE_ASYNC_LOAD", "1")  # in a fork, new threads race for torch's pool
    blocks = BLOCK.findall(page.read_text())
    text = "".join(blocks)
    prepare(text)
    for block in blocks:
        if "--model.quantize" in block and QUANTIZES.args[0]:  # refused with this transformers; see `make oldest-qlora`
            continue
        if "--trainer.num_nodes" in block or "torchrun" in block:  # another run, not the earlier one resumed
            shutil.rmtree("runs", ignore_errors=True)
        for job in jobs(block):
            run(job)
    if page == HOSTED:
        check_the_complete_script()


def check_the_complete_script():
    torch.testing.assert_close(torch.load("final.pt"), torch.load("other/final.pt"), rtol=0, atol=0)
    host, other = (float(re.search(r"best loss (\S+)", Path(log).read_text())[1]) for log in ("log0", "log1"))
    assert host == other < 0.5  # guessing gives 1.39


def test_a_recipe_that_is_copied_is_the_one_that_runs():
    for page in PAGES:
        for block in BLOCK.findall(page.read_text()):
            for name in re.findall(r"dopt recipes copy (\S+)", block):
                assert f"dopt fit -c {name} " not in block, page
