"""The ledger against what leaves the network interface. Needs root, Linux and iproute2."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest
import torch
import torch.distributed as dist

import lightning_dopt as dopt
from lightning_dopt import plans
from tests.support.machines import bytes_sent, machines, move
from tests.support.trainer_tools import on_ranks

FRAMES = 1.10  # at most 66 bytes of headers on 1448 of payload, and acknowledgements of what comes in
CONTROL = 10_000  # the barriers around the measurement
HANDSHAKE = 1_500  # gloo's own packets, per message and rank: 4.9 kB were seen in an all-reduce of 4 kB over 4
PLANS = {
    "every_step": dopt.Plan([dopt.Sync()]),
    "diloco_int8": plans.diloco(2, codec=dopt.Int8()),
    "ring": plans.gossip(dopt.Ring()),
    "one_peer": plans.gossip(),
    "choco_top_k": plans.gossip(dopt.Ring(), codec=dopt.TopK(0.05)),
    "power_sgd": plans.compressed_ddp(dopt.LowRank(32)),
    "top_k": plans.compressed_ddp(dopt.TopK(0.05)),
}
STEPS = 6
REPEATS = 2


def measure(plan: dopt.Plan) -> tuple[int, int, int]:
    """Six steps: the bytes and the messages of the ledger, and the bytes that the interface sent."""
    torch.manual_seed(0)
    parameters = {"w": torch.randn(1000, 400, requires_grad=True), "b": torch.randn(1000, requires_grad=True)}
    torch.manual_seed(dist.get_rank())
    engine = dopt.Engine(plan, parameters, dopt.ProcessGroupWorld())
    engine.world.run(engine.consensus())  # connections are made here
    engine.world.ledger.entries.clear()
    dist.barrier()
    before = bytes_sent()
    for _ in range(STEPS):
        engine.run(engine.before_step())
        for p in parameters.values():
            p.grad = torch.randn_like(p)
        engine.run(engine.on_gradients())
        engine.run(engine.after_step())
    dist.barrier()
    sent = bytes_sent() - before
    ledger = engine.world.ledger
    return ledger.bytes, sum(entry.messages for entry in ledger.entries.values()), sent


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="network namespaces are Linux's")
def test_ledger_equals_the_interface_counters(tmp_path: Path) -> None:
    n = 4  # of fewer a ring is the complete graph

    def job(rank: int) -> dict[str, tuple[int, int, int]]:
        move(names[rank], tmp_path / "store", rank, n)
        # A busy machine makes TCP send again what is only late, which no program can prevent; it only ever adds bytes,
        # so the smallest of the repeats is what the plan itself sends.
        return {
            name: min((measure(plan) for _ in range(REPEATS)), key=lambda row: row[-1]) for name, plan in PLANS.items()
        }

    with machines(n) as names:
        rows = on_ranks(job, n, timeout=100.0)
    for rank, counted in enumerate(rows):
        for name, (ledger, messages, interface) in counted.items():
            assert ledger > 0
            most = ledger * FRAMES + messages * n * HANDSHAKE + CONTROL
            assert ledger <= interface <= most, (n, rank, name, ledger, messages, interface)
