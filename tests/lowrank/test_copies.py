"""A low-rank model is the same model in every file, in a second fit, in its teacher, and in TorchScript."""

import copy
import pickle
import warnings
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
from lightning.pytorch import callbacks
from lightning.pytorch.callbacks import LambdaCallback
from lightning.pytorch.plugins import AsyncCheckpointIO, TorchCheckpointIO
from torch import nn
from torch.testing import assert_close

import lightning_dopt as dopt
from lightning_dopt import lowrank
from lightning_dopt.callbacks import LowRank
from lightning_dopt.checkpoints.tensors import each_once
from lightning_dopt.export import export_checkpoint
from lightning_dopt.lowrank import recovery
from lightning_dopt.lowrank.convert import conversions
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
    given = [saver, callback or LowRank(3, "diagonal", init="random", convert_copies=True), *others]
    made = trainer(named(strategy), devices, callbacks=given, max_steps=6, **options)
    made.fit(module, regression(8 * devices), ckpt_path=path)
    return module


def at_the_start(module, callback=None):
    """Return the dense form of the module with which a fit begins."""
    seen = []
    fit(module, callback, LambdaCallback(on_train_start=lambda *_: seen.append(copy.deepcopy(module))))
    return lowrank.merge(seen[0])


# ---------------------------------------------------------------------- files


@pytest.mark.parametrize("strategy", ["ddp", "gossip", "diloco", "slow_link", "pipeline"])
def test_each_file_is_dense_and_resumes_exactly(strategy):
    def job(rank):
        ends = []
        for merge in (False, True):
            for path in (None, "4.ckpt"):
                module = Regressor(Net, adam)
                fit(module, LowRank(3, "diagonal", merge=merge, init="random"), strategy=strategy, devices=2, path=path)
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
    assert_near(at_the_start(Task.load_from_checkpoint("6.ckpt", name=name)).state_dict(), module.state_dict())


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
    with pytest.warns(UserWarning, match="has changed; its factors miss it by"):
        start = at_the_start(Regressor.load_from_checkpoint("4.ckpt", net=Net))
    assert_close(start.state_dict(), edited, rtol=0, atol=0.04)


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
    module = fit(Regressor(MixedNet, adam), LowRank(3, method, merge=True, init="random"), back)
    assert_near(module.state_dict(), torch.load("3.ckpt")["state_dict"])


# ---------------------------------------------------------------------- a second fit


@pytest.mark.parametrize("init", ["random", "svd"])
@pytest.mark.parametrize("method", ["diagonal", "factored", "sltrain"])
def test_a_second_fit_begins_with_the_loaded_weights(method, init):
    module = fit(Regressor(MixedNet, adam), LowRank(3, method, merge=True, init="random"))
    state = torch.load("4.ckpt")["state_dict"]
    for again in (module, Regressor(MixedNet, seed=5)):
        again.load_state_dict(state)
        with warnings.catch_warnings(), mock.patch("lightning_dopt.callbacks.low_rank.rank_zero_info") as info:
            warnings.filterwarnings("error", "LowRank")
            assert_near(at_the_start(again, LowRank(3, method, merge=True, init=init)).state_dict(), state)
        assert "keep their weights" in info.call_args.args[0]


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("shape", [(64, 64), (172, 64), (256, 300)])
def test_factors_are_found_beside_values_of_their_own_size(shape, dtype):
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(*shape, bias=False) for _ in range(3)))
    (conversion,) = conversions(lowrank.convert(model, "diagonal", targets=["1"], rank=0.25, init="random"))
    layer = model[1]
    layer.approximate(torch.randn(shape).T)
    weight = layer.weight.detach()
    layer.reset_parameters()
    recovery.assign(layer, recovery.recover(weight.to(dtype), conversion, "1"))
    error = (layer(torch.eye(shape[0])).T - weight).norm() / weight.norm()
    assert error < max(1e-4, torch.finfo(dtype).eps)
    for initialize in (nn.init.normal_, nn.init.orthogonal_, nn.init.eye_, nn.init.zeros_, nn.init.ones_):
        assert recovery.recover(initialize(weight), conversion, "1") is None


def test_a_second_fit_in_16_bits_on_ranks():
    def job(rank):
        options = {"strategy": "slow_link", "devices": 2, "precision": "bf16-true"}
        state = fit(Regressor(Net, adam), **options).state_dict()
        again = Regressor(Net, partial(torch.optim.SGD, lr=0.0))
        if rank == 0:
            again.load_state_dict(state)
        assert_close(fit(again, **options).state_dict(), state, rtol=0, atol=0.02)

    on_ranks(job)


def pretrained():
    net = Net()
    for weight in net.blocks.parameters():
        weight.data += 0.1
    return net


def test_a_model_that_was_trained_densely_starts_from_scratch_on_request():
    start = at_the_start(Regressor(pretrained, adam), LowRank(3, "diagonal", init="random"))
    assert torch.equal(start.get_parameter(WEIGHT), at_the_start(Regressor(Net)).get_parameter(WEIGHT))


# ---------------------------------------------------------------------- teachers


class WithTeacher(Regressor):
    def __init__(self, net=Net, share=1.0, is_frozen=True):
        super().__init__(net, adam)
        self.teacher = copy.deepcopy(self.net).requires_grad_(not is_frozen)
        self.share = share

    @torch.no_grad()
    def on_train_batch_end(self, *_):
        if self.share:
            for follower, leader in zip(self.teacher.parameters(), self.net.parameters(), strict=True):
                follower.lerp_(leader, self.share)


def square():
    """Without the rule for copies, only the first network would keep its first layer, and only the last one its head."""
    return nn.Sequential(nn.ZeroPad1d(6), *(nn.Linear(16, 16) for _ in range(3)), nn.AvgPool1d(16))


@pytest.mark.parametrize("is_frozen", [True, False])
@pytest.mark.parametrize(("method", "net"), [("diagonal", MixedNet), ("diagonal", square), ("crnet", Net)])
def test_a_teacher_follows_and_resumes(method, net, is_frozen):
    for path in (None, "4.ckpt"):
        callback = LowRank(3, method) if path else LowRank(3, method, init="random", convert_copies=True)
        module = fit(WithTeacher(net, is_frozen=is_frozen), callback, path=path)
        assert_close(module.teacher(X), module.net(X))
        assert {each.requires_grad for each in module.teacher.parameters()} == {not is_frozen}


def test_a_teacher_on_ranks():
    def job(rank):
        module = fit(WithTeacher(), strategy="compressed_ddp", devices=2)
        assert_close(module.teacher(X), module.net(X))

    on_ranks(job)


def test_a_teacher_that_lags_behind_continues_in_a_second_fit():
    fit(WithTeacher(share=0.5))
    module = WithTeacher.load_from_checkpoint("6.ckpt", share=0.5)
    state = copy.deepcopy(module.state_dict())

    def average(*_):
        assert_near(lowrank.merge(copy.deepcopy(module)).state_dict(), state)
        module.on_train_batch_end()
        mean = (state[WEIGHT] + state[WEIGHT.replace("net", "teacher")]) / 2
        assert_close(module.teacher.blocks[0].mlp[0].weight, mean, rtol=0, atol=5e-3)

    fit(module, None, LambdaCallback(on_train_start=average))


@pytest.mark.parametrize(("net", "init"), [(pretrained, "random"), (Net, "svd")])
def test_a_pretrained_reference_stays_as_it_is(net, init):
    module = WithTeacher(net, share=0)
    before = flat(module.teacher)
    with pytest.warns(UserWarning, match="dense copy"):
        fit(module, LowRank(3, "diagonal", init=init, convert_copies=False if init == "random" else None))
    assert torch.equal(flat(module.teacher), before)


def test_a_copy_is_not_discarded_on_a_guess():
    module = WithTeacher(share=0)
    before = flat(module)
    with pytest.raises(ValueError, match=r"teacher.blocks is a copy of net.blocks; pass convert_copies=True"):
        fit(module, LowRank(3, "diagonal", init="random"))
    assert torch.equal(flat(module), before)


class WithUnsavedTeacher(WithTeacher):
    strict_loading = False

    def on_save_checkpoint(self, checkpoint):
        checkpoint["state_dict"] = {k: v for k, v in checkpoint["state_dict"].items() if "teacher" not in k}


def test_a_reference_that_a_checkpoint_lacks_is_not_discarded_on_a_guess():
    earlier = fit(WithUnsavedTeacher(share=0), LowRank(3, "factored", init="random", convert_copies=False))
    with pytest.raises(ValueError, match="convert_copies=False"):
        fit(WithUnsavedTeacher(share=0), LowRank(3, "factored"), path="4.ckpt")
    module = fit(WithUnsavedTeacher(share=0), LowRank(3, "factored", convert_copies=False), path="4.ckpt")
    assert torch.equal(flat(module.teacher), flat(earlier.teacher))


def test_a_file_with_a_dense_copy_resumes_with_that():
    """Releases before 0.7.0 have left each frozen copy dense."""
    earlier = fit(WithTeacher(share=0), LowRank(3, "diagonal", init="random", convert_copies=False))
    module = fit(WithTeacher(share=0), LowRank(3, "diagonal"), path="4.ckpt")
    assert torch.equal(flat(module.teacher), flat(earlier.teacher))
    assert not any(each.requires_grad for each in module.teacher.parameters())


# ---------------------------------------------------------------------- TorchScript

SCRIPTED = {
    "linear": lambda: nn.Sequential(*(nn.Linear(256, 256, bias=bool(k % 2)) for k in range(4))),
    "convolution": lambda: nn.Sequential(*(nn.Conv1d(16, 16, 3) for _ in range(3))),
    "attention": lambda: nn.TransformerEncoder(nn.TransformerEncoderLayer(256, 2, 32, batch_first=True), 2),
}


@pytest.mark.parametrize("method", ["diagonal", "factored", "sltrain"])
@pytest.mark.parametrize("name", SCRIPTED)
def test_torchscript_takes_a_converted_model(name, method):
    model = lowrank.convert(SCRIPTED[name](), method, rank=3, init="random").eval()
    names = list(model.state_dict())
    x = torch.randn(2, 16, 256)
    for exported in (torch.jit.script(model), torch.jit.trace(model, x, check_trace=False)):
        exported.save("model.pt")
        assert_near(torch.jit.load("model.pt")(x), model(x))
    assert list(model.state_dict()) == names
