"""Each code gives the exact sum for every pattern of late ranks that it allows, with the published load."""

from __future__ import annotations

from copy import copy
from itertools import combinations

import pytest
import torch
from lightning_dopt.recipes.papers.gradient_coding import Bursts, Master, Multiplexed, Plain, Repeated, compare, train

SUBSETS = [set(late) for count in range(5) for late in combinations(range(4), count)]


def decoded_patterns(master, rounds):
    """Continue with every allowed set of late ranks, and count the patterns."""
    if len(master.history) == rounds:
        return 1
    count = 0
    for late in SUBSETS:
        if master.code.bursts.allows(master.history, late):
            branch = copy(master)
            branch.history, branch.messages = list(master.history), copy(master.messages)
            branch.messages.update({job: dict(rows) for job, rows in master.messages.items()})
            total, due = branch.end_round(late), len(master.history) - master.code.delay
            assert (total is None) == (due < 0)
            assert total is None or torch.allclose(total, master.gradients(due).sum(0), rtol=0, atol=1e-9)
            count += decoded_patterns(branch, rounds)
    return count


@pytest.mark.parametrize(
    ("code", "rounds", "patterns"),
    [
        (Plain(4, 0), 2, 1),
        (Plain(4, 2), 2, 11 * 11),
        (Repeated(4, Bursts(1, 2, 2)), 3, 191),
        (Repeated(4, Bursts(2, 3, 2)), 4, 591),
        (Multiplexed(4, Bursts(1, 2, 2)), 3, 191),
        (Multiplexed(4, Bursts(2, 3, 2)), 4, 591),
        (Multiplexed(4, Bursts(1, 2, 4)), 2, 3**4),
    ],
)
def test_the_exact_sum_for_every_allowed_pattern(code, rounds, patterns):
    gradients = torch.randn(rounds, len(code.shares), 2, dtype=torch.float64)
    assert decoded_patterns(Master(code, gradients.__getitem__), rounds) == patterns


def test_bursts():
    bursts = Bursts(2, 3, 2)
    assert bursts.allows([{0}], {0, 1})
    assert not bursts.allows([{0}, {0}], {0})
    assert not bursts.allows([{0}, {1}], {2})
    assert bursts.allows([{0}, {1}, set()], {0})


def test_more_late_ranks_than_tolerated_are_an_error():
    with pytest.raises(RuntimeError, match="job 0 cannot be decoded"):
        Master(Plain(4, 1), lambda job: torch.ones(4, 1).double()).end_round({0, 2})


@pytest.mark.parametrize(
    ("code", "load"),
    [
        (Plain(8, 2), 0.375),
        (Repeated(8, Bursts(2, 3, 2)), 0.25),
        (Multiplexed(8, Bursts(1, 2, 1)), 1 / 6),
        (Multiplexed(8, Bursts(2, 3, 2)), 0.1875),
        (Multiplexed(8, Bursts(1, 4, 2)), 0.15),
    ],
)
def test_published_loads(code, load):
    assert code.load == pytest.approx(load)


def test_the_clock_waits_only_for_patterns_that_the_code_cannot_decode():
    factors = torch.tensor([[1.0, 1, 1, 1], [5, 1, 1, 1], [5, 5, 1, 1]])
    assert train(Plain(4, 0), factors, 3, 1, [0.0])[1] == pytest.approx([11 / 3])
    assert train(Plain(4, 1), factors, 3, 1, [0.0, 1.0])[1] == pytest.approx([2 * 7.1 / 3, 7.1 / 3])


@pytest.mark.slow
def test_all_codes_train_the_same_weights():
    assert [row["weights"] for row in compare(0, ranks=4, jobs=24, chance=0.1)] == ["equal"] * 7
