"""Behind a slow link, no two validations with steps between them score the same weights."""

import pytest
import torch
from lightning.pytorch import Callback
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import nn

import lightning_dopt as dopt
from lightning_dopt.engine.mean_choice import Mean, MeanChoice
from tests.support.trainer_tools import Regressor, flat, on_ranks, regression, trainer

pytestmark = pytest.mark.slow
SLOW = dopt.Link(mbit=0.2)


def large():
    return nn.Sequential(nn.Linear(4, 256), *(nn.Linear(256, 256) for _ in range(4)), nn.Linear(256, 1))


def gentle(parameters):
    return torch.optim.AdamW(parameters, 1e-4)


class Scored(Callback):
    def __init__(self):
        self.models = []

    def on_validation_start(self, trainer, module):
        self.models.append(flat(module))


def assert_new_and_common(models, of_other_rank):
    assert len(torch.stack(models).unique(dim=0)) == len(models) == 7
    assert torch.equal(torch.stack(models), torch.stack(of_other_rank))


def test_in_a_trainer_and_training_stays_as_it_is():
    def fit(**options):
        strategy = dopt.SlowLinkStrategy(link=SLOW, link_step_seconds=0.2)
        made = trainer(strategy, max_steps=12, limit_val_batches=1, callbacks=[scored := Scored()], **options)
        made.fit(module := Regressor(large, gentle), regression(256), regression())
        return scored.models, flat(module)

    def job(_):
        models, final = fit(val_check_interval=2, num_sanity_val_steps=1)
        assert torch.equal(final, fit(val_check_interval=12)[1])
        return models

    assert_new_and_common(*on_ranks(job, timeout=240))


def test_a_checkpoint_after_such_a_validation_holds_no_older_model(tmp_path):
    def job(_):
        strategy = dopt.SlowLinkStrategy(link=SLOW, link_step_seconds=0.2)
        saver = ModelCheckpoint(tmp_path, "{step}", every_n_train_steps=3, save_top_k=-1)
        options = {"limit_val_batches": 1, "val_check_interval": 2, "num_sanity_val_steps": 1}
        made = trainer(strategy, max_steps=6, callbacks=[saver, scored := Scored()], **options)
        made.fit(Regressor(large, gentle), regression(256), regression())
        return scored.models[:2]

    (untrained, validated), _ = on_ranks(job, timeout=240)
    saved = Regressor(large)
    saved.load_state_dict(torch.load(tmp_path / "step=3.ckpt")["state_dict"])
    assert (flat(saved) - untrained).norm() > (validated - untrained).norm() > 0


def test_in_a_plain_loop():
    def job(rank):
        module, models = Regressor(large, gentle), []
        optimizer = module.configure_optimizers()
        run = dopt.attach(module.net, optimizer, dopt.plans.slow_link(8, fragments=1), evaluate="auto")
        # A real link of this test would be fast.
        MeanChoice._best = lambda *_: Mean.SHARED
        for step, batch in zip(range(14), regression(64, seed=rank), strict=False):
            if step % 2 == 0:
                with run.mean_model():
                    models.append(flat(module))
            module.loss(batch).backward()
            optimizer.step()
            optimizer.zero_grad()
        run.finish()
        return models

    assert_new_and_common(*on_ranks(job, timeout=240))
