"""What the rounds of ``slow_link`` cost a model of 100 million parameters: ``python -m benchmarks.second_machine.cost``.

Two simulated ranks run the rounds alone. Times are those of the processor.
A step of 16,384 tokens would take minutes, so its time is 32 times that of a forward and backward pass over 512.
"""

from __future__ import annotations

import json
import time
from dataclasses import asdict

import torch
from torch.utils._pytree import tree_leaves

import lightning_dopt as dopt
from benchmarks import tables
from benchmarks.engine.scale import forks
from benchmarks.second_machine.runs import apart
from recipes.llm import ByteGPT

ROUND, TOKENS, CONTEXT = 8, 16_384, 512


def _model() -> torch.nn.Module:
    return ByteGPT(n_layer=8, n_head=16, n_embd=1024, context=CONTEXT)


def step_seconds() -> float:
    """Return the time of the passes of one step."""
    model, tokens, spans = _model(), torch.randint(256, (1, CONTEXT)), []
    for _ in range(2):
        began = time.process_time()
        model(tokens).square().mean().backward()
        spans.append(time.process_time() - began)
    return min(spans) * TOKENS / CONTEXT


def rounds() -> tuple[float, float, float]:
    """Return a rank's seconds a round, and its peak memory and saved state in copies of the weights."""
    weights = dict(_model().named_parameters())
    size, before = sum(weight.nbytes for weight in weights.values()), forks.resident("VmRSS")
    forks.reset_peak()
    run = dopt.Simulation(dopt.plans.slow_link(), 2, lambda _: weights, lambda *_: None, torch.optim.Adam)
    for _ in range(2):  # the second round has all state
        for weight in (weight for replica in run.replicas for weight in replica.values()):
            weight.data.add_(torch.randn_like(weight), alpha=1e-3)
        began = time.process_time()
        run.run(ROUND)
        seconds = time.process_time() - began
    peak = forks.resident() - before
    dopt.comm.lockstep([engine.wait_pending() for engine in run.engines])
    saved = sum(leaf.nbytes for leaf in tree_leaves(run.engines[0].state_dict()) if torch.is_tensor(leaf))
    return seconds / 2, peak / 2 / size, saved / size


def main() -> None:
    torch.set_num_threads(1)
    steps = ROUND * apart(step_seconds)
    seconds, peak, saved = apart(rounds)
    rows = [["`slow_link()`", f"{seconds:.1f}", f"{seconds / steps:.2%}", f"{peak:.1f}", f"{saved:.1f}"]]
    columns = ["plan", "seconds a round", "against the round's steps", "peak memory", "state in a checkpoint"]
    table = tables.Table(columns, rows, "python -m benchmarks.second_machine.cost", "one core", "one round")
    (tables.RESULTS / "slow_link_cost.json").write_text(json.dumps(asdict(table), indent=1) + "\n")
    print(table.markdown())


if __name__ == "__main__":
    main()
