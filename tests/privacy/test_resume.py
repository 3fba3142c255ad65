"""A resumed run has new noise, counts all that was sent, and finds no secret in any file."""

from __future__ import annotations

import gc
import math
import os
import shutil
from pathlib import Path
from typing import Any

import pytest
import torch
from lightning.pytorch.callbacks import ModelCheckpoint

import lightning_dopt as dopt
from lightning_dopt.callbacks import DifferentialPrivacy, RestartPoints
from lightning_dopt.privacy.journal import FOLDER
from tests.support.private_fits import Still, poisson, run, spent
from tests.support.trainer_tools import Regressor, on_ranks, quiet, regression, trainer

quiet()


def private(**options: Any) -> DifferentialPrivacy:
    return DifferentialPrivacy(**{"noise_multiplier": 2.0, "delta": 1e-3} | options)


def saver(folder: Any) -> list[ModelCheckpoint]:
    return [ModelCheckpoint(folder, "{step}", save_top_k=-1, every_n_train_steps=3)]


def replicas() -> dopt.ReplicaStrategy:
    return dopt.ReplicaStrategy(dopt.Sync(what="gradients"))


class Fails(Regressor):
    def on_after_backward(self) -> None:
        if self.global_step == 4:
            raise RuntimeError("the fifth step is sent, and lost")


@pytest.mark.slow
@pytest.mark.parametrize("strategy", [lambda: "auto", replicas], ids=["one device", "replicas"])
def test_repeated_steps_have_new_noise(strategy: Any, tmp_path: Path) -> None:
    first, _ = run(private(), Still(), strategy=strategy(), savers=saver(tmp_path), max_steps=5)
    again, _ = run(private(), Still(), strategy=strategy(), ckpt=tmp_path / "step=3.ckpt", max_steps=5)
    assert abs(float(torch.corrcoef(torch.stack([first[-1] - first[-2], again[-1] - again[-2]]))[0, 1])) < 0.06


@pytest.mark.slow
@pytest.mark.parametrize("journal", ["kept", "moved along", "lost", "damaged"])
def test_steps_after_the_checkpoint_are_counted(journal: str, tmp_path: Path) -> None:
    folder = tmp_path / "run"
    with pytest.raises(RuntimeError, match="lost"):
        run(private(), Fails(), poisson(), replicas(), savers=saver(folder), max_steps=10)
    if journal == "moved along":
        folder = folder.rename(tmp_path / "elsewhere")
    elif journal == "lost":
        shutil.rmtree(folder / FOLDER)
    elif journal == "damaged":
        next((folder / FOLDER).iterdir()).write_text("{")
    sent = 5 if journal in ("kept", "moved along") else 10  # without a journal: all that the run could have sent
    for resumes in (1, 2):
        callback = private()
        run(callback, data=poisson(), strategy=replicas(), ckpt=folder / "step=3.ckpt", max_steps=7)
        assert callback.epsilon == pytest.approx(spent(2.0, poisson().sampler.rate, sent + 4 * resumes, 1e-3))


@pytest.mark.slow
def test_a_checkpoint_without_a_journal_and_without_limits_counts_those_of_the_trainer(tmp_path: Path) -> None:
    run(private(), data=poisson(), savers=saver(tmp_path), max_steps=7)
    shutil.rmtree(tmp_path / FOLDER)
    saved = torch.load(tmp_path / "step=3.ckpt")
    saved["callbacks"]["DifferentialPrivacy"]["rest"] = None  # as in the first format, and before a fit's first batch
    torch.save(saved, tmp_path / "step=3.ckpt")
    callback = private()
    run(callback, data=poisson(), ckpt=tmp_path / "step=3.ckpt", max_steps=7)
    assert callback.epsilon == pytest.approx(spent(2.0, poisson().sampler.rate, 7 + 4, 1e-3))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("case", "epochs"), [("continues", 1), ("went on", 2), ("main file alone", 2), ("other batches", 2), ("stock", 2)]
)
def test_an_epoch_counts_again_if_it_may_repeat_samples(case: str, epochs: int, tmp_path: Path) -> None:
    def fit(steps: int, batch: int = 4, **options: Any) -> DifferentialPrivacy:
        callback, strategy = private(), "auto" if case == "stock" else replicas()
        run(callback, data=regression(batch=batch, shuffle=True), strategy=strategy, max_steps=steps, **options)
        return callback

    fit(4 if case == "went on" else 3, savers=saver(tmp_path))
    if case == "main file alone":
        shutil.rmtree(tmp_path / "step=3.ckpt.replicas")
    resumed = fit(6, 2 if case == "other batches" else 4, ckpt=tmp_path / "step=3.ckpt")
    assert resumed.budget.history == [[2.0, 1.0, epochs]]


@pytest.mark.slow
@pytest.mark.parametrize("sampled", [False, True])
def test_the_noise_follows_from_the_budget_also_after_a_failure(sampled: bool, tmp_path: Path) -> None:
    def fit(module: Any, **options: Any) -> DifferentialPrivacy:
        callback = private(noise_multiplier=None, max_epsilon=2.0)
        data = poisson() if sampled else regression(8)
        fitted = run(callback, module, data, replicas(), max_steps=9, savers=saver(tmp_path), **options)[1]
        assert fitted.global_step == 9
        return callback

    with pytest.raises(RuntimeError, match="lost"):
        fit(Fails())
    resumed = fit(Regressor(), ckpt=tmp_path / "step=3.ckpt")
    assert 1.95 < resumed.epsilon <= 2.0
    assert [count for _, _, count in resumed.budget.history] == ([5, 6] if sampled else [3, 4])


@pytest.mark.parametrize(("seed", "epsilon"), [(2**127, spent(2.0, 1.0, 4, 1e-3)), (1, math.inf)])
def test_an_earlier_checkpoint_gets_its_true_epsilon(seed: int, epsilon: float) -> None:
    estimator = {"age": 0, "weights": {}, "estimate": {}}
    callback = private()
    callback.load_state_dict(
        {"history": [[2.0, 0.1, 4]], "steps": 4, "weight": 0.0, "secret": {"seed": seed, "estimator": estimator}}
    )
    assert callback.epsilon == pytest.approx(epsilon)
    assert "secret" not in callback.state_dict()


def same(one: Any, other: Any) -> bool:
    if isinstance(one, dict):
        return one.keys() == other.keys() and all(same(one[name], other[name]) for name in one)
    return torch.equal(one, other) if isinstance(one, torch.Tensor) else one == other


@pytest.mark.slow
def test_sites_resume_from_their_own_disks_and_no_file_has_a_secret(tmp_path: Path) -> None:
    def job(rank: int) -> list[Any]:
        os.makedirs(tmp_path / str(rank))
        os.chdir(tmp_path / str(rank))
        states = []
        for strategy in ("ddp", replicas()):
            callback = private()
            run(callback, data=poisson(), strategy=strategy, devices=2, max_steps=2)
            states.append({k: v for k, v in callback.state_dict().items() if k != "run"})
        for savers in (saver, lambda folder: [RestartPoints(folder, every_n_rounds=3)]):
            folder = "models" if savers is saver else "points"
            run(
                private(),
                data=poisson(),
                strategy=replicas(),
                devices=2,
                max_steps=5,
                savers=savers(folder),
                enable_checkpointing=True,
            )
            if rank == 0:
                shutil.rmtree(f"{folder}/{FOLDER}")  # the other site still knows
            callback, path = private(), f"{folder}/step=3.ckpt" if savers is saver else f"{folder}/last.ckpt"
            run(callback, data=poisson(), strategy=replicas(), devices=2, max_steps=6, ckpt=path)
            assert callback.budget.count == 2 * (5 + 3)  # both ranks draw from all samples
        return states

    first, second = on_ranks(job, timeout=200)
    assert all(map(same, first, second))  # so neither holds anything that only its rank knows


@pytest.mark.slow
def test_the_parent_of_forked_ranks_knows_their_budget() -> None:
    gc.freeze()
    callback, ends = private(), []
    for _ in range(2):
        module = Still()
        strategy = dopt.ReplicaStrategy(dopt.Sync(what="gradients"), start_method="fork")
        trainer(strategy, callbacks=[callback], max_steps=2).fit(module, regression())
        ends.append(module.net.weight.detach())
    gc.unfreeze()
    assert callback.epsilon == pytest.approx(spent(2.0, 1.0, 2, 1e-3))
    assert not torch.equal(*ends)
