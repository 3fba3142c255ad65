"""Tuning against a closed form: gradient descent on ``a x^2 / 2`` is fastest at the learning rate ``1 / a``."""

from __future__ import annotations

import math
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from lightning_dopt.comparison import TuningWarning, sweep
from lightning_dopt.comparison.spread import band
from lightning_dopt.errors import RefusalError

pytestmark = pytest.mark.filterwarnings("error::lightning_dopt.comparison.TuningWarning")
CURVATURES = {"flat": 0.9, "steep": 9.0}
GRID = {"lr": [0.01, 0.1, 1.0, 10.0]}


def descend(method: str, seed: int, lr: float, p: float = 1.0) -> Iterator[dict[str, float]]:
    for step in range(3):
        loss = (seed + 1) * abs(1 - lr * CURVATURES[method]) ** step / p
        yield {"step": step, "loss": loss if loss < 1000 else math.nan, "gain": -loss}


def test_each_method_gets_its_best_rate_and_diverged_runs_are_counted() -> None:
    assert sweep(descend, CURVATURES, GRID).table("step") == (
        ["method", "lr", "loss", "step", "diverged"],
        [["flat", "1", "0.02 ± 0.01", "2", "0 of 12"], ["steep", "0.1", "0.02 ± 0.01", "2", "3 of 12"]],
    )
    assert sweep(descend, CURVATURES, GRID, metric="gain", mode="max").best("steep") == {"lr": 0.1}


def test_a_best_value_at_the_edge_warns_unless_it_is_a_limit() -> None:
    own = {"flat": {"p": [0.5, 1.0]}}
    with pytest.warns(TuningWarning, match="steep.*lr=0.1.*smallest") as said:
        sweep(descend, CURVATURES, {"lr": [1.0, 0.1, 10.0]}, own_axes=own, limits={"p": [1.0]})
    assert len(said) == 1
    with pytest.warns(TuningWarning, match="flat.*p=1.*largest"):
        sweep(descend, CURVATURES, GRID, own_axes=own)


def test_a_method_that_always_diverges_has_no_number() -> None:
    with pytest.warns(TuningWarning, match="diverged"):
        result = sweep(descend, ["steep"], {"lr": [10.0]})
    assert result.table()[1] == [["steep", "10", "diverged", "3 of 3"]]


def test_a_rate_that_diverges_with_a_later_seed_is_not_the_best() -> None:
    def fragile(method: str, seed: int, lr: float) -> Iterator[dict[str, float]]:
        if (lr, seed) == (1.0, 2):
            raise FloatingPointError
        return descend(method, seed, lr)

    result = sweep(fragile, ["flat"], GRID, tuning_seeds=1)
    assert result.scores("flat") == pytest.approx([k * 0.91**2 for k in (1, 2, 3)])
    assert len(result.trials) == 4 + 2 + 2


def test_only_missing_changed_and_damaged_runs_are_repeated(tmp_path: Path) -> None:
    def calls(flat: str, interrupt: int | None = None) -> list[str]:
        called: list[str] = []

        def run(method: str, seed: int, lr: float) -> Iterator[dict[str, float]]:
            if len(called) == interrupt:
                raise KeyboardInterrupt
            called.append(method)
            return descend(method, seed, lr)

        result = sweep(run, CURVATURES, GRID, folder=tmp_path, depends_on={"flat": flat}.get)
        assert result.trials == sweep(descend, CURVATURES, GRID).trials
        return called

    with pytest.raises(KeyboardInterrupt):
        calls("first", interrupt=10)
    assert len(calls("first")) == 14
    cut, edited, *_ = tmp_path.iterdir()
    cut.write_text("{")
    edited.write_text(edited.read_text().replace('"step": 0', '"step": 7'))
    with pytest.warns(UserWarning, match="damaged"):
        assert len(calls("first")) == 2
    assert calls("second") == ["flat"] * 12


def test_a_band_covers_the_range_that_all_curves_have() -> None:
    assert band([[(0, 0), (2, 2), (4, 4)], [(1, 3), (3, 9)]]) == ([1, 2, 3], [2, 4, 6], [1, 2, 3], [3, 6, 9])


@pytest.mark.slow
def test_the_figure_has_the_mean_and_the_range() -> None:
    from matplotlib.figure import Figure

    axes = Figure().subplots()
    sweep(descend, ["flat"], GRID).draw(axes)
    assert list(axes.lines[0].get_ydata()) == pytest.approx([2, 0.2, 0.02])
    assert list(axes.collections[0].get_paths()[0].get_extents().intervaly) == pytest.approx([0.01, 3])
    assert axes.get_legend().texts[0].get_text() == "flat (lr=1)"


@pytest.mark.parametrize(
    "bad",
    [{"seeds": 0}, {"seeds": [1, 1]}, {"metric": "los"}, {"folder": "x"}, {"own_axes": {"flat": GRID}}, {"mode": "x"}],
    ids=str,
)
def test_bad_options_are_named(bad: dict[str, Any]) -> None:
    with pytest.raises(RefusalError, match=next(iter(bad))):
        sweep(descend, CURVATURES, GRID, **bad)
