"""Every row of the table with every registered strategy: as with DDP in the same processes, refused in one line, or warned of."""

from __future__ import annotations

import os
import traceback
import warnings
from contextlib import ExitStack, suppress
from pathlib import Path
from unittest import mock

import pytest
import torch

import lightning_dopt as dopt
from tests.contracts import promises
from tests.contracts.exceptions import is_refused_by_lightning, refusal, warning
from tests.contracts.page import PAGE, ROWS, page
from tests.contracts.subjects import EXACT, ON_TWO_NODES, SUBJECTS, registered_names
from tests.contracts.table import Run, flat
from tests.support.full import FULL, TURN
from tests.support.trainer_tools import quiet

PACKAGE = str(Path(dopt.__file__).parent)
LAYOUTS = ("diloco", "pipeline", "sharded", "zeroth_order")
"""The strategies that lay a replica out in different ways; every promise is tried with them."""
EVERY = SUBJECTS | ON_TWO_NODES
ON_ALL_NODES = (
    "exact_resume",
    "weights_between_batches",
    "best_weights_back",
    "finetuning",
    "two_optimizers",
    "step_at_epoch_end",
)
"""The rows that run on two nodes of two devices under each strategy: writes, unfreezing and manual optimization."""
PINNED = {("step_at_epoch_end", "sites")}
"""Cells that run in every turn, since no other reaches their code."""


def cells():
    """Each row with an exact mean, ``slow_link``, two more strategies in turn, and those that warn; with ``FULL=1`` with all."""
    always = {EXACT, "slow_link"}
    others = [name for name in SUBJECTS if name not in always]
    for k, (row, entry) in enumerate(ROWS.items(), TURN):
        turn = {*always, others[2 * k % len(others)], others[(2 * k + 1) % len(others)]}
        for name, subject in SUBJECTS.items():
            chosen = FULL or name in turn or (entry.chapter == promises.CHAPTER and name in LAYOUTS)
            if chosen or (row, name) in PINNED or warning(row, subject) is not None:
                yield pytest.param(row, name, marks=[pytest.mark.smoke] * (row == "exact_resume"))
        for turn, name in enumerate(ON_TWO_NODES):
            if FULL or turn == k % len(ON_TWO_NODES) or row in ON_ALL_NODES:
                yield pytest.param(row, name, marks=[pytest.mark.smoke] * (row == "exact_resume"))


def measured(row, subject, rank, folder):
    """The module's tensors and what else was seen."""
    torch.manual_seed(0)
    node, local = divmod(rank, subject.ranks // subject.nodes)
    with ExitStack() as contexts:
        contexts.enter_context(mock.patch.dict(os.environ, NODE_RANK=str(node), LOCAL_RANK=str(local)))
        run = Run(subject, rank, folder, contexts)
        return flat(ROWS[row].work(run)), run.seen


ABORTED = "another rank has aborted"
"""Asynchronous ranks do not wait for each other, so the refusal of a quicker one can end a rank before its own."""
_OF_DDP = {}
"""The results of DDP on this rank, which serve all strategies."""


def work(world, row, name, folder):
    """One rank's result of a cell, or the refusal; and that of DDP."""
    quiet()
    warnings.simplefilter("ignore")
    subject = EVERY[name]
    peer = _OF_DDP.setdefault((row, subject.peer.replicas, subject.peer.adapt, subject.ranks, subject.nodes), {})
    if ROWS[row].ddp and not peer:
        peer["weights"], peer["seen"] = measured(row, subject.peer, world.rank, folder / "ddp")
    try:
        return measured(row, subject, world.rank, folder / "ours"), peer
    except dopt.SyncError as error:
        if "aborted" not in str(error):
            raise
        return ABORTED, peer
    except Exception as error:
        ours = traceback.extract_tb(error.__traceback__)[-1].filename.startswith(PACKAGE)
        if not (ours and isinstance(error, ValueError)) and not is_refused_by_lightning(row, subject):
            raise
        return str(error), peer


def warnings_of(world, row, name, folder):
    """What one rank is told in a cell that ends otherwise than with DDP."""
    with warnings.catch_warnings(record=True) as caught, suppress(AssertionError):
        warnings.simplefilter("always")
        measured(row, EVERY[name], world.rank, folder)
    return [str(each.message) for each in caught]


def without_floats(seen):
    return {key: value for key, value in seen.items() if not isinstance(value, float)}


@pytest.mark.slow
@pytest.mark.parametrize(("row", "name"), list(cells()))
def test_it_works_as_with_ddp_or_is_refused(row, name, tmp_path, ranks):
    subject = EVERY[name]
    subject.skip_if_it_cannot_run()
    if (words := warning(row, subject)) is not None:
        said = ranks(warnings_of, subject.ranks, row, name, tmp_path, timeout=100.0)[0]
        assert any(words in line and "\n" not in line for line in said), said
        return
    answers = ranks(work, subject.ranks, row, name, tmp_path, timeout=100.0)
    results, peer = [result for result, _ in answers], answers[0][1]
    refused = refusal(row, subject)
    if refused is not None:
        assert all(isinstance(said, str) for said in results), "it works: take it off the list of refusals"
        refusals = [said for said in results if said != ABORTED]
        assert refusals
        for said in refusals:
            assert refused in said
            assert "\n" not in said or is_refused_by_lightning(row, subject)
        return
    assert not isinstance(results[0], str), f"refused: {results[0]}"
    weights, seen = results[0]
    assert weights.isfinite().all()
    for theirs, also in results[1:]:
        assert torch.equal(weights, theirs), "ranks end with different models"
        assert without_floats(seen) == without_floats(also)
        assert all(value == pytest.approx(also[key]) for key, value in seen.items() if isinstance(value, float))
    if peer:
        assert without_floats(seen) == without_floats(peer["seen"])
        if subject.exact and ROWS[row].equal:
            torch.testing.assert_close(weights, peer["weights"], rtol=0, atol=2e-6)


def test_every_registered_strategy_is_under_the_contract():
    assert registered_names() <= {subject.name for subject in SUBJECTS.values()}


@pytest.mark.slow
def test_the_page_is_made_from_the_table():
    assert PAGE.read_text() == page(), "run: python -m tests.contracts.page"
