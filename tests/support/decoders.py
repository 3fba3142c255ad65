"""Tiny decoders of each family that a pipeline cuts, with short windows and blocks of several kinds."""

from __future__ import annotations

import pytest
import torch

transformers = pytest.importorskip("transformers")

SIZES = {
    "vocab_size": 259,
    "hidden_size": 16,
    "intermediate_size": 32,
    "num_hidden_layers": 4,
    "num_attention_heads": 2,
    "num_key_value_heads": 1,
    "head_dim": 8,
    "max_position_embeddings": 128,
    "initializer_range": 0.2,
    "bos_token_id": 0,
    "eos_token_id": 0,
    "pad_token_id": 0,
}
_MIXED = {"sliding_window": 3, "layer_types": ["sliding_attention", "full_attention"] * 2}
FAMILIES = {
    "llama": {"tie_word_embeddings": True},
    "qwen2": {"use_sliding_window": True, **_MIXED},
    "qwen3": {"use_sliding_window": True, **_MIXED},
    "mistral": {"sliding_window": 3},
    "phi3": {"sliding_window": 3},
    "gemma2": {"final_logit_softcapping": 2.0, **_MIXED},
    "gemma3_text": _MIXED,
    "gemma3": _MIXED,
    "gpt2": {"resid_pdrop": 0.0, "embd_pdrop": 0.0, "attn_pdrop": 0.0},
}


def decoder(kind: str, seed: int = 0, **changes):
    torch.manual_seed(seed)
    entries = SIZES | FAMILIES.get(kind, {}) | changes
    if kind == "gemma3":
        vision = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1}
        entries = {"text_config": entries, "vision_config": vision | {"image_size": 32}, "mm_tokens_per_image": 4}
    return transformers.AutoModelForCausalLM.from_config(transformers.AutoConfig.for_model(kind, **entries))
