"""Our parser gives what jsonargparse gives, except for the texts that it protects."""

import itertools
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Literal

import jsonargparse
import pytest

from lightning_dopt.cli.values import Tolerant

LONG = str(list(range(20)))
WORDS = {
    int: ["1", "-2", "a", "1.5"],
    float: ["1", "2.5", "a"],
    bool: ["true", "false", "2"],
    str: ["a", "b c"],
    Path: ["a", "b/c"],
    Literal["a", "b"]: ["a", "c"],
    int | None: ["1", "null"],
    str | None: ["a", "null"],
    int | str: ["1", "a"],
    list[int]: ["[1, 2]", "3", "[]", "[a]", LONG],
    list[float]: ["[1, 2.5]", "3", LONG],
    Sequence[int]: ["[1, 2]", "3", LONG],
    list[str]: ["[a, b]", "c", "[]"],
    list[str] | None: ["[a, b]", "c", "null"],
    str | list[str]: ["[a, b]", "c", "d"],
    str | Sequence[str] | None: ["[a, b]", "c", "null"],
    list[list[int]]: ["[[1], [2]]", "[3]"],
    tuple[int, ...]: ["[1, 2]", "3"],
    tuple[int, str]: ["[1, a]", "[1]"],
    dict[str, int]: ["{a: 1}", "{b: 2}", "{a: b}"],
    Any: ["1", "a", "[1]", "{a: 1}"],
}
FORMS = {
    "option": lambda sign, word: [f"--value{sign}={word}"],
    "option of a class": lambda sign, word: [f"--part.value{sign}={word}"],
    "with init_args": lambda sign, word: [f"--part.init_args.value{sign}", word],
    "configuration": lambda sign, word: ["--config", f"{{value{sign}: {word}}}"],
    "configuration of a class": lambda sign, word: ["--config", f"{{part: {{init_args: {{value{sign}: {word}}}}}}}"],
}


def parser_of(kind, hint, part):
    parser = kind(exit_on_error=False)
    parser.add_argument("--config", action="config")
    parser.add_argument("--value", type=hint)
    parser.add_subclass_arguments(part, "part")
    return parser


def parsed(parser, words):
    try:
        found = parser.parse_args(["--part", f"{__name__}.Part", *words])
    except jsonargparse.ArgumentError:
        return "refused"
    return repr((found.value, found.part))


@pytest.mark.slow
@pytest.mark.parametrize("hint", WORDS, ids=str)
def test_each_form_gives_the_value_of_jsonargparse(hint, monkeypatch):
    class Part:
        def __init__(self, value: hint = None): ...

    Part.__qualname__ = "Part"
    monkeypatch.setitem(globals(), "Part", Part)
    ours, plain = (parser_of(kind, hint, Part) for kind in (Tolerant, jsonargparse.ArgumentParser))
    results = set()
    for form, first, second in itertools.product(FORMS.values(), WORDS[hint][:2], WORDS[hint]):
        for words in (form("", first) + form("", second), form("", first) + form("+", second), form("+", second)):
            results.add(expected := parsed(plain, words))
            assert parsed(ours, words) == expected, words
    assert results - {"refused"}


@pytest.mark.parametrize("text", ["007", "yes", "{epoch}-{step}", "a: b"])
def test_a_text_stays_as_it_was_typed(text):
    parser = Tolerant(exit_on_error=False)
    parser.add_argument("--value", type=str | list[str] | None)
    assert parser.parse_args([f"--value={text}"]).value == text
