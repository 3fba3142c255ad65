"""Two nodes of two mock GPUs: synchronized batch normalization, manual optimization with a loss scale, and addresses."""

import contextlib
import copy
import os

import pytest
import torch
from lightning.pytorch.plugins import MixedPrecision
from torch import nn
from torch.utils.data import DataLoader

import lightning_dopt as dopt
from tests.support import manual_modules
from tests.support.device_tools import DEVICE, MARKS, device_ranks
from tests.support.nodes import LastWeights, listening
from tests.support.trainer_tools import Regressor, adam, flat, regression

pytestmark = MARKS
# Four bits would round the shares of two devices otherwise than the message of one.
STRATEGIES = {
    "gossip": dopt.GossipStrategy,
    "fast_gossip": lambda: dopt.GossipStrategy(codec="rounded", outer_step=True),
    "compressed_ddp": dopt.CompressedDDPStrategy,
    "rounded factors": lambda: dopt.CompressedDDPStrategy(dopt.LowRank(2, bits=4)),
    "slow_link": lambda: dopt.SlowLinkStrategy(4, codec="identity"),
    "pooled": lambda: dopt.PooledStrategy(4, codec="identity"),
}


@pytest.fixture(scope="module")
def device():
    yield from device_ranks(__name__)


def on_two_nodes(place, name, **options):
    devices = place.size // 2
    node, local = divmod(place.rank, devices)
    os.environ.update(NODE_RANK=str(node), LOCAL_RANK=str(local))
    return place.trainer(STRATEGIES[name](), devices=devices, num_nodes=2, use_distributed_sampler=False, **options)


class Normalized(Regressor):
    def __init__(self):
        super().__init__(lambda: nn.Sequential(nn.Linear(4, 8, bias=False), nn.BatchNorm1d(8), nn.Linear(8, 1)), adam)

    def on_train_batch_end(self, *_):
        copy.deepcopy(self.net)


def with_batch_norm(place, name, is_synchronized):
    # Each quarter of a batch has its own mean.
    x = torch.randn(8, 16, 4, generator=torch.Generator().manual_seed(0)) + torch.arange(16).div(4).floor()[:, None]
    batches = [(each, each.sum(1, keepdim=True).sin()) for each in x.chunk(place.size, 1)[place.rank]]
    module = Normalized()
    with listening() as lines:
        made = on_two_nodes(place, name, max_epochs=1, sync_batchnorm=is_synchronized)
        made.fit(module, DataLoader(batches, batch_size=None))
    return flat(module, buffers=False), "\n".join(lines)


@pytest.mark.parametrize("name", STRATEGIES)
def test_synchronized_batch_norm_equals_one_device_with_the_batch_of_a_node(device, name):
    (right, _), _ = device.run(with_batch_norm, 2, DEVICE, name, False)
    (found, said), *_ = device.run(with_batch_norm, 4, DEVICE, name, True)
    (apart, _), *_ = device.run(with_batch_norm, 4, DEVICE, name, False)
    assert (found - right).norm() < 0.05 * (apart - right).norm()
    assert said.count("batch normalization is synchronized among the 2 devices of each replica") == 1
    assert "calls a collective" not in said


def test_a_replica_of_one_device_normalizes_its_own_batch(device):
    (right, _), _ = device.run(with_batch_norm, 2, DEVICE, "gossip", False)
    (found, said), _ = device.run(with_batch_norm, 2, DEVICE, "gossip", True)
    torch.testing.assert_close(found, right)
    assert "each device is a replica of its own" in said


class OnlyScaling(MixedPrecision):
    """The mock has no autocast."""

    def autocast_context_manager(self):
        return contextlib.nullcontext()


def with_loss_scale(place, name, kind):
    # The first steps overflow.
    scaler = torch.amp.GradScaler(DEVICE, init_scale=2.0**127)
    last = LastWeights()
    module = manual_modules.PATTERNS[kind]()
    made = on_two_nodes(place, name, max_epochs=3, callbacks=[last], plugins=[OnlyScaling("16-mixed", DEVICE, scaler)])
    data = manual_modules.own_data(place.rank)
    made.fit(module, data)
    return last.weights.cpu(), float(module.loss(data.dataset.tensors)), scaler.get_scale()


@pytest.mark.parametrize("kind", ["Accumulating", "Gan"])
@pytest.mark.parametrize("name", STRATEGIES)
def test_manual_optimization_with_a_loss_scale_keeps_the_devices_of_a_node_equal(device, name, kind):
    weights, losses, scales = zip(*device.run(with_loss_scale, 4, DEVICE, name, kind), strict=True)
    start = manual_modules.PATTERNS[kind]()
    before = sum(float(start.loss(manual_modules.own_data(rank).dataset.tensors)) for rank in range(4))
    assert torch.equal(weights[0], weights[1])
    assert torch.equal(weights[2], weights[3])
    assert max(scales) < 2.0**127
    assert sum(losses) < 0.95 * before


def with_odd_sizes(place, name):
    shifted = nn.Linear(4, 4, device=DEVICE)
    shifted.weight.data = torch.ones(17, device=DEVICE)[1:].view(4, 4)
    with pytest.raises(RuntimeError, match="aligned to 16 bytes"):
        shifted(torch.ones(2, 4, device=DEVICE))
    module = Regressor(
        lambda: nn.Sequential(nn.Linear(4, 5), nn.Linear(5, 7), nn.Linear(7, 16), nn.Linear(16, 1)), adam
    )
    on_two_nodes(place, name, max_epochs=2).fit(module, regression(), regression())


@pytest.mark.parametrize("name", STRATEGIES)
def test_weights_of_any_size_have_addresses_that_the_device_takes(device, name):
    device.run(with_odd_sizes, 2, DEVICE, name)
