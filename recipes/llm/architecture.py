"""Create a causal language model of ``transformers`` with random weights, also shallower or narrower than its configuration."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch

from lightning_dopt.files import first_line

from .._common.errors import InputError
from .finetune.pretrained import config_of, special_ids

_INNER = ("intermediate_size", "n_inner", "ffn_dim", "ffn_hidden_size", "d_ff", "dff", "word_embed_proj_dim")
"""Sizes that grow with the width; the first also as the end of a name."""


def create(name: str, layers: int | None, width: int | None, changes: Mapping[str, Any], attention: str | None) -> Any:
    """Create the model; torch's generator draws its weights.

    Args:
        name: A model on the hub, or a folder with a ``config.json``.
        layers: The number of blocks; ``None`` keeps it.
        width: The hidden size; ``None`` keeps it.
        changes: Further entries of the configuration.
        attention: The ``attn_implementation`` of ``transformers``.

    Raises:
        InputError: the architecture cannot have these sizes.
    """
    import transformers

    config = config_of(name)
    if type(config.get_text_config()) in transformers.MODEL_FOR_CAUSAL_LM_MAPPING:
        config = config.get_text_config()  # texts would never train the parts for images
    vars(config).pop("quantization_config", None)
    text = config.get_text_config()
    if unknown := [key for key in changes if not hasattr(text, key)]:
        raise InputError(f"--model.config: {type(text).__name__} has no entry {unknown[0]!r}")
    try:
        if layers is not None:
            _set_depth(text, layers)
        if width is not None:
            _set_width(text, width)
        for key, value in changes.items():
            setattr(text, key, value)
        for each in (config, text):
            # an older transformers keeps this name of a newer one, and cannot save a type in it
            vars(each).pop("dtype", None)
            setattr(each, "torch_dtype" if "torch_dtype" in vars(each) else "dtype", torch.float32)
        options = {} if attention is None else {"attn_implementation": attention}
        model = transformers.AutoModelForCausalLM.from_config(config, trust_remote_code=False, **options)
        if (layers or width or changes) and attention is None:  # other kinds of attention may need a GPU
            with torch.no_grad():
                model.eval()(torch.zeros(1, 2, dtype=torch.long), use_cache=False)
    except Exception as error:  # of the model's own code
        raise InputError(
            f"--model.name={name}: cannot create the model with these options: {first_line(error)}; --model.config sets further "
            "entries of its configuration"
        ) from error
    return model


def entries_for(name: str, tokenizer: Any) -> dict[str, Any]:
    """Return new values for the entries of a model's configuration that contradict a tokenizer."""
    config = config_of(name).get_text_config()
    entries = {}
    for key in ("bos_token_id", "eos_token_id", "pad_token_id"):
        stated, actual = getattr(config, key, None), getattr(tokenizer, key)
        ids = set(stated) if isinstance(stated, list) else {stated}
        agrees = ids <= special_ids(tokenizer) and (actual is None or actual in ids)
        if stated is not None and not agrees:
            entries[key] = actual
    if entries.get("pad_token_id") == tokenizer.eos_token_id:
        entries["pad_token_id"] = None  # the embedding of this token is never trained
    vocabulary = set(tokenizer.get_vocab().values())
    # Some published tokenizers have a special token without an embedding, which no text gives.
    needed = vocabulary.difference(tokenizer.all_special_ids)
    needed.update(filter(None, (tokenizer.bos_token_id, tokenizer.eos_token_id, entries.get("pad_token_id"))))
    if max(needed) >= config.vocab_size:
        entries["vocab_size"] = max(vocabulary) + 1
    return entries


def _set_depth(config: Any, layers: int) -> None:
    """Lists with an entry for each block, such as the kinds of attention, are cut or repeated."""
    before = config.num_hidden_layers
    for key, value in list(vars(config).items()):
        if isinstance(value, list) and len(value) == before and key != "architectures" and not key.endswith("token_id"):
            setattr(config, key, [value[k % before] for k in range(layers)])
    config.num_hidden_layers = layers


def _set_width(config: Any, width: int) -> None:
    """Heads keep their size where the width allows it, and their number follows. Inner sizes keep their ratio to the width."""
    before = config.hidden_size
    for key, value in list(vars(config).items()):
        if type(value) is int and (key in _INNER or key.endswith(_INNER[0])):
            setattr(config, key, max(1, value * width // before))
    config.hidden_size = width
    old_heads = getattr(config, "num_attention_heads", None)
    if not old_heads:
        return
    heads = _divisor(width // 2, old_heads * width // before)  # rotary embeddings need heads of an even size
    config.num_attention_heads = heads
    if shared := vars(config).get("num_key_value_heads"):
        config.num_key_value_heads = _divisor(heads, -(-shared * heads // old_heads))
    if vars(config).get("head_dim") == before // old_heads:
        config.head_dim = width // heads
    if vars(config).get("rotary_dim"):
        config.rotary_dim = min(config.rotary_dim, width // heads)


def _divisor(number: int, most: int) -> int:
    return max(k for k in range(1, max(1, most) + 1) if number % k == 0)
