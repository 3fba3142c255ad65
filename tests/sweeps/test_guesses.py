"""The guesses of the reference, against what is known about public optimizers and pretrained models."""

import copy

import pytest
import timm
import torch

from lightning_dopt import plans
from lightning_dopt.engine.masked_gradients import MaskedGradients
from lightning_dopt.engine.writes import Writes
from lightning_dopt.outer import roles_of
from lightning_dopt.outer.inner import inner_kind
from lightning_dopt.outer.shaping import Sender, is_vocabulary
from lightning_dopt.strategies.base.weight_copies import CopiesOfWeights
from tests.sweeps import lists
from tests.sweeps.cases import next_token

transformers = pytest.importorskip("transformers")
pytestmark = pytest.mark.slow


def distance_after_steps(case, scale):
    torch.manual_seed(0)
    model = case.model()
    start = copy.deepcopy(model)
    optimizer = case.optimizer(model, None)
    for _ in range(12):
        optimizer.zero_grad()
        (scale * next_token(model)).backward(create_graph=getattr(optimizer, "is_second_order", False))
        optimizer.step()
    return sum(
        float((new - old).detach().norm()) for new, old in zip(model.parameters(), start.parameters(), strict=True)
    )


def test_only_optimizers_that_normalize_their_steps_get_the_gains_of_adam(monkeypatch):
    monkeypatch.setattr(torch, "compile", torch.compile)  # which the cases replace
    growth = {}
    for name, case in lists.cases("optimizers").items():
        if inner_kind([case.optimizer(case.model(), None)]) == "adam":
            growth[name] = distance_after_steps(case, 1.0) / distance_after_steps(case, 0.1)
    assert len(growth) > 30
    like_sgd = {name for name, ratio in growth.items() if ratio > 10**0.5}  # halfway between 1 and 10
    # Their second moment begins at 1, so their first steps are shorter than the normalized ones that follow.
    assert like_sgd == {name for name in growth if "rmsproptf" in name}


def gpt2():
    model = transformers.AutoModelForCausalLM.from_pretrained("distilbert/distilgpt2")
    tokens = torch.arange(1000, 1016)[None]
    return model, lambda: model(tokens, labels=tokens).loss


def encoder():
    model = transformers.AutoModel.from_pretrained("sentence-transformers/all-MiniLM-L6-v2")
    return model, lambda: model(torch.arange(1000, 1016)[None]).pooler_output.square().mean()


def resnet():
    model = timm.create_model("resnet18.a1_in1k", pretrained=True)
    return model, lambda: model(torch.randn(2, 3, 64, 64)).logsumexp(1).mean()


@pytest.mark.pretrained
@pytest.mark.parametrize("load", [gpt2, encoder, resnet])
class TestOnPretrainedModels:
    def test_roles(self, load):
        model, _ = load()
        roles = roles_of(model)
        assert [name for name in roles if roles[name] == "head"] == ["transformer.wte.weight"] * (load is gpt2)
        assert sum(is_vocabulary(weight.shape) for weight in model.parameters()) == (load is not resnet)
        assert Sender.of(dict(model.named_parameters()), [], roles).mostly_tables == (load is encoder)

    def test_copies_masks_and_writes(self, load):
        model, loss = load()
        optimizer = timm.optim.create_optimizer_v2(model, "adafactor", lr=1e-4)
        writes = Writes(model.parameters())
        masks = MaskedGradients(plans.slow_link(), dict(model.named_parameters()), 2)
        for _ in range(2):
            before = copy.deepcopy(list(model.parameters()))
            writes.compare()
            optimizer.zero_grad()
            loss().backward()
            optimizer.step()
            writes.stepped()
            masks.stepped()
        assert not masks.names
        assert not writes.was_written()
        assert not CopiesOfWeights([optimizer]).has_any(optimizer)
        for weight, earlier in zip(model.parameters(), before, strict=True):
            optimizer.state[weight]["master"] = weight.detach().bfloat16().float()
            weight.data.lerp_(earlier.data, 3.0)  # back by three steps
        writes.compare()
        assert writes.was_written()
        assert len(CopiesOfWeights([optimizer])._places(optimizer)) == len(list(model.parameters()))
