"""The default plan in a hosted run gets what its rule needs: the number of machines, roles, seeds, and clean state after faults."""

import math

import pytest
import torch
from lightning.pytorch import LightningModule
from torch.utils.data import DataLoader

import lightning_dopt as dopt
from lightning_dopt import plans
from lightning_dopt.sites import reunion
from lightning_dopt.sites.modes import Offline
from lightning_dopt.strategies.machine.accounting import StoreAccount
from lightning_dopt_command.readings import Reading
from tests.support.hosted_scripts import hosted
from tests.support.trainer_tools import Regressor, regression
from tests.support.virtual_host import hosted_run, train_at_host
from tests.support.virtual_sites import content, files, records


class Words(LightningModule):
    def __init__(self, nan_at=None):
        super().__init__()
        self.table = torch.nn.Embedding(32, 4)
        self.net = torch.nn.Sequential(*(torch.nn.Linear(4, 4) for _ in range(8)))
        self.nan_at = nan_at

    def training_step(self, batch):
        loss = self.net(self.table(batch)).square().mean()
        return loss * math.nan if self.global_step == self.nan_at else loss

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), 0.01)

    def train_dataloader(self):
        return DataLoader(torch.arange(32), 4, shuffle=True)


@pytest.mark.slow
def test_records_have_the_number_of_machines_and_the_tables(tmp_path):
    hosted(lambda machine: machine.trainer(max_steps=16).fit(Words()), tmp_path)
    rounds = [record for record in records(files(tmp_path / "objects")) if record["counted"]]
    assert {record.get("replicas") for record in rounds} == {2}
    assert {name for record in rounds for name in record.get("without_momentum", ())} == {"table.weight"}


@pytest.mark.slow
@pytest.mark.parametrize("step", [8, 9])
def test_a_machine_recovers_from_one_batch_that_is_not_finite(tmp_path, step):
    def script(machine):
        trainer = machine.trainer(max_steps=32)
        trainer.fit(Words(step if machine.number else None))
        return [bool(state["exp_avg"].isfinite().all()) for state in trainer.optimizers[0].state.values()]

    assert [set(run.result) for run in hosted(script, tmp_path)] == [{True}, {True}]
    later = [record for record in records(files(tmp_path / "objects")) if 16 <= record["step"] <= 32]
    assert {len(record["counted"]) for record in later} == {2}


@pytest.mark.slow
def test_machines_of_a_plain_loop_draw_different_numbers(tmp_path):
    def script(machine):
        torch.manual_seed(0)
        model = torch.nn.Linear(4, 4)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        with dopt.attach(model, optimizer, "slow_link") as run:
            for _ in run.steps(2):
                batch = torch.randn(2, 4)
                model(batch).sum().backward()
                optimizer.step()
        return float(batch.sum())

    assert len({run.result for run in hosted(script, tmp_path, machines=3)}) == 3


@pytest.mark.slow
def test_a_model_that_is_cheap_to_upload_counts_after_an_outage_and_error_feedback_is_reset(monkeypatch):
    rejoin = Offline._rejoin
    residuals = []

    def residual(mode):
        anchors = mode.history.anchors.values()
        return sum(float(tensor.abs().sum()) for anchor in anchors for tensor in anchor.residuals.values())

    async def noting(mode):
        before = residual(mode)
        await rejoin(mode)
        residuals.append((before > 0, residual(mode)))

    monkeypatch.setattr(Offline, "_rejoin", noting)
    monkeypatch.setattr(reunion, "IN_MEMORY", 256)  # smaller models are always uploaded
    run = hosted_run(plans.slow_link(), 120)
    train_at_host(run, [0.5, 0.5], [{}, {"latency": 0.1, "outages": [(10, 40)]}])
    shares = [offer["share"] for record in run.records for offer in record["offers"] if offer.get("share")]
    assert shares == pytest.approx([0.5], abs=0.1)
    assert residuals == [(True, 0.0)]


@pytest.mark.slow
def test_the_wait_after_the_last_step_is_not_reported_as_waiting(tmp_path, monkeypatch):
    def script(machine):
        class WaitsLong(Regressor):
            def on_train_batch_start(self, *_):
                if self.global_step == 15:
                    count_wait = StoreAccount.count_wait
                    monkeypatch.setattr(StoreAccount, "count_wait", lambda account, _: count_wait(account, 1000.0))

        fitter = machine.trainer(max_steps=16)
        fitter.fit(WaitsLong(), regression())
        return fitter.strategy.ledger.stall_s

    monkeypatch.setattr("lightning_dopt.strategies.machine.features.reporter.LAST_READING_SECONDS", 60.0)
    (outcome,) = hosted(script, tmp_path, machines=1)
    assert outcome.result >= 1000
    stored = files(tmp_path / "objects")
    last = Reading.parse(content(stored, max(key for key in stored if key.startswith("readings/"))))
    assert last.step == 16
    assert 0 < last.waited < 1000
