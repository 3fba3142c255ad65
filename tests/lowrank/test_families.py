"""The contract of the conversion: each family trains, validates, checkpoints and loads, beside its dense model."""

import copy
import pickle

import numpy
import pytest
import torch
from torch.utils.data import DataLoader

from benchmarks import tables
from lightning_dopt import lowrank
from lightning_dopt.callbacks import LowRank
from lightning_dopt.lowrank.choice import Request
from lightning_dopt.lowrank.convert import apply
from lightning_dopt.migrations.low_rank import before_0_6
from tests.lowrank.families import FAMILIES, RANK, converted_share, outputs, table
from tests.lowrank.models import Task, dense, loss
from tests.support.trainer_tools import trainer

pytest.importorskip("transformers")
pytestmark = pytest.mark.slow
every_family = pytest.mark.parametrize("name", FAMILIES)


def gradients(model, name):
    torch.manual_seed(1)
    numpy.random.seed(1)
    model.train().zero_grad()
    loss(model, name).backward()
    return {key: weight.grad for key, weight in model.named_parameters()}


def idle_layers(found):
    names = [key.replace(".block.", ".") for key, gradient in found.items() if gradient is None]
    return {key.replace(".weight_factors", "").rpartition(".")[0] for key in names}


@every_family
def test_the_default_trains_validates_and_loads(name, tmp_path):
    module = Task(name)
    made = trainer("auto", 1, max_epochs=1, callbacks=[LowRank(RANK, init="random")])
    made.fit(module, DataLoader(range(3)), DataLoader(range(1)))
    # With gradients, no model takes a fused path that reads the weights.
    right = loss(module.model.eval(), name).item()
    assert made.callback_metrics["loss"].item() == pytest.approx(right, rel=1e-4)
    made.save_checkpoint(tmp_path / "last.ckpt")
    assert loss(LowRank.load(Task(name), tmp_path / "last.ckpt").model.eval(), name).item() == right


@every_family
def test_most_weights_are_converted_and_get_gradients_also_with_checkpointing(name):
    model = dense(name)
    assert converted_share(model) > 0.5
    plain = gradients(model, name)
    assert idle_layers(plain) == idle_layers(gradients(dense(name), name))
    if getattr(model, "supports_gradient_checkpointing", False):
        model.gradient_checkpointing_enable()
    elif hasattr(model, "set_grad_checkpointing"):
        model.set_grad_checkpointing()
    torch.testing.assert_close(gradients(model, name), plain, rtol=1e-4, atol=1e-6)


@every_family
def test_an_svd_of_full_rank_is_the_dense_model_and_merges_into_it(name):
    right = dense(name).eval()
    # Such factors are larger than their matrices, so `convert` would leave those dense.
    request = Request(lowrank.Factored(), rank=1.0)
    model = copy.deepcopy(right)
    assert apply(model, request, before_0_6(model, request), "svd")
    if name != "wav2vec2":  # torch cannot pickle its weight norm
        model = pickle.loads(pickle.dumps(model))
    torch.testing.assert_close(outputs(model, name), outputs(right, name), rtol=1e-3, atol=1e-4)
    lowrank.merge(model)
    torch.testing.assert_close(model.state_dict(), right.state_dict(), rtol=0, atol=1e-4)
    assert [type(layer) for layer in model.modules()] == [type(layer) for layer in right.modules()]


@pytest.mark.parametrize("method", ["diagonal", "sltrain", "lora", "grass"])
@pytest.mark.parametrize("name", ["GPT-2", "Mixtral", "BEiT", "PVT", "`nn.Transformer`"])
def test_other_methods_equal_their_merged_model(name, method):
    if method == "lora":
        pytest.importorskip("peft")
    model = lowrank.convert(dense(name), method, rank=RANK, init="random")
    trained = [weight for weight in model.parameters() if weight.requires_grad]
    gradients(model, name)
    assert all(weight.grad is not None for weight in trained)
    torch.optim.Adam(trained, 0.01).step()
    with torch.no_grad():
        found = outputs(model.eval(), name)
    torch.testing.assert_close(found, outputs(lowrank.merge(model), name), rtol=1e-3, atol=1e-4)


def test_the_table_of_the_manual():
    assert tables.table("lowrank_families") == table(), "run: python -m tests.lowrank.families"
