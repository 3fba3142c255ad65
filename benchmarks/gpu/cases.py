"""The part ``nccl``: the README's commands, and the table of cases with NCCL between their ranks."""

from __future__ import annotations

import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from importlib.util import find_spec
from queue import SimpleQueue

import torch

from benchmarks.gpu import commands, life
from benchmarks.gpu.part import Part, Row
from benchmarks.gpu.ranks import ranks_for
from benchmarks.gpu.table import TABLE

COMMANDS = {"dopt host, join and export": commands.hosted_fine_tune, "dopt fit": commands.vision_fine_tune}
_CORES_OF_A_CASE = 3


def _take_cases(part: Part, names: SimpleQueue[str | None]) -> None:
    def case(name: str, seconds: float) -> Row:
        size = TABLE[name].ranks
        shares = part.device == "cuda" and size > torch.cuda.device_count()
        # A case has three runs.
        apart = life.check(ranks, name, part.device, real=part.device == "cuda", shares=shares, timeout=seconds / 3)
        return {"ranks": size, "GPUs": "one, over NCCL" if shares else "one each", "apart": apart}

    with closing(ranks_for(part.device, "benchmarks.gpu.life")) as ranks:
        for name in iter(names.get, None):
            work = partial(COMMANDS[name], part.device) if name in COMMANDS else partial(case, name)
            part.measure(name, work, 180)


def cases(part: Part) -> None:
    """Run several cases at once, since none of them is timed."""
    known = [*COMMANDS, *(name for name in TABLE if name != "elastic_diloco" or find_spec("torchft"))]
    lacking = [name for name in known if part.lacks(name)]
    at_once = min(len(lacking), max(1, (os.cpu_count() or 1) // _CORES_OF_A_CASE))
    names: SimpleQueue[str | None] = SimpleQueue()
    for name in [*lacking, *[None] * at_once]:
        names.put(name)
    with ThreadPoolExecutor() as pool:
        list(pool.map(partial(_take_cases, part), [names] * at_once))
