"""Time per step if ranks are sometimes late: all wait, the slowest are left out, or every rank does more work than its own.

``python -m benchmarks.engine.late_ranks`` first computes the mean time of a step for published schemes, then measures
``leave_out`` on real processes that sleep instead of computing. A rank that is not late becomes late in every step with a
probability of 2 %, and takes five times as long for one to five steps. The unit is a step without late ranks.

With gradient coding every rank also computes the gradients of others, so that the mean needs only some ranks; sequential
gradient coding (Krishnan et al., ICLR 2023) spreads this work over several steps. A step ends without late ranks if their
pattern is one that the code can decode, else all are waited for. The table has the best pattern for these ranks.
"""

from __future__ import annotations

import argparse
import itertools
import multiprocessing
import os
import socket
import time
from collections.abc import Iterator
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from lightning_dopt import Engine, Plan, ProcessGroupWorld, Sync

PROBABILITY, SLOWDOWN, LONGEST = 0.02, 5.0, 5
FIRST = 3
"""Steps that are not measured."""


def late_steps(steps: int, shape: tuple[int, ...], seed: int = 0) -> Tensor:
    """Which ranks are late, shape (steps, *shape)."""
    generator = torch.Generator().manual_seed(seed)
    left, rows = torch.zeros(shape), []
    for _ in range(steps):
        begins = (left == 0) & (torch.rand(shape, generator=generator) < PROBABILITY)
        left = torch.where(begins, torch.randint(1, LONGEST + 1, shape, generator=generator).float(), left)
        rows.append(left > 0)
        left = (left - 1).clamp_(min=0)
    return torch.stack(rows)


def without(late: Tensor, ranks: int) -> float:
    """Mean time of a step that leaves out the slowest ranks."""
    return float(1.0 + (SLOWDOWN - 1.0) * (late.sum(-1) > ranks).float().mean())


def in_groups(late: Tensor, size: int) -> float:
    """Mean time if the ranks of a group all compute the gradients of the group, and one of them is enough."""
    waits = late.unflatten(-1, (-1, size)).all(-1).any(-1)
    return float(size * (1.0 + (SLOWDOWN - 1.0) * waits.float().mean()))


def sequential(late: Tensor, burst: int, window: int, ranks: int, load: float) -> float:
    """Mean time with a sequential code for at most ``ranks`` late ranks in ``window`` steps, each for ``burst`` steps."""
    history = [torch.zeros_like(late[0])] * (window - 1)
    waits = 0.0
    for now in late:
        recent = torch.stack([*history[1 - window :], now]) if window > 1 else now[None]
        fits = recent.any(0).sum(-1) <= ranks
        if window > burst:
            fits &= ~(now & recent[: window - burst].any(0)).any(-1)
        waits += float((~fits).float().mean())
        history = [*history[1:], now & fits[..., None]]
    return load * (1.0 + (SLOWDOWN - 1.0) * waits / len(late))


def codes(n: int) -> Iterator[tuple[int, int, int, float]]:
    """Burst, window and number of late ranks of sequential codes, with their work in units of a rank's own."""
    for b, w, ranks in itertools.product(range(1, 6), (2, 3, 4, 5, 6, 8, 11, 16, 21), (1, 2, 3, 4, n)):
        if w <= b:
            continue
        if (w - 1) % b == 0:
            yield b, w, ranks, float(min(n, -(-b * ranks // (w - 1 + b)) + 1))
        yield b, w, ranks, (ranks + 1) * (w - 1 + b) / (b + (w - 1) * (ranks + 1))


def formulas(n: int) -> None:
    """Print the mean time of a step for each scheme."""
    late = late_steps(400, (50, n))
    print(f"{n} ranks, computed                                    time per step")
    rows = {"all wait for all": without(late, 0), "gradient coding, groups of two": in_groups(late, 2)}
    best = min((sequential(late, b, w, k, load), b, w, k, load) for b, w, k, load in codes(n))
    rows[f"sequential gradient coding {best[1:4]}, work x {best[4]:.2f}"] = best[0]
    rows |= {f"leave_out={k}": without(late, k) for k in (1, 2)}
    for name, seconds in rows.items():
        print(f"  {name:<52}{seconds:.2f}")


def measure(rank: int, leave_out: int, late: Tensor, unit: float, port: int, results: Any) -> None:
    """Train one rank; rank 0 reports the time per step."""
    os.environ |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port)}
    torch.set_num_threads(1)
    n = late.shape[1]
    dist.init_process_group("gloo", rank=rank, world_size=n)
    x = torch.zeros(10_000, requires_grad=True)
    engine = Engine(Plan([Sync(what="gradients")]), {"x": x}, ProcessGroupWorld(leave_out=leave_out))
    optimizer, computed = torch.optim.SGD([x], lr=0.01), 0
    for step, slow in enumerate(late[:, rank].tolist()):
        if step == FIRST:
            start = time.perf_counter()
        engine.run(engine.before_step())
        if not engine.is_late:
            time.sleep(unit * (SLOWDOWN if slow else 1.0))
            x.grad = x.detach() - rank
            computed += 1
        engine.run(engine.on_gradients())
        optimizer.step()
        optimizer.zero_grad()
        engine.run(engine.after_step())
    seconds = (time.perf_counter() - start) / (len(late) - FIRST)
    total = torch.tensor([float(computed)])
    dist.all_reduce(total)
    if rank == 0:
        results.put((seconds, float(total) / late.numel()))
    dist.destroy_process_group()


def processes(n: int, steps: int, unit: float) -> None:
    """Print the measured time of a step, in units of one without late ranks."""
    context = multiprocessing.get_context("fork")
    print(f"{n} processes, {steps} steps of {1e3 * unit:.0f} ms, measured      time per step   gradients computed")
    for name, leave_out, late in (
        ("no rank late", 0, torch.zeros(min(steps, 40), n)),
        ("all wait for all", 0, late_steps(steps, (n,))),
        *((f"leave_out={k}", k, late_steps(steps, (n,))) for k in range(1, min(3, (n + 1) // 2))),
    ):
        with socket.socket() as free:
            free.bind(("127.0.0.1", 0))
            port = free.getsockname()[1]
        results = context.Queue()
        ranks = [context.Process(target=measure, args=(r, leave_out, late, unit, port, results)) for r in range(n)]
        for process in ranks:
            process.start()
        seconds, computed = results.get(timeout=600)
        for process in ranks:
            process.join()
        print(f"  {name:<52}{seconds / unit:.2f}{computed:>19.1%}", flush=True)


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.engine.late_ranks", description=(__doc__ or "").split("\n")[0]
    )
    parser.add_argument("--ranks", type=int, default=8)
    parser.add_argument("--steps", type=int, default=400, help="of real processes; 0 only computes")
    parser.add_argument("--unit", type=float, default=0.05, help="seconds of a step without late ranks")
    given = parser.parse_args(arguments)
    formulas(given.ranks)
    if given.steps:
        processes(given.ranks, given.steps, given.unit)


if __name__ == "__main__":
    main()
