"""``python -m benchmarks.lowrank.same_loss``: the time to one loss of a dense model, its low-rank form and a narrow model.

The low-rank model is that of the README's call. It trains what ``docs/_data/results/lowrank_same_loss.json`` lacks.
``DOPT_BENCHMARK_DATA`` names the folder of the data; see ``benchmarks/defaults/__init__.py``.
"""

from __future__ import annotations

import functools
import json
import math
import statistics
import time
from dataclasses import asdict
from functools import partial

import torch
from torch import nn

from benchmarks import tables
from benchmarks.same_loss import methods, runs
from benchmarks.same_loss.clock import Place, step_time
from benchmarks.same_loss.jobs import Job, Module, shapes_of
from benchmarks.second_machine.jobs import Batch, _windows, data_file
from benchmarks.support import whole_runs
from benchmarks.support.whole_runs import Result
from lightning_dopt import lowrank
from recipes.llm import Llama

FILE = tables.RESULTS / "lowrank_same_loss.json"
DENSE, LOW_RANK, NARROW = "dense", '`LowRank(0.25, "diagonal")`', "dense, narrow"
LINKS = (4, 64)
"""The steps of the dense model that sending it in float32 takes."""
MACHINES = 2
CONTEXT = 32
TARGET = 2.05
DDP = runs.Setting("ddp", methods.DDP, is_linear=True)


def llama(width: int = 128, hidden: int = 344) -> nn.Module:
    return Llama(vocabulary=65, n_layer=2, n_head=4, n_embd=width, hidden=hidden, context=CONTEXT)


def converted() -> nn.Module:
    return lowrank.convert(llama(), "diagonal", rank=0.25, init="random")


@functools.cache
def characters() -> tuple[Batch, Batch]:
    text = torch.frombuffer(bytearray(data_file("tinyshakespeare/input.txt").read_bytes()), dtype=torch.uint8)
    _, tokens = text.unique(return_inverse=True)
    training, validation = tokens.tensor_split([len(tokens) * 9 // 10])
    return _windows(training, CONTEXT), _windows(validation, CONTEXT, most=128)


_job = partial(Job, data=characters, batch_size=8, target=TARGET, machines=MACHINES, validate_every=32)
JOBS = {
    DENSE: _job(DENSE, llama, lr=2e-3),
    LOW_RANK: _job(LOW_RANK, converted, lr=4e-3),
    NARROW: _job(NARROW, partial(llama, 80, 238), lr=4e-3),
}


def weights(name: str) -> int:
    return sum(map(math.prod, shapes_of(JOBS[name]).values()))


def step_times(turns: int = 15, steps: int = 4) -> Result:
    """Return the processor time of a step against that of the dense model. They take turns, so that load hits all alike."""
    modules = {name: Module(job, job.lr) for name, job in JOBS.items()}
    optimizers = {name: module.configure_optimizers()[0][0] for name, module in modules.items()}

    def seconds(name: str) -> float:
        batch = [each[: JOBS[name].batch_size] for each in characters()[0]]
        began = time.process_time()
        for _ in range(steps):
            optimizers[name].zero_grad()
            modules[name].training_step(batch).backward()
            optimizers[name].step()
        return time.process_time() - began

    measured = [{name: seconds(name) for name in JOBS} for _ in range(turns)]
    return {name: round(statistics.median(turn[name] / turn[DENSE] for turn in measured), 2) for name in JOBS}


def behind(link: float, name: str, step: float) -> tuple[runs.Setting, float]:
    """Return the setting that ``adaptive_ddp`` takes on a link, and the time of its step. ``step`` is that without a link."""
    shapes = shapes_of(JOBS[name])
    own_link = link * weights(name) / weights(DENSE) / step
    setting = methods.compressed(methods.adaptive_codec(shapes, own_link, MACHINES)).setting
    return setting, step * step_time(setting.plan, shapes, Place(own_link), machines=MACHINES)


def measure(name: str, setting: runs.Setting) -> None:
    """Store the steps of a setting, unless they are known. Compressed gradients take the learning rate of DDP."""
    job = JOBS[name]
    known = whole_runs.read(FILE)
    key = f"{name}: {setting.name}"
    if key in known:
        return
    tried = known[f"{name}: ddp"]["tried"] if setting.has_lr_of_ddp else runs.search(job, setting)
    lr = float(min(tried, key=tried.__getitem__))
    steps = [runs.train(job, setting, lr, seed, job.most_steps)[0] for seed in runs.SEEDS]
    whole_runs.keep(FILE, {key: {"lr": lr, "steps": steps, "tried": {} if setting.has_lr_of_ddp else tried}})
    print(f"{key}: {steps} steps at lr={lr:g}", flush=True)


def table() -> tables.Table:
    """The times against that of the dense model on the same link."""
    stored = whole_runs.read(FILE)
    rows = []
    for link in (0, *LINKS):
        times = {}
        for name, step in stored["step"].items():
            setting, step = behind(link, name, step) if link else (DDP, step)
            result = stored[f"{name}: {setting.name}"]
            steps = result["steps"]
            times[name] = statistics.mean(steps) * step
            spread = f"{statistics.mean(steps):.0f} ± {statistics.stdev(steps):.0f} ({result['lr']:g})"
            codec = setting.name if link else "float32"
            share = f"{times[name] / times[DENSE]:.2f}"
            rows.append([link or "none", name, f"{weights(name):,}", codec, spread, f"{step:.2f}", share])
    columns = ["link", "model", "weights", "gradients", "steps", "a step", "time to the loss"]
    hardware = "CPU, simulated ranks, the processor time of one thread, and a modelled link"
    spread = "mean and standard deviation of three seeds, with the learning rate in brackets"
    return tables.Table(columns, rows, "python -m benchmarks.lowrank.same_loss", hardware, spread)


def main() -> None:
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)  # the moments of rare rows would slow AdamW down
    if "step" not in whole_runs.read(FILE):
        whole_runs.keep(FILE, {"step": step_times()})
    for name, step in whole_runs.read(FILE)["step"].items():
        measure(name, DDP)
        for link in LINKS:
            measure(name, behind(link, name, step)[0])
    made = table()
    print(made.markdown())
    (tables.RESULTS / "lowrank_same_loss_table.json").write_text(json.dumps(asdict(made), indent=1) + "\n")


if __name__ == "__main__":
    main()
