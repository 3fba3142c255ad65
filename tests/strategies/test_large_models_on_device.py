"""On the mock GPU: where ``slow_link`` keeps its state, which backend it takes, and when it waits for the link."""

import os
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from lightning.pytorch import Callback, seed_everything
from torch import nn

import lightning_dopt as dopt
from lightning_dopt.comm import process_group
from lightning_dopt.comm.pending import PendingWork
from lightning_dopt.engine import mean_choice, storage
from lightning_dopt.strategies.base import driver
from tests.support.device_tools import DEVICE, MARKS, device_ranks
from tests.support.trainer_tools import Regressor, flat, regression

pytestmark = MARKS


@pytest.fixture(scope="module")
def device():
    yield from device_ranks(__name__)


def layers():
    return nn.Sequential(nn.Linear(4, 32), *(nn.Linear(32, 32) for _ in range(4)), nn.Linear(32, 1))


def card(capacity, peak):
    """The three functions of ``torch.cuda`` that tell the memory."""
    return mock.patch.multiple(
        torch.far,
        create=True,
        mem_get_info=lambda _: (capacity - peak, capacity),
        memory_reserved=lambda _: peak,
        max_memory_reserved=lambda _: peak,
    )


def placed(place, precision):
    def fit(capacity, **options):
        seed_everything(0, verbose=False)
        module, strategy = Regressor(layers), dopt.SlowLinkStrategy(4, **options)
        with card(capacity, 80_000), mock.patch.object(driver, "say") as said:
            made = place.trainer(strategy, max_steps=11, val_check_interval=5, precision=precision)
            made.fit(module, regression(128), regression(8))
        lane = strategy.engine.runners[0].lanes[0]
        momentum = next(iter(lane.optimizer.state.values()))["momentum_buffer"]
        (where,) = {tensor.device.type for tensor in (lane.anchor, momentum, *lane.channel.state.memory.values())}
        return flat(module).cpu(), where, str(said.call_args_list)

    shared = mock.patch.object(mean_choice.MeanChoice, "_best", return_value=mean_choice.Mean.SHARED)
    with mock.patch.object(storage, "PART", 256), mock.patch.object(mean_choice, "SMALL", 0), shared:
        return fit([100_000, 400_000][place.rank]), fit(400_000, offload=False)


@pytest.mark.parametrize("precision", ["32-true", "bf16-true"])
def test_only_the_rank_that_is_short_of_memory_offloads_and_the_result_is_the_same(device, precision):
    (short, plain), (ample, _) = device.run(placed, 2, DEVICE, precision)
    assert (short[1], ample[1]) == ("cpu", DEVICE)
    assert "are kept in host memory; training takes 80 kB of 100 kB" in short[2]
    assert "are kept on the device" in ample[2]
    assert torch.equal(short[0], plain[0])
    assert torch.equal(ample[0], plain[0])


def on_two_nodes(place):
    os.environ.update(NODE_RANK=str(place.rank // 2), LOCAL_RANK=str(place.rank % 2))
    waits, wait = [], PendingWork.wait

    class Steady(Callback):
        on = False

        def on_train_batch_end(self, trainer, *_):
            self.on = 4 <= trainer.global_step < 20

    def noted(self):
        if steady.on:
            ranks = dist.get_process_group_ranks(self.world.group)
            crosses = len({rank // 2 for rank in ranks}) > 1
            waits.append((crosses, dist.get_backend(self.world.group), self.label, self.world.step - self.step))
        return wait(self)

    module, steady = Regressor(layers), Steady()
    strategy = dopt.SlowLinkStrategy(within="auto", link=dopt.Link(), link_step_seconds=1.0)
    with mock.patch.object(PendingWork, "wait", noted), mock.patch.object(process_group, "_LARGE", 0):
        made = place.trainer(strategy, devices=2, num_nodes=2, max_steps=20, callbacks=[steady], precision="bf16-true")
        made.fit(module, regression(512))
    gradient_bytes = strategy.ledger.entry("gradients").bytes / 20 / len(flat(module))
    return waits, dist.get_backend(), gradient_bytes, flat(module).cpu()


def test_gloo_crosses_the_link_and_no_step_waits_for_what_it_has_sent_there(device):
    (waits, default, gradient_bytes, weights), *others = device.run(on_two_nodes, 4, DEVICE)
    assert default == "gloo"
    assert {(crosses, backend) for crosses, backend, *_ in waits} == {(True, "gloo"), (False, "nccl")}
    ages = [(label, age) for crosses, _, label, age in waits if crosses]
    assert ("drift", 8) in ages
    assert min(age for _, age in ages) == 2
    assert gradient_bytes == 2
    assert all(torch.equal(weights, other[-1]) for other in others)
