"""Every row of the table with every strategy, beside DDP in the same processes."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from lightning.pytorch.strategies import DDPStrategy
from torch import Tensor

import lightning_dopt as dopt
from tests.contracts.page import PAGE, page
from tests.contracts.rows import ROWS, Row, Run
from tests.support.full import FULL
from tests.support.trainer_tools import flat, quiet

EXACT = "exact mean"
STRATEGIES: dict[str, Callable[[], Any]] = {
    EXACT: lambda: dopt.CompressedDDPStrategy(codec=dopt.Identity()),
    "compressed_ddp": dopt.CompressedDDPStrategy,
    "local_sgd": lambda: dopt.LocalSGDStrategy(3),
    "diloco": lambda: dopt.DiLoCoStrategy(3),
    "gossip": dopt.GossipStrategy,
}
"""A row is tried with an exact mean and one of the others in turn, with ``FULL=1`` with all."""


def chosen_for(name: str) -> list[str]:
    """The strategies that a row is tried with."""
    others = [strategy for strategy in STRATEGIES if strategy != EXACT]
    return list(STRATEGIES) if FULL else [EXACT, others[list(ROWS).index(name) % len(others)]]


def measured(row: Row, strategy: Callable[[], Any], rank: int, folder: Path) -> tuple[Tensor, dict[str, Any]]:
    """The module's tensors and what else was seen."""
    torch.manual_seed(0)
    run = Run(strategy, rank, folder)
    module = row.work(run)
    return flat(module), run.seen


def work(world: dopt.ProcessGroupWorld, name: str, folder: Path) -> dict[str, Any]:
    """One rank's results of a row, by strategy."""
    os.environ["LOCAL_RANK"] = str(world.rank)
    quiet()
    row, found = ROWS[name], {}
    if row.ddp:
        ddp = lambda: DDPStrategy(process_group_backend="gloo", find_unused_parameters=True)  # noqa: E731
        found["ddp"] = measured(row, ddp, world.rank, folder / "ddp")
    for strategy in chosen_for(name):
        try:
            found[strategy] = measured(row, STRATEGIES[strategy], world.rank, folder / strategy)
        except Exception as error:
            raise AssertionError(f"{name} with {strategy}") from error
    return found


@pytest.mark.parametrize("name", ROWS)
def test_it_works_as_with_ddp(name: str, tmp_path: Path, ranks: Callable[..., list[Any]]) -> None:
    row = ROWS[name]
    chosen = chosen_for(name)
    results = ranks(work, 2, name, tmp_path, timeout=100.0)
    shutil.rmtree(tmp_path, ignore_errors=True)
    for strategy in chosen:
        weights, seen = results[0][strategy]
        theirs, also = results[1][strategy]
        assert bool(weights.isfinite().all()), strategy
        assert torch.equal(weights, theirs), f"{strategy}: ranks end with different models"
        assert seen == pytest.approx(also) if all(isinstance(v, float) for v in seen.values()) else seen == also
        if row.ddp:
            expected, as_ddp = results[0]["ddp"]
            assert {k: v for k, v in seen.items() if not isinstance(v, float)} == {
                k: v for k, v in as_ddp.items() if not isinstance(v, float)
            }, strategy
            if strategy == EXACT and row.equal:
                torch.testing.assert_close(weights, expected, rtol=0, atol=2e-6)


def test_the_page_is_made_from_the_table() -> None:
    assert PAGE.read_text() == page(), "run: python -m tests.contracts.page"
