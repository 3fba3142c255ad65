"""The table ``memory``, from the stored results."""

from __future__ import annotations

from typing import Any

from benchmarks import tables
from benchmarks.tables import Table

RESULTS = tables.RESULTS / "scale.json"
COMMAND = "python -m benchmarks.engine.scale"
MACHINE = "two virtual CPU cores, shared with other work"
NAMES = {
    "none": "no communication",
    "ddp": "DDP, gradients as bucket views",
    "ddp_synced": "DDP that waits for the disk",
    "mean": "mean gradient",
    "int8": "compressed DDP, `Int8`",
    "powersgd": "PowerSGD",
    "diloco": "DiLoCo",
    "diloco_int8": "DiLoCo, `Int8`",
    "diloco_int8_bf16": "DiLoCo, `Int8`, state in bfloat16",
    "streaming": "streaming DiLoCo, four bits",
    "slow_link": "`slow_link`",
    "sparseloco": "SparseLoCo",
    "isoloco": "IsoLoCo",
    "drive": "DRIVE",
    "none_sgd": "no communication, SGD",
    "demo": "DeMo, SGD",
    "dgc": "DGC in its first phase, SGD",
}
Results = dict[str, dict[str, Any]]


def _part(prefix: str) -> Results:
    found = tables.stored("scale").items()
    return {name.removeprefix(prefix + "/"): result for name, result in found if name.startswith(prefix + "/")}


def _cell(value: float | None, digits: int = 1) -> str | None:
    return None if value is None else f"{value:.{digits}f}"


def cost() -> Table:
    """Resident memory and checkpoints at 10 million parameters.

    Memory and checkpoints are in copies of the weights. Two ranks train a model of ten million parameters on four tokens, with
    fused AdamW. Weights, gradients and moments are four copies. The interpreter and the allocator add one and a half to three
    copies to every row, and move a peak by about one copy from run to run.

    The columns have the peak resident memory of the larger rank in training, after a validation, after a save, and in a new
    process that resumes. The checkpoint is all files of both ranks on one disk.

    The main file of a checkpoint holds three copies: the weights and Adam's two moments. The files of the ranks add only the
    tensors that differ from these. DiLoCo adds rank 1's two moments and the outer momentum, and ``Int8`` adds a residual for
    each rank. A checkpoint in the middle of a round also holds each replica and the shared model. With ``slow_link`` that is
    always so.
    """
    results = _part("cost/10")
    figures = ["training", "validating", "saving", "resuming", "disk"]
    rows = [[NAMES[m], *(_cell(results[m][name]) for name in figures)] for m in NAMES if m in results]
    columns = ["method", "memory", "validating", "saving", "resuming", "checkpoint"]
    return Table(columns, rows, f"{COMMAND} cost --size 10", MACHINE, "one run each")
