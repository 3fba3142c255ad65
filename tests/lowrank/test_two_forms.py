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
        InHook("diagonal", "mixed", "module", "by name", "load_from_checkpoint"),
        InHook("diagonal", "plain", "module", "by name", "resume", strategy="slow_link"),
        InHook("diagonal", "plain", "module", "table", "load_from_checkpoint"),
        InHook("diagonal", "plain", "module", "trained only", "load_from_checkpoint", strategy="pipeline"),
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


class Average(Callback):
    """Has no hook of checkpoints itself."""

    on_train_batch_end = Shadow.on_train_batch_end


class Editing(Regressor):
    def __init__(self, edit, net=Net):
        super().__init__(net, adam)
        self.edit = edit

    def on_save_checkpoint(self, checkpoint):
        checkpoint["state_dict"] = self.edit(checkpoint["state_dict"], self)


def dense_outputs(net=Net):
    return outputs(Regressor.load_from_checkpoint("saved.ckpt", net=net).net)


def test_a_hook_sees_the_model_that_the_optimizer_trains():
    average = Average()

    def averaged(state, module):
        (group,) = module.trainer.optimizers[0].param_groups
        assert list(map(id, group["params"])) == list(map(id, module.parameters()))
        return state | {name: weight for name, weight in average.shadow.items() if name in state}

    made = fit(PLAIN, Editing(averaged), average, save_at_end())
    assert_close(dense_outputs(), average.right)
    made.save_checkpoint("saved.ckpt")
    assert_close(dense_outputs(), average.right)


def without_biases():
    blocks = (nn.Sequential(nn.Linear(16, 16, bias=False), nn.Tanh()) for _ in range(3))
    return nn.Sequential(nn.Linear(4, 16), nn.Sequential(*blocks), nn.Linear(16, 1))


def by_name(state, _=None):
    return {name: value for name, value in state.items() if name.endswith(("weight", "bias"))}


@pytest.mark.parametrize(
    "edit", [by_name, lambda state, _: {name: value for name, value in state.items() if not name.endswith("1.0.a")}]
)
def test_a_filter_cannot_drop_the_factors_of_a_network_that_it_keeps(edit):
    module = Editing(edit, without_biases)
    fit(PLAIN, module, save_at_end())
    assert_close(dense_outputs(without_biases), outputs(module.net))


def test_a_filter_keeps_the_factors_without_a_merge():
    module = Editing(by_name)
    trainer("auto", 1, max_steps=4, callbacks=[LowRank(3, init="random"), save_at_end()]).fit(module, regression(8))
    assert_close(outputs(LowRank.load(Regressor(Net), "saved.ckpt").net), outputs(module.net))


def test_a_network_that_a_hook_drops_stays_out():
    module = Editing(lambda state, _: {name: value for name, value in state.items() if name.startswith("net.")})
    module.other = Net()
    with warnings.catch_warnings():
        warnings.filterwarnings("error", "LowRank")
        fit(PLAIN, module, save_at_end())
    assert_close(dense_outputs(), outputs(module.net))


def test_renamed_copies_are_merged():
    module = Editing(lambda state, _: {f"model{name[3:]}": value.double() for name, value in state.items()})
    fit(PLAIN, module, save_at_end())
    right = {f"model.{name}": value.double() for name, value in module.net.state_dict().items()}
    assert_close(torch.load("saved.ckpt")["state_dict"], right)


@pytest.mark.parametrize("during_fit", [True, False])
def test_a_mixture_of_two_models_is_refused_after_a_save(during_fit):
    module = Editing(lambda state, _: {name: 0.5 * value for name, value in by_name(state).items()})
    with pytest.raises(ValueError, match="changes some weights and drops factors"):
        fit(PLAIN, module, *[save_at_end()] * during_fit).save_checkpoint("saved.ckpt")
    assert_close(dense_outputs(), outputs(module.net))


@pytest.mark.parametrize("keeps_factors", [False, True])
def test_dense_weights_that_a_hook_writes_are_saved_and_the_fit_resumes_from_the_factors(keeps_factors):
    other = Regressor(Net, seed=7)
    written = {name: value for name, value in other.state_dict().items() if name.endswith(("0.weight", "2.weight"))}

    def edit(state, _):
        return (state if keeps_factors else by_name(state)) | written

    module, again = Editing(edit), Editing(edit)
    fit(PLAIN, module, at_step(2, lambda made, _: made.save_checkpoint("saved.ckpt")))
    loaded = Regressor.load_from_checkpoint("saved.ckpt", net=Net).state_dict()
    assert_close({name: loaded[name] for name in written}, written)
    fit(PLAIN, again, path="saved.ckpt")
    assert torch.equal(flat(again), flat(module))


class Apart(Regressor):
    def on_save_checkpoint(self, checkpoint):
        torch.save(checkpoint.pop("state_dict"), "network.pt")

    def on_load_checkpoint(self, checkpoint):
        checkpoint["state_dict"] = torch.load("network.pt")


def test_a_checkpoint_without_a_state_dict_loads_and_resumes():
    module, validated, resumed = (Apart(Net, adam, seed=seed) for seed in (1, 2, 3))
    right = []
    fit(
        PLAIN,
        module,
        at_step(2, lambda made, _: (made.save_checkpoint("saved.ckpt"), right.append(outputs(module.net)))),
    )
    checker = trainer("auto", 1, callbacks=[LowRank(3, "diagonal", init="random")])
    checker.validate(validated, regression(), ckpt_path="saved.ckpt", verbose=False)
    assert_close(outputs(validated.net), right[0])
    assert_close(outputs(LowRank.load(Apart(Net), "saved.ckpt").net), right[0])
    fit(PLAIN, resumed, path="saved.ckpt")
    assert torch.equal(flat(resumed), flat(module))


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


@pytest.mark.parametrize("hidden", [24, 20])
@pytest.mark.parametrize("method", ["diagonal", "crnet", "cola"])
def test_a_dense_matrix_without_factors_is_refused(method, hidden):
    model = lowrank.convert(Net(), method, rank=3, init="random")
    with pytest.raises(ValueError, match=r"mlp\.0\.weight cannot be loaded"):
        model.load_state_dict(Net((hidden,) * 4).state_dict(), strict=False)


def test_a_rounded_support_of_another_model_is_refused():
    source, model = (lowrank.convert(Net(), "diagonal", rank=3, init="random") for _ in range(2))
    with pytest.raises(ValueError, match=r"bfloat16 has rounded .*support"):
        model.load_state_dict({name: value.bfloat16() for name, value in source.state_dict().items()})


@pytest.mark.parametrize("method", ["diagonal", "crnet"])
def test_a_resume_without_the_callback_names_it(method):
    made = trainer("auto", 1, max_steps=2, callbacks=[LowRank(3, method, init="random")])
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
        lowrank.convert(Net().requires_grad_(False), "diagonal", rank=3, init="random")


def test_a_model_that_a_prompt_of_peft_has_frozen_gets_the_advice_about_adapters():
    pytest.importorskip("peft")
    from tests.sweeps import adapters

    with pytest.raises(ValueError, match="is frozen; do without the adapters"):
        lowrank.convert(adapters.cases()["PROMPT_TUNING"].model(), "diagonal", rank=3, init="random")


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
    conversion = conversions(lowrank.convert(Net(), "diagonal", rank=3, init="random"))[0] | {
        "layers": {"layer": min(shape) // 4}
    }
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
