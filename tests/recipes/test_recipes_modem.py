"""The recipe that trains a language model without gradients learns questions from a file."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
import torch

from recipes.llm import modem


@pytest.mark.slow
def test_learns_from_a_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    transformers = pytest.importorskip("transformers")
    from tokenizers import Tokenizer, models, pre_tokenizers

    words = Tokenizer(
        models.WordLevel({word: k for k, word in enumerate(["?", "fish", "bird", "swims", "flies"])}, "?")
    )
    words.pre_tokenizer = pre_tokenizers.Whitespace()
    transformers.PreTrainedTokenizerFast(tokenizer_object=words, eos_token="?").save_pretrained(tmp_path)
    torch.manual_seed(0)
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=5, **sizes)).save_pretrained(tmp_path)
    (tmp_path / "questions").write_text("a fish\tswims\nbird\tflies\n" * 80)

    monkeypatch.setenv("LOCAL_WORLD_SIZE", "1")
    options = {"model": tmp_path, "data": tmp_path / "questions", "steps": 40, "match": "*", "lr": 0.1}
    monkeypatch.setattr("sys.argv", ["modem", *(f"--{name}={value}" for name, value in options.items())])
    modem.main()
    found = re.search(r"forward_only +([\d.]+)% -> +([\d.]+)%", capsys.readouterr().out)
    assert found is not None
    assert float(found[1]) < 60
    assert float(found[2]) == 100
