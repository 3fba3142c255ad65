"""With short epochs behind long rounds, any monitor sees scores that follow the training, as under DDP."""

from itertools import pairwise

import pytest
import torch
from lightning.pytorch import Callback, LightningModule
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import lightning_dopt as dopt
from tests.support.hosted_scripts import ddp, hosted

pytestmark = pytest.mark.slow


def rows(count, seed):
    x = torch.randn(count, 8, generator=torch.Generator().manual_seed(seed))
    return TensorDataset(x, (x[:, 0] + x[:, 1] > 0).long())


def loss_of(net, x, y):
    return nn.functional.cross_entropy(net(x), y)


class Net(LightningModule):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.net = nn.Sequential(nn.Linear(8, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Linear(16, 2))

    def training_step(self, batch, index):
        return loss_of(self.net, *batch)

    def validation_step(self, batch, index):
        self.log("val_loss", loss_of(self.net, *batch), sync_dist=True)

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), 0.002)


class StopsAtRepeat(Callback):
    """A monitor that the package cannot know."""

    def __init__(self):
        self.scores = []

    def on_validation_end(self, trainer, module):
        self.scores.append(trainer.callback_metrics["val_loss"].item())
        trainer.should_stop |= self.scores[-1] in self.scores[:-1]
        if trainer.is_global_zero:  # forked ranks do not return their callbacks
            torch.save(self.scores, "scores")


def fit(machine, plan, own_data=False):
    custom = StopsAtRepeat()
    # The saver writes after the validation has ended, and must hold its weights all the same.
    saver = ModelCheckpoint("saved", monitor="val_loss", save_top_k=-1, save_on_train_epoch_end=True)
    strategy = {} if machine.strategy == "ddp" else {"strategy": plan()}
    callbacks = [custom, saver, EarlyStopping("val_loss")]
    trainer = machine.trainer(callbacks, max_epochs=10, num_sanity_val_steps=0, **strategy)
    held_out = rows(64, 1 + own_data * machine.number)
    trainer.fit(Net(), DataLoader(rows(192, 0), 16, shuffle=True), DataLoader(held_out, 64))
    saved = [(torch.load(path, weights_only=False), score.item()) for path, score in saver.best_k_models.items()]
    return custom.scores, [(checkpoint["state_dict"], score) for checkpoint, score in saved]


def long_rounds():
    return dopt.SlowLinkStrategy(100, fragments=1)


@pytest.mark.parametrize(("own_data", "slower"), [(False, 1), (True, 1), (False, 3)])
def test_scores_follow_those_of_ddp_and_checkpoints_have_the_scored_weights(tmp_path, own_data, slower):
    first, second = (each.result for each in hosted(lambda m: fit(m, long_rounds, own_data), tmp_path, slower=slower))
    scores, saved = first
    assert scores == second[0]
    assert len(scores) >= 10
    assert all(later < earlier for earlier, later in pairwise(scores))
    module = Net().eval()
    for weights, score in saved:
        module.load_state_dict(weights)
        losses = [loss_of(module.net, *rows(64, seed).tensors).item() for seed in range(1, 2 + own_data)]
        assert score == pytest.approx(sum(losses) / len(losses))
    if not own_data and slower == 1:
        control, _ = ddp(lambda machine: fit(machine, long_rounds), tmp_path / "ddp")[0].result
        assert scores == pytest.approx(control, rel=0.1)


def test_a_plain_loop_sees_falling_scores_that_are_equal_on_all_machines(tmp_path):
    def script(machine):
        net = Net().net
        optimizer = torch.optim.Adam(net.parameters(), 0.002)
        run = dopt.attach(net, optimizer, plan=dopt.plans.diloco(100))
        scores = []
        for step in run.steps(48):
            optimizer.zero_grad()
            loss_of(net.train(), *rows(16, 2 * step + machine.number).tensors).backward()
            optimizer.step()
            if step % 6 == 5:
                with run.mean_model(), torch.no_grad():
                    scores.append(loss_of(net.eval(), *rows(64, 1000).tensors).item())
        run.finish()
        return scores

    first, second = (outcome.result for outcome in hosted(script, tmp_path))
    assert first == second
    assert all(later < earlier for earlier, later in pairwise(first))


@pytest.mark.parametrize(
    ("devices", "mishap"), [(2, {}), (1, {"late": 13}), (1, {"crash_at": 13})], ids=["ranks", "late", "crash"]
)
def test_the_default_plan_repeats_no_score_if_each_step_is_validated(tmp_path, devices, mishap):
    def script(machine):
        custom = StopsAtRepeat()
        options = {"val_check_interval": 1, "check_val_every_n_epoch": None, "num_sanity_val_steps": 0}
        if devices > 1 and not machine.number:
            options |= {"strategy": "slow_link_notebook", "devices": devices}
        trainer = machine.trainer([custom], max_steps=30, **options)
        trainer.fit(Net(), DataLoader(rows(960, 0), 16, shuffle=True), DataLoader(rows(64, 1), 64))

    hosted(script, tmp_path, **mishap)
    first, second = (torch.load(tmp_path / f"machine{number}" / "scores") for number in range(2))
    assert len(set(first)) == len(first) == 30
    assert first[-3:] == second[-3:]
