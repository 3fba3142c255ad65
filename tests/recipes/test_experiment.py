"""``python -m lightning_dopt.recipes.sums``: a stand-in for a recipe, since the command line is tested here."""

import json
import math

import pytest
import torch
from lightning_dopt.recipes.papers.digits import Classifier, Digits, accuracy, digits
from lightning_dopt.recipes.papers.experiment import cell, command, fit

from benchmarks.tables import Table


def compare(seed: int, steps: int = 2):
    return [{"method": "sum", "steps": steps, "value": seed + 1.0}, {"method": "draw", "value": torch.rand(()).item()}]


@pytest.mark.parametrize(
    ("values", "shown"),
    [
        ([1.0, 2.0, 3.0], "2 ± 1"),
        ([12345, 12345], "12,345"),
        ([1000.0, 1400.0], "1,200 ± 283"),
        (["ring", "ring"], "ring"),
        ([None, None], ""),
        ([3.0, "never"], "3 / never"),
        ([1.0, math.inf], "inf"),
        ([1.0, math.nan], "nan"),
    ],
)
def test_a_cell_hides_no_seed(values, shown):
    assert cell(values) == shown


def test_the_stored_table_is_the_printed_one_and_repeats(tmp_path, capsys):
    file = tmp_path / "new" / "table.json"
    command(compare, words=["--steps", "5", "--save", str(file)])
    table, printed = Table(**json.loads(file.read_text())), capsys.readouterr().out
    assert (table.columns, table.rows[0]) == (["method", "steps", "value"], ["sum", "5", "2 ± 1"])
    assert table.command.endswith("--steps 5")
    assert table.rows[1][2] in printed
    command(compare, words=["--steps=5"])
    assert capsys.readouterr().out == printed


@pytest.mark.parametrize("words", ["--steps many", "--seeds 0", "--unknown 1"])
def test_a_wrong_option_is_one_line(words, capsys):
    with pytest.raises(SystemExit, match="2"):
        command(compare, words=words.split())
    (line,) = capsys.readouterr().err.splitlines()
    assert words.split()[0].lstrip("-") in line


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
def test_the_classifier_learns_digits_that_it_has_not_seen():
    assert [len(digits(split)[1]) for split in ("train", "test", "all")] == [1437, 360, 1797]
    torch.manual_seed(0)
    module = Classifier()
    fit(module, Digits(), 80)
    assert accuracy(module) > 0.85
