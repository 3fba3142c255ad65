"""The README's row about low rank has the call that was measured, and advice that fits the result."""

import re

import pytest

from benchmarks import tables
from benchmarks.lowrank import same_loss
from lightning_dopt.callbacks import LowRank
from lightning_dopt.lowrank.convert import conversions
from tests.support.trainer_tools import trainer

README = (tables.DOCS.parent / "README.md").read_text()
(ROW,) = [line for line in README.splitlines() if line.startswith("| Low rank |")]


@pytest.mark.slow
def test_the_call_converts_the_model_as_the_benchmark_does():
    (call,) = re.findall(r"callbacks=\[(.*?)\]", ROW)
    callback, module = eval(call, {"LowRank": LowRank}), same_loss.llama()
    made = trainer("auto", 1, callbacks=[callback], limit_train_batches=0, limit_val_batches=0, max_steps=1)
    made.fit(module, [0])
    assert callback.factor_lr == 1
    assert callback.state_dict()["conversions"] == conversions(same_loss.converted())


def test_the_advice_follows_the_table():
    rows = [row for row in tables.table("lowrank_same_loss_table").rows if row[0] in same_loss.LINKS]
    low_rank, narrow = (
        [float(row[-1]) for row in rows if row[1] == name] for name in (same_loss.LOW_RANK, same_loss.NARROW)
    )
    assert "cannot make the model narrower" in ROW
    assert max(narrow) < min(low_rank) <= max(low_rank) < 1
