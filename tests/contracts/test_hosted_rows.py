"""The ordinary rows of the table with ``"slow_link"`` on two hosted machines that start together, next to DDP on two nodes."""

from __future__ import annotations

from contextlib import ExitStack
from functools import partial

import pytest
import torch

from tests.contracts import promises
from tests.contracts.page import ROWS
from tests.contracts.subjects import Subject
from tests.contracts.table import Run, flat
from tests.support.full import FULL, TURN
from tests.support.hosted_scripts import ddp, hosted
from tests.support.trainer_tools import trainer

pytestmark = pytest.mark.slow
OTHER_STEPS = {"accumulated": range(3, 5), "accumulation_scheduler": range(8, 12), "clamped": range(12, 15)}
"""An epoch may end within a step, and a new accumulation reaches the calendar two rounds later. DDP takes 4 and 8 steps.

The first clamp is large enough to count as a write on one machine. The run makes up for the changes that this drops; DDP takes 12.
"""
ALWAYS = {*OTHER_STEPS, "resumed", "stochastic_weight_averaging", "teacher"}
_ORDINARY = [name for name, row in ROWS.items() if row.ddp and row.chapter != promises.CHAPTER]
NAMES = [name for index, name in enumerate(_ORDINARY, TURN) if FULL or name in ALWAYS or index % 2]


class OnMachine(Run):
    def trainer(self, **options):
        options = {"max_epochs": 2, "default_root_dir": self.folder, **options}
        if self.ddp:
            return trainer(self.subject.make(), 1, num_nodes=2, **options)
        return trainer("slow_link", 1, **options)


def work(name, machine):
    """The module's tensors, and what else was seen apart from losses. Only the nodes of DDP share a disk."""
    torch.manual_seed(0)
    disk = 0 if machine.strategy == "ddp" else machine.number
    subject = Subject(machine.strategy, repeatable=False)
    with ExitStack() as contexts:
        run = OnMachine(subject, machine.number, machine.folder / f"disk{disk}" / name, contexts)
        weights = flat(ROWS[name].work(run))
    return weights, {key: value for key, value in run.seen.items() if not isinstance(value, float)}


@pytest.fixture(scope="module")
def under_ddp(tmp_path_factory):
    def script(machine):
        return {name: work(name, machine)[1] for name in NAMES}

    return ddp(script, tmp_path_factory.mktemp("ddp"))[0].result


def test_pruning_is_refused_before_the_run_begins(tmp_path):
    (outcome,) = hosted(partial(work, "pruning"), tmp_path, machines=1, check=False)
    assert "RefusalError: ModelPruning: " in outcome.said
    assert not (tmp_path / "objects" / "run.json").exists()


@pytest.mark.parametrize("name", [name for name in NAMES if name != "pruning"])
def test_it_works_as_with_ddp(under_ddp, tmp_path, name):
    (weights, seen), (other_weights, other_seen) = (each.result for each in hosted(partial(work, name), tmp_path))
    assert weights.isfinite().all()
    assert torch.equal(weights, other_weights), "the machines end with different models"
    expected = dict(under_ddp[name])
    if name in OTHER_STEPS:
        assert seen["step"] in OTHER_STEPS[name]
        expected["step"] = seen["step"]
    if name == "own_sampler":  # machines divide its order, of which each rank of DDP reads all
        expected["step"] //= 2
    # Each machine validates and predicts all of its samples, and saves for a restart.
    if "predicted" in expected:
        expected["predicted"] *= 2
    if "hooks" in expected:
        for each in (seen, other_seen, expected):
            each["hooks"] = [hook for hook in each["hooks"] if not hook.startswith(("on_validation_batch", "on_save"))]
    assert seen == other_seen == expected
