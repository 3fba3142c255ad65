"""Rules that a broken minority cannot spoil: closed forms, limits, and what one liar can do."""

from __future__ import annotations

import pytest
import torch
from torch import Tensor

from lightning_dopt import Clipped, Median, Mixing, Plan, Simulation, Sync, Trimmed
from lightning_dopt.combine import Combine

ROWS = torch.tensor([[1.0, 9.0], [2.0, 0.0], [3.0, 1.0], [6.0, 2.0]])


def combined(rule: Combine, rows: Tensor) -> Tensor:
    out = torch.zeros(rows.shape[1:], dtype=rows.dtype)
    rule([(1 / len(rows), lambda o, w, row=row: o.add_(row, alpha=w)) for row in rows], out)
    return out


@pytest.mark.parametrize(
    ("rule", "expected"),
    [
        (Trimmed(0.0), ROWS.mean(0)),
        (Trimmed(0.25), [2.5, 1.5]),
        (Trimmed(0.01), [2.5, 1.5]),  # at least one at either end
        (Trimmed(0.5), [2.5, 1.5]),
        (Median(), [2.5, 1.5]),
    ],
)
def test_closed_forms(rule: Combine, expected: object) -> None:
    torch.testing.assert_close(combined(rule, ROWS), torch.as_tensor(expected))


def test_half_trimmed_is_the_median_of_an_odd_number() -> None:
    rows = torch.randn(7, 20, generator=torch.Generator().manual_seed(0))
    assert torch.equal(combined(Trimmed(0.5), rows), rows.median(0).values)


def test_clipped_is_the_mean_where_all_are_equally_far_and_the_written_out_rule_elsewhere() -> None:
    around = torch.tensor([[1.0, 0.0], [-1.0, 0.0], [0.0, 1.0], [0.0, -1.0]]) + 5
    torch.testing.assert_close(combined(Clipped(), around), around.mean(0))
    centre = torch.tensor([2.5, 1.5])
    lengths = [float((row - centre).norm()) for row in ROWS]
    radius = sorted(lengths)[1]
    expected = centre + sum((row - centre) * min(1.0, radius / x) for row, x in zip(ROWS, lengths, strict=True)) / 4
    torch.testing.assert_close(combined(Clipped(), ROWS), expected)


@pytest.mark.parametrize("lie", [1e30, float("inf"), float("nan")])
@pytest.mark.parametrize("rule", [Trimmed(), Median(), Clipped()])
def test_one_liar_of_five_stays_within_the_others(rule: Combine, lie: float) -> None:
    rows = torch.randn(5, 8, generator=torch.Generator().manual_seed(0))
    honest = rows[1:].clone()
    rows[0] = lie
    assert (combined(rule, rows) - honest.mean(0)).norm() < 2 * (honest - honest.mean(0)).norm(dim=1).max()


@pytest.mark.slow
@pytest.mark.parametrize("rule", [Trimmed(), Clipped()])
def test_training_with_a_liar(rule: Combine) -> None:
    """Ranks 1 to 4 want different things near 1; rank 0 sends the wrong way."""

    def backward(rank: int, parameters: dict[str, Tensor], step: int) -> None:
        target = 1 + 0.01 * rank
        parameters["x"].grad = parameters["x"].detach() - target if rank else -50 * torch.ones(3)

    def end(combine: Combine) -> Tensor:
        plan = Plan([Sync(what="gradients", combine=combine)])
        sgd = lambda ps: torch.optim.SGD(ps, lr=0.1)  # noqa: E731
        return Simulation(plan, 5, lambda rank: {"x": torch.zeros(3)}, backward, sgd).run(200).stacked()

    assert (end(rule) - 1.025).abs().max() < 0.03
    assert (end(Mixing()) - 1.025).abs().max() > 1
