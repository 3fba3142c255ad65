"""A sharded run starts from rank 0's weights and takes the steps of DDP, also where ranks use different parts of the model."""

from __future__ import annotations

import contextlib

import pytest
import torch
from lightning.pytorch import Callback
from lightning.pytorch.plugins import TorchCheckpointIO
from lightning.pytorch.plugins.environments import LightningEnvironment
from lightning.pytorch.utilities import grad_norm
from torch import nn

from lightning_dopt import Int8, ShardedStrategy, lowrank, plans
from lightning_dopt.callbacks import LowRank
from lightning_dopt.strategies.sharded.wrapping import units
from tests.support.trainer_tools import Regressor, adam, flat, on_ranks, regression, trainer
from tests.support.versions import SHARDS

pytestmark = [pytest.mark.slow, SHARDS]
DDP = "ddp_find_unused_parameters_true"


def trained(module, strategy, devices=2, **options):
    made = trainer(strategy, devices, **({"max_steps": 3} | options))
    made.fit(module, regression(64), regression(8))
    with contextlib.nullcontext() if strategy == DDP else made.strategy.whole_model():
        return flat(module)


class Parts(Regressor):
    """Heads and layers in lists, which become units, and experts within a unit; ``choose`` says which ones a rank uses."""

    def __init__(self, choose):
        super().__init__(optimizer=adam)
        torch.manual_seed(0)
        self.layers = nn.ModuleList(nn.ModuleList([nn.Linear(4, 5), nn.Linear(5, 4)]) for _ in range(2))
        self.experts = nn.ModuleDict({name: nn.Linear(4, 4) for name in "abc"})
        self.heads = nn.ModuleList(nn.Linear(1, width) for width in (3, 3, 7, 2))
        self.choose = choose

    def loss(self, batch):
        (x, y), (layers, expert, heads) = batch, self.choose(self.global_rank, self.global_step)
        for first, second in (self.layers[k] for k in layers):
            x = x + second(first(x).tanh())
        x = self.net(self.experts[expert](x))
        loss = sum((self.heads[k](x) - y).square().mean() for k in heads)
        self.log("loss", loss, sync_dist=True)
        return loss


CHOICES = {
    "heads of one shape": lambda rank, step: ([0, 1], "a", [(rank + step) % 2]),
    "heads of several shapes and numbers": lambda rank, step: ([0, 1], "a", [[0], [2, 1]][(rank + step) % 2]),
    "experts": lambda rank, step: ([0, 1], "abc"[(rank + step) % 3], [0]),
    "layers in any order": lambda rank, step: ([[1, 0, 1], [], [0]][(rank + step) % 3], "ab"[rank % 2], [0]),
}


def test_ranks_that_use_different_parts_take_the_steps_of_ddp():
    """With weight decay, which leaves alone only the parameters that no rank has used."""

    def job(rank):
        for name, choose in CHOICES.items():
            options = {"accumulate_grad_batches": 2} if name == "experts" else {}
            wanted = trained(Parts(choose), DDP, **options)
            torch.testing.assert_close(trained(Parts(choose), ShardedStrategy(), **options), wanted, msg=name)
        coded = trained(Parts(choose), ShardedStrategy(Int8(4), Int8(4), after_forward="keep"))
        assert 0 < (coded - wanted).norm() < 0.2 * (flat(Parts(choose)) - wanted).norm()

    on_ranks(job, timeout=110)


def test_nodes_with_different_parts_or_a_refusal():
    choose = CHOICES["heads of several shapes and numbers"]

    def job(rank):
        exact = ShardedStrategy(between=plans.compressed_ddp("identity"), node_size=2)
        torch.testing.assert_close(trained(Parts(choose), exact, 4), trained(Parts(choose), DDP, 4))
        with pytest.warns(UserWarning, match="before the first sync") if rank == 0 else contextlib.nullcontext():
            trained(Parts(choose), ShardedStrategy(between=plans.diloco(50), node_size=2), 4, max_steps=1)
        with pytest.raises(ValueError, match=r"^ShardedStrategy: ranks differ in their use of 'heads.\d'[^\n]*wrap$"):
            trained(Parts(choose), ShardedStrategy(after_forward="node", node_size=2), 4)

    on_ranks(job, 4)


def test_default_units_have_a_forward_and_share_nothing():
    module = Parts(None)
    assert units(module, None) == [*(layer for pair in module.layers for layer in pair), *module.heads]
    module.heads[1].weight = module.heads[0].weight
    module.layers[1] = module.layers[0]
    assert units(module, None) == [*module.layers[0], *module.heads[2:]]


# ---------------------------------------------------------------------- the start


def still(parameters):
    return torch.optim.SGD(parameters, 0.0)


class ShardsItself(Regressor):
    def configure_model(self):
        from torch.distributed.fsdp import fully_shard

        if self.global_rank == 0:
            self.load_state_dict(Regressor(seed=7).state_dict())
        fully_shard(self.net, mesh=self.device_mesh["data_parallel"])


def test_the_start_is_rank_0s_in_configure_model():
    def job(rank):
        return trained(ShardsItself(optimizer=still), ShardedStrategy(), max_steps=1)

    assert all(torch.equal(end, flat(Regressor(seed=7))) for end in on_ranks(job))


@pytest.mark.parametrize("hook", ["on_fit_start", "on_train_epoch_start"])
def test_changes_of_shards_on_some_ranks_only_are_refused(hook):
    def change(made, module):
        if made.is_global_zero and hook == "on_fit_start":
            module.load_state_dict({name: torch.ones_like(value) for name, value in module.state_dict().items()})
        elif made.is_global_zero:
            module.load_state_dict(Regressor(seed=7).state_dict())

    def job(rank):
        callback, module = Callback(), Regressor()
        setattr(callback, hook, change)
        with pytest.raises(ValueError, match=r"^ShardedStrategy: only some ranks have changed their shards[^\n]*$"):
            trained(module, ShardedStrategy(), callbacks=[callback])
        return module.global_step

    assert on_ranks(job) == [0, 0]


def test_norms_in_hooks_are_those_of_the_whole_model():
    class Norms(Regressor):
        def on_before_optimizer_step(self, optimizer):
            self.log_dict(grad_norm(self, 2))
            self.size = float(sum(p.detach().square().sum() for p in self.parameters()))

    def job(rank):
        found = []
        for strategy in (DDP, ShardedStrategy()):
            trained(module := Norms(), strategy, max_steps=1, limit_val_batches=0)
            found.append((module.size, module.trainer.callback_metrics["grad_2.0_norm_total"].item()))
        assert found[1] == pytest.approx(found[0])

    on_ranks(job)


def test_lightnings_own_options_are_taken():
    io, environment = TorchCheckpointIO(), LightningEnvironment()
    strategy = trainer(ShardedStrategy(checkpoint_io=io, cluster_environment=environment)).strategy
    assert strategy.checkpoint_io is io
    assert strategy.cluster_environment is environment


# ---------------------------------------------------------------------- low rank


class Blocks(Regressor):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.blocks = nn.ModuleList(nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 4)) for _ in range(3))

    def loss(self, batch):
        x, y = batch
        for block in self.blocks:
            x = block(x)
        return super().loss((x, y))


def test_low_rank_methods_take_the_steps_of_ddp():
    def low(method):
        return {"callbacks": [LowRank(2, method, "blocks", ["0", "2"], init="random")], "max_steps": 2}

    def job(rank):
        for method in ("crnet", lowrank.CRNet(recompute="inverse"), "sltrain"):
            found = trained(Blocks(), ShardedStrategy(), **low(method))
            torch.testing.assert_close(found, trained(Blocks(), DDP, **low(method)), msg=str(method))
        with pytest.raises(ValueError, match=r"^LowRank\(method=ReLoRA\(...\)\): restarts need whole matrices"):
            trained(Blocks(), ShardedStrategy(), **low("relora"))

    on_ranks(job)
