"""The four names on several servers of mock GPUs: no race between streams, one order of launches, and no hidden copy."""

import contextlib
import os
import random
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from lightning.pytorch import LightningModule
from lightning.pytorch.plugins import MixedPrecision
from torch import nn

import lightning_dopt as dopt
from lightning_dopt._utils import later
from lightning_dopt.engine.checks import ParameterChecks
from lightning_dopt.engine.distance import sketch
from lightning_dopt.engine.side_stream import SideStream
from lightning_dopt.flat.slots import Lane
from tests.support.device_tools import DEVICE, MARKS, device_ranks, faults

pytestmark = MARKS
STRATEGIES = {
    "gossip": dopt.GossipStrategy,
    "fast_gossip": lambda: dopt.GossipStrategy(codec="rounded", outer_step=True),
    "compressed_ddp": dopt.CompressedDDPStrategy,
    "adaptive_ddp": lambda: dopt.CompressedDDPStrategy("adaptive"),
    "rounded factors": lambda: dopt.CompressedDDPStrategy(dopt.LowRank(2, bits=4)),
    "slow_link": lambda: dopt.SlowLinkStrategy(4),
    "pooled": lambda: dopt.PooledStrategy(4),
    "slow_link by nccl": lambda: dopt.SlowLinkStrategy(4, process_group_backend="nccl"),
    "pooled by nccl": lambda: dopt.PooledStrategy(4, process_group_backend="nccl"),
}


@pytest.fixture(scope="module")
def device():
    yield from device_ranks(__name__)


# ---------------------------------------------------------------------- planted faults


def during_a_sum(place, action):
    dist.init_process_group("nccl", rank=place.rank, world_size=place.size)
    sent, other = torch.ones(8, device=DEVICE).chunk(2)
    work = dist.all_reduce(sent, async_op=True)
    if action == "wait":
        work.wait()
    if action == "wait on another stream":
        with torch.far.Stream():
            work.wait()
    (other if action == "use the other half" else sent).mul_(2)
    work.wait()


@pytest.mark.parametrize(
    ("action", "is_race"),
    [("wait", False), ("use the other half", False), ("do not wait", True), ("wait on another stream", True)],
)
def test_a_result_is_ready_only_for_the_stream_that_has_waited(device, action, is_race):
    races, _ = faults(device, 2, during_a_sum, action)
    assert bool(races) == is_race


def freeing_early(place, remedy):
    side = torch.far.Stream()
    value = torch.ones(8, device=DEVICE)
    side.wait_stream(torch.far.current_stream())
    with side:
        value.sum()
    if remedy == "record_stream":
        value.record_stream(side)
    del value
    if remedy == "wait_stream":
        torch.far.current_stream().wait_stream(side)
    torch.ones(8, device=DEVICE)


@pytest.mark.parametrize("remedy", [None, "record_stream", "wait_stream"])
def test_memory_must_not_be_reused_while_another_stream_reads_it(device, remedy):
    races, _ = faults(device, 1, freeing_early, remedy)
    assert bool(races) == (remedy is None)


def in_order(place, first, others):
    dist.init_process_group("nccl", rank=place.rank, world_size=place.size)
    second = dist.new_group()
    a, b, sent, received = torch.ones(4, 1, device=DEVICE)
    dist.all_reduce(a)
    send = dist.P2POp(dist.isend, sent, (place.rank + 1) % place.size)
    receive = dist.P2POp(dist.irecv, received, (place.rank - 1) % place.size)
    launches = {
        "a": lambda: [dist.all_reduce(a, async_op=True)],
        "b": lambda: [dist.all_reduce(b, group=second, async_op=True)],
        "ring": lambda: dist.batch_isend_irecv([send, receive]),
        "send": lambda: dist.batch_isend_irecv([send]),
        "receive": lambda: dist.batch_isend_irecv([receive]),
    }
    order = others if place.rank else first
    works = [work for name in order.split() for work in launches[name]()]
    for work in works:
        work.wait()


@pytest.mark.parametrize(
    ("first", "others", "may_hang"),
    [
        ("a ring b", "a ring b", False),
        ("send receive", "receive send", False),
        ("a b", "b a", True),
        ("ring b", "b ring", True),
        ("send receive", "send receive", True),
    ],
)
def test_opposite_orders_of_launches_are_found(device, first, others, may_hang):
    _, waiting = faults(device, 3, in_order, first, others)
    assert bool(waiting) == may_hang


def without_joining(place):
    with mock.patch.object(SideStream, "join"):
        fit(place, "pooled by nccl", 2)


def waiting_on_a_third_stream(place):
    def wait(self):
        with torch.far.Stream():
            return self.pending.wait()

    with mock.patch("lightning_dopt.engine.side_stream._PendingOnStream.wait", wait):
        fit(place, "pooled by nccl", 2)


@pytest.mark.parametrize("job", [without_joining, waiting_on_a_third_stream])
def test_a_missing_wait_in_a_fit_is_found(device, job):
    races, _ = faults(device, 2, job)
    assert any("reads" in line for line in races)


def freeing_in_a_cycle(place):
    side = torch.far.Stream()
    cycle = [torch.ones(8, device=DEVICE)]
    cycle.append(cycle)
    side.wait_stream(torch.far.current_stream())
    with side:
        cycle[0].sum()


def test_a_race_in_garbage_is_blamed_on_the_job_that_left_it(device):
    assert faults(device, 1, freeing_in_a_cycle)[0]
    assert faults(device, 1, freeing_early, "wait_stream") == (set(), {})


def checking_on_nested_streams(place):
    outer, inner = (SideStream(torch.device(DEVICE)) for _ in range(2))
    found = []
    with outer.work():
        with inner.work():
            later.check(torch.ones(1, device=DEVICE), found.extend)
        inner.join()
    later.advance()
    outer.join()
    later.flush()
    assert found == [1.0]


def test_a_check_between_sites_is_read_only_after_training_has_joined_its_stream(device):
    assert faults(device, 1, checking_on_nested_streams) == (set(), {})


# ---------------------------------------------------------------------- the four names


class Layers(LightningModule):
    """Large enough for several buckets. The ranks in ``skipping`` leave out one layer in most steps."""

    def __init__(self, skipping=(), width=256, depth=7):
        super().__init__()
        self.skipping = skipping
        self.norm = nn.BatchNorm1d(width)
        self.layers = nn.ModuleList(nn.Linear(width, width, bias=False) for _ in range(depth))
        self.register_buffer("table", torch.randn(16, width))

    def training_step(self, _):
        x = self.norm(self.table + torch.randn_like(self.table) * (1 + self.global_rank))
        skips = self.global_rank in self.skipping and self.global_step % 3 != 1
        for position, layer in enumerate(self.layers):
            if not (skips and position == 5):
                x = layer(x)
        return (x - 1).square().mean()

    def validation_step(self, batch):
        self.log("loss", self.training_step(batch), sync_dist=True, batch_size=1)

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), 1e-4, fused=True)


def on_servers(place, name, servers, **options):
    devices = place.size // servers
    node, local = divmod(place.rank, devices)
    os.environ.update(NODE_RANK=str(node), LOCAL_RANK=str(local))
    return place.trainer(STRATEGIES[name](), devices=devices, num_nodes=servers, **options)


def fit(place, name, servers, skipping=()):
    on_servers(place, name, servers, max_steps=8, val_check_interval=5).fit(Layers(skipping), [0] * 9, [0])


@pytest.mark.parametrize(
    ("name", "servers", "devices", "skipping"),
    [
        *((name, 2, 2, (0, 1)) for name in ("gossip", "fast_gossip", "compressed_ddp", "slow_link", "pooled")),
        *((name, 3, 2, (0, 1, 3)) for name in ("gossip", "compressed_ddp", "slow_link by nccl", "pooled by nccl")),
        ("compressed_ddp", 2, 2, ()),
        ("adaptive_ddp", 2, 2, (0, 1)),
        ("rounded factors", 3, 1, (1,)),
        ("compressed_ddp", 3, 2, ()),
        ("compressed_ddp", 3, 1, (1,)),
    ],
    ids=str,
)
def test_a_fit_has_no_race_and_one_order_of_launches(device, name, servers, devices, skipping):
    assert faults(device, servers * devices, fit, name, servers, skipping) == (set(), {})


class Shuffled(Layers):
    """In each step, each rank calls its own choice of layers in its own order."""

    def training_step(self, _):
        dice = random.Random(10 * self.global_step + self.global_rank)
        x = self.norm(self.table)
        for layer in dice.sample(list(self.layers), dice.choice([5, 7, 7])):
            x = layer(x)
        overflows = self.trainer.precision == "16-mixed" and self.global_step == self.global_rank == 2
        return x.square().mean() * (torch.inf if overflows else 1.0)


def fit_with_a_bucket_for_each_layer(place, servers, is_scaled):
    plugins = []
    if is_scaled:
        plugins.append(MixedPrecision("16-mixed", DEVICE, torch.amp.GradScaler(DEVICE)))
        plugins[0].autocast_context_manager = contextlib.nullcontext  # the mock has no autocast
    made = on_servers(place, "compressed_ddp", servers, max_steps=5, limit_val_batches=0, plugins=plugins)
    with mock.patch("lightning_dopt.strategies.base.settle._bucket_mb", return_value=0.004):
        made.fit(Shuffled(width=32), [0] * 9)
    assert len(made.strategy.engine.channels("gradients")) >= 7


@pytest.mark.parametrize("is_scaled", [False, True])
@pytest.mark.parametrize("servers", [2, 3])
def test_buckets_have_one_order_however_backward_completes_them(device, servers, is_scaled):
    assert faults(device, 2 * servers, fit_with_a_bucket_for_each_layer, servers, is_scaled) == (set(), {})


# ---------------------------------------------------------------------- memory


def extra_bytes(place, dtype, function, *arguments):
    """Return the bytes that a function takes for each element of a large vector."""
    vector = torch.ones(2**24, dtype=dtype, device=DEVICE)
    torch.ops.far.reset_peak()
    before, _ = torch.ops.far.memory()
    function(vector, *arguments)
    return (torch.ops.far.memory()[1] - before) / len(vector)


def summed(vector, dtype):
    vector.sum(dtype=dtype)


@pytest.mark.parametrize(
    ("given", "result", "nbytes"),
    [
        (torch.float32, None, 0),
        (torch.float32, torch.float64, 8),
        (torch.bfloat16, torch.float32, 0),
        (torch.bool, None, 8),
    ],
)
def test_a_reduction_converts_its_input_as_on_cuda(device, given, result, nbytes):
    assert device.run(extra_bytes, 1, DEVICE, given, summed, result) == [pytest.approx(nbytes, abs=0.01)]


def check_extremes(vector, waits):
    def check():
        ParameterChecks(mock.Mock(links=None)).finite([Lane(vector, []), Lane(vector[:0], [])], "parameters", 1, waits)
        later.flush()

    vector.fill_(torch.finfo(vector.dtype).max)
    vector[0].neg_()
    check()
    for value in (torch.nan, torch.inf, -torch.inf):
        vector[77] = value
        with pytest.raises(FloatingPointError):
            check()


@pytest.mark.parametrize("waits", [False, True])
@pytest.mark.parametrize("dtype", [torch.float32, torch.float16, torch.bfloat16])
def test_the_check_for_finite_weights_is_exact_and_copies_nothing(device, dtype, waits):
    assert device.run(extra_bytes, 1, DEVICE, dtype, check_extremes, waits)[0] < 0.01


def sketched(vector):
    sketch([vector], 0)


def test_a_sketch_does_not_copy_the_model(device):
    assert device.run(extra_bytes, 1, DEVICE, torch.float32, sketched)[0] < 4
