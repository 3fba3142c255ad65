"""Tiny language models in folders, chats for them, and runs of ``llm/finetune`` within a test's processes."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import torch

from tests.support.trainer_tools import trainer

transformers = pytest.importorskip("transformers")
tokenizers = pytest.importorskip("tokenizers")
pytest.importorskip("peft")
pytest.importorskip("datasets")

from lightning_dopt.recipes.llm.finetune import CausalLM, TextData  # noqa: E402

transformers.logging.disable_progress_bar()
CHATML = (
    "{% for m in messages %}<|start|>{{ m.role }}\n{{ m.content }}<|end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|start|>assistant\n{% endif %}"
)


def tokenizer(template=CHATML):
    """A token for each byte."""
    names = ["<|eos|>", "<|start|>", "<|end|>", *sorted(tokenizers.pre_tokenizers.ByteLevel.alphabet())]
    inner = tokenizers.Tokenizer(tokenizers.models.BPE({name: k for k, name in enumerate(names)}, []))
    inner.pre_tokenizer = tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=False)
    inner.decoder = tokenizers.decoders.ByteLevel()
    made = transformers.PreTrainedTokenizerFast(tokenizer_object=inner, eos_token=names[0])
    made.add_tokens(names[1:3], special_tokens=True)
    made.chat_template = template
    return made


def save_model(folder: Path, kind: str = "llama", seed: int = 0) -> str:
    """A Llama with tied embeddings and a template, or a GPT-2 with dropout and without a template."""
    torch.manual_seed(seed)
    common = {"vocab_size": 259, "bos_token_id": 0, "eos_token_id": 0}
    if kind == "llama":
        sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 2, "num_attention_heads": 2}
        config = transformers.LlamaConfig(**common, **sizes, tie_word_embeddings=True, max_position_embeddings=128)
    else:
        config = transformers.GPT2Config(**common, n_embd=16, n_layer=2, n_head=2, n_positions=128)
    transformers.AutoModelForCausalLM.from_config(config).save_pretrained(folder)
    tokenizer(CHATML if kind == "llama" else None).save_pretrained(folder)
    return str(folder)


def save_chats(file: Path, numbers: range) -> str:
    """Answers of very unequal lengths."""
    rows = [{"prompt": f"Say {k}.", "completion": f"{k}" + " ha" * (k * k % 11)} for k in numbers]
    file.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return str(file)


def finetune(name, path, strategy="auto", devices=1, model=(), data=(), ckpt_path=None, **options):
    """Train, and return the module."""
    module = CausalLM(name, **{"lr": 1e-2, "samples": 0, **dict(model)})
    made = trainer(strategy, devices, **{"max_epochs": 1, **options})
    made.fit(module, TextData(path, **dict(data)), ckpt_path=ckpt_path)
    return module


def logits(model) -> torch.Tensor:
    with torch.no_grad():
        return model.eval()(torch.arange(3, 20)[None]).logits
