"""Tiny models for the tests of inference."""

from __future__ import annotations

import pytest
import torch

diffusers = pytest.importorskip("diffusers")
transformers = pytest.importorskip("transformers")
pytest.importorskip("transformers.models.llama.modeling_llama")  # before ranks are forked


def llama(disturbed=0.0):
    torch.manual_seed(0)
    sizes = {"hidden_size": 16, "intermediate_size": 24, "num_hidden_layers": 2, "num_attention_heads": 2}
    config = transformers.LlamaConfig(vocab_size=40, initializer_range=0.5, eos_token_id=None, **sizes)
    model = transformers.LlamaForCausalLM(config).double().eval()
    model.lm_head.weight.data += disturbed * torch.randn(40, 16)
    return model
