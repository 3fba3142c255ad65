"""The memory, the copies and the launches of ``fast_gossip``, counted on the mock GPU."""

import gc
import os
from contextlib import ExitStack
from unittest import mock

import pytest
import torch
from lightning.pytorch import LightningModule
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves
from torch.utils.data import DataLoader

import lightning_dopt as dopt
from lightning_dopt.compress import _wire
from lightning_dopt.engine import outer_step, replica_step, rounded, storage
from lightning_dopt.engine.forecast import forecast, in_flight
from lightning_dopt.engine.forecast.world import AllRanks
from lightning_dopt.flat import stacks
from lightning_dopt.outer import newton_schulz
from tests.support.device_tools import DEVICE, MARKS, device_ranks
from tests.support.trainer_tools import flat

pytestmark = MARKS
WIDTH, DEPTHS = 192, (16, 32)
SIZES = [
    *((module, "PART") for module in (outer_step, replica_step, storage)),
    *((module, "DEVICE_TILE") for module in (_wire, rounded, in_flight)),
    (in_flight, "TILE"),
    (newton_schulz, "_TILE"),
    (stacks, "ELEMENTS"),
]
"""The model stands for a large one, so these shrink to one of its matrices."""


@pytest.fixture(scope="module")
def device():
    yield from device_ranks(__name__)


class Layers(LightningModule):
    def __init__(self, depth):
        super().__init__()
        self.layers = nn.ModuleList(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(depth))
        self.copied = []

    def training_step(self, _):
        x = torch.randn(1, WIDTH, device=self.device, dtype=self.dtype)
        return sum(layer(x).square().mean() for layer in self.layers)

    def on_train_batch_end(self, *_):
        self.copied.append(sum(torch.ops.far.copied()))
        self.peak = torch.ops.far.memory()[1]

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), 1e-3, fused=True)


def counted(place, precision, offload, depth):
    """Return the peak of memory and its forecast, and the bytes that a step copies and the elements that it decodes."""
    devices = place.size // 2
    os.environ.update(NODE_RANK=str(place.rank // devices), LOCAL_RANK=str(place.rank % devices))
    gc.collect()
    before = torch.ops.far.memory()[0]
    torch.ops.far.reset_peak()
    module = Layers(depth)
    strategy = dopt.GossipStrategy(codec="rounded", outer_step=True, offload=offload)
    decoded = []
    unpack_add = dopt.Int8.unpack_add

    def noted(codec, payload, flat, *others):
        decoded.append(len(flat))
        unpack_add(codec, payload, flat, *others)

    with ExitStack() as stack:
        stack.enter_context(mock.patch.object(dopt.Int8, "unpack_add", noted))
        for where, name in SIZES:
            stack.enter_context(mock.patch.object(where, name, WIDTH**2))
        made = place.trainer(strategy, devices=devices, num_nodes=2, max_steps=8, precision=precision)
        made.fit(module, DataLoader(range(100)))
        shapes = {name: weight.shape for name, weight in module.named_parameters()}
        told = forecast(strategy.plan, place.size, shapes, 1, dtype=module.dtype)
    of_training = 4 * sum(weight.nbytes for weight in module.parameters())
    expected = of_training + sum(told.memory.values()) - offload * told.offloaded
    return torch.tensor([module.peak - before, expected, (module.copied[-1] - module.copied[-5]) / 4, sum(decoded) / 8])


def for_each_weight(place, *options):
    """The difference of two models leaves out all that has a fixed size."""
    small, large = (counted(place, *options, depth) for depth in DEPTHS)
    return ((large - small) / (DEPTHS[1] - DEPTHS[0]) / WIDTH**2).tolist()


@pytest.mark.parametrize(
    ("devices", "precision", "offload", "most"),
    [(1, "32-true", False, 28), (2, "32-true", False, 27), (1, "bf16-true", False, 20), (1, "32-true", True, 25)],
)
def test_a_step_makes_no_copy_of_the_model(device, devices, precision, offload, most):
    for peak, told, copied, decoded in device.run(for_each_weight, 2 * devices, DEVICE, precision, offload):
        assert peak <= most
        assert told == pytest.approx(peak, rel=0.05)
        assert copied == pytest.approx(2 * offload, abs=0.1)
        assert decoded == 2 / devices


class Unlike(LightningModule):
    """Has strides of its own. Its outer steps differ between devices, as with other kernels."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.ModuleList(nn.Linear(24, 24) for _ in range(3))
        self.layers[1].weight = nn.Parameter(torch.randn(24, 24).T / 5)
        self.seen = []

    def training_step(self, batch):
        x = torch.arange(24, device=self.device).mul(batch + 1).sin().to(self.dtype)
        return sum(layer(x).square().mean() for layer in self.layers)

    def on_train_batch_end(self, _, batch, index):
        self.seen.append(flat(self).cpu())
        if index == 10:  # within a step, while its message travels
            self.trainer.save_checkpoint(self.path)

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), 1e-2)


def on_unlike_gpus(place, precision):
    os.environ.update(NODE_RANK=str(place.rank // 2), LOCAL_RANK=str(place.rank % 2))

    def fit(name, resumed=None):
        module = Unlike()
        module.path = place.folder / name
        options = {"devices": 2, "num_nodes": 2, "max_steps": 9, "accumulate_grad_batches": 2, "precision": precision}
        place.trainer("fast_gossip", **options).fit(module, DataLoader(range(200)), ckpt_path=resumed)
        return torch.stack(module.seen)

    with mock.patch.object(newton_schulz, "COEFFICIENTS", (3.4445 + 0.01 * place.rank, -4.775, 2.0315)):
        return fit("first.ckpt"), fit("second.ckpt", place.folder / "first.ckpt")


@pytest.mark.parametrize("precision", ["32-true", "bf16-true"])
def test_a_replica_stays_whole_on_unlike_gpus_and_resumes_within_a_step(device, precision):
    wholes, resumed = zip(*device.run(on_unlike_gpus, 4, DEVICE, precision), strict=True)
    assert torch.equal(wholes[0], wholes[1])
    assert not torch.equal(wholes[1], wholes[2])
    assert all(torch.equal(whole[-1], again[-1]) for whole, again in zip(wholes, resumed, strict=True))


class Launches(TorchDispatchMode):
    total = 0

    def __torch_dispatch__(self, operation, types, args=(), kwargs=None):
        result = operation(*args, **kwargs or {})
        name = operation.overloadpacket.__name__
        is_free = operation.is_view or "empty" in name or "view" in name
        self.total += not is_free and any(isinstance(leaf, torch.Tensor) and leaf.is_meta for leaf in tree_leaves(args))
        return result


def llama_1b():
    matrices = 2 * [(2048, 2048), (512, 2048)] + [(8192, 2048), (8192, 2048), (2048, 8192)]
    shapes = [(128_256, 2048), *(16 * [*matrices, (2048,), (2048,)]), (2048,)]
    return {str(k): torch.empty(shape, device="meta") for k, shape in enumerate(shapes)}


@pytest.mark.parametrize("rank", [0, 7])
def test_each_of_eight_gpus_takes_3000_launches_for_an_outer_step_of_a_billion_weights(rank, monkeypatch):
    """The meta device takes the way of a GPU for large matrices."""
    monkeypatch.setattr(stacks, "WITHOUT_LAUNCHES", ("cpu",))
    world = AllRanks(16, None)
    world.site(8).rank = rank
    plan = dopt.plans.fast_gossip().across_machines(8)
    weights = llama_1b()
    optimizers = [torch.optim.AdamW(weights.values())]
    step = dopt.Engine(plan, weights, world, optimizers=optimizers, roles={"0": "table"}).replica_step
    with Launches() as launches:
        step._step(step.steps[0], step.parts[0])
    # A part of a gather is a collective and a copy.
    gathers = sum(-(-field.numel // storage.PART) for field in step.steps[0].lane.fields)
    assert 1000 < launches.total + 2 * gathers <= 3000
