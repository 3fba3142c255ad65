"""Scripts with several fits, a tuner, or changes between their starts, on hosted machines."""

import os

import pytest
import torch
from lightning.pytorch import seed_everything
from lightning.pytorch.callbacks import BatchSizeFinder, EarlyStopping, LearningRateFinder, ModelCheckpoint
from lightning.pytorch.tuner import Tuner
from safetensors.torch import load_file

import lightning_dopt as dopt
from lightning_dopt.cli import main
from tests.support.hosted_scripts import CRASHED, ddp, hosted
from tests.support.lines import Line, points

pytestmark = pytest.mark.slow
SLOPES = [1.0, -2.0, 3.0]


def folds(machine, **options):
    found = []
    for slope in SLOPES:
        module = Line()
        machine.trainer(max_steps=24, **options).fit(module, points(slope))
        found.append(module.slope)
    return found


def test_each_fold_trains_a_model_of_its_own_that_the_commands_can_address(tmp_path, capsys):
    first, second = hosted(folds, tmp_path)
    assert first.result == second.result == pytest.approx(ddp(folds, tmp_path / "ddp")[0].result, abs=0.3)

    run = str(tmp_path / "objects")
    capsys.readouterr()
    for words, slope in zip((["--run", "1"], ["--run", "2"], []), first.result, strict=True):
        main(["export", run, str(tmp_path / "model"), "--overwrite", *words])
        assert load_file(tmp_path / "model" / "model.safetensors")["layer.weight"].item() == slope
        assert ("this is run 3, the latest" in capsys.readouterr().err) == (not words)
    main(["stop", run, "--run", "2"])
    for number in "123":
        main(["status", run, "--run", number])
        said = capsys.readouterr().out
        assert f"This is run {number} of 3" in said
        assert ("asked to stop" in said) == (number == "2")
    with pytest.raises(SystemExit, match="2"):
        main(["status", run, "--run", "4"])

    (tmp_path / "objects").rename(tmp_path / "lost")
    own = tmp_path / "machine1" / "dopt_run"
    (own / "machine.json").write_text(f'{{"name": "machine1", "store": "{run}", "hosts": false}}')
    main(["export", str(own), str(tmp_path / "own"), "--run", "2"])
    assert load_file(tmp_path / "own" / "model.safetensors")["layer.weight"].item() == first.result[1]


def test_fits_in_forked_ranks_are_counted(tmp_path):
    (outcome,) = hosted(lambda machine: folds(machine, strategy="slow_link_notebook", devices=2), tmp_path, machines=1)
    assert outcome.result == pytest.approx(SLOPES, abs=0.3)


def test_each_attach_has_a_run(tmp_path):
    def script(machine):
        found = []
        for slope in SLOPES[:2]:
            module = Line()
            optimizer = torch.optim.SGD(module.parameters(), 0.1)
            with dopt.attach(module, optimizer) as run:
                for _ in run.steps(24):
                    optimizer.zero_grad()
                    module.training_step(next(iter(points(slope))), 0).backward()
                    optimizer.step()
            found.append(module.slope)
        return found

    first, second = hosted(script, tmp_path)
    assert first.result == second.result == pytest.approx(SLOPES[:2], abs=0.3)


@pytest.mark.parametrize("through_checkpoint", [False, True])
def test_a_second_fit_with_more_epochs_goes_on_from_the_first(tmp_path, through_checkpoint):
    def script(machine):
        seed_everything(0)
        module = Line()
        trainer = machine.trainer(max_epochs=2)
        trainer.fit(module, points(1.0))
        if through_checkpoint:
            trainer.save_checkpoint("first.ckpt")
            machine.trainer(max_epochs=8).fit(module, points(2.0), ckpt_path="first.ckpt")
        else:
            trainer.fit_loop.max_epochs = 8
            trainer.fit(module, points(2.0))
        return module.slope

    first, second = hosted(script, tmp_path)
    assert first.result == second.result == pytest.approx(2.0, abs=0.3)
    epochs = [batch.epoch for batch in first.batches]
    assert epochs == sorted(epochs)
    assert set(epochs) == set(range(8))


@pytest.mark.parametrize(("stops_early", "by_hand"), [(False, False), (True, False), (True, True)])
def test_a_machine_that_crashes_in_the_second_fit_passes_through_the_first(tmp_path, stops_early, by_hand):
    class Crashing(Line):
        def on_train_epoch_end(self):
            os._exit(1 if by_hand else CRASHED)

    def script(machine):
        module = Line()
        best = ModelCheckpoint(monitor="val_loss")
        stopping = EarlyStopping("val_loss", min_delta=100, patience=1 if stops_early else 100)
        trainer = machine.trainer([best, stopping], max_epochs=6)
        trainer.fit(module, points(1.0), points(1.0))
        seen = module.slope, best.best_model_path, trainer.callback_metrics["val_loss"].item()
        batches = len(machine.batches)
        is_first = not os.path.exists("seen")
        if is_first:
            torch.save(seen, "seen")
        second = Crashing() if is_first else Line()
        machine.trainer(max_epochs=4).fit(second, points(-2.0))
        return seen, torch.load("seen"), batches, second.slope

    if by_hand:
        hosted(script, tmp_path, machines=1, check=False)
    (outcome,) = hosted(script, tmp_path, machines=1)
    again, before, batches, slope = outcome.result
    assert again == pytest.approx(before)
    assert batches == 0
    assert slope == pytest.approx(-2.0, abs=0.3)


@pytest.mark.parametrize("averages", [False, True])
def test_a_machine_that_starts_during_the_second_fit_gets_the_model_of_the_first(tmp_path, averages):
    callbacks = [ModelCheckpoint(monitor="val_loss")]
    if averages:
        callbacks.append(pytest.importorskip("lightning.pytorch.callbacks.weight_averaging").WeightAveraging())

    def script(machine):
        if machine.number:
            machine.wait_for("second")
        machine.late = 0
        first, second = Line(), Line()
        machine.trainer(callbacks, max_epochs=3).fit(first, points(1.0), points(1.0))
        batches = len(machine.batches)
        assert Line.load_from_checkpoint(callbacks[0].best_model_path).slope == pytest.approx(first.slope, abs=0.1)
        machine.mark("second")
        machine.late = 4
        machine.trainer(max_steps=16).fit(second, points(-2.0))
        return first.slope, second.slope, batches

    host, late = hosted(script, tmp_path, late=4)
    assert late.result == (*host.result[:2], 0)
    assert late.batches


@pytest.mark.parametrize("as_callback", [False, True])
def test_all_machines_take_one_learning_rate_and_trials_are_no_fits(tmp_path, as_callback):
    def script(machine):
        module = Line(lr=1e-9)
        # Each machine alone would find another learning rate.
        data = points(1.0, scale=1.0 + machine.number)
        finder = LearningRateFinder(1e-3, 0.2, 30)
        trainer = machine.trainer([finder] if as_callback else [], max_steps=16)
        if not as_callback:
            finder.optimal_lr = Tuner(trainer).lr_find(module, data, min_lr=1e-3, max_lr=0.2, num_training=30)
        trainer.fit(module, data)
        return module.hparams.lr, module.slope, finder.optimal_lr.results

    first, second = hosted(script, tmp_path)
    assert first.result == second.result
    assert first.result[0] > 1e-3
    assert [batch.step for batch in first.batches] == list(range(16))
    assert not (tmp_path / "objects" / "runs").exists()


@pytest.mark.parametrize("as_callback", [False, True])
def test_each_machine_finds_the_batch_size_that_its_memory_holds(tmp_path, as_callback):
    def script(machine):
        class Limited(Line):
            batch_size = 1

            def val_dataloader(self):
                return points(1.0)

            def train_dataloader(self):
                return torch.utils.data.DataLoader(points(1.0).dataset, self.batch_size, shuffle=True)

            def forward(self, x):
                if len(x) > 4 * (1 + machine.number):
                    raise RuntimeError("CUDA error: out of memory")
                return super().forward(x)

        module = Limited()
        trainer = machine.trainer([BatchSizeFinder()] if as_callback else [], max_steps=24)
        if not as_callback:
            Tuner(trainer).scale_batch_size(module)
        trainer.fit(module)
        return module.batch_size, module.slope

    first, second = hosted(script, tmp_path)
    assert (first.result[0], second.result[0]) == (4, 8)
    assert first.result[1] == second.result[1] == pytest.approx(1.0, abs=0.3)
    assert [batch.step for batch in first.batches] == list(range(24))
    assert not (tmp_path / "objects" / "runs").exists()


def test_a_host_says_that_it_continues_and_refuses_other_settings(tmp_path, monkeypatch):
    def start(steps, **config):
        def script(machine):
            machine.trainer(max_steps=steps).fit(Line(config=config), points(1.0))

        return hosted(script, tmp_path, machines=1, check=False)[0]

    assert "continuing" not in start(8, smoothing=0, max_steps=8).said
    longer = start(16, smoothing=0, max_steps=16)
    assert (
        "continuing the stored run from step 8, with its weights; for a new run, use a different --dir" in longer.said
    )
    assert "has changed" not in longer.said
    refused = start(24, smoothing=1)
    assert (refused.status, refused.batches) == (1, [])
    assert "smoothing is 1 here and 0 in the run; for a new run, use a different --dir" in refused.said
    monkeypatch.setenv("DOPT_ALLOW_CHANGES", "1")
    allowed = start(24, smoothing=1)
    assert (allowed.status, allowed.batches[-1].step) == (0, 23)
    assert "warning: the script has changed" in allowed.said


def test_an_edited_module_is_named_but_not_a_comment(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)

    def said(steps, formula):
        code = f"from tests.support.lines import Line\nclass Own(Line):\n def forward(self, x):\n  return {formula}\n"
        (tmp_path / f"version{steps}.py").write_text(code)

        def script(machine):
            machine.trainer(max_steps=steps).fit(__import__(f"version{steps}").Own(), points(1.0))

        return hosted(script, tmp_path, machines=1)[0].said

    said(8, "self.layer(x)")
    assert "has changed" not in said(16, "self.layer( x )  # the same")
    assert "the code of Own differs" in said(24, "-self.layer(x)")


def test_only_a_first_fit_without_the_strategy_is_refused(tmp_path):
    def script(machine):
        with pytest.raises(ValueError, match=r'use Trainer\(strategy="slow_link"\)'):
            machine.trainer(max_steps=2, strategy="auto").fit(Line(), points(1.0))
        assert not machine.batches
        machine.trainer(max_steps=2).fit(Line(), points(1.0))
        machine.trainer(max_steps=2, strategy="auto").fit(Line(), points(1.0))

    (outcome,) = hosted(script, tmp_path, machines=1)
    assert "warning: SingleDeviceStrategy: cannot join" in outcome.said


def test_a_local_fit_before_the_one_that_joins_only_warns(tmp_path, monkeypatch):
    (tmp_path / "train.py").write_text('Trainer().fit(teacher)\nTrainer(strategy="slow_link").fit(student)')
    monkeypatch.setattr("sys.argv", [str(tmp_path / "train.py")])

    def script(machine):
        for strategy in ("auto", "slow_link"):
            machine.trainer(max_steps=2, strategy=strategy).fit(Line(), points(1.0))

    (outcome,) = hosted(script, tmp_path, machines=1)
    assert "warning: SingleDeviceStrategy: cannot join" in outcome.said
    assert len(outcome.batches) == 4
