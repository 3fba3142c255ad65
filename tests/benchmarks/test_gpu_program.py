"""``make gpu``: passes without a GPU, in small, and its page says what was measured."""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path

import pytest

from benchmarks.gpu.page import PAGE, RESULTS, page
from tests.support.forked import run

ROOT = Path(__file__).parents[2]


@pytest.mark.slow
def test_it_passes_in_small(tmp_path: Path) -> None:
    environment = os.environ | {"PYTHONPATH": str(ROOT)}
    printed = run(
        [sys.executable, "-m", "benchmarks.gpu", "--device", "cpu", "--rows", "diloco"], tmp_path, environment
    )
    assert "row diloco, ranks 2, GPUs one each, fine, apart 0" in printed
    assert printed.count(" fine") > 27


def test_the_page_says_what_was_measured() -> None:
    assert PAGE.read_text() == page(json.loads(RESULTS.read_text()))


def test_a_page_with_numbers() -> None:
    rows = [{"codec": "Int8()", "error": "", "encode": 1.23456}, {"codec": "Sign()", "error": "bad"}]
    cases = [{"row": "gossip", "GPUs": "one each", "error": ""}, {"row": "dion", "GPUs": "one each", "error": "died"}]
    text = page({"device": "A card", "torch": "2", "codecs": rows, "table": cases})
    assert "| Int8() | 1.235 |  |" in text
    assert "| Sign() |  | bad |" in text
    assert '**1 of 2 cases passed.** The case "dion" failed with `died`.' in text
