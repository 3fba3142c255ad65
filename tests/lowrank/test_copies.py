"""A low-rank model is the same model in every file."""

import pickle
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from lightning.pytorch import callbacks
from lightning.pytorch.callbacks import LambdaCallback
from lightning.pytorch.plugins import AsyncCheckpointIO, TorchCheckpointIO
from torch.testing import assert_close

import lightning_dopt as dopt
from lightning_dopt.callbacks import LowRank
from lightning_dopt.checkpoints.tensors import each_once
from lightning_dopt.export import export_checkpoint
from tests.lowrank.models import Mixed, Net, Task, named
from tests.support.trainer_tools import Regressor, adam, flat, on_ranks, regression, trainer

pytestmark = pytest.mark.slow
X = torch.arange(12.0).sin().view(3, 4)
MixedNet = partial(Net, (24, 24), Mixed)
assert_near = partial(assert_close, rtol=0, atol=1e-3)
WEIGHT = "net.blocks.0.mlp.0.weight"


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def fit(module, callback=None, *others, strategy="auto", devices=1, path=None, **options):
    """Train for six steps, and save each as a library would."""
    torch.manual_seed(0)
    saver = LambdaCallback(on_train_batch_end=lambda made, *_: made.save_checkpoint(f"{made.global_step}.ckpt"))
    given = [saver, callback or LowRank(3, "diagonal"), *others]
    made = trainer(named(strategy), devices, callbacks=given, max_steps=6, **options)
    made.fit(module, regression(8 * devices), ckpt_path=path)
    return module


# ---------------------------------------------------------------------- files


@pytest.mark.parametrize("strategy", ["ddp", "gossip", "diloco", "slow_link", "pipeline"])
def test_each_file_is_dense_and_resumes_exactly(strategy):
    def job(rank):
        ends = []
        for merge in (False, True):
            for path in (None, "4.ckpt"):
                module = Regressor(Net, adam)
                fit(module, LowRank(3, "diagonal", merge=merge), strategy=strategy, devices=2, path=path)
            ends.append(torch.load("6.ckpt")["optimizer_states"][0]["state"])
        assert_close(*ends, rtol=0, atol=0)
        dense = Regressor.load_from_checkpoint("2.ckpt", net=Net)
        assert_close(dense.net(X), LowRank.load(Regressor(Net), "2.ckpt").net(X))

    on_ranks(job, timeout=180)


@pytest.mark.parametrize("name", ["AsyncGossipStrategy", "ZerothOrderStrategy"])
def test_strategies_with_other_files(name):
    def job(rank):
        for path in (None, "4.ckpt"):
            fit(Regressor(Net, partial(torch.optim.SGD, lr=0.01)), strategy=getattr(dopt, name)(), devices=2, path=path)
        dense = Regressor.load_from_checkpoint("6.ckpt", net=Net)
        assert_close(dense.net(X), LowRank.load(Regressor(Net), "6.ckpt").net(X))

    on_ranks(job)


@pytest.mark.parametrize("precision", ["32-true", "bf16-true", "bf16-mixed"])
def test_a_file_with_averaged_weights(precision):
    if not hasattr(callbacks, "EMAWeightAveraging"):
        pytest.skip("needs Lightning 2.6")
    for path in (None, "4.ckpt"):
        module = Regressor(Net, adam)
        fit(module, None, callbacks.EMAWeightAveraging(decay=0.5), path=path, precision=precision)
    loaded = Regressor.load_from_checkpoint("6.ckpt", net=Net)
    assert_close(loaded.net(X), LowRank.load(Regressor(Net), "6.ckpt").net(X), rtol=0, atol=0.02)


class Halving(TorchCheckpointIO):
    def save_checkpoint(self, checkpoint, path, storage_options=None):
        super().save_checkpoint(each_once(checkpoint, lambda t: t.half() if t.is_floating_point() else t), path)


@pytest.mark.parametrize("plugin", [Halving, AsyncCheckpointIO])
def test_the_files_of_a_plugin(plugin):
    module = fit(Regressor(Net, adam), plugins=[plugin()])
    assert_near(flat(Regressor.load_from_checkpoint("6.ckpt", net=Net)), flat(module))
    fit(Regressor(Net, adam), path="4.ckpt")


class WithNetwork(Regressor):
    def __init__(self, parts):
        super().__init__(lambda: parts.net, adam)
        self.save_hyperparameters(logger=False)


def test_a_network_among_the_hyperparameters_is_dense():
    module = fit(WithNetwork(SimpleNamespace(net=MixedNet())))
    module.trainer.save_checkpoint("after.ckpt")
    for path in ("6.ckpt", "after.ckpt"):
        loaded = WithNetwork.load_from_checkpoint(path, weights_only=False)
        assert_close(loaded.net(X), module.net(X))
        assert b"lightning_dopt" not in pickle.dumps(loaded.net)
        assert_close(LowRank.load(WithNetwork, path, weights_only=False).net(X), module.net(X))


class Renaming(Regressor):
    def on_save_checkpoint(self, checkpoint):
        checkpoint["state_dict"] = self.net.state_dict()


def test_weights_that_a_hook_has_renamed_are_dense():
    module = fit(Renaming(MixedNet, adam))
    assert_close(torch.load("6.ckpt")["state_dict"], module.net.state_dict())


@pytest.mark.parametrize("name", ["Llama", "GPT-2", "Mixtral"])
def test_a_folder_that_transformers_saves_during_the_fit_is_ordinary(name):
    pytest.importorskip("transformers")
    module = Task(name)
    module.on_save_checkpoint = lambda _: module.model.save_pretrained("folder")
    fit(module)
    assert_close(type(module.model).from_pretrained("folder").state_dict(), module.model.state_dict())


def edit(path):
    checkpoint = torch.load(path)
    checkpoint["state_dict"][WEIGHT] += 0.01 * torch.randn(24, 16)
    torch.save(checkpoint, path)
    return checkpoint["state_dict"]


def test_edited_weights_count():
    module = fit(Regressor(Net, adam))
    edited = edit("4.ckpt")
    assert_close(LowRank.load(Regressor(Net), "4.ckpt").state_dict(), edited)
    module.trainer.validate(module, regression(), ckpt_path="4.ckpt", verbose=False)
    assert_close(module.state_dict(), edited)
    export_checkpoint("4.ckpt", "out")
    assert_close(pytest.importorskip("safetensors.torch").load_file("out/model.safetensors"), edited)
    assert not Path("out/low_rank.json").exists()


@pytest.mark.parametrize("strategy", ["ddp", "slow_link"])
def test_an_edited_file_does_not_resume(strategy):
    def job(rank):
        module = fit(Regressor(Net, adam), strategy=strategy, devices=2)
        if rank == 0:
            edit("4.ckpt")
        module.trainer.strategy.barrier()
        with pytest.raises(ValueError, match=r"were edited.*fit without ckpt_path"):
            fit(Regressor(Net, adam), strategy=strategy, devices=2, path="4.ckpt")

    on_ranks(job)


@pytest.mark.parametrize("method", ["diagonal", "factored", "sltrain", "lora", "grass"])
def test_a_library_goes_back_to_a_file_during_the_fit(method):
    if method == "lora":
        pytest.importorskip("peft")
    back = LambdaCallback(on_train_end=lambda _, module: module.load_state_dict(torch.load("3.ckpt")["state_dict"]))
    module = fit(Regressor(MixedNet, adam), LowRank(3, method, merge=True), back)
    assert_near(module.state_dict(), torch.load("3.ckpt")["state_dict"])
