"""The backend of a tokenizer gives what its wrapper gives."""

import pytest

from recipes.llm.finetune.encoding import Encoder
from tests.support.classified_text import WORDS, save_bert

transformers = pytest.importorskip("transformers")


def test_texts_and_pairs_are_whole_whatever_an_earlier_call_has_set(tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    save_bert()
    tokenizer = transformers.AutoTokenizer.from_pretrained("bert")
    text = " ".join(WORDS)
    inputs = [("a",), (text, text[:3]), (text,)]
    expected = [tokenizer(*texts, return_token_type_ids=True) for texts in inputs]
    encoder = Encoder(tokenizer)
    for options in ({}, {"truncation": True, "max_length": 3}, {"padding": "max_length", "max_length": 30}):
        tokenizer(text, **options)
        found = encoder.each(inputs, special=True)
        assert [(each.ids, each.type_ids) for each in found] == [
            (each.input_ids, each.token_type_ids) for each in expected
        ]


def test_a_wrapper_that_changes_texts_is_not_bypassed(tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    save_bert()
    tokenizer = transformers.AutoTokenizer.from_pretrained("bert")

    def doubling(text: str, **options):
        return tokenizer(f"{text} {text}", **options)

    doubling.backend_tokenizer = tokenizer.backend_tokenizer
    found = Encoder(doubling).each([(word,) for word in WORDS], special=False)
    assert [each.ids for each in found] == [
        tokenizer(f"{word} {word}", add_special_tokens=False).input_ids for word in WORDS
    ]
