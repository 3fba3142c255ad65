"""On the pretended GPU, spikes, written weights and NaN are handled as on the host, without a wait in an ordinary step."""

from unittest import mock

import pytest
import torch
from lightning.pytorch import seed_everything

import lightning_dopt as dopt
from benchmarks.gpu.life import weights_of
from benchmarks.gpu.models import Classifier, loader
from lightning_dopt.engine.rollbacks import Rollbacks
from tests.support.device_tools import DEVICE, MARKS, device_ranks, waits

pytestmark = MARKS
PLANS = {
    "low rung": lambda: dopt.plans.compressed_ddp(dopt.LowRank(1, min_ratio=1.0, bits=4), outer_step=True),
    "fast_gossip": lambda: dopt.plans.fast_gossip(),
}


@pytest.fixture(scope="module")
def device():
    yield from device_ranks(__name__)


def plain_sgd(parameters):
    return torch.optim.SGD(parameters, lr=0.05, foreach=False)


def fit(place, name, module, steps):
    seed_everything(0, verbose=False)
    place.trainer(dopt.ReplicaStrategy(PLANS[name]()), max_steps=steps, log_every_n_steps=50).fit(module, loader(32))


class Resets(Classifier):
    """Writes through ``.data``, which only the device can see, right before an outer step."""

    def __init__(self):
        super().__init__(plain_sgd, norm=False)
        self.waits = []

    def training_step(self, batch, index):
        return self.loss(batch) * (self.global_step < 11)

    def on_train_batch_end(self, *_):
        self.waits.append(waits()[0])
        if self.global_step == 11:
            for parameter in self.parameters():
                parameter.data.fill_(0.25)


def reset(place, name):
    module = Resets()
    fit(place, name, module, 17)
    unwatched = Resets()
    with mock.patch.object(Rollbacks, "look"):
        fit(place, name, unwatched, 11)
    reads = [each.waits[10] - each.waits[5] for each in (module, unwatched)]
    return float((weights_of(module) - 0.25).abs().max()), reads


@pytest.mark.parametrize("name", PLANS)
def test_written_weights_stay_and_the_watch_reads_nothing(device, name):
    for distance, (reads, reads_of_plan) in device.run(reset, 2, DEVICE, name):
        assert distance < 1e-6
        assert reads == reads_of_plan


class Guarded(Classifier):
    def __init__(self, factor, guards):
        super().__init__(plain_sgd, norm=False)
        self.factor, self.guards, self.dropped = factor, guards, []

    def training_step(self, batch, index):
        return self.loss(batch) * (self.factor if (self.global_step, self.global_rank) == (5, 1) else 1.0)

    def on_before_optimizer_step(self, optimizer):
        if self.guards and not torch.stack([p.grad.norm() for p in self.parameters()]).norm() < 50:
            self.dropped.append(self.global_step)
            optimizer.zero_grad()


def dropped(place, factor):
    module = Guarded(factor, guards=True)
    fit(place, "low rung", module, 10)
    return module.dropped


@pytest.mark.parametrize("factor", [1e5, float("nan")])
def test_a_guard_drops_one_step(device, factor):
    assert device.run(dropped, 2, DEVICE, factor) == [[5], [5]]


def unguarded(place):
    with pytest.raises(FloatingPointError) as error:
        fit(place, "low rung", Guarded(float("nan"), guards=False), 10)
    return str(error.value)


def test_a_step_along_a_nan_ends_the_run(device):
    for message in device.run(unguarded, 2, DEVICE):
        assert message.startswith("step 6, sync 'gradients': the gradients of rank(s) 1 are not finite")


class Prunes(Classifier):
    """Prunes on a low rank, where the host learns of the mask only in the next step."""

    def __init__(self):
        super().__init__(plain_sgd, norm=False)
        self.codecs = []

    def on_train_batch_start(self, *_):
        self.codecs.append(self.trainer.strategy.engine.codec_fitter.codec)
        if self.global_step == 9:
            weight = max(self.parameters(), key=torch.Tensor.numel)
            keeps = weight.abs() > weight.abs().mean()
            weight.detach().mul_(keeps)
            self.zeros = int((~keeps).sum())
            weight.register_hook(lambda gradient: gradient * keeps)


def pruned(place):
    seed_everything(0, verbose=False)
    module = Prunes()
    strategy = dopt.ReplicaStrategy(dopt.plans.adaptive_ddp(), link=dopt.Link(mbit=0.001), link_step_seconds=1.0)
    place.trainer(strategy, max_steps=16).fit(module, loader(32))
    zeros = int((max(module.parameters(), key=torch.Tensor.numel) == 0).sum())
    return [type(module.codecs[step]).__name__ for step in (9, 11)], zeros - module.zeros


def test_pruned_weights_stay_zero(device):
    assert device.run(pruned, 2, DEVICE) == [(["LowRank", "Int4"], 0)] * 2
