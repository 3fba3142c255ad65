"""``python -m benchmarks.engine.scale PART``: memory, checkpoints and time at a real model's size, next to DDP. Needs Linux.

cost        resident memory, processor time and checkpoints; --size 100 takes 9 GB and over a minute for each method
background  how long training waits for a save with AsyncCheckpointIO
device      counted bytes on an accelerator, with and without offload
forecasts   the memory that `dopt describe` forecasts for each named method, and the counted peak
loss        the loss of a small GPT with state in bfloat16 or divided inside sites
default     device memory and bytes of slow_link without options when memory is short
precision   the loss of a fine-tune with weights in bfloat16, and with the compressed final mean

Results are merged into docs/_data/results/scale.json, and `python -m benchmarks.tables --show memory` prints those of `cost`.
"""

from __future__ import annotations

import argparse
import os
import statistics
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

from benchmarks.engine.scale.forks import Result
from benchmarks.engine.scale.report import RESULTS
from benchmarks.support import whole_runs

Results = Iterator[tuple[str, Result]]


def cost(args: argparse.Namespace) -> Results:
    from benchmarks.engine.scale.cost import METHODS, WITH_SGD, measure

    found: dict[str, Result] = {}
    for wanted in args.methods or METHODS:
        peer = "none_sgd" if wanted in WITH_SGD else "none"  # "extra" is the time above its round, in the same run
        for method in (method for method in (peer, wanted) if method not in found):
            result = found[method] = measure(method, args.size, saves=not args.no_saves)
            copy = statistics.median(each["copy_s"] for each in found.values())
            yield f"{args.size}/{method}", result | {"extra": (result["round_s"] - found[peer]["round_s"]) / copy}


def background(args: argparse.Namespace) -> Results:
    from benchmarks.engine.scale.cost import measure

    for method in args.methods or ("ddp", "mean", "diloco_int8"):
        later, now = (measure(method, args.size, background=flag, resumes=False) for flag in (True, False))
        yield method, {"size": args.size, "later_s": later["save_wall_s"], "now_s": now["save_wall_s"]}


def device(args: argparse.Namespace) -> Results:
    from benchmarks.engine.scale.device import METHODS, measure
    from benchmarks.gpu.ranks import Ranks

    pretended = ["tests.support.pretended_gpu"] if args.accelerator == "far" else []
    with closing(Ranks(*pretended, measure.__module__)) as ranks:
        for method in args.methods or METHODS:
            # DDP cannot run on the pretended GPU; on the CPU all of its tensors are counted as the device's.
            accelerator = "cpu" if method == "ddp" and pretended else args.accelerator
            found: Result = {"size": args.size, "accelerator": args.accelerator}
            for offload in (False,) if method in ("none", "ddp", "mean") else (False, True):
                both = ranks.run(measure, 2, accelerator, method, args.size, offload, not pretended, timeout=900)
                found |= {name + "_offload" * offload: max(rank[name] for rank in both) for name in both[0]}
            yield method, found


def forecasts(args: argparse.Namespace) -> Results:
    from benchmarks.engine.scale.forecasts import measure

    yield from measure(args.methods).items()


def loss(args: argparse.Namespace) -> Results:
    from benchmarks.engine.scale.loss import METHODS, measure

    for method in args.methods or METHODS:
        yield method, measure(method)


def default(args: argparse.Namespace) -> Results:
    from benchmarks.engine.scale.default import measure
    from benchmarks.gpu.ranks import Ranks

    with closing(Ranks("tests.support.pretended_gpu", measure.__module__)) as ranks:
        for dtype in args.methods or ("float32", "bfloat16"):
            found: Result = {"size": args.size}
            for method, accelerator in (("ddp", "cpu"), ("slow_link", "far")):
                both = ranks.run(measure, 2, accelerator, method, args.size, dtype, timeout=3600)
                found |= {f"{method}_{name}": max(rank[name] for rank in both) for name in both[0]}
                ranks.renew()
            yield dtype, found


def precision(args: argparse.Namespace) -> Results:
    from benchmarks.engine.scale.precision import CASES, measure

    for case in args.methods or CASES:
        yield case, measure(case)


def main() -> None:
    parts = {part.__name__: part for part in (cost, background, device, forecasts, loss, default, precision)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("part", choices=list(parts))
    parser.add_argument("--methods", nargs="+", help="by default all of the part")
    parser.add_argument("--size", default="10", help="millions of parameters, or 'small' for 2,000 small tensors")
    parser.add_argument("--no-saves", action="store_true", help="cost: leave out saving and resuming")
    parser.add_argument("--accelerator", default="far", help="device: 'cuda' needs two GPUs; 'far' is the mock GPU")
    parser.add_argument("--json", type=Path, default=RESULTS, help="another file of results")
    args = parser.parse_args()
    for name, result in parts[args.part](args):
        rounded = {key: round(value, 4) if isinstance(value, float) else value for key, value in result.items()}
        whole_runs.keep(args.json, {f"{args.part}/{name}": rounded | {"load": round(os.getloadavg()[0], 1)}})
        print(name, rounded, flush=True)


if __name__ == "__main__":
    main()
