"""A resumed module begins with the frozen layers of its constructor, whichever were trained when it was saved."""

import pytest
import torch
from lightning.pytorch.callbacks import ModelCheckpoint

import lightning_dopt as dopt
from tests.support.trainer_tools import Regressor, adam, flat, on_ranks, regression, trainer

STRATEGIES = {"diloco": lambda: dopt.DiLoCoStrategy(3), "powersgd": lambda: "powersgd"}


class Switches(Regressor):
    def __init__(self, at_first):
        super().__init__()
        self.at_first = at_first
        self.net[0].requires_grad_(at_first)

    def on_train_epoch_start(self):
        if self.current_epoch >= 1:
            self.net[0].requires_grad_(not self.at_first)

    def configure_optimizers(self):
        return adam(self.parameters())


@pytest.mark.slow
@pytest.mark.parametrize("at_first", [False, True])
@pytest.mark.parametrize("name", STRATEGIES)
def test_it_continues_bit_for_bit(name, at_first, tmp_path):
    def fit(path, *callbacks):
        module = Switches(at_first)
        made = trainer(STRATEGIES[name](), max_epochs=4, callbacks=list(callbacks))
        made.fit(module, regression(), ckpt_path=path)
        return flat(module)

    def job(_):
        return fit(None, ModelCheckpoint(tmp_path, "{epoch}", save_top_k=-1)), fit(tmp_path / "epoch=1.ckpt")

    for whole, resumed in on_ranks(job):
        assert torch.equal(whole, resumed)
