"""Run the commands of the manual as typed, in a folder with what their text presumes.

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

from tests.support import forked, tiny_lm
from tests.support.forked import Forked
from tests.support.full import FULL
from tests.support.hosted_commands import until
from tests.support.ports import free_port

ROOT = Path(__file__).parents[2]
README = ROOT / "README.md"
CONFIG = ROOT / "docs" / "guides" / "add_to_project.md"
"""Its first YAML block is the ``config.yaml`` of all pages."""
HOSTED = ROOT / "docs" / "guides" / "hosted_scripts.md"
"""Its first Python block is the ``train.py`` of a hosted run."""
LOOPS = ROOT / "docs" / "guides" / "other_loops.md"
OWN_CLI = ROOT / "docs" / "guides" / "lightning_cli.md"
"""Its first Python block is ``main.py``."""
INSTALL = ROOT / "docs" / "install.md"
TUTORIAL = ROOT / "docs" / "tutorial.md"
"""``tests/recipes/test_hosted_job.py`` runs its ``sh`` blocks, and fails if they get a further command."""
BLOCK = re.compile(r"^```sh\n(.*?)^```", re.MULTILINE | re.DOTALL)
GUIDES = [README, *sorted(ROOT.glob("docs/guides/*.md")), ROOT / "docs/methods/failures.md"]
PAGES = [page for page in GUIDES if BLOCK.search(page.read_text())]
DOPT = [sys.executable, "-m", "lightning_dopt.cli"]
PROGRAMS = {"dopt": DOPT, "python": [sys.executable], "torchrun": [sys.executable, "-m", "torch.distributed.run"]}
ELSEWHERE = ("git", ".", "pip", "make")
"""CI clones, installs and makes."""
NEW_INTERPRETERS = (["dopt", "workers"], ["dopt", "slow"], ["python", "-W"])
"""Their processes cannot be forks."""
WITH_FULL = (["dopt", "workers"], ["dopt", "slow"], ["dopt", "audit"])
"""These take long, and run with ``FULL=1`` only."""
CANNOT_MAKE_NODES = 125
OTHERS = ("other", "third")
"""The folders of the machines that join."""
SHORT = shlex.split("--trainer.max_steps 4 --trainer.log_every_n_steps 2 --trainer.limit_val_batches 2")
SCRIPT = """
from lightning.pytorch import Trainer
from lightning.pytorch.demos.boring_classes import BoringModel

import lightning_dopt

Trainer(accelerator="cpu", max_steps=4, logger=False, enable_checkpointing=False, {}).fit(BoringModel())
"""
CLI_SCRIPT = """
from lightning.pytorch.cli import LightningCLI
from lightning.pytorch.demos.boring_classes import BoringModel

trainer = LightningCLI(BoringModel, trainer_defaults={defaults}, parser_kwargs={parser}).trainer
assert type(trainer.strategy).__name__ == "SlowLinkStrategy" and trainer.global_step == 4
"""
HYDRA_SCRIPT = """
import hydra
from lightning.pytorch.demos.boring_classes import BoringModel

@hydra.main(config_path=".", config_name="project", version_base=None)
def main(config):
    trainer = hydra.utils.instantiate(config.trainer)
    trainer.fit(BoringModel())
    assert type(trainer.strategy).__module__.startswith("lightning_dopt")

main()
"""
HYDRA_CONFIG = "trainer: {_target_: lightning.pytorch.Trainer, accelerator: cpu, max_steps: 4, strategy: ddp}"
NAME_SCRIPT = """
import sys
from lightning.pytorch import Trainer
from lightning.pytorch.demos.boring_classes import BoringModel

Trainer(accelerator="cpu", max_steps=4, strategy=sys.argv[1].removeprefix("trainer.strategy=")).fit(BoringModel())
"""
BEFORE_THE_LOOP = """
import torch

model = torch.nn.Linear(4, 1)
optimizer = torch.optim.AdamW(model.parameters())
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
steps = 16

def loss(step):
    return model(torch.randn(4, 4)).square().mean()
"""
AFTER_THE_OTHER = """
import os, subprocess, sys, time

while not os.path.exists("other/dopt_run/machine.json"):
    time.sleep(0.1)
sys.exit(subprocess.Popen(sys.argv[1:]).wait())
"""


def python_blocks(page):
    return re.findall(r"```python no-run\n(.*?)```", page.read_text(), re.DOTALL)


def prepare(text):
    """Write the files that a page takes for the user's own."""
    Path("config.yaml").write_text(re.search(r"```yaml\n(.*?)```", CONFIG.read_text(), re.DOTALL)[1])
    if "llm" in text:
        tiny_lm.save_model(Path("HuggingFaceTB/SmolLM2-135M-Instruct"))
        if "dopt recipes copy" not in text:
            tiny_lm.save_chats(Path("chats.jsonl"), range(40))
        tiny_lm.save_chats(Path("ours.jsonl"), range(40))
        Path("theirs.csv").write_text("prompt,completion\n" + "".join(f"Say {k}.,{k}\n" for k in range(40, 80)))
    if "meta-llama" in text:
        tiny_lm.save_model(Path("meta-llama/Llama-3.2-1B"))
    if "main.py" in text:
        Path("main.py").write_text(python_blocks(OWN_CLI)[0])
    if "++trainer" in text:
        Path("project.yaml").write_text(HYDRA_CONFIG)
    if "dopt_run" in text and "dopt host" not in text:
        Path("train.py").write_text(SCRIPT.format("strategy='slow_link'"))
        host = ["host", "--bind", "127.0.0.1", "--port", str(free_port()), "--", sys.executable, "train.py"]
        forked.run([sys.executable, "-m", "lightning_dopt_command", *host], Path.cwd())
    if "--data.path texts" in text:
        Path("texts").mkdir()
        Path("texts/numbers.txt").write_text(" ".join(map(str, range(1000))))
    if "llm/classify" in text:
        tiny_lm.save_model(Path("distilbert/distilbert-base-uncased"))
        Path("reviews.csv").write_text("text,label\n" + "".join(f"Number {k},{k % 2}\n" for k in range(80)))
    if "photos" in text or "vision/finetune" in text:
        from PIL import Image

        for k in range(24):
            Path(f"photos/{k % 2}").mkdir(parents=True, exist_ok=True)
            Image.new("RGB", (16, 16), (10 * k, 0, 255 * (k % 2))).save(f"photos/{k % 2}/{k}.png")


def script(line, page):
    """Return the ``train.py`` that the text next to a command describes."""
    if page == LOOPS:
        return BEFORE_THE_LOOP + next(block for block in python_blocks(LOOPS) if "run.steps" in block)
    if line.startswith(("dopt host", "dopt join")):
        return python_blocks(HOSTED)[0]
    if "train.py fit" in line:
        return CLI_SCRIPT.format(defaults={"accelerator": "cpu"}, parser=None)
    if "++trainer" in line:
        return HYDRA_SCRIPT
    if line.startswith("dopt run"):
        return NAME_SCRIPT
    if "workers" in line:
        return SCRIPT.format("devices=1, strategy=lightning_dopt.ElasticStrategy(lightning_dopt.plans.diloco(2))")
    nodes = 2 if re.search("NODE_RANK|--nnodes=2", line) else 1
    per_node = re.search(r"--nproc-per-node.(\d)", line)
    return SCRIPT.format(f"num_nodes={nodes}, devices={per_node[1] if per_node else 1}, strategy='slow_link'")


def local(block):
    """Replace the addresses of other machines."""
    block = re.sub(r"10\.0\.0\.\d+|0\.0\.0\.0|[\w.]+\.example\.org|\b(alpha|beta)\b", "127.0.0.1", block)
    for port in ("29400", "29500", "29510"):
        block = block.replace(port, str(free_port()))
    return re.sub(r"\b(s3|gs|az)://", f"{Path.cwd()}/", block)


def jobs(block, page):
    """Yield the commands that run at the same time, each with its environment."""
    exported = {name: value for name, value in os.environ.items() if not name.endswith(("RANK", "WORLD_SIZE"))}
    together = []
    lines = local(block).replace("\\\n", " ").splitlines()
    for line, following in zip(lines, [*lines[1:], ""], strict=True):
        words, env = shlex.split(line, comments=True), dict(exported)
        target = exported if words[:1] == ["export"] and words.pop(0) else env
        while words and re.match(r"[A-Z_]+=", words[0]):
            name, _, value = words.pop(0).partition("=")
            target[name] = value
        if not words or words[0] in ELSEWHERE or (words[:2] in WITH_FULL and not FULL):
            continue
        if "train.py" in words:
            Path("train.py").write_text(script(line, page))
        together.append((words, env))
        if words[:2] == ["dopt", "host"] or following.startswith("dopt join"):  # the next command joins the run
            continue
        if "NODE_RANK" in exported and "fit" in words:  # the comment says: the same on the second machine
            together.append((words, env | {"NODE_RANK": "1"}))
        if "--node-rank=0" in words:
            together.append(([word.replace("--node-rank=0", "--node-rank=1") for word in words], env))
        if "--nnodes=2" in words and "--rdzv-backend=c10d" in words:  # the text says: on each of two machines
            together.append((words, env))
        if len(together) == 2 or not (line.startswith("NODE_RANK=") or "--total" in words):
            yield together
            together = []
    assert not together


def launch(words, env, log, number, machines):
    """Start ``dopt host`` here, or ``dopt join`` in a copy of this folder. The host's command waits until the other has come."""
    cut = words.index("--")
    launcher, command = words[1:cut], words[cut + 1 :]
    command = [*PROGRAMS[command[0]], *command[1:], *(SHORT if "fit" in command else [])]
    if launcher[0] == "host":
        folder = "."
        for other in OTHERS[: machines - 1]:
            shutil.rmtree(other, ignore_errors=True)
            shutil.copytree(".", other)
        if machines > 2:  # or the run could end before the last has come
            launcher += ["--machines", str(machines)]
        launcher += ["--port", str(free_port()), "--bind", "127.0.0.1"]
        Path("after_the_other.py").write_text(AFTER_THE_OTHER)
        command = [sys.executable, "after_the_other.py", *command]
    else:
        folder = OTHERS[number - 1]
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
                    started.append(launch(words, env, log, number, len(job)))
                continue
            short = SHORT if "fit" in words else []
            bind = ["--bind", f"127.0.0.1:{free_port()}"] if "workers" in words and "--total" not in words else []
            command = [*PROGRAMS[words[0]], *words[1:2], *bind, *words[2:], *short]
            if "fit" in words and "vision/finetune" in words:
                command += ["--model.image_size", "32"]
            has_no_import = words[:2] == ["python", "train.py"] and "lightning_dopt." in words[-1]  # a fork has it
            start = subprocess.Popen if words[:2] in NEW_INTERPRETERS or has_no_import else Forked
            with open(f"log{number}", "w") as log:
                started.append(start(command, env=env, stdout=log, stderr=log, start_new_session=True))
        for number, program in enumerate(started):
            if "watch" in program.args:  # it serves until Ctrl-C
                until(lambda: "ssh -L" in Path("log0").read_text() or started[0].poll() is not None)
                program.send_signal(signal.SIGINT)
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


def open_terminal(folder, monkeypatch):
    """Go to a folder, with the variables that the commands need."""
    monkeypatch.chdir(folder)
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    monkeypatch.setenv("HF_DEACTIVATE_ASYNC_LOAD", "1")  # in a fork, new threads race for torch's pool
    monkeypatch.setenv("PET_LOCAL_ADDR", "127.0.0.1")  # torchrun would take the name of this machine
