"""The clients are those that the user has described, and each costs only when it trains."""

import copy
import gc
import inspect
import weakref
from collections import Counter
from functools import partial

import pytest
import torch
from lightning.pytorch import LightningDataModule, LightningModule
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, Subset, TensorDataset

import lightning_dopt as dopt
from lightning_dopt import plans
from lightning_dopt.comparison import drawn
from lightning_dopt.comparison.methods import with_seed
from lightning_dopt.strategies import METHODS
from lightning_dopt.topology import Sample
from tests.support.compared import Data, Net, compared, curve

SAMPLES = TensorDataset(Data().features, Data().labels, torch.arange(48))
LOADERS = (DataLoader(SAMPLES, 4), DataLoader(SAMPLES, 48))
PARTS = [part.tolist() for part in torch.arange(48).split([3, 20, 9, 4, 7, 5])]
SAMPLING = [
    name
    for name, method in plans.published().items()
    if {"fraction", "seed", "sync_every"} <= set(inspect.signature(method).parameters)
]


class Linear(LightningModule):
    def __init__(self, watch=lambda module, batch: None):
        super().__init__()
        torch.manual_seed(0)
        self.layer = nn.Linear(4, 3)
        self.watch = watch

    def loss(self, batch):
        return cross_entropy(self.layer(batch[0]), batch[1])

    def training_step(self, batch):
        self.watch(self, batch)
        return self.loss(batch)

    def validation_step(self, batch):
        self.log("val_loss", self.loss(batch))

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.2)


def federated_averaging(fraction, epochs, rounds):
    """Algorithm 1 of McMahan et al."""
    server = Linear()
    for number in range(rounds):
        clients = {k: copy.deepcopy(server) for k in Sample(fraction).drawn(len(PARTS), number)}
        for k, client in clients.items():
            optimizer = client.configure_optimizers()
            for batch in list(DataLoader(Subset(SAMPLES, PARTS[k]), 4)) * epochs[k]:
                optimizer.zero_grad()
                client.loss(batch).backward()
                optimizer.step()
        total = sum(len(PARTS[k]) for k in clients)
        for name, weight in server.state_dict().items():
            weight.copy_(sum(client.state_dict()[name] * len(PARTS[k]) / total for k, client in clients.items()))
        yield server.loss(SAMPLES.tensors).item()


@pytest.mark.parametrize("fraction", [0.1, 0.5, 1.0])
def test_fedavg_with_unequal_clients_and_epochs_equals_the_paper(fraction):
    epochs = [1, 2, 3, 1, 1, 2]
    options = {"ranks": 6, "partition": PARTS, "local_epochs": epochs, "steps": None, "rounds": 4, "validations": 4}
    found = curve("fedavg", Linear, LOADERS, tune={"it": {"fraction": [fraction]}}, **options)
    assert [point["loss"] for point in found] == pytest.approx(list(federated_averaging(fraction, epochs, 4)), rel=1e-5)
    assert [point["round"] for point in found] == [1, 2, 3, 4]


@pytest.mark.slow
@pytest.mark.parametrize("name", SAMPLING)
def test_resting_and_shared_replicas_change_no_result_and_no_cost(name, monkeypatch):
    options = {"match": "*"} if name in ("apfl", "cellm") else {}
    plan = plans.published()[name](sync_every=3, fraction=0.5, **options)
    run = partial(curve, plan, partial(Net, norm=True), Data(144), ranks=6, steps=12, seeds=[2])
    found = run()
    monkeypatch.setattr(drawn, "sample_of", lambda _: None)
    for one, other in zip(found, run(), strict=True):
        assert one == pytest.approx(other, rel=1e-4)


@pytest.mark.parametrize(("method", "replicas"), [(plans.fedavg, 3), (plans.scaffold, 12)])
def test_only_drawn_clients_train_and_all_share_the_samples(method, replicas):
    steps = Counter()

    def watch(module, _):
        assert module.trainer.datamodule.train.dataset.tensors[0] is SAMPLES.tensors[0]
        steps[id(module)] += 1

    curve(method(2, fraction=0.25), partial(Linear, watch), LOADERS, ranks=12, steps=8)
    assert steps.total() == 3 * 8
    assert len(steps) <= replicas


def test_a_module_with_a_counter_is_not_shared(capsys):
    class Counting(Linear):
        def training_step(self, batch):
            self.last = self.global_rank
            return self.loss(batch)

    curve(plans.fedavg(2, 0.5), Counting, LOADERS, ranks=4)
    assert "each client gets a replica" in capsys.readouterr().err


def test_a_finished_run_is_freed():
    alive = weakref.WeakSet()

    def watch(module, _):
        alive.add(module)
        assert len(alive) <= 2

    was_enabled = gc.isenabled()
    gc.disable()
    try:
        compared("gossip", partial(Linear, watch), LOADERS, seeds=3)
    finally:
        if was_enabled:
            gc.enable()


class InLoader(LightningDataModule):
    def train_dataloader(self):
        return DataLoader(Subset(SAMPLES, PARTS[self.trainer.global_rank]), 4, shuffle=True)

    def val_dataloader(self):
        return LOADERS[1]


class InSampler(InLoader):
    def train_dataloader(self):
        return DataLoader(SAMPLES, 4, sampler=PARTS[self.trainer.global_rank])


class InSetup(InLoader):
    def setup(self, stage):
        self.loader = super().train_dataloader()

    def train_dataloader(self):
        return self.loader


class OnlyShuffled(InLoader):
    def train_dataloader(self):
        return DataLoader(SAMPLES, 4, shuffle=True, generator=torch.Generator().manual_seed(self.trainer.global_rank))


@pytest.mark.parametrize("data", [InLoader, InSampler, InSetup, OnlyShuffled])
def test_own_samples_stay_and_common_ones_are_divided(data):
    seen = [set() for _ in PARTS]
    module = partial(Linear, lambda module, batch: seen[module.global_rank].update(batch[2].tolist()))
    curve("gossip", module, data(), ranks=6, steps=5)
    assert sorted(index for part in seen for index in part) == list(range(48))
    assert (list(map(sorted, seen)) == PARTS) == (data is not OnlyShuffled)


def test_each_seed_draws_other_clients():
    result = compared(plans.fedavg(2, 0.5), Linear, LOADERS, ranks=6, partition=PARTS, seeds=3)
    assert len(set(result.scores("it"))) == 3


@pytest.mark.parametrize("name", METHODS)
def test_a_seed_reaches_all_components_of_a_plan(name):
    strategy = dopt.ReplicaStrategy(plan=name)
    parts = dopt.topology.data_weights.components(with_seed(strategy, 1).plan)
    assert all(part.arguments().get("seed") != 0 for part in parts)
    assert strategy.plan == plans.published()[name]()


def test_personal_layers_are_not_averaged_without_a_word():
    plan = plans.fedavg(2, match="layers.0.*")
    last = curve(plan)[-1]
    assert last["rank0/val_loss"] != last["rank1/val_loss"]
    assert last["loss"] == pytest.approx((last["rank0/val_loss"] + last["rank1/val_loss"]) / 2)
    with pytest.warns(UserWarning, match="evaluate"):
        curve(dopt.ReplicaStrategy(plan))


def test_routes_are_not_taken_for_the_classes() -> None:
    samples = TensorDataset(Data().features, Data().labels)
    run = partial(curve, data=(DataLoader(samples, 6),) * 2, ranks=3)
    expected = run(partition=[range(user, 48, 3) for user in range(3)])
    samples.users = torch.arange(48) % 3
    assert run(partition="routed", labels="users") == expected
    with pytest.warns(UserWarning, match="labels"):
        assert run(partition="routed") != expected
    samples.routes = samples.users
    assert run(partition="routed") == expected
    for partition, labels in (("routed", "missing"), ("iid", "users"), ("routed", samples.users)):
        with pytest.raises(ValueError, match=r"compare\(labels="):
            run(partition=partition, labels=labels)
