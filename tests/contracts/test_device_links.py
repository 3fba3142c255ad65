"""Compressed gradients on mock GPUs whose NCCL takes time: buckets travel together, and the ladder follows the device."""

import math
import os
from contextlib import nullcontext
from unittest import mock

import pytest
import torch
from lightning.pytorch.callbacks import LambdaCallback

import lightning_dopt as dopt
from benchmarks.gpu import advised
from benchmarks.gpu.advised import ONE_WAY, STEP, Layers
from lightning_dopt.compress import Adaptive
from lightning_dopt.engine.convoy import Convoy
from tests.support.device_tools import DEVICE, MARKS, device_ranks, faults
from tests.support.trainer_tools import flat
from tests.support.whole_messages import whole_gradients

pytestmark = MARKS
CODECS = {"eight bits": dopt.Int8(), "rank 4": dopt.LowRank(4, 1.0, bits=4), "adaptive": Adaptive()}


@pytest.fixture(scope="module")
def device():
    yield from device_ranks(__name__)


def over_link(*arguments):
    from tests.support.pretended_gpu import nccl_streams

    return nccl_streams.over_link(*arguments)


def fit(place, codec, module, steps, after_step=lambda: None, devices=1, **options):
    """Train with a bucket for each layer."""
    os.environ.update(NODE_RANK=str(place.rank // devices), LOCAL_RANK=str(place.rank % devices))
    gradients = dopt.Gradients(bucket_mb=4e-6 * module.width**2)
    plan = dopt.Plan([dopt.Sync(what=gradients, codec=dopt.ErrorFeedback(CODECS[codec]))], **options)
    strategy = dopt.ReplicaStrategy(plan, within=devices)
    callbacks = [LambdaCallback(on_train_batch_end=lambda *_: after_step())]
    layout = {"devices": devices, "num_nodes": place.size // devices}
    place.trainer(strategy, max_steps=steps, callbacks=callbacks, log_every_n_steps=50, **layout).fit(module, [0] * 999)
    return strategy.engine


def latencies_of_steps(place, codec):
    paid = []
    with over_link(math.inf, ONE_WAY) as wire:
        fit(place, codec, Layers(32, 82), 3, lambda: paid.append(wire.latencies))
    return paid[0], paid[2] - paid[1]


@pytest.mark.parametrize("codec", ["eight bits", "rank 4"])
def test_82_buckets_pay_few_latencies(device, codec):
    """The bound holds even if the backward pass hides none of them."""
    (first, later), _ = device.run(latencies_of_steps, 2, DEVICE, codec)
    assert first > 82
    assert STEP + later * ONE_WAY < 0.45


def bytes_that_travel_together(place, bytes_per_second, one_way):
    with over_link(bytes_per_second, one_way):
        engine = fit(place, "eight bits", Layers(256, 4), 1)
    return engine.gradients[0][0].convoy.least_bytes


def test_all_ranks_measure_the_bytes_that_outlast_the_latency(device):
    one, other = device.run(bytes_that_travel_together, 2, DEVICE, 2e5, 0.25)
    assert one == other == pytest.approx(5e4, rel=0.3)


def test_a_slow_link_without_latency_holds_back_no_small_factors(device):
    assert max(device.run(bytes_that_travel_together, 2, DEVICE, 2e4, 0.0)) < 1000


def knowing(least_bytes):
    def measure(convoy, *_):
        convoy.least_bytes = least_bytes
        yield from ()

    return mock.patch.object(Convoy, "measure", measure)


class Uneven(Layers):
    """Has a bucket that travels alone amid small ones, and notes the messages that leave before the first layer's backward."""

    def __init__(self):
        torch.manual_seed(0)
        super().__init__(32, 12)
        self.layers[6] = torch.nn.Sequential(torch.nn.Linear(32, 400), torch.nn.Linear(400, 32))
        self.layers[0].register_full_backward_pre_hook(lambda *_: self.early.append(self.messages() - self.before))
        self.early = []

    def messages(self):
        entry = self.trainer.strategy.ledger.entries.get("gradients")
        return entry.messages if entry else 0

    def on_train_batch_start(self, *_):
        torch.manual_seed(10 * self.global_step + self.global_rank)
        self.before = self.messages()


def alone_and_together(place, codec, devices, checksum):
    modules = [Uneven(), Uneven()]
    for module, least_bytes in zip(modules, (0, 3000 if codec == "eight bits" else 200), strict=True):
        with knowing(least_bytes):
            fit(place, codec, module, 3, devices=devices, checksum=checksum)
    alone, together = modules
    assert flat(alone).equal(flat(together))
    if place.rank == 0:
        assert 1 < together.early[-1] < alone.early[-1]


@pytest.mark.parametrize(
    ("codec", "servers", "devices", "checksum"),
    [
        ("eight bits", 2, 2, False),
        ("eight bits", 2, 2, True),
        ("eight bits", 3, 1, False),
        ("rank 4", 2, 2, False),
        ("rank 4", 3, 1, False),
    ],
)
def test_convoys_leave_during_backward_and_change_no_bit(device, codec, servers, devices, checksum):
    assert faults(device, servers * devices, alone_and_together, codec, devices, checksum) == (set(), {})


def early_messages(place, in_shares):
    module = Uneven()
    with knowing(0), nullcontext() if in_shares else whole_gradients():
        fit(place, "rank 4", module, 3, devices=2)
    return module.early[-1]


def test_dividing_low_ranks_delays_no_message(device):
    divided, whole = (device.run(early_messages, 4, DEVICE, in_shares)[0] for in_shares in (True, False))
    assert divided == whole > 20


class Working(Layers):
    """Keeps the device busy in each step, long after the host has launched it."""

    def on_train_batch_start(self, *_):
        torch.ops.far.launch(0.5)


def last_codec(place, seconds_of_eight_bits):
    module = Working(128, 2)
    with over_link(2 * 128**2 / seconds_of_eight_bits, 0.0):
        return fit(place, "adaptive", module, 9).codec_fitter.codec


def test_the_ladder_follows_the_time_of_the_device(device):
    assert device.run(last_codec, 2, DEVICE, 0.001) == [dopt.Int8()] * 2
    one, other = device.run(last_codec, 2, DEVICE, 2.0)
    assert one == other
    assert isinstance(one, dopt.LowRank)


def test_the_rungs_cost_a_gpu_no_more_memory_traffic_than_compressed_ddp(device):
    def traffic(name):
        rows = device.run(advised.figures, 4, DEVICE, name, 256, 2)
        return max(row["memory traffic for each weight and step"] for row in rows)

    assert 50 < traffic("adaptive_ddp") < min(78, 1.01 * traffic("compressed_ddp"))
    assert 50 < traffic("rank 4 with TF32") <= 90


@pytest.mark.parametrize("name", ["slow_link", "adaptive_ddp on a slow link"])
def test_the_forecast_states_the_peak_of_training(device, name):
    rows = device.run(advised.figures, 4, DEVICE, name, 256, 16)
    peak = max(row["peak bytes for each weight"] for row in rows)
    assert rows[0]["their forecast, without offloading"] == pytest.approx(peak, rel=0.1)
