"""The last line of a fit: DDP's bytes, the waiting for the link, and its verdict."""

from types import SimpleNamespace
from unittest import mock

import pytest
import torch

from lightning_dopt import plans
from lightning_dopt.comm import Ledger
from lightning_dopt.strategies.base.gain import Gain

MODEL = 1000


def line(ranks=4, per_machine=2, leaving=100, shares=None, buffers=0, method=plans.gossip):
    """The line after one step of one second, in which each rank has sent so many bytes out of its machine."""
    shares = shares or [0.5] * ranks
    ledger = Ledger()
    world = SimpleNamespace(size=ranks, per_machine=per_machine)
    engine = SimpleNamespace(world=world, plan=method(), parameters={"weight": torch.zeros(MODEL, dtype=torch.uint8)})
    module = torch.nn.Module()
    module.register_buffer("table", torch.zeros(buffers, dtype=torch.uint8), persistent=False)
    with mock.patch("time.perf_counter", side_effect=[0.0, 1.0]):
        gain = Gain(ledger, 0)
        ledger.sent("any", leaving)
        ledger.crossing = leaving
        ledger.stalled("any", shares[0])
        others = {rank: (leaving, shares[rank]) for rank in range(1, ranks)}
        return gain.line(1, lambda own: {0: own, **others}, engine, module)


@pytest.mark.parametrize(
    ("options", "figure"),
    [
        ({"ranks": 8, "per_machine": 4}, "1 kB"),
        ({"ranks": 8, "per_machine": 2}, "1.75 kB"),
        ({"ranks": 4, "per_machine": 1}, "1.5 kB"),
        ({"ranks": 8, "per_machine": 4, "buffers": 300}, "1.3 kB"),
    ],
)
def test_ddp_sends_a_tree_on_two_machines_and_a_ring_on_more_with_its_buffers(options, figure):
    assert f"where DDP would have sent {figure}," in line(**options)


def test_waiting_for_a_slow_rank_does_not_count_for_the_link():
    said = line(shares=[0.82, 0.05, 0.8, 0.8])
    assert said.endswith("waited for messages 5% of the time. Rank 1 was slow, and held others up for 77% of the time.")
    assert "waited for messages 60% of the time. strategy=" in line(shares=[0.6, 0.62, 0.61, 0.6])
    assert "was slow" not in line(shares=[0.6, 0.62, 0.61, 0.6])


@pytest.mark.parametrize(("leaving", "share", "is_said"), [(500, 0.01, True), (500, 0.3, False), (100, 0.01, False)])
def test_it_says_when_ddp_would_have_done(leaving, share, is_said):
    assert ("DDP would have done" in line(leaving=leaving, shares=[share] * 4)) == is_said


def test_eight_bits_that_wait_name_the_adaptive_method():
    assert "adaptive_ddp" in line(method=plans.compressed_ddp)
    assert "adaptive_ddp" not in line(method=plans.compressed_ddp, shares=[0.1] * 4) + line(method=plans.adaptive_ddp)


@pytest.mark.parametrize(
    ("method", "remedy"),
    [
        (plans.adaptive_ddp, 'strategy="slow_link"'),
        (plans.fast_gossip, 'strategy="slow_link"'),
        (lambda: plans.slow_link(8), "A larger sync_every"),
        (plans.slow_link, "check_val_every_n_epoch=4"),
    ],
)
def test_a_run_that_has_waited_much_names_what_would_wait_less(method, remedy):
    assert remedy in line(method=method)
    assert line(method=method, shares=[0.1] * 4).endswith("10% of the time.")
