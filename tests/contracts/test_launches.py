"""With 300 small tensors, a plan adds at most one launch for each tensor and step. They are counted on the mock GPU."""

import math
import sys
import threading
from unittest import mock

import pytest
import torch
from lightning.pytorch import LightningModule
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves
from torch.utils.data import DataLoader

import lightning_dopt as dopt
from lightning_dopt.compress._householder import orthonormal_each
from lightning_dopt.flat import stacks
from tests.support.device_tools import DEVICE, MARKS, device_ranks

pytestmark = MARKS
TENSORS = 300
PER_LAUNCH = 64
"""The tensors that one kernel of a list operation takes."""


@pytest.fixture(scope="module")
def device():
    yield from device_ranks(__name__)


def is_called_by_the_package():
    frame = sys._getframe(2)
    while frame is not None and (name := frame.f_globals["__name__"]).startswith("torch."):
        if name.startswith("torch.optim.adam"):
            return False
        frame = frame.f_back
    return name.startswith("lightning_dopt.")


class Launches(TorchDispatchMode):
    total = 0

    def __torch_dispatch__(self, operation, types, args=(), kwargs=None):
        result = operation(*args, **kwargs or {})
        name = operation.overloadpacket.__name__
        is_free = operation.is_view or "empty" in name or name in ("resize_", "unsqueeze_", "_unsafe_view", "set_")
        tensors = [leaf for leaf in tree_leaves((args, result)) if isinstance(leaf, torch.Tensor)]
        if is_free or all(tensor.is_cpu for tensor in tensors) or not is_called_by_the_package():
            return result
        if name == "linalg_qr":  # cuSOLVER is called twice for each matrix
            Launches.total += 2 * args[0].shape[:-2].numel()
        else:
            Launches.total += math.ceil(len(args[0]) / PER_LAUNCH) if isinstance(args[0], list) else 1
        return result


class GivenGradients(torch.autograd.Function):
    @staticmethod
    def forward(ctx, gradients, *weights):
        ctx.gradients = gradients
        return weights[0].sum()

    @staticmethod
    def backward(ctx, _):
        return None, *ctx.gradients


class Transformer(LightningModule):
    """Has only the tensors of one."""

    def __init__(self):
        super().__init__()
        matrices = [nn.Linear(*shape) for shape in 25 * [(32, 96), (32, 32), (32, 128), (128, 32)]]
        self.layers = nn.ModuleList([*matrices, *(nn.LayerNorm(32) for _ in range(50))])
        self.gradients = [torch.randn_like(weight).to(DEVICE) for weight in self.parameters()]
        self.totals = []

    def training_step(self, batch):
        self.totals.append(Launches.total)
        return GivenGradients.apply(self.gradients, *self.parameters())

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), 1e-4, fused=True)


def launches_in_a_step(place, period, hosted, offload):
    plan = dopt.plans.powersgd() if period == 1 else dopt.plans.slow_link(period, fragments=4, overlap=period // 4)
    strategy = dopt.ReplicaStrategy(plan, offload=offload)
    if hosted:
        strategy = dopt.SiteStrategy(place.folder / "run", plan, offload=offload)
    module = Transformer()
    assert len(module.gradients) == TENSORS
    run = threading.Thread.run

    def run_counted(thread):
        with Launches():
            run(thread)

    with Launches(), mock.patch.object(threading.Thread, "run", run_counted):
        place.trainer(strategy, max_steps=2 * period + 4).fit(module, DataLoader(range(1000)))
    return (module.totals[-1] - module.totals[-1 - period]) / period


CASES = {
    "PowerSGD": (1, False, False),
    "slow_link": (8, False, False),
    "slow_link, own steps": (32, False, False),
    "hosted": (8, True, False),
    "hosted, own steps": (32, True, False),
    "hosted, offloaded": (32, True, True),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_a_step_has_at_most_one_launch_for_each_tensor(device, name):
    count, *_ = device.run(launches_in_a_step, 1 if "hosted" in name else 2, DEVICE, *CASES[name])
    assert 0 < count <= TENSORS


def steps_of_a_round(place):
    strategy = dopt.SlowLinkStrategy(link=dopt.Link(mbit=1000), link_step_seconds=10.0)
    with mock.patch("lightning_dopt.engine.link_fitter.FEWEST_REPLICAS", 2):
        place.trainer(strategy, max_steps=16).fit(Transformer(), DataLoader(range(1000)))
    return strategy.engine.fitter.rung.options["sync_every"]


@pytest.mark.slow
def test_an_accelerator_takes_no_shorter_rounds_than_those_counted(device):
    assert set(device.run(steps_of_a_round, 2, DEVICE)) == {8}


@pytest.mark.parametrize(
    "plan",
    [dopt.plans.powersgd(), dopt.plans.slow_link(2, codec="identity"), dopt.plans.slow_link(16, codec="identity")],
)
def test_stacks_give_the_result_of_single_tensors(plan, monkeypatch):
    def trained():
        torch.manual_seed(0)
        start = {f"w{k}": torch.randn(shape) for k, shape in enumerate(14 * [(24, 40), (48, 20), (24,)])}

        def backward(rank, weights, step):
            for k, weight in enumerate(weights.values()):
                weight.grad = weight.detach() / (1 + k) + torch.randn_like(weight)

        run = dopt.Simulation(plan, 2, lambda _: start, backward, lambda weights: torch.optim.Adam(weights, 0.02))
        run.run(plan.syncs[0].when.period + 2)
        return torch.cat([(run.stacked(name) - start[name]).flatten() for name in start])

    single = trained()
    monkeypatch.setattr(stacks, "WITHOUT_LAUNCHES", ())
    assert (trained() - single).norm() < 1e-3 * single.norm()


@pytest.mark.parametrize("count", [1, 30])
def test_orthonormal_columns_have_the_signs_of_gram_schmidt(count, monkeypatch):
    monkeypatch.setattr(stacks, "WITHOUT_LAUNCHES", ())
    batch = torch.randn(count, 9, 3, generator=torch.Generator().manual_seed(0))
    expected = batch @ torch.linalg.cholesky(batch.mT @ batch).mT.inverse()
    torch.testing.assert_close(orthonormal_each([batch])[0], expected)


@pytest.mark.parametrize("scale", [0.0, 1e-30, 1.0, 1e30])
def test_reflections_complete_dependent_columns(scale, monkeypatch):
    monkeypatch.setattr(stacks, "WITHOUT_LAUNCHES", ())
    monkeypatch.delattr(torch.linalg, "qr")
    batches = [torch.randn(20, 9, 1).expand(-1, -1, 3) * scale, torch.randn(5, 3, 3) * scale]
    for batch, q in zip(batches, orthonormal_each(batches), strict=True):
        torch.testing.assert_close(q.mT @ q, torch.eye(3).expand(len(q), 3, 3))
        torch.testing.assert_close(q @ (q.mT @ batch), batch, atol=1e-5 * scale, rtol=0)
