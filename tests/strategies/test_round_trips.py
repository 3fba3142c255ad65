"""On a link with latency, each collective that no computing hides costs a round trip. These tests count them."""

import os
import tempfile
from collections import Counter
from datetime import timedelta

import pytest
from lightning.pytorch.callbacks import LambdaCallback, ModelCheckpoint
from torch import nn

import lightning_dopt as dopt
from lightning_dopt.cli import speed
from tests.support.ports import free_port
from tests.support.round_trips import RoundTrips
from tests.support.sequential_trips import SequentialTrips
from tests.support.trainer_tools import Regressor, adam, on_ranks, regression, trainer

pytestmark = pytest.mark.slow
STEPS, LOGGED = 40, 25
EPOCH = 10
ORDINARY = range(11, STEPS)


class Library(Regressor):
    def training_step(self, *arguments):
        loss = super().training_step(*arguments)
        if self.global_step < self.logs_until:
            self.log_dict({f"part{k}": k * loss for k in range(5)}, sync_dist=True)
        return loss


def place(rank, devices):
    os.environ.update(NODE_RANK=str(rank // devices), LOCAL_RANK=str(rank % devices), LOCAL_WORLD_SIZE=str(devices))


def blocking(trips):
    """Return the number of messages and collectives that were awaited at once, by step."""
    return Counter(wait.started for wait in trips.waits if not wait.hidden_by and wait.started in ORDINARY)


@pytest.mark.smoke
@pytest.mark.parametrize("devices", [1, 2])
def test_ordinary_steps_wait_for_no_round_trip(devices, tmp_path):
    def fit(trips, name, logs_until=STEPS, **options):
        module = Library(optimizer=adam)
        module.logs_until = logs_until
        trips.watch(module.net)
        size = {"num_nodes": 4 // devices, "max_steps": STEPS, "log_every_n_steps": LOGGED, "limit_val_batches": 0}
        made = trainer(name, devices, **size, **options)
        made.strategy.sync_dist = "logged"
        made.fit(module, regression(1024))
        return blocking(trips)

    def job(rank):
        place(rank, devices)
        trips = RoundTrips()
        for name in ("slow_link", "pooled"):
            callbacks = [ModelCheckpoint(tmp_path, train_time_interval=timedelta(hours=9))]
            # The five values of the logger's row come from three ranks.
            assert fit(trips, name, callbacks=callbacks, max_time={"hours": 9}) == {LOGGED: 15}, name
            flags = [wait for wait in trips.waits if wait.kind.startswith("alltoall") and wait.started in ORDINARY]
            assert {wait.hidden_by for wait in flags} == {2}
        # Neighbors agree with all others before every 32nd step.
        for name in ("gossip", "fast_gossip"):
            assert fit(trips, name) == {1: {LOGGED: 15, 31: 1}, 2: {LOGGED: 15}}[devices], name
        # Gradients cannot be hidden. They take two phases between four machines and one between two, and flags go with them.
        for name in ("compressed_ddp", "adaptive_ddp"):
            of_gradients = fit(trips, name, logs_until=0)
            most = max(count for step, count in of_gradients.items() if step not in (16, 32))
            assert most <= {1: 9, 2: 4}[devices], name

    on_ranks(job, 4, timeout=250)


@pytest.mark.parametrize("devices", [1, 2])
def test_the_steps_of_a_plain_loop_do_not_either(devices):
    def job(rank):
        place(rank, devices)
        trips = RoundTrips()
        for name in ("slow_link", "pooled"):
            module = Regressor()
            optimizer = adam(module.parameters())
            trips.watch(module.net)
            with dopt.attach(module, optimizer, name):
                for batch in regression(4 * STEPS):
                    optimizer.zero_grad()
                    module.loss(batch).backward()
                    optimizer.step()
            assert trips.waits
            assert not blocking(trips), name

    on_ranks(job, 4, timeout=250)


@pytest.mark.smoke
def test_a_validation_and_its_checkpoint_take_fifteen_collectives(tmp_path):
    class Improves(Regressor):
        def validation_step(self, batch, index):
            self.log_dict({f"score{k}": -float(self.current_epoch) for k in range(5)}, sync_dist=True)

    def job(rank):
        place(rank, 1)
        trips = RoundTrips()
        module = Improves()
        trips.watch(module.net)
        saver = ModelCheckpoint(tmp_path, monitor="score0")
        trainer("gossip", 1, num_nodes=2, max_epochs=4, callbacks=[saver]).fit(module, regression(), regression(8))
        return blocking(trips)[12]

    # Between two ranks, each collective is one operation.
    assert on_ranks(job) == [15, 15]


class Normalized(Regressor):
    """Has statistics, which a validation averages besides the weights."""

    def __init__(self):
        super().__init__(lambda: nn.Sequential(nn.Linear(4, 16), nn.BatchNorm1d(16), nn.Linear(16, 1)), adam)


@pytest.mark.parametrize(("machines", "start", "pause"), [(2, 51, 15), (8, 105, 19)])
def test_the_round_trips_of_the_start_and_of_a_validation_with_its_checkpoint(machines, start, pause):
    """Of the start, torch's two process groups take 15 on two machines, and six more for each further machine."""

    def job(rank):
        # Each machine has a disk of its own.
        os.chdir(tempfile.mkdtemp(dir=folder))
        trips = SequentialTrips(rank, machines, port)
        module = Normalized()
        stretches = []

        def before_forward(network, _):
            if network.training:
                trips.counts_store = False
                stretches.append(trips.causes.copy())

        module.net.register_forward_pre_hook(before_forward)
        # All that precedes a forward pass within an epoch belongs to the rounds.
        forget = LambdaCallback(on_train_batch_end=lambda *_: trips.forget())
        options = {"logger": True, "enable_checkpointing": True, "num_sanity_val_steps": 2, "default_root_dir": "."}
        made = trainer("slow_link", 1, num_nodes=machines, max_epochs=3, callbacks=[forget], **options)
        made.fit(module, regression(4 * machines * EPOCH), regression(64))
        return stretches[::EPOCH]

    port = free_port()
    # The paths are short, since a long one makes a message take a second round trip.
    with tempfile.TemporaryDirectory() as folder:
        of_ranks = on_ranks(job, machines, timeout=250)
    longest = [max(stretch, key=len) for stretch in zip(*of_ranks, strict=True)]
    assert list(map(len, longest)) == [start, pause, pause], "\n\n".join(map("\n".join, longest))
    if machines == 2:
        assert (start, pause) == (speed.START_TRIPS, speed.PAUSE_TRIPS)
