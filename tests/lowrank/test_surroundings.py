"""A converted model among other code: skipped blocks, checkpointing, shards, averages, optimizers, and ways to save it."""

import copy
from functools import partial
from unittest import mock

import pytest
import torch
from lightning.pytorch import callbacks
from lightning.pytorch.strategies import FSDPStrategy
from torch import nn
from torch.utils.checkpoint import checkpoint

from lightning_dopt import lowrank
from lightning_dopt.callbacks import LowRank
from lightning_dopt.lowrank.convert import conversions, convert_as
from lightning_dopt.lowrank.registry import as_data
from tests.lowrank.families import FAMILIES, outputs
from tests.lowrank.models import Block, Net
from tests.support.trainer_tools import Regressor, adam, flat, on_ranks, regression, trainer
from tests.support.versions import SHARDS

X = torch.arange(12.0).sin().view(3, 4)
slow = pytest.mark.slow


def crnet(**options):
    torch.manual_seed(0)
    return lowrank.convert(Net(**options), rank=3, init="random")


def fit(module, *more, strategy="auto", devices=1, path=None, **options):
    made = trainer(strategy, devices, callbacks=list(more), **{"max_steps": 4} | options)
    made.fit(module, regression(64), ckpt_path=path)
    return made


def gradients(model):
    (model(X) * model(2 * X)).sum().backward()
    return [weight.grad for weight in model.parameters()]


def kinds(model):
    return [type(block.mlp[0]).__name__ for block in model.blocks]


# ---------------------------------------------------------------------- which layers


def test_a_new_chain_begins_where_shapes_change():
    assert kinds(crnet(hidden=(24, 24, 20, 20, 18))) == [*2 * ["FirstLinear", "CrossLinear"], "FactoredLinear"]


def test_frozen_layers_stay():
    model = Net()
    model.blocks[:2].requires_grad_(False)
    assert kinds(lowrank.convert(model, rank=3, init="random")) == ["Linear", "Linear", "FirstLinear", "CrossLinear"]


def test_a_model_without_blocks_keeps_its_first_and_last_layer():
    model = nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 8), nn.Linear(8, 8))
    assert [hasattr(layer, "a") for layer in lowrank.convert(model, rank=2, init="random")] == [False, True, False]
    with pytest.raises(ValueError, match="no layer of Sequential can be converted"):
        lowrank.convert(nn.Sequential(nn.Linear(2, 2), nn.ReLU()), rank=2, init="random")


def test_layers_that_are_read_equal_a_matrix_and_so_do_those_that_are_written():
    class Uses(nn.Module):
        def __init__(self, _):
            super().__init__()
            self.called, self.read, self.clamped, self.scaled, self.assigned = (nn.Linear(16, 16) for _ in range(5))

        def forward(self, x):
            self.clamped.weight.data.clamp_(-1, 1)
            self.scaled.weight.data *= 0.5
            self.assigned.weight.data = x
            return self.called(x) @ self.read.weight

    block = crnet(block=Uses).blocks[1].block
    assert [type(layer).__name__ for layer in block.children()] == ["CrossLinear", *4 * ["FactoredLinear"]]
    with pytest.raises(AttributeError, match="use method='factored'"):
        _ = block.called.weight


@pytest.mark.parametrize("method", ["crnet", "factored", "diagonal", "cola", "sltrain", "grass"])
def test_a_start_at_zero_stays_and_a_late_initialization_reaches_all(method):
    model = Net()
    for block in model.blocks:
        for weight in block.mlp[2].parameters():
            nn.init.zeros_(weight)
    right = model(X)
    assert torch.equal(lowrank.convert(model, method, rank=3, init="random")(X), right)
    for weight in model.parameters():
        weight.data.fill_(torch.nan)
    model.apply(lambda layer: getattr(layer, "reset_parameters", list)())
    assert flat(model).isfinite().all()


# ---------------------------------------------------------------------- CR-Net


@pytest.mark.parametrize("skipped", [(1,), (0,), (0, 1), (1, 2)])
def test_a_block_follows_the_last_one_that_has_run(skipped):
    model = crnet()
    model(3 * X, skipped=(2, 3))  # leaves nothing behind
    x, before = model.stem(X), {}
    for k in sorted({0, 1, 2, 3} - set(skipped)):

        def through(place, h, k=k):
            layer = model.blocks[k].mlp[place]
            own = h @ (layer.b @ layer.a if k else layer.weight).T + layer.bias
            before[place] = own + (layer.coefficient() * before[place] if place in before else 0)
            return before[place]

        x = 0.9 * (x + through(2, through(0, x).tanh()))
    torch.testing.assert_close(model(X, skipped), model.head(x))


def checkpointed(part, reentrant):
    model = crnet()
    for block in model.blocks:
        inner = block.get_submodule(part)
        inner.forward = partial(checkpoint, inner.forward, use_reentrant=reentrant)
    return model


@pytest.mark.parametrize("part", ["", "block", "block.mlp"])
def test_checkpointing_around_and_within_blocks(part):
    torch.testing.assert_close(gradients(checkpointed(part, reentrant=False)), gradients(crnet()))
    with pytest.raises((RuntimeError, ValueError), match="use_reentrant=False"):
        gradients(checkpointed(part, reentrant=True))


@slow
@SHARDS
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_fully_shard_gives_the_same_gradients(dtype):
    def job(rank):
        from torch.distributed.fsdp import fully_shard

        mesh = torch.distributed.device_mesh.init_device_mesh("cpu", (2,))
        whole, sharded = crnet().to(dtype), crnet().to(dtype)
        for part in (*sharded.blocks, sharded):
            fully_shard(part, mesh=mesh)
        for model in (whole, sharded):
            model(X.to(dtype)).sum().backward()
        found = [weight.grad.full_tensor() for weight in sharded.parameters()]
        torch.testing.assert_close(found, [weight.grad.to(dtype) for weight in whole.parameters()])

    on_ranks(job)


@slow
@SHARDS
@pytest.mark.parametrize("checkpointing", [None, {Block}])
def test_lightnings_fsdp_equals_ddp(checkpointing):
    def job(rank):
        from torch.distributed.fsdp import FullyShardedDataParallel as FSDP  # noqa: N817

        create = FSDP.__init__
        strategy = FSDPStrategy(auto_wrap_policy={Block}, activation_checkpointing_policy=checkpointing)
        found = []
        for each in ("ddp", strategy):
            torch.manual_seed(0)
            module = Regressor(Net, adam)
            module.training_step = lambda batch, module=module: found.append(module.loss(batch)) or found[-1]
            # Lightning offers this strategy only on GPUs.
            with (
                mock.patch.object(
                    FSDP, "__init__", lambda *a, **k: create(*a, **k | {"device_id": torch.device("cpu")})
                ),
                mock.patch(
                    "lightning.pytorch.trainer.connectors.accelerator_connector._AcceleratorConnector._check_strategy_and_fallback"
                ),
            ):
                fit(module, LowRank(3, factor_lr=0.25, init="random"), strategy=each, devices=2)
        torch.testing.assert_close(found[4:], found[:4])

    on_ranks(job)


# ---------------------------------------------------------------------- optimizers and averages


class OneCycle(Regressor):
    """Its schedule gives all groups one rate."""

    def configure_optimizers(self):
        optimizer = adam(self.parameters())
        return [optimizer], [{"scheduler": torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.04, 9), "interval": "step"}]


class TwoGroups(Regressor):
    def configure_optimizers(self):
        named = dict(self.named_parameters())
        factors = [named.pop(name) for name in list(named) if name.endswith((".a", ".b"))]
        optimizer = adam([{"params": list(named.values())}, {"params": factors}])
        schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, [0.04, 0.01], 9)
        return [optimizer], [{"scheduler": schedule, "interval": "step"}]


@slow
@pytest.mark.parametrize("strategy", ["ddp", "gossip", "distributed_lion", pytest.param("sharded", marks=SHARDS)])
def test_factor_lr_equals_a_group_by_hand(strategy):
    def job(rank):
        found = []
        for module, share in ((OneCycle(Net), 0.25), (TwoGroups(Net), 1.0)):
            torch.manual_seed(0)
            fit(module, LowRank(3, factor_lr=share, init="random"), strategy=strategy, devices=2)
            found.append([getattr(weight, "full_tensor", weight.detach)() for weight in module.parameters()])
        torch.testing.assert_close(*found)

    on_ranks(job)


@slow
def test_a_run_without_factor_lr_resumes_as_it_began(tmp_path):
    fit(Regressor(Net, adam), LowRank(3, init="random")).save_checkpoint(tmp_path / "last.ckpt")
    with pytest.warns(UserWarning, match="continues as it began, with factor_lr=1"):
        made = fit(
            Regressor(Net, adam), LowRank(3, factor_lr=0.25, init="random"), path=tmp_path / "last.ckpt", max_steps=6
        )
    assert len(made.optimizers[0].param_groups) == 1


@slow
def test_the_line_of_a_conversion():
    with mock.patch("lightning_dopt.callbacks.low_rank.rank_zero_info") as info:
        fit(Regressor(Net), LowRank(3, init="random"))
    info.assert_called_once_with(
        "LowRank: 3,329 weights are now 1,751; 6 CRNet layers start from scratch; the largest part left dense is "
        "net.blocks.*.mlp.* (768); method='diagonal' learned better in our runs"
    )


@slow
@pytest.mark.parametrize("name", ["EMAWeightAveraging", "StochasticWeightAveraging"])
def test_moving_averages_in_any_order(name, tmp_path):
    if not hasattr(callbacks, name):
        pytest.skip("needs Lightning 2.6")
    options = {"decay": 0.5} if "EMA" in name else {"swa_lrs": 0.01, "swa_epoch_start": 2}
    found = []
    for order in (1, -1):
        torch.manual_seed(0)
        module = Regressor(Net, adam)
        made = fit(
            module,
            *[LowRank(3, init="random"), getattr(callbacks, name)(**options)][::order],
            max_steps=-1,
            max_epochs=3,
        )
        made.save_checkpoint(tmp_path / "last.ckpt")
        found += [flat(module), flat(LowRank.load(Regressor(Net), tmp_path / "last.ckpt"))]
        with pytest.raises(RuntimeError, match=r"LowRank\.load"):
            Regressor.load_from_checkpoint(tmp_path / "last.ckpt", net=Net)
    assert all(torch.equal(each, found[0]) for each in found)


@slow
def test_a_dense_copy_gets_a_warning():
    module = Regressor(Net)
    module.average = Regressor(Net, seed=2).net.requires_grad_(False)
    with pytest.warns(UserWarning, match="dense copy of converted layers, average.blocks"):
        fit(module, LowRank(3, init="random"))


@slow
def test_relora_keeps_ranks_equal_and_moments_in_pairs():
    pytest.importorskip("peft")

    def job(rank):
        torch.manual_seed(rank)
        module = Regressor(Net, adam)
        made = fit(module, LowRank(3, lowrank.ReLoRA(every=3, keep=0.2)), strategy="ddp", devices=2, max_steps=6)
        for state in made.optimizers[0].state.values():
            assert torch.equal(state["exp_avg"] != 0, state["exp_avg_sq"] != 0)
        return flat(module)

    assert torch.equal(*on_ranks(job))


# ---------------------------------------------------------------------- saving and loading


@slow
@pytest.mark.parametrize("strategy", ["ddp_notebook", "gossip_notebook", "ddp_spawn"])
def test_the_process_that_started_a_fit_gets_the_trained_model(strategy, tmp_path):
    module = Regressor(Net, adam)
    saver = callbacks.ModelCheckpoint(tmp_path, "last", every_n_train_steps=4, save_weights_only=True)
    fit(module, LowRank(3, init="random"), saver, strategy=strategy, devices=2)
    assert torch.equal(flat(module), flat(LowRank.load(Regressor(Net), tmp_path / "last.ckpt")))


@slow
@pytest.mark.parametrize("method", ["crnet", "factored", "lora"])
@pytest.mark.parametrize("name", ["GPT-2", "Mixtral"])
def test_save_pretrained_says_how_to_load(name, method, tmp_path):
    pytest.importorskip("peft")
    model = copy.deepcopy(lowrank.convert(FAMILIES[name][0](), method, rank=4, init="random")).eval()
    model.save_pretrained(tmp_path)
    with pytest.raises(ValueError, match=r"lowrank\.load"):
        type(model).from_pretrained(tmp_path)
    loaded = lowrank.load(tmp_path)
    assert torch.equal(outputs(loaded, name), outputs(model, name))
    if method != "crnet":
        lowrank.merge(loaded).save_pretrained(tmp_path / "merged")
        merged = type(model).from_pretrained(tmp_path / "merged")
        torch.testing.assert_close(outputs(merged, name), outputs(model, name))


class WithAttention(Block):
    """Has matrices that 0.4.0 has left dense."""

    def __init__(self, hidden):
        super().__init__(hidden)
        self.attention = nn.MultiheadAttention(16, 2)

    def forward(self, x):
        return super().forward(x + self.attention(x, x, x)[0])


@pytest.mark.parametrize("method", ["crnet", "factored", "sltrain"])
@pytest.mark.parametrize("size", [{"rank": 3}, {"budget": 0.8}])
def test_weights_of_an_earlier_release_bring_their_layers(method, size):
    earlier = Net(block=WithAttention)
    convert_as(earlier, [{"method": as_data(lowrank.method(method)), "blocks": "blocks", **size}])
    model = lowrank.convert(Net(block=WithAttention), method, init="random", **size)
    assert conversions(model) != conversions(earlier)
    with pytest.warns(UserWarning, match="converted other layers"):
        model.load_state_dict(earlier.state_dict())
    assert list(model.state_dict()) == list(earlier.state_dict())
    assert torch.equal(model(X), earlier(X))


def test_a_block_that_is_tried_first_gets_the_same_outputs_again():
    def try_first(block, args):
        block.forward(*args)

    model = crnet()
    right = model(X)
    for block in model.blocks:
        block.register_forward_pre_hook(try_first)
    assert torch.equal(model(X), right)


def test_a_layer_that_blocks_share_stays_one_layer():
    shared = nn.Linear(8, 8)
    blocks = nn.ModuleList(nn.Sequential(nn.Linear(8, 8), shared) for _ in range(3))
    lowrank.convert(nn.ModuleDict({"blocks": blocks}), "factored", rank=2, init="random")
    assert all(block[1] is shared and type(block[0]) is not nn.Linear for block in blocks)
