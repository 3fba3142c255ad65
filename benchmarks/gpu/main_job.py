"""The parts ``time`` and ``loss``: the stopwatch's job for GPUs, on machines that share one."""

from __future__ import annotations

import os
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path

from benchmarks.gpu.part import Part, Row
from benchmarks.gpu.ranks import MOCK
from benchmarks.stopwatch import machines
from benchmarks.stopwatch.machines import Link
from benchmarks.stopwatch.pretraining import ALONE, DDP, HELD_OUT_BATCHES, HOOK, Run, Size
from lightning_dopt_command import slow

TIMED, TRAINED, SMALL = Size(768, 12, 32768, 1024, 64), Size(512, 8, 16384, 512, 64), Size(64, 1, 512, 16, 8)
"""135 million weights, 42 million, and a model for CPUs."""
LIMIT = "the limit"
SLOW, FAST = Link(100, 50), Link(1000)
_STEPS = {
    ("slow_link", SLOW): 256,
    (HOOK, SLOW): 16,
    ("slow_link", FAST): 128,
    (HOOK, FAST): 32,
    (DDP, FAST): 6,
    ("adaptive_ddp", FAST): 64,
    ("adaptive_ddp", SLOW): 48,
    (DDP, SLOW): 2,
}
"""By importance. The second half of the steps is timed, and adaptive strategies need the first to find their settings."""
RATES = (1e-3, 2e-3, 4e-3)
FOUR_BITS, ONE_BIT, NESTEROV = "8 steps in 4 bits", "32 steps in 1 bit", "Nesterov(0.7, 0.7)"


def timed_name(strategy: str, link: Link | None) -> str:
    """Return the name of a row of the part ``time``."""
    return f"{strategy}, {link or 'loopback'}"


def _limit(run: Run, seconds: float) -> Row:
    """Return the slower of two fits with half the batch, which run at once and never talk."""
    with tempfile.TemporaryDirectory() as folder, ThreadPoolExecutor() as pool:
        half = replace(run, size=run.size._replace(batch=run.size.batch // 2), meeting=f"{folder}/meeting")
        return max(pool.map(half.measure, [seconds] * 2), key=lambda row: row["late step"])


def _can_run(strategy: str, device: str) -> bool:
    return device != MOCK or strategy not in (DDP, HOOK)  # the mock lacks torch's DDP


def times(part: Part) -> None:
    """Time each method alone. Where links cannot be emulated, the machines talk over loopback."""
    run = Run(part.device, TIMED if part.is_large else SMALL, 64 if part.is_large else 4)
    part.measure(LIMIT, partial(_limit, run), 180)
    lacking = {link: slow.missing(link.round_trip / 2) for link in (SLOW, FAST)}
    for link, reason in lacking.items():
        if reason:
            print(f"  leaving out {link}; {reason}", flush=True)
    for (strategy, link), steps in _STEPS.items():
        if _can_run(strategy, part.device) and (link == FAST or not lacking[link]):
            pair = replace(run, strategy=strategy, machines=2, steps=steps if part.is_large else min(steps, 12))
            real = None if lacking[link] else link
            part.measure(timed_name(strategy, real), partial(pair.measure, link=real), 130)
    part.measure(ALONE, run.measure, 90)


def trained_name(run: Run) -> str:
    """Return the name of a row of the part ``loss``."""
    method = "" if run.strategy == ALONE else f", {run.strategy}"
    where = ALONE if run.machines == 1 else f"{run.machines} machines"
    return f"{where}{method}, {'Muon' if run.muon else 'AdamW'} at {run.rate:g}"


def _write_corpus(run: Run, seconds: float) -> None:
    step = run.size.batch * run.size.context
    sizes = run.size.vocabulary, run.steps * step + 1, HELD_OUT_BATCHES * step + 1
    command = [sys.executable, "-m", "benchmarks.stopwatch.corpus", str(run.corpus), *map(str, sizes)]
    with machines.started(command, Path.cwd()) as process:
        process.wait(time.monotonic() + seconds)


def _train(part: Part, runs: list[Run]) -> None:
    """Let fits share the device, as many as have a core for each machine. With fixed rounds, no loss depends on a time."""
    runs = [run for run in runs if _can_run(run.strategy, part.device)]
    at_once = max(1, (os.cpu_count() or 1) // max(run.machines for run in runs))
    with ThreadPoolExecutor(at_once) as pool:
        list(pool.map(lambda run: part.measure(trained_name(run), partial(_loss, run), 400), runs))


def _loss(run: Run, seconds: float) -> Row:
    return {"loss": run.measure(seconds)["loss"]}


def losses(part: Part) -> None:
    """Find the best rate of one machine, and train with it on several."""
    corpus = part.folder / "corpus.npz"
    size, steps = (TRAINED, 1216) if part.is_large else (SMALL, 32)
    run = Run(part.device, size, steps, corpus=str(corpus))
    if not corpus.exists():
        _write_corpus(run, part.seconds_left)
    alone = [replace(run, rate=rate) for rate in RATES]
    _train(part, alone)
    found = {each: part.rows.get(trained_name(each), {}).get("loss") for each in alone}
    run = min((each for each in alone if found[each]), key=lambda each: found[each] or 0.0, default=alone[1])
    ours, signs = replace(run, strategy=FOUR_BITS), replace(run, strategy=ONE_BIT)
    plain, muon = replace(run, strategy=NESTEROV), replace(ours, muon=True)
    _train(part, [ours, replace(run, muon=True), *(replace(each, machines=2) for each in (ours, signs, plain, muon))])
    many = 8 if part.is_large else 4
    _train(part, [replace(each, machines=many) for each in (ours, signs)])
    _train(part, [replace(plain, machines=many), replace(run, strategy=HOOK, machines=2)])
