"""The plan between pipelines follows the model and the Trainer as that between whole replicas does."""

from collections import OrderedDict
from unittest import mock

import pytest
import torch
from lightning.pytorch.callbacks import LambdaCallback, ModelCheckpoint
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import lightning_dopt as dopt
from tests.support.trainer_tools import Regressor, on_ranks, trainer

pytestmark = pytest.mark.slow


def network():
    layers = {"lookup": nn.Embedding(12, 8), "one": nn.Linear(8, 8), "two": nn.Linear(8, 8), "scores": nn.Linear(8, 12)}
    return nn.Sequential(OrderedDict(layers))


def fit(strategy, replica, devices, path=None, **options):
    generator = torch.Generator().manual_seed(replica)
    # Batches of very different sizes of gradients make clipping count for signs, too.
    targets = torch.randn(64, 12, generator=generator) * torch.tensor([30.0, 1.0] * 4).repeat_interleave(8)[:, None]
    loader = DataLoader(TensorDataset(torch.randint(12, (64,), generator=generator), targets), 8)
    module = Regressor(network)
    module.example_input_array = torch.zeros(8, dtype=torch.int64)
    made = trainer(strategy, devices, max_steps=8, use_distributed_sampler=False, limit_val_batches=0, **options)
    made.fit(module, loader, ckpt_path=path)
    engine = strategy.engine or strategy.replicas.engine
    return repr(engine.plan), {name: weight.detach().clone() for name, weight in engine.parameters.items()}


def pipelines(plan):
    return dopt.PipelineStrategy(network="net", pipeline_size=2, plan=plan, num_microbatches=2)


def test_clipping_takes_the_norm_of_all_stages():
    method = "distributed_lion"
    clip = {"gradient_clip_val": 0.1}
    (plan, expected), _ = on_ranks(lambda rank: fit(dopt.ReplicaStrategy(plan=method), rank, 2, **clip))
    for own_plan, weights in on_ranks(lambda rank: fit(pipelines(method), rank // 2, 4, **clip), 4, timeout=200):
        assert own_plan == plan
        torch.testing.assert_close(weights, {name: expected[name] for name in weights})


def test_dion_spares_tables_with_any_name_also_in_a_run_that_began_otherwise(tmp_path):
    def job(rank):
        def saving(name):
            return [ModelCheckpoint(tmp_path / name, "saved", every_n_train_steps=5)]

        plan, whole = fit(pipelines("dion"), rank // 2, 4, callbacks=saving("present"))
        assert "net.lookup.weight|net.scores.weight" in plan
        _, resumed = fit(pipelines("dion"), rank // 2, 4, tmp_path / "present/saved.ckpt")
        torch.testing.assert_close(resumed, whole)

        with mock.patch("lightning_dopt.strategies.base.settle.missed_tables", return_value=()):
            fit(pipelines("dion"), rank // 2, 4, callbacks=saving("earlier"))
        path = tmp_path / "earlier/saved.ckpt"
        saved, begun = torch.load(path, weights_only=True)["state_dict"], {}

        def note(trainer, module):
            begun.update({name: p.detach().clone() for name, p in trainer.strategy.replicas.engine.parameters.items()})

        with mock.patch("lightning_dopt.strategies.pipeline.checkpoints.rank_zero_warn") as warn:
            later_plan, weights = fit(
                pipelines("dion"), rank // 2, 4, path, callbacks=[LambdaCallback(on_train_start=note)]
            )
        assert "has another plan" in warn.call_args.args[0]
        assert later_plan == plan
        assert begun
        torch.testing.assert_close(begun, {name: saved[name] for name in begun})
        return weights

    first, _, other_pipeline, _ = on_ranks(job, 4, timeout=200)
    torch.testing.assert_close(first, other_pipeline)
