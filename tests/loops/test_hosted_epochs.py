"""The epochs of the Trainer of transformers on two hosted machines."""

from collections import Counter
from functools import partial
from types import SimpleNamespace

import pytest
import torch
from safetensors.torch import load_file

import lightning_dopt as dopt
from lightning_dopt.sites.model import read_model
from lightning_dopt.sites.pace import Pace
from tests.support.hosted_scripts import findings, hosted
from tests.support.hugging_face import QUIET, Regression, transformers

pytestmark = pytest.mark.slow

_STEPPED = Pace.stepped


def train(machine, sizes=(64, 64), resumes=False, kind=transformers.Trainer, **options):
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
    trainer = kind(Regression(net), args, None, rows, rows[:4], callbacks=[Notes()])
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


def with_best_model(machine, late):
    """The second machine's evaluation data ask for larger outputs, so each machine alone would choose another checkpoint."""
    torch.manual_seed(0)
    net = torch.nn.Sequential(torch.nn.Linear(1, 4), torch.nn.Linear(4, 1))
    rows = [{"x": torch.tensor([k / 64]), "labels": torch.full((1,), 4.0)} for k in range(64)]
    held_out = [{"x": torch.zeros(1), "labels": torch.full((1,), 0.5 + machine.number * (not late))}] * 4

    class Waits(transformers.TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            machine.before_step(state.global_step)

    given = {"eval_strategy": "epoch", "save_strategy": "epoch", "load_best_model_at_end": True, "num_train_epochs": 12}
    args = transformers.TrainingArguments("out", **QUIET | given, per_device_train_batch_size=4, learning_rate=0.005)
    callbacks = [Waits(), transformers.EarlyStoppingCallback(6 if late else 2)]
    trainer = transformers.Trainer(Regression(net), args, None, rows, held_out, callbacks=callbacks)
    dopt.attach_trainer(trainer)
    trainer.train()
    losses = [line["eval_loss"] for line in trainer.state.log_history if "eval_loss" in line]
    saved = load_file(f"{trainer.state.best_model_checkpoint}/model.safetensors")
    torch.testing.assert_close(saved, trainer.model.state_dict(), rtol=0, atol=0)
    return SimpleNamespace(step=trainer.state.global_step, losses=losses, weights=saved)


def test_the_best_model_of_a_late_machine_does_not_replace_a_better_one(tmp_path):
    host, late = hosted(partial(with_best_model, late=70), tmp_path, late=70)
    assert min(host.result.losses) < min(late.result.losses)
    assert "best-of-run" not in host.said
    torch.testing.assert_close(late.result.weights, host.result.weights, rtol=0, atol=0)


@pytest.mark.parametrize("late", [0, 70])
def test_machines_stop_early_together_and_end_with_one_best_model(tmp_path, late):
    outcomes = hosted(partial(with_best_model, late=late), tmp_path, late=late)
    host, other = (outcome.result for outcome in outcomes)
    torch.testing.assert_close(host.weights, other.weights, rtol=0, atol=0)
    # A late machine has missed the best score, so the host stops first, and the other evaluates once more.
    assert host.losses[-3:] in (other.losses[-3:], other.losses[-4:-1])
    assert min(host.losses) < host.losses[-1]
    assert ("best-of-run" in outcomes[1].said) == bool(late)
    assert not findings(outcomes[0])
    stored = read_model(str(tmp_path / "objects"))["state_dict"]
    torch.testing.assert_close(list(stored.values()), [host.weights[name] for name in stored], rtol=0, atol=0)


def evaluating(machine, target, plan="slow_link", callbacks=(), **options):
    """Train towards 4, and evaluate against a target. Return the Trainer after that, and the true loss for any target."""
    torch.manual_seed(0)
    net = torch.nn.Sequential(torch.nn.Linear(1, 4), torch.nn.Linear(4, 1))
    rows = [{"x": torch.tensor([k / 64]), "labels": torch.full((1,), 4.0)} for k in range(64)]
    held_out = [{"x": torch.zeros(1), "labels": torch.full((1,), target)}] * 4

    class Waits(transformers.TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            machine.before_step(state.global_step)

    args = transformers.TrainingArguments("out", **QUIET | options, per_device_train_batch_size=4, learning_rate=0.005)
    trainer = transformers.Trainer(Regression(net), args, None, rows, held_out, callbacks=[Waits(), *callbacks])
    dopt.attach_trainer(trainer, plan)
    trainer.train()
    return trainer, net(torch.zeros(1)).item()


BEST = {"eval_strategy": "steps", "save_strategy": "steps", "load_best_model_at_end": True}


def test_the_best_score_wins_although_its_machine_has_skipped_more_steps(tmp_path):
    def script(machine):
        # The host is the slower machine.
        if machine.number:
            Pace.stepped = lambda pace, seconds: _STEPPED(pace, 0.0125)
        trainer, output = evaluating(machine, -1.0, **BEST, eval_steps=12, save_steps=12, max_steps=120)
        return trainer.state.best_metric, (output + 1.0) ** 2, trainer.state.log_history

    host, late = (outcome.result for outcome in hosted(script, tmp_path, late=14))
    first = next(line["eval_loss"] for line in host[2] if "eval_loss" in line)
    assert host[:2] == late[:2] == pytest.approx((first, first))


def test_evaluations_between_two_rounds_are_no_plateau_and_each_best_is_saved(tmp_path):
    def script(machine):
        plan = dopt.plans.diloco(12, outer_lr=1.0, outer_momentum=0.0, nesterov=False)
        stopping = [transformers.EarlyStoppingCallback(1)]
        options = {"eval_steps": 4, "save_steps": 40, "max_steps": 36}
        trainer, output = evaluating(machine, 4.0 + machine.number, plan, stopping, **BEST, **options)
        return trainer.state.global_step, trainer.state.best_metric, ((output - 4) ** 2 + (output - 5) ** 2) / 2

    for step, score, true in (outcome.result for outcome in hosted(script, tmp_path)):
        assert step == 36
        assert score == pytest.approx(true)


def test_an_evaluation_after_training_covers_all_machines(tmp_path):
    def script(machine):
        trainer, output = evaluating(machine, 4.0 + machine.number, max_steps=8)
        return trainer.evaluate()["eval_loss"], ((output - 4) ** 2 + (output - 5) ** 2) / 2

    for score, true in (outcome.result for outcome in hosted(script, tmp_path)):
        assert score == pytest.approx(true)


def test_the_batches_of_a_sampler_of_the_trainers_are_divided(tmp_path):
    class Grouping(transformers.Trainer):
        def _get_train_sampler(self, *_):
            return list(range(63, -1, -1))

    host, other = two_machines(tmp_path, partial(train, kind=Grouping, num_train_epochs=2))
    assert Counter(host.read + other.read) == dict.fromkeys(range(64), 2)
