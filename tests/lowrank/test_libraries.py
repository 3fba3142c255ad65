"""A converted model within a library, which has its own optimizer and its own way to save and load."""

import copy
import os
import pickle
from pathlib import Path
from unittest import mock

import pytest
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import nn
from torch.testing import assert_close

from lightning_dopt import lowrank
from lightning_dopt.callbacks import LowRank
from lightning_dopt.export import export_checkpoint
from tests.lowrank.models import Mixed, Net, named
from tests.support.trainer_tools import Regressor, adam, flat, on_ranks, regression, trainer
from tests.support.versions import SHARDS

pytestmark = pytest.mark.slow
X = torch.arange(12.0).sin().view(3, 4)


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def fit(module, *callbacks, strategy="auto", devices=1, path=None, steps=4):
    torch.manual_seed(0)
    made = trainer(named(strategy), devices, callbacks=list(callbacks), max_steps=steps)
    made.fit(module, regression(8 * devices), ckpt_path=path)
    return made


def in_a_new_network(module):
    torch.save(module.net.state_dict(), "network.pt")
    new = Net()
    new.load_state_dict(torch.load("network.pt"))
    return new


# ---------------------------------------------------------------------- dense layers after the fit


@pytest.mark.parametrize("method", ["diagonal", "factored", "sltrain", "lora", "grass"])
def test_a_merged_model_loads_without_us_and_trains_on(method):
    if method == "lora":
        pytest.importorskip("peft")
    kept, merged = Regressor(Net, adam), Regressor(Net, adam)
    for steps in (4, 2):
        fit(kept, LowRank(3, method, merge=False, init="random"), steps=steps)
        fit(merged, LowRank(3, method, merge=True, init="random"), steps=steps)
        assert_close(in_a_new_network(merged)(X), kept.net(X))
    trainer("auto", 1, callbacks=[LowRank(3, method, merge=True, init="random")]).validate(
        merged, regression(), verbose=False
    )
    assert_close(in_a_new_network(merged)(X), kept.net(X))


@pytest.mark.parametrize(("method", "is_dense"), [("diagonal", True), ("factored", False), ("crnet", False)])
def test_only_the_new_method_merges_by_default(method, is_dense):
    module = Regressor(Net)
    fit(module, LowRank(3, method, init="random"))
    assert (list(module.net.state_dict()) == list(Net().state_dict())) == is_dense
    assert (b"lightning_dopt" not in pickle.dumps(module.net)) == is_dense


def test_layers_that_equal_no_matrix_are_refused():
    with pytest.raises(ValueError, match=r"merge=True.*method='diagonal'"):
        LowRank(3, merge=True, init="random")


@pytest.mark.parametrize("strategy", ["ddp", "gossip", "compressed_ddp", "diloco", "slow_link", "pipeline"])
def test_a_checkpoint_after_the_fit_is_dense_and_resumes(strategy):
    def job(rank):
        ends = []
        for merge in (False, True):
            module = Regressor(Net, adam)
            fit(
                module, LowRank(3, "diagonal", merge=merge, init="random"), strategy=strategy, devices=2
            ).save_checkpoint("last.ckpt")
            if merge:
                assert_close(Regressor.load_from_checkpoint("last.ckpt", net=Net).net(X), module.net(X))
            assert_close(LowRank.load(Regressor(Net), "last.ckpt").net(X), module.net(X))
            again = Regressor(Net, adam, seed=5)
            fit(
                again,
                LowRank(3, "diagonal", merge=merge, init="random"),
                strategy=strategy,
                devices=2,
                path="last.ckpt",
                steps=8,
            )
            ends.append(again.net(X))
        assert_close(*ends)

    on_ranks(job, timeout=180)


def test_checkpoints_of_the_fit_load_afterwards_and_all_export():
    module = Regressor(Net, adam)
    made = fit(
        module,
        LowRank(3, "diagonal", init="random"),
        ModelCheckpoint(".", "{step}", every_n_train_steps=2, save_top_k=-1),
    )
    last = module.net(X)
    made.save_checkpoint("after.ckpt")
    export_checkpoint("after.ckpt", "out")
    assert_close(lowrank.load("out", Regressor(Net)).net(X), last)
    made.validate(module, regression(), ckpt_path="step=2.ckpt", verbose=False)
    assert_close(in_a_new_network(module)(X), LowRank.load(Regressor(Net), "step=2.ckpt").net(X))
    assert not torch.allclose(module.net(X), last)


@pytest.mark.parametrize(
    ("strategy", "method"), [("ddp", "diagonal"), ("slow_link", "diagonal"), ("ddp", "grass"), ("ddp", "lora")]
)
def test_a_library_loads_the_best_checkpoint_after_the_fit_and_it_still_resumes(strategy, method):
    if method == "lora":
        pytest.importorskip("peft")

    def job(rank):
        best, ends = [], []
        for merge in (False, True):
            module = Regressor(Net, adam)
            saver = ModelCheckpoint(str(merge), every_n_train_steps=3, save_last="link")
            made = fit(module, LowRank(3, method, merge=merge, init="random"), saver, strategy=strategy, devices=2)
            path = saver.best_model_path
            best.append(LowRank.load(Regressor(Net), path).net(X))
            again = Regressor(Net, adam, seed=5)
            fit(again, LowRank(3, method, merge=merge, init="random"), strategy=strategy, devices=2, path=path, steps=8)
            ends.append(again.net(X))
        assert_close(*best)
        assert_close(*ends)
        assert not torch.allclose(module.net(X), best[0])
        module.load_state_dict(torch.load(path)["state_dict"])
        assert_close(module.net(X), best[0])
        loaded = Regressor.load_from_checkpoint(saver.last_model_path, net=Net)
        made.validate(loaded, regression(), verbose=False)
        assert_close(loaded.net(X), best[0])

    on_ranks(job, timeout=180)


def test_a_list_of_bare_layers_keeps_only_its_first_and_last():
    widths = [(28, 256), (256, 128), (128, 32), (32, 1)]
    model = nn.ModuleDict({"layers": nn.ModuleList(nn.Linear(*each) for each in widths)})
    lowrank.convert(model, method="diagonal", rank=0.25, init="random")
    assert [type(layer) is nn.Linear for layer in model.layers] == [True, False, False, True]


def test_factors_do_not_override_matrices_that_were_changed():
    module = Regressor(Net, adam)
    made = fit(module, LowRank(3, "diagonal", init="random"))
    module.net.load_state_dict(Net().state_dict())
    right = module.net(X)
    made.save_checkpoint("last.ckpt")
    export_checkpoint("last.ckpt", "out")
    assert not Path("out/low_rank.json").exists()
    assert_close(Regressor.load_from_checkpoint("last.ckpt", net=Net).net(X), right)
    made.validate(module, regression(), verbose=False)
    assert_close(module.net(X), right)


@pytest.mark.parametrize("strategy", ["ddp_notebook", "ddp_spawn"])
def test_the_process_that_started_a_fit_merges(strategy):
    module = Regressor(Net, adam)
    fit(
        module,
        LowRank(3, "diagonal", init="random"),
        ModelCheckpoint(".", "last", every_n_train_steps=4),
        strategy=strategy,
        devices=2,
    )
    assert_close(in_a_new_network(module)(X), LowRank.load(Regressor(Net), "last.ckpt").net(X))
    pickle.dumps(module)


@SHARDS
def test_shards_stay_factors():
    def job(rank):
        module = Regressor(Net, adam)
        fit(module, LowRank(3, "diagonal", init="random"), strategy="sharded", devices=2)
        assert hasattr(module.net.blocks[0].mlp[0], "a")
        with pytest.raises(ValueError, match=r"merge=True.*dopt export"):
            fit(Regressor(Net), LowRank(3, "diagonal", merge=True, init="random"), strategy="sharded", devices=2)

    on_ranks(job)


# ---------------------------------------------------------------------- loading


class Settings:
    rate = 0.1


class WithObject(Regressor):
    def __init__(self, settings):
        super().__init__(Net)
        self.save_hyperparameters()


def test_load_takes_weights_only():
    module = WithObject(Settings())
    fit(module, LowRank(3, init="random")).save_checkpoint("last.ckpt")
    with pytest.raises(pickle.UnpicklingError):
        LowRank.load(WithObject, "last.ckpt")
    assert torch.equal(flat(LowRank.load(WithObject, "last.ckpt", weights_only=False)), flat(module))


def test_the_error_names_the_ways_and_its_earlier_words_load():
    module = Regressor(Net)
    fit(module, LowRank(3, init="random")).save_checkpoint("last.ckpt")
    with pytest.raises(RuntimeError, match=r"LowRank\.load.*--trainer\.callbacks\+=.*merge=True"):
        Regressor.load_from_checkpoint("last.ckpt", net=Net)
    earlier = "NOTE: these layers have low rank; load them with lightning_dopt.callbacks.LowRank.load(YourModule, path)"
    module.load_state_dict(module.state_dict() | {f"net.blocks.{earlier}": torch.zeros(0)})


@pytest.mark.parametrize(("arguments", "is_advised"), [((), True), (("crnet",), True), (("diagonal",), False)])
def test_the_line_names_the_better_method_beside_cr_net(arguments, is_advised):
    with mock.patch("lightning_dopt.callbacks.low_rank.rank_zero_info") as info:
        fit(Regressor(Net), LowRank(3, *arguments, init="random"))
    assert ("method='diagonal'" in info.call_args.args[0]) == is_advised


# ---------------------------------------------------------------------- an optimizer that exists already


def optimizer_of(module):
    groups = [{"params": module.net.blocks.parameters(), "lr": 0.01}, {"params": module.net.head.parameters()}]
    optimizer = adam(groups)
    schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
    return {"optimizer": optimizer, "lr_scheduler": schedule}


@pytest.mark.parametrize("method", ["crnet", "diagonal", "lora", "grass"])
def test_a_ready_optimizer_equals_one_that_is_made_in_the_hook(method):
    if method == "lora":
        pytest.importorskip("peft")
    late = Regressor(lambda: Net(block=Mixed))
    ready = copy.deepcopy(late)
    made = optimizer_of(ready)
    late.configure_optimizers = lambda: optimizer_of(late)
    ready.configure_optimizers = lambda: made
    for module in (late, ready):
        fit(module, LowRank(3, method, init="random"))
    assert torch.equal(flat(ready), flat(late))
    fit(ready, LowRank(3, method, init="random"))


@pytest.mark.parametrize("strategy", ["ddp", "gossip", "slow_link"])
def test_a_ready_optimizer_on_ranks(strategy):
    def job(rank):
        late, ready = Regressor(Net, adam), Regressor(Net)
        optimizer = adam(ready.parameters())
        ready.configure_optimizers = lambda: optimizer
        for module in (late, ready):
            fit(module, LowRank(3, "factored", init="random"), strategy=strategy, devices=2)
        assert_close(flat(ready), flat(late))

    on_ranks(job)


class LeavesAFolder:
    def __reduce__(self):
        return os.makedirs, ("unpickled", 0o777, True)


def test_a_merge_unpickles_nothing():
    module = Regressor(Net, adam)
    module.on_save_checkpoint = lambda checkpoint: checkpoint.update(custom=LeavesAFolder())
    fit(module, LowRank(3, "diagonal", init="random"), ModelCheckpoint("run", "best", every_n_train_steps=2))
    assert os.path.exists("run/best.ckpt")
    assert not os.path.exists("unpickled")
