"""A machine's link carries one copy of each message, however many devices it has, and the ledger knows these bytes."""

import os
import socket
import struct
import sys
from contextlib import suppress

import pytest
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import nn

from lightning_dopt.engine.mean_choice import Mean, MeanChoice
from tests.support.trainer_tools import Regressor, adam, flat, on_ranks, regression, trainer

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="reads the counters of Linux")]
_BYTES_RECEIVED = 128
"""The offset of ``tcpi_bytes_received`` in ``struct tcp_info``."""


def wide():
    return nn.Sequential(nn.Linear(4, 1001), nn.Tanh(), nn.Linear(1001, 1001), nn.Tanh(), nn.Linear(1001, 1))


def received_by_connection():
    """Return the kernel's count for each TCP connection of this process, by its two ports."""
    counts = {}
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        with suppress(OSError):
            if os.readlink(f"/proc/self/fd/{descriptor}").startswith("socket:"):
                with socket.socket(fileno=os.dup(descriptor)) as connection:
                    info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 256)
                    ports = connection.getsockname()[1], connection.getpeername()[1]
                    counts[ports] = struct.unpack_from("Q", info, _BYTES_RECEIVED)[0]
    return counts


class Counted(Regressor):
    def __init__(self, seed):
        super().__init__(wide, adam, seed=seed)
        self.moments = {}

    def note(self, moment):
        strategy = self.trainer.strategy
        strategy.barrier()
        self.moments[moment] = (received_by_connection(), strategy.ledger.crossing)
        strategy.barrier()

    def on_train_start(self):
        self.first = flat(self)
        self.note("start")

    def on_train_batch_end(self, *_):
        if self.global_step == 1:
            self.own = flat(self)
            self.note("step")

    def on_validation_start(self):
        if self.global_step == 1:
            self.mean = flat(self)
            self.note("validation")

    def on_train_end(self):
        self.note("end")


@pytest.mark.parametrize(
    ("name", "machines", "devices"),
    [
        pytest.param("slow_link", 2, 3, marks=pytest.mark.smoke),
        ("slow_link", 3, 2),
        ("fast_gossip", 2, 3),
        ("adaptive_ddp", 2, 3),
    ],
)
def test_the_link_carries_one_copy_and_what_the_ledger_counts(name, machines, devices, tmp_path):
    def job(rank):
        # The first validation has the exact mean, and the others the compressed one.
        MeanChoice._best = lambda choice, *_: Mean.EXACT if choice._last_step == 1 else Mean.COMPRESSED
        os.environ.update(NODE_RANK=str(rank // devices), LOCAL_RANK=str(rank % devices), LOCAL_WORLD_SIZE=str(devices))
        module = Counted(seed=rank)
        options = {"num_nodes": machines, "max_steps": 5, "val_check_interval": 1}
        made = trainer(name, devices, callbacks=[ModelCheckpoint(tmp_path, every_n_train_steps=3)], **options)
        made.fit(module, regression(256), regression(8))
        return module.moments, module.first, module.own, module.mean

    moments, firsts, owns, means = zip(*on_ranks(job, machines * devices, timeout=200), strict=True)
    assert all(first.equal(flat(Counted(seed=0))) for first in firsts)
    assert all(mean.equal(means[0]) for mean in means)
    torch.testing.assert_close(means[0], torch.stack(owns).mean(0), rtol=0, atol=1e-6)

    def models(moment):
        """Return what has left the last machine or reached it by the sockets, and what has left it by the ledger."""
        last = [rank[moment] for rank in moments[-devices:]]
        others = [rank[moment] for rank in moments[:-devices]]

        def sent(senders, receivers):
            connections = {ports[::-1] for counts, _ in senders for ports in counts}
            return sum(count for counts, _ in receivers for ports, count in counts.items() if ports in connections)

        return torch.tensor([sent(others, last), sent(last, others), sum(count for _, count in last)]) / (
            4 * len(firsts[0])
        )

    assert 1 <= models("start")[0] < 1.05
    _, on_sockets, in_ledger = models("end") - models("start")
    assert in_ledger <= on_sockets < 1.05 * in_ledger + 0.1
    if name == "slow_link":
        one_copy = 2 * (machines - 1) / machines
        assert one_copy <= (models("validation") - models("step"))[1] < 1.05 * one_copy
