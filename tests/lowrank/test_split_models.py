"""A converted model under the strategies that split it: equal to DDP, or refused with advice that works."""

import pytest
import torch
from torch.utils.data import DataLoader

import lightning_dopt as dopt
from lightning_dopt.callbacks import LowRank
from lightning_dopt.strategies.sharded.experts.split import routed_layers
from recipes.llm import ByteGPT
from tests.lowrank.models import Net, Task
from tests.support.trainer_tools import Regressor, on_ranks, regression, trainer
from tests.support.versions import SHARDS

pytestmark = pytest.mark.slow

JOBS = {
    "pipeline": lambda: (Regressor(Net), regression()),
    "sequence_parallel": lambda: (
        ByteGPT(n_layer=4, n_head=2, n_embd=32, context=16),
        DataLoader(torch.randint(256, (64, 17)), 8),
    ),
    "expert_parallel": lambda: (Task("Qwen2-MoE"), DataLoader(range(8))),
}


def fitted(job, strategy, method):
    torch.manual_seed(0)
    module, loader = JOBS[job]()
    module.configure_optimizers = lambda: torch.optim.SGD(module.parameters(), 0.05)
    if strategy == "pipeline":
        strategy = dopt.PipelineStrategy(network="net", num_microbatches=2)
    made = trainer(
        strategy, 2, max_steps=2, callbacks=[LowRank(3, method, init="random")], use_distributed_sampler=False
    )
    made.fit(module, loader)
    return module


def weights(module):
    return [getattr(weight, "full_tensor", weight.detach)() for weight in module.parameters()]


@pytest.mark.parametrize("name", ["pipeline", "sequence_parallel"])
def test_crnet_is_refused_and_plain_factors_equal_ddp(name):
    def job(rank):
        torch.testing.assert_close(weights(fitted(name, name, "factored")), weights(fitted(name, "ddp", "factored")))
        with pytest.raises(ValueError, match=r"blocks of a CR-Net; use LowRank\(method='factored'\)"):
            fitted(name, name, "crnet")

    on_ranks(job)


@SHARDS
@pytest.mark.parametrize("method", ["crnet", "factored"])
def test_factored_experts_are_split(method):
    name = "expert_parallel"
    layers = Task("Qwen2-MoE").model.config.num_hidden_layers

    def job(rank):
        split = fitted(name, name, method)
        assert len(routed_layers(split)) == layers
        torch.testing.assert_close(weights(split), weights(fitted(name, "ddp", method)))

    on_ranks(job)
