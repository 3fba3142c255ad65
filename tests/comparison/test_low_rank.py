"""The callback ``LowRank`` as a method, beside its dense baseline."""

from __future__ import annotations

import csv
from pathlib import Path

import pytest
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import lightning_dopt as dopt
from lightning_dopt import cli
from lightning_dopt.callbacks import LowRank
from lightning_dopt.errors import RefusalError
from tests.support.compared import Data, Net, compared, curve

pytestmark = pytest.mark.filterwarnings("ignore::lightning_dopt.comparison.TuningWarning")


class Blocks(Net):
    def __init__(self, lr: float = 0.1) -> None:
        super().__init__(lr)
        blocks = [nn.Sequential(nn.Linear(16, 16, bias=False), nn.ELU()) for _ in range(2)]
        self.layers = nn.Sequential(nn.Linear(4, 16), nn.Sequential(*blocks), nn.Linear(16, 3))


class WithTest(Data):
    def val_dataloader(self) -> DataLoader:
        return DataLoader(TensorDataset(self.features, self.labels), 16)

    def test_dataloader(self) -> DataLoader:
        return self.val_dataloader()


def low_rank(rank: int = 2, method: str = "diagonal") -> LowRank:
    return LowRank(rank, method, "layers.1", init="random")


@pytest.mark.slow
@pytest.mark.parametrize("method", ["diagonal", "factored"])
def test_only_its_own_runs_are_converted(method: str) -> None:
    methods = {"low rank": low_rank(method=method), "dense": "ddp"}
    result = dopt.compare(Blocks, WithTest(), methods, ranks=2, steps=4, seeds=1, validations=2, test=True)
    converted, dense = (result.runs(name)[0].curve for name in methods)
    options = {"data": WithTest(), "test": True}
    assert converted == curve("ddp", Blocks, trainer={"callbacks": [low_rank(method=method)]}, **options)
    assert dense == curve("ddp", Blocks, **options)
    assert converted[-1]["test/loss"] == pytest.approx(converted[-1]["loss"], rel=1e-5)
    model = dopt.lowrank.convert(Blocks(), method, blocks="layers.1", rank=2, init="random")
    trained = sum(weight.nbytes for weight in model.parameters() if weight.requires_grad)
    assert converted[-1]["upload"] == 4 * trained < dense[-1]["upload"]
    assert "low rank trains a low-rank model" in result.caption()
    assert "dense trains" not in result.caption()


@pytest.mark.slow
def test_stored_runs_know_its_options(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    sent = [curve(low_rank(rank), Blocks, folder=tmp_path)[-1]["bytes"] for rank in (2, 3, 2)]
    assert sent[0] == sent[2] < sent[1]
    assert capsys.readouterr().err.count("(stored)") == 1


@pytest.mark.slow
def test_the_command_tunes_its_options_within_a_budget_of_bytes(tmp_path: Path) -> None:
    task = f"compare --model {__name__}.Blocks --data tests.support.compared.Data -n 2 --bytes 10kB --seeds 1"
    method = "--method LowRank rank=2,3 method=diagonal blocks=layers.1 init=random label=it"
    cli.run([*task.split(), *method.split(), "-o", str(tmp_path)])
    (row,) = csv.DictReader((tmp_path / "table.csv").read_text().splitlines())
    (last,) = curve(low_rank(int(row["rank"])), Blocks, steps=int(float(row["step"])), validations=1)
    assert float(row["loss"]) == pytest.approx(last["loss"])
    assert last["bytes"] <= 10_000 < last["bytes"] * (1 + 1 / last["step"])


def test_what_needs_simulated_ranks_is_refused() -> None:
    with pytest.raises(RefusalError, match=r"average_weights.*LowRank"):
        compared(low_rank(), Blocks, average_weights=True)


def test_the_codec_of_that_name_is_no_method() -> None:
    with pytest.raises(RefusalError, match=r"callbacks\.LowRank"):
        compared(dopt.LowRank(2), Blocks)
