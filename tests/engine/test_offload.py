"""On the pretended GPU: with ``offload`` the device keeps nothing of a method, and the run is the same."""

from __future__ import annotations

import pytest
import torch
from lightning.pytorch import Callback, seed_everything
from lightning.pytorch.callbacks import ModelCheckpoint

import lightning_dopt as dopt
from benchmarks.engine.scale.allocations import Allocations
from lightning_dopt import plans
from lightning_dopt.comm.checksum import digest
from lightning_dopt.engine import exchange, storage
from tests.support.device_tools import DEVICE, MARKS, device_ranks
from tests.support.trainer_tools import Regressor, flat, regression
from tests.support.wide_model import COPY, wide

pytestmark = MARKS


def gradients(codec):
    return dopt.Plan([dopt.Sync(what=dopt.Gradients(bucket_mb=0.004), codec=codec)])


PLANS = {
    "diloco": (plans.diloco(2, codec=dopt.Int8()), 3),
    "slow_link": (plans.slow_link(4), 4),  # with the copy of the weights at the time of sending
    "powersgd": (gradients(dopt.ErrorFeedback(dopt.LowRank(2))), 1),
    "ef21": (gradients(dopt.EF21(dopt.Int8())), 2),
}


@pytest.fixture(scope="module")
def device():
    yield from device_ranks(__name__)


def runs(place):
    storage.PART = exchange.PART = 2**15
    digest(torch.zeros(8, dtype=torch.uint8, device=DEVICE))  # its table stays on the device

    def fit(plan, offload, callbacks=(), path=None):
        class Held(Callback):
            def on_train_batch_end(self, trainer, *_):
                self.copies = counted.now[DEVICE] / COPY

        seed_everything(0, verbose=False)
        with Allocations() as counted:
            module, held = Regressor(wide), Held()
            strategy = dopt.ReplicaStrategy(plan=plan, offload=offload)
            place.trainer(strategy, max_steps=8, callbacks=[held, *callbacks]).fit(
                module, regression(64), ckpt_path=path
            )
        return flat(module).cpu(), held.copies

    for name, (plan, state) in PLANS.items():
        saver = ModelCheckpoint(place.folder, name, every_n_train_steps=6)
        near, on_device = fit(plan, False, [saver])
        far, left = fit(plan, True, path=place.folder / f"{name}.ckpt")
        assert torch.equal(near, far), name
        assert on_device - left == pytest.approx(state, abs=0.1), (name, on_device, left)


def test_anchors_outer_state_and_memories_leave_the_device_and_a_run_continues_the_same(device):
    device.run(runs, 2, DEVICE)
