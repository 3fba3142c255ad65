"""Run a training script on several hosted machines, or as the nodes of DDP. Each is a fork of this process.

A script is a function of a :class:`Machine`, and may return anything that can be pickled. The machines have the variables of
``dopt host`` and ``dopt join``, and share a folder in place of the host's port.
"""

import asyncio
import logging
import os
import pickle
import random
import re
import signal
import sys
import time
import traceback
import warnings
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from types import SimpleNamespace

import torch
import torch._dynamo  # each fork would import it with its first optimizer
from lightning.pytorch import Callback, Trainer
from lightning.pytorch.callbacks import ModelCheckpoint

from lightning_dopt.processes import save_times
from lightning_dopt.sites import closing, heartbeats
from lightning_dopt.sites.pace import Pace
from lightning_dopt.strategies.hosted import restart
from lightning_dopt_command.store import stores
from tests.support.ports import free_port
from tests.support.virtual_sites import files, records

TIMEOUT = 240
CRASHED = 99


@dataclass(eq=False)
class Machine(Callback):
    """One start of a machine. As a callback it orders the machines' starts, and notes batches and validations."""

    number: int
    folder: Path
    strategy: str = "slow_link"
    machines: int = 2
    late: int = 0
    crash_at: int | None = None
    start: int = 0
    batches: list = field(default_factory=list)
    validations: list = field(default_factory=list)

    def trainer(self, callbacks=(), **options):
        defaults = {
            "strategy": self.strategy,
            "accelerator": "cpu",
            "devices": 1,
            "num_nodes": self.machines if self.strategy == "ddp" else 1,
            "logger": False,
            "enable_progress_bar": False,
            "enable_model_summary": False,
            "enable_checkpointing": any(isinstance(callback, ModelCheckpoint) for callback in callbacks),
        }
        return Trainer(callbacks=[self, *callbacks], **defaults | options)

    def mark(self, name):
        (self.folder / f"mark-{name}").touch()

    def has(self, name):
        return (self.folder / f"mark-{name}").exists()

    def wait_for(self, name):
        while not self.has(name):
            time.sleep(0.01)

    def before_step(self, step):
        """Let the last machine come late, or crash. A loop without callbacks calls this before each step."""
        last = self.machines - 1
        self.mark(f"trains-{self.number}-{self.start}")
        if self.number == last:
            if self.crash_at is not None and step >= self.crash_at and not self.start:
                os._exit(CRASHED)
            return
        if self.late and step >= self.late:
            self.mark("due")
            self.wait_for(f"trains-{last}-0")
        if self.has("crashed"):
            self.wait_for(f"trains-{last}-1")
        # No round waits for a newcomer, so steps that take no time would leave it behind.
        newcomer = f"offers-{last}-{int(self.has('crashed'))}"
        if (self.has("due") or self.has("crashed")) and not self.has(newcomer):
            time.sleep(0.5)

    def on_train_batch_start(self, trainer, module, batch, index):
        if self.strategy != "ddp":
            self.before_step(trainer.global_step)
        lr = trainer.optimizers[0].param_groups[0]["lr"]
        self.batches.append(SimpleNamespace(step=trainer.global_step, epoch=trainer.current_epoch, lr=lr))

    def on_validation_end(self, trainer, module):
        if not trainer.sanity_checking:
            metrics = {name: float(value) for name, value in trainer.callback_metrics.items() if "val" in name}
            self.validations.append(
                SimpleNamespace(step=trainer.global_step, epoch=trainer.current_epoch, metrics=metrics)
            )


def hosted(script, folder, machines=2, slower=1, late=0, crash_at=None, check=True, saves_every=10):
    """Return the outcome of each machine, with ``result``, ``batches``, ``validations``, ``said`` and ``status``.

    The last machine is ``slower`` by a factor, joins at step ``late``, or crashes at a step and starts again.
    For that restart it saves after each ``saves_every`` batches.
    The run is in ``folder / "objects"``. A second call with the same folder continues it.
    """
    store = folder / "objects"
    store.mkdir(parents=True, exist_ok=True)
    (store / "founder").write_text("machine0")
    (store / "machines").write_text(str(machines - bool(late)))
    started = repr(time.time())

    def prepare(machine):
        own = Path("dopt_run").absolute()
        own.mkdir(exist_ok=True)
        name = f"machine{machine.number}"
        os.environ.update(DOPT_STORE=str(store), DOPT_SITE=name, DOPT_DIR=str(own), DOPT_STARTED=started)
        is_last = machine.number == machines - 1
        _use_folder_without_threads()
        _fix_speed(machine, 0.05 * (slower if is_last else 1))
        if crash_at is not None:
            _save_by_batches(machine, saves_every)
        if not machine.number:
            return
        # Machines get their numbers in the order in which they enter.
        while not (store / "names" / f"machine{machine.number - 1}").exists() and not machine.has("ended"):
            time.sleep(0.01)
        if late and is_last:
            machine.wait_for("due")

    made = [Machine(number, folder, "slow_link", machines, late, crash_at) for number in range(machines)]
    return _run(script, made, prepare, check)


def ddp(script, folder, machines=2, check=True):
    """Return the same outcomes as :func:`hosted`, of DDP with one rank on each node."""
    port = str(free_port())

    def prepare(machine):
        os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=port, NODE_RANK=str(machine.number), LOCAL_RANK="0")

    return _run(script, [Machine(number, folder, "ddp", machines) for number in range(machines)], prepare, check)


def findings(outcome):
    """Return the kinds of the warnings of a machine's self-check, from its closing line."""
    found = re.search(r"self-check (?:passed|saw \d+ dropped changes|warned of ([a-z, ]+)):", outcome.said)
    assert found, "the machine has printed no closing line"
    return set(re.findall(r"\w+", found[1] or ""))


def contributors(folder):
    """Return the names of the machines whose changes the run in a folder has counted."""
    return {offer["name"] for record in records(files(folder / "objects")) for offer in record["counted"]}


def _use_folder_without_threads():
    """Machines poll the folder, and handing a small request to a thread costs several times as much as the request."""

    async def at_once(function, *args, **kwargs):
        await asyncio.sleep(0)
        return function(*args, **kwargs)

    stores.asyncio = SimpleNamespace(**vars(asyncio) | {"to_thread": at_once})


def _save_by_batches(machine, batches):
    """By the real clock, the load would decide whether a restart has a checkpoint, and of which step."""
    save_times.time = restart.time = SimpleNamespace(monotonic=lambda: len(machine.batches) / batches)


def _fix_speed(machine, seconds):
    """Let the protocol see steps of a fixed time and a link without delay, and wait for a machine that the load delays."""
    stepped = Pace.stepped
    keeps_up = Pace.keeps_up
    timing = closing.Timing.of

    def note_offer(pace):
        keeps_up(pace)
        machine.mark(f"offers-{machine.number}-{machine.start}")

    Pace.stepped = lambda pace, _: stepped(pace, seconds)
    Pace.travelled = lambda pace, *_, **__: setattr(pace, "_latency", 1e-6)
    Pace.computing_seconds = 0.0
    Pace.keeps_up = note_offer
    closing.Timing.of = lambda length, sites, grace, upload=0.0: timing(length, sites, grace or 20.0)
    closing.head_starts = lambda place: 0.0
    closing.Timing.pause = lambda timing, waited: min(max(waited / 4, 0.005), 0.05)
    heartbeats.SILENCE = 10.0


def _run(script, machines, prepare, check):
    folder = machines[0].folder
    for old in [*folder.glob("mark-*"), *folder.glob("said-*"), *folder.glob("outcome-*")]:
        old.unlink()
    running = {_fork(script, machine, prepare): machine for machine in machines}
    statuses = {}
    deadline = time.monotonic() + TIMEOUT
    try:
        while running and time.monotonic() < deadline and not (check and any(statuses.values())):
            time.sleep(0.02)
            for pid in list(running):
                ended, status = os.waitpid(pid, os.WNOHANG)
                if not ended:
                    continue
                machine = running.pop(pid)
                if os.waitstatus_to_exitcode(status) == CRASHED:
                    machine.mark("crashed")
                    machine.start += 1
                    running[_fork(script, machine, prepare)] = machine
                else:
                    statuses[machine.number] = os.waitstatus_to_exitcode(status)
    finally:
        for pid in running:
            os.kill(pid, signal.SIGKILL)
            with suppress(ProcessLookupError):  # it had no group of its own yet
                os.killpg(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
    outcomes = [_outcome(machine, statuses.get(machine.number)) for machine in machines]
    for number, outcome in enumerate(outcomes):
        print(f"--- machine {number}, status {outcome.status}\n{outcome.said}")
    if check:
        assert [outcome.status for outcome in outcomes] == [0] * len(machines)
    return outcomes


def _outcome(machine, status):
    path = machine.folder / f"outcome-{machine.number}"
    noted = pickle.loads(path.read_bytes()) if path.exists() else {}
    return SimpleNamespace(status=status, said=(machine.folder / f"said-{machine.number}").read_text(), **noted)


def _fork(script, machine, prepare):
    home = machine.folder / f"machine{machine.number}"
    home.mkdir(parents=True, exist_ok=True)
    seed = _seeds(os.environ.get("PYTEST_CURRENT_TEST")).getrandbits(63)
    with open(machine.folder / f"said-{machine.number}", "a", buffering=1) as log:
        if pid := os.fork():
            return pid
        status = 1
        try:
            os.setsid()
            os.chdir(home)
            _become_new_process(log, seed)
            prepare(machine)
            _train(script, machine)
            status = 0
        except BaseException:
            traceback.print_exc()
        finally:
            log.flush()
            os._exit(status)


@cache
def _seeds(test):
    """Each process begins with different random numbers, which are the same whenever the test runs."""
    return random.Random(test)


def _become_new_process(log, seed):
    sys.stdout = sys.stderr = log
    for name in ("lightning.pytorch", "lightning.fabric"):
        logging.getLogger(name).handlers = [logging.StreamHandler(log)]
        logging.getLogger(name).setLevel(logging.INFO)
    warnings.simplefilter("default", UserWarning)
    warnings.showwarning = lambda message, *_, **__: print(f"warning: {message}")
    for name in ("MASTER_PORT", "PL_GLOBAL_SEED"):
        os.environ.pop(name, None)
    torch.default_generator.manual_seed(seed)
    torch.cuda._is_in_bad_fork = bool  # Lightning may fork this fork


def _train(script, machine):
    result = None
    try:
        result = script(machine)
    finally:
        for name in ("trains", "offers"):
            machine.mark(f"{name}-{machine.number}-{machine.start}")
        machine.mark("due")
        machine.mark("ended")
        noted = {"result": result, "batches": machine.batches, "validations": machine.validations}
        (machine.folder / f"outcome-{machine.number}").write_bytes(pickle.dumps(noted))
