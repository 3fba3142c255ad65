"""Prefill in chunks equals one call of a plain model, and the sums of the chunks overlap."""

from __future__ import annotations

import os
from unittest import mock

import pytest
import torch
from lightning.pytorch import LightningModule
from torch.utils.data import DataLoader

from lightning_dopt import ShardedStrategy
from lightning_dopt.contrib import inference
from lightning_dopt.strategies.sharded.split.sums import Sums
from tests.support.trainer_tools import quiet, trainer
from tests.support.versions import SHARDS

transformers = pytest.importorskip("transformers", "5")
pytest.importorskip("greenlet")
for family in ("llama", "qwen2"):
    pytest.importorskip(f"transformers.models.{family}.modeling_{family}")  # before ranks are forked

WINDOW = {"use_sliding_window": True, "sliding_window": 3, "max_window_layers": 1}
"""Only the second layer has the window."""


def language_model(family="llama", **options):
    torch.manual_seed(0)
    sizes = {"hidden_size": 16, "intermediate_size": 24, "num_hidden_layers": 2, "num_attention_heads": 4}
    more = {"num_key_value_heads": 2, "initializer_range": 0.3, "eos_token_id": None, "pad_token_id": 0}
    config = transformers.AutoConfig.for_model(family, vocab_size=40, **sizes | more | options)
    return transformers.AutoModelForCausalLM.from_config(config).eval()


def prompts():
    """The second one is padded on the left."""
    tokens = torch.randint(1, 40, (2, 11), generator=torch.Generator().manual_seed(0))
    tokens[1, :3] = 0
    return tokens


class Reads(LightningModule):
    def __init__(self, model, chunks):
        super().__init__()
        self.model, self.chunks = model, chunks

    def predict_step(self, tokens, batch_idx):
        mask = (tokens != 0).long()
        logits, _ = inference.prefill(self.model, tokens, self.chunks, attention_mask=mask)
        last, cache = inference.prefill(
            self.model, tokens[:, :-1], self.chunks, attention_mask=mask[:, :-1], last_only=True
        )
        text = self.model.generate(
            tokens, attention_mask=mask, past_key_values=cache, max_new_tokens=3, do_sample=False
        )
        return logits.cpu(), last.cpu(), text.cpu()


def read(world, family, options, chunks):
    os.environ["LOCAL_RANK"] = str(world.rank)
    quiet()
    order, usual = [], Sums.start

    def start(sums, *args):
        wait = usual(sums, *args)
        if sums.checking:
            return wait
        order.append("S")
        return lambda: (order.append("W"), wait())[1]

    made = trainer(ShardedStrategy(split="tensor"), use_distributed_sampler=False)
    with mock.patch.object(Sums, "start", start):
        (found,) = made.predict(Reads(language_model(family, **options), chunks), DataLoader([prompts()], None))
    return *found, "".join(order)


@SHARDS
@pytest.mark.slow
@pytest.mark.parametrize(("family", "options", "chunks"), [("llama", {}, 2), ("qwen2", WINDOW, 3), ("llama", {}, 20)])
@torch.no_grad()
def test_logits_and_the_continuation_are_those_of_the_plain_model(family, options, chunks, ranks):
    model, tokens = language_model(family, **options), prompts()
    mask = (tokens != 0).long()
    expected = model(tokens, attention_mask=mask, position_ids=(mask.cumsum(1) - 1).clamp(min=0)).logits
    logits, last, text, order = ranks(read, 2, family, options, chunks)[1]
    torch.testing.assert_close(logits[tokens != 0], expected[tokens != 0], rtol=0, atol=1e-5)
    torch.testing.assert_close(last, expected[:, -2:-1], rtol=0, atol=1e-5)
    assert torch.equal(text, model.generate(tokens, attention_mask=mask, max_new_tokens=3, do_sample=False))
    used = min(chunks, tokens.shape[1])
    assert order.startswith("S" * used + "WS" * 3 * used + "W" * used)


@pytest.mark.slow
def test_a_model_that_chunks_would_change_is_refused():
    scaled = language_model(max_position_embeddings=8, rope_parameters={"rope_type": "dynamic", "factor": 2.0})
    with pytest.raises(ValueError, match="change with the length beyond 8 tokens"):
        inference.prefill(scaled, prompts())
    with pytest.raises(ValueError, match=r"call eval\(\) first"):
        inference.prefill(language_model().train(), prompts())
    with pytest.raises(ValueError, match=r"shape \(batch, length\)"):
        inference.prefill(language_model(), prompts()[0])
