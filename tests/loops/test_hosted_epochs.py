"""The epochs of the Trainer of transformers on two hosted machines."""

from collections import Counter
from functools import partial
from types import SimpleNamespace

import pytest
import torch

import lightning_dopt as dopt
from tests.support.hosted_scripts import hosted
from tests.support.hugging_face import QUIET, Regression, transformers

pytestmark = pytest.mark.slow


def train(machine, sizes=(64, 64), resumes=False, **options):
    noted = SimpleNamespace(read=[], lrs={}, evaluations=[])

    class Notes(transformers.TrainerCallback):
        def on_step_begin(self, args, state, control, optimizer, **_):
            machine.before_step(state.global_step)
            noted.lrs[state.global_step] = optimizer.param_groups[0]["lr"]

        def on_evaluate(self, args, state, control, **_):
            noted.evaluations.append(state.global_step)

    def note_batch(module, inputs):
        if module.training:
            noted.read += inputs[0][:, 0].int().tolist()

    net = torch.nn.Sequential(torch.nn.Linear(1, 4), torch.nn.Linear(4, 4), torch.nn.Linear(4, 1))
    net.register_forward_pre_hook(note_batch)
    rows = [{"x": torch.tensor([float(k)]), "labels": torch.ones(1)} for k in range(sizes[machine.number])]
    given = {
        "per_device_train_batch_size": 4,
        "learning_rate": 0.01,
        "eval_strategy": "epoch",
        "save_strategy": "epoch",
    }
    args = transformers.TrainingArguments("out", **QUIET | given | options)
    trainer = transformers.Trainer(Regression(net), args, None, rows, rows[:4], callbacks=[Notes()])
    dopt.attach_trainer(trainer)
    noted.step = trainer.train(resumes).global_step
    noted.weights = torch.nn.utils.parameters_to_vector(net.parameters()).tolist()
    return noted


def two_machines(folder, script, **second):
    host, other = (run.result for run in hosted(script, folder, **second))
    assert (host.step, host.weights) == (other.step, other.weights)
    return host, other


@pytest.mark.parametrize("limit", [{"num_train_epochs": 3}, {"max_steps": 24}], ids=str)
def test_equal_machines_need_half_the_steps(tmp_path, limit):
    host, other = two_machines(tmp_path, partial(train, **limit))
    assert Counter(host.read + other.read) == dict.fromkeys(range(64), 3)
    assert host.evaluations == other.evaluations == [8, 16, 24]
    assert host.lrs == other.lrs == pytest.approx({step: 0.01 * (1 - step / 24) for step in range(24)})


@pytest.mark.parametrize("second", [{"slower": 3}, {"late": 20}], ids=str)
def test_a_slow_or_late_machine_shortens_the_run(tmp_path, second):
    host, other = two_machines(tmp_path, partial(train, num_train_epochs=4.5), **second)
    assert len(host.lrs) + len(other.lrs) == pytest.approx(4.5 * 16, abs=3)
    assert other.lrs.items() <= host.lrs.items()
    assert host.lrs[host.step - 1] < 0.0005
    assert other.evaluations[-3:] == host.evaluations[-3:]


def test_the_smaller_data_set_is_repeated_also_after_a_checkpoint(tmp_path):
    host, other = two_machines(tmp_path, partial(train, sizes=(16, 64), num_train_epochs=2))
    assert host.evaluations == other.evaluations == [16, 32]
    assert Counter(host.read) == dict.fromkeys(range(16), 8)
    assert host.lrs[16] == other.lrs[16] == pytest.approx(0.005)
    host, other = two_machines(tmp_path, partial(train, sizes=(16, 64), num_train_epochs=3, resumes=True))
    assert list(host.lrs) == list(other.lrs) == list(range(32, 48))
