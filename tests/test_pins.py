"""A project with old pins can use the strategies. ``make oldest-pins`` runs these tests with such versions."""

from importlib import metadata

import pytest
import torch
from torchmetrics import MeanSquaredError, Metric

from lightning_dopt.strategies.base.measured import metrics_of
from lightning_dopt_command import main
from tests.support.trainer_tools import Regressor, on_ranks, regression, trainer


class Measured(Regressor):
    def __init__(self):
        super().__init__()
        self.training_error, self.error = MeanSquaredError(), MeanSquaredError()

    def training_step(self, batch, batch_idx):
        self.training_error(self.net(batch[0]).detach(), batch[1])
        self.log("training_error", self.training_error, on_epoch=True)
        return self.loss(batch)

    def validation_step(self, batch, batch_idx):
        self.error(self.net(batch[0]), batch[1])
        self.log("error", self.error)


@pytest.mark.slow
def test_the_advised_strategies_train_a_module_with_metrics():
    def job(rank):
        for strategy in ("slow_link", "adaptive_ddp", "fast_gossip"):
            module, data = Measured(), regression()
            before = module.loss(data.dataset.tensors)
            made = trainer(strategy, max_epochs=4)
            made.fit(module, data, data)
            after = module.loss(data.dataset.tensors)
            assert after < before
            (found,) = made.validate(module, data, verbose=False)
            torch.testing.assert_close(found["error"], after.item(), rtol=1e-4, atol=0)

    on_ranks(job, timeout=180)


def test_what_counts_the_updates_of_metrics_names_the_version_that_it_needs(monkeypatch):
    monkeypatch.delattr(Metric, "update_count", raising=False)
    assert metrics_of(Regressor(), "PipelineStrategy") == {}
    with pytest.raises(ValueError, match=r"^PipelineStrategy: needs torchmetrics 1\.0.*'error'"):
        metrics_of(Measured(), "PipelineStrategy")


@pytest.mark.parametrize("version", ["3.13.1", "4.50.0", "5.0.0"])
def test_the_command_names_the_jsonargparse_that_it_needs(version, monkeypatch, capsys):
    monkeypatch.setattr(metadata, "version", {"jsonargparse": version}.get)
    main(["list"])
    with pytest.raises(SystemExit, match="2"):
        main(["describe", "gossip"])
    assert capsys.readouterr().err.endswith(f'{version}: pip install "jsonargparse[signatures]>=4.51,<5"\n')
