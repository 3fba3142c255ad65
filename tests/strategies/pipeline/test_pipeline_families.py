"""Stages of decoders give the logits of the uncut model, and a family that does not is refused."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from lightning_dopt.strategies.pipeline.runtime import Family, cut, register_family, registered
from lightning_dopt.strategies.pipeline.runtime.cut import cut_points
from tests.support.decoders import FAMILIES, decoder
from tests.support.versions import SPLIT_MODELS

pytestmark = SPLIT_MODELS
LIKE_LLAMA = Family("model.layers", ("model.embed_tokens",), ("model.norm", "lm_head"), {"use_cache": False})


@pytest.fixture(autouse=True)
def _own_registry(monkeypatch) -> None:
    monkeypatch.setattr(registered, "_FAMILIES", dict(registered._FAMILIES))


def assert_exact_at_every_cut(model) -> None:
    tokens = torch.randint(1, 259, (2, 11))
    wanted = model(tokens, use_cache=False).logits
    embeddings = model.get_input_embeddings().weight
    gradient = torch.autograd.grad(wanted.square().mean(), embeddings)
    names = [name for name, _ in cut_points(model)[1:]]
    for at in (*([name] for name in names), names):
        found = nn.Sequential(*cut(model, at=at))(tokens)
        assert torch.equal(found, wanted), at
        torch.testing.assert_close(torch.autograd.grad(found.square().mean(), embeddings), gradient)


@pytest.mark.slow
@pytest.mark.parametrize("kind", FAMILIES)
def test_stages_give_the_logits_of_the_model_beyond_its_window(kind: str) -> None:
    model = decoder(kind)
    assert_exact_at_every_cut(model)
    model.gradient_checkpointing_enable({"use_reentrant": False})
    assert_exact_at_every_cut(model)


@pytest.mark.slow
@pytest.mark.filterwarnings("error:the stages of")
def test_a_registered_family_may_scale_its_embeddings_and_logits() -> None:
    model = decoder("granite", embedding_multiplier=3.0, logits_scaling=2.0)
    register_family(type(model), LIKE_LLAMA)
    assert_exact_at_every_cut(model)


@pytest.mark.slow
def test_stages_that_differ_are_refused_without_the_weights_of_the_model(monkeypatch) -> None:
    with torch.device("meta"):
        model = decoder("qwen3", hidden_size=8192, intermediate_size=32768, vocab_size=150_000)
    block = type(model.model.layers[0])
    forward = block.forward

    def with_hidden_channel(self, hidden, *, position_embeddings, **options):
        position_embeddings[0].mul_(1.5)  # reaches the next block, but not the next stage
        return forward(self, hidden, position_embeddings=position_embeddings, **options)

    monkeypatch.setattr(block, "forward", with_hidden_channel)
    with pytest.raises(ValueError, match=r"^cut\(model=Qwen3ForCausalLM\): the output of its stages differs"):
        cut(model, 2)


def test_a_custom_model_that_numbers_its_blocks_is_refused() -> None:
    class Numbered(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.embed = nn.Embedding(5, 4)
            self.blocks = nn.ModuleList(nn.Linear(4, 4) for _ in range(3))

        def forward(self, x):
            x = self.embed(x)
            for number, block in enumerate(self.blocks):
                x = block(x) + number
            return x

    register_family(Numbered, Family("blocks", ("embed",), ()))
    with pytest.raises(ValueError, match="differs from that of the uncut model"):
        cut(Numbered(), at=["blocks.1"])
