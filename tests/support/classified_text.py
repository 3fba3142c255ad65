"""A tiny BERT, and files of labelled text."""

from __future__ import annotations

import json
from pathlib import Path

import torch

from tests.support.tiny_lm import tokenizers, transformers

WORDS = {"cat": "meow", "cow": "moo", "dog": "woof"}


def save_bert(folder: str = "bert", kind: str = "BertForMaskedLM", **more) -> str:
    words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", *WORDS.values(), *map(str, range(60))]
    inner = tokenizers.Tokenizer(tokenizers.models.WordLevel({word: k for k, word in enumerate(words)}, "[UNK]"))
    inner.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    inner.post_processor = tokenizers.processors.BertProcessing(("[SEP]", 3), ("[CLS]", 2))
    names = ["input_ids", "token_type_ids", "attention_mask"]
    made = transformers.PreTrainedTokenizerFast(tokenizer_object=inner, pad_token="[PAD]", model_input_names=names)
    made.save_pretrained(folder)
    torch.manual_seed(0)
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = transformers.BertConfig(
        vocab_size=len(words), max_position_embeddings=16, initializer_range=0.2, **sizes, **more
    )
    getattr(transformers, kind)(config).save_pretrained(folder)
    return folder


def save_rows(file: str, classes, numbers=range(16), pairs: bool = False) -> list[dict]:
    table = [{"text": f"{k}" + f" {WORDS[name]}" * (1 + k % 3), "label": name} for name in classes for k in numbers]
    table = [row | {"text_pair": "7 8"} for row in table] if pairs else table
    Path(file).write_text("".join(json.dumps(row) + "\n" for row in table))
    return table
