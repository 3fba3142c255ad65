"""Either form of a state loads into either module, whatever code does with it. ``DRAWS=200`` tries so many drawn habits."""

import copy
import pickle
import warnings
from unittest import mock

import pytest
import torch
from lightning.pytorch import Callback, callbacks
from torch import nn
from torch.testing import assert_close

import lightning_dopt as dopt
from lightning_dopt import lowrank
from lightning_dopt.callbacks import LowRank
from lightning_dopt.lowrank import recovery
from lightning_dopt.lowrank.convert import conversions
from tests.lowrank.habits import NETS, Hooked, InHook, InMemory, at_step, draw, fit, outputs, trained_only
from tests.lowrank.models import Net
from tests.support.full import drawn_seeds
from tests.support.trainer_tools import Regressor, adam, flat, regression, trainer

pytestmark = pytest.mark.slow
PLAIN = InMemory("diagonal", "plain", "module", "copy", "after the fit")


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.smoke
@pytest.mark.parametrize("seed", drawn_seeds(8))
def test_a_drawn_habit(seed):
    habit = draw(seed)
    if habit.method == "lora":
        pytest.importorskip("peft")
    habit.check()


@pytest.mark.parametrize(
    "habit",
    [
        PLAIN,
        InMemory("diagonal", "mixed", "network", "copy", "target network"),
        InMemory("diagonal", "plain", "module", "mean", "in the fit"),
        InHook("diagonal", "mixed", "module", "trained only", "load_from_checkpoint"),
        InHook("diagonal", "plain", "module", "trained only", "resume", strategy="gossip"),
        InHook("diagonal", "plain", "callback", "table", "resume", strategy="slow_link"),
        InHook("diagonal", "plain", "module", "table", "resume", strategy="pipeline"),
    ],
    ids=str,
)
def test_a_common_habit(habit):
    habit.check()


# ---------------------------------------------------------------------- hooks that work on factors


def save_at_end():
    return at_step(4, lambda made, _: made.save_checkpoint("saved.ckpt"))


class Shadow:
    """A moving average by the names of the parameters, which stands still after the second step."""

    def on_train_batch_end(self, *arguments):
        module = self if isinstance(self, nn.Module) else arguments[1]
        if module.global_step == 2:
            self.shadow = {name: weight.detach().clone() for name, weight in module.named_parameters()}
            self.right = outputs(module.net)

    def on_save_checkpoint(self, *arguments):
        module = self if isinstance(self, nn.Module) else arguments[1]
        arguments[-1]["state_dict"] = {name: self.shadow[name] for name, _ in module.named_parameters()}


class ShadowModule(Shadow, Regressor):
    pass


class ShadowCallback(Shadow, Callback):
    pass


class Thrifty(Regressor):
    def on_save_checkpoint(self, checkpoint):
        checkpoint["state_dict"] = trained_only(checkpoint["state_dict"], self)


@pytest.mark.parametrize("in_module", [True, False])
def test_a_moving_average_of_factors_replaces_the_weights(in_module):
    owner = ShadowModule(Net, adam) if in_module else ShadowCallback()
    fit(PLAIN, *([owner] if in_module else [Thrifty(Net, adam), owner]), save_at_end())
    assert_close(outputs(Regressor.load_from_checkpoint("saved.ckpt", net=Net).net), owner.right)


def test_a_layer_that_cannot_be_merged_is_named():
    class Filtering(ShadowModule):
        def on_save_checkpoint(self, checkpoint):
            del checkpoint["state_dict"]["net.blocks.1.mlp.0.a"]

    with pytest.raises(UserWarning, match=r"no dense net\.blocks\.1\.mlp\.0$"):
        fit(PLAIN, Filtering(Net, adam), save_at_end())


def test_a_hook_keeps_what_it_changes_and_copies_a_dense_network():
    class Counting(Regressor):
        saves = 0

        def on_save_checkpoint(self, checkpoint):
            self.saves += 1
            checkpoint["network"] = lowrank.merge(copy.deepcopy(self.net))

    module, control = Counting(Net, adam), Regressor(Net, adam)
    fit(PLAIN, module, at_step(2, lambda made, _: made.save_checkpoint("first.ckpt")), save_at_end())
    fit(PLAIN, control)
    assert module.saves == 2
    assert torch.equal(flat(module), flat(control))
    assert_close(outputs(torch.load("saved.ckpt", weights_only=False)["network"]), outputs(control.net))


def test_averaged_weights_pass_a_filter_and_resume_without_a_warning_of_memory():
    if not hasattr(callbacks, "EMAWeightAveraging"):
        pytest.skip("needs Lightning 2.6")
    ends = []
    for path in (None, "first.ckpt"):
        module = Thrifty(Net, adam)
        first = at_step(2, lambda made, _: made.save_checkpoint("first.ckpt"))
        with warnings.catch_warnings():
            warnings.filterwarnings("error", ".*out of memory")
            fit(PLAIN, module, callbacks.EMAWeightAveraging(decay=0.5), first, save_at_end(), path=path)
        assert_close(flat(Regressor.load_from_checkpoint("saved.ckpt", net=Net)), flat(module))
        ends.append(flat(module))
    assert torch.equal(*ends)


def test_a_module_that_restores_itself_resumes_from_renamed_weights():
    class Restoring(Hooked):
        def on_load_checkpoint(self, checkpoint):
            LowRank.restore(self, checkpoint)
            super().on_load_checkpoint(checkpoint)

    habit = InHook("diagonal", "plain", "module", "table", "resume")
    module, again = Restoring(habit), Restoring(habit, seed=6)
    fit(habit, module, at_step(2, lambda made, _: made.save_checkpoint("saved.ckpt")))
    trainer("auto", 1, max_steps=4).fit(again, regression(8), ckpt_path="saved.ckpt")
    assert_close(outputs(again.net), outputs(module.net))


# ---------------------------------------------------------------------- what cannot load says why


def test_a_dense_matrix_without_factors_is_named():
    model = lowrank.convert(Net(), "diagonal", rank=3)
    with pytest.warns(UserWarning, match=r"blocks\.0\.mlp\.0\.weight is not loaded"):
        model.load_state_dict(Net().state_dict(), strict=False)


def test_a_rounded_support_of_another_model_is_refused():
    source, model = (lowrank.convert(Net(), "diagonal", rank=3) for _ in range(2))
    with pytest.raises(ValueError, match=r"bfloat16 has rounded .*support"):
        model.load_state_dict({name: value.bfloat16() for name, value in source.state_dict().items()})


@pytest.mark.parametrize("method", ["diagonal", "crnet"])
def test_a_resume_without_the_callback_names_it(method):
    made = trainer("auto", 1, max_steps=2, callbacks=[LowRank(3, method)])
    made.fit(Regressor(Net, adam), regression())
    made.save_checkpoint("saved.ckpt")
    with pytest.raises(ValueError, match=r"add lightning_dopt\.callbacks\.LowRank.*'rank': 3"):
        trainer("auto", 1, max_steps=4).fit(Regressor(Net, adam), regression(), ckpt_path="saved.ckpt")


@pytest.mark.parametrize(("arguments", "options"), [((0.25, "diagonal"), {}), ((4, "lora"), {}), ((), {"rank": 0.25})])
def test_the_codec_with_the_arguments_of_the_callback_names_that(arguments, options):
    with pytest.raises(ValueError, match=r"codec.*lightning_dopt\.callbacks\.LowRank"):
        dopt.LowRank(*arguments, **options)


def test_a_frozen_model_gets_no_advice_about_adapters_that_it_lacks():
    with pytest.raises(ValueError, match=r"is frozen; call lowrank\.convert first"):
        lowrank.convert(Net().requires_grad_(False), "diagonal", rank=3)


def test_a_model_that_a_prompt_of_peft_has_frozen_gets_the_advice_about_adapters():
    pytest.importorskip("peft")
    from tests.sweeps import adapters

    with pytest.raises(ValueError, match="is frozen; do without the adapters"):
        lowrank.convert(adapters.cases()["PROMPT_TUNING"].model(), "diagonal", rank=3)


def test_a_merged_network_that_was_pickled_loads_weights():
    module = Regressor(NETS["mixed"], adam)
    fit(PLAIN, module)
    pickled = pickle.dumps(module.net)
    assert b"lightning_dopt" not in pickled
    pickle.loads(pickled).load_state_dict(module.net.state_dict())


# ---------------------------------------------------------------------- fresh matrices


@pytest.mark.parametrize("shape", [(128, 128), (688, 256), (256, 688), (2048, 2048)])
def test_a_fresh_matrix_is_not_searched(shape):
    torch.manual_seed(0)
    conversion = conversions(lowrank.convert(Net(), "diagonal", rank=3))[0] | {"layers": {"layer": min(shape) // 4}}
    starts = [nn.init.normal_, nn.init.kaiming_uniform_, nn.init.trunc_normal_]
    with mock.patch.object(recovery, "_fit", side_effect=AssertionError):
        for initialize in starts + [nn.init.orthogonal_] * (max(shape) < 2048):
            assert recovery.recover(initialize(torch.empty(shape)), conversion, "layer") is None


@pytest.mark.parametrize("share_of_support", [0.0, 0.02, 0.1, 0.3, 1.0])
@pytest.mark.parametrize("method", ["diagonal", "sltrain"])
@pytest.mark.parametrize("shape", [(64, 64), (1024, 640)])
def test_no_merged_matrix_is_taken_for_a_fresh_one(shape, method, share_of_support):
    """Orthogonal factors are the hardest case, since the rows of their product overlap least."""
    torch.manual_seed(0)
    layer = lowrank.method(method).layer(nn.Linear(*shape, bias=False), min(shape) // 4, "layer", False)
    with torch.no_grad():
        product = nn.init.orthogonal_(layer.b) @ nn.init.orthogonal_(layer.a)
        sparse = torch.zeros(product.numel()).index_add(0, layer.support, layer.values).view_as(product)
    weight = (1 - share_of_support) ** 0.5 * product / product.norm() + share_of_support**0.5 * sparse / sparse.norm()
    assert not recovery._is_fresh(weight)
