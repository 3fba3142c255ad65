"""Simulated ranks give the curves of real ones, or leave the run to them."""

from __future__ import annotations

import multiprocessing
from functools import partial
from typing import Any

import pytest
import torch
import torch.distributed as dist
from lightning.pytorch.strategies import DDPStrategy
from torch.utils.data import DataLoader, TensorDataset

import lightning_dopt as dopt
from lightning_dopt import plans
from lightning_dopt.comparison import runs
from tests.support.compared import Data, Net, compared, curve


class InEpochs(Net):
    def configure_optimizers(self) -> Any:
        assert self.trainer.max_epochs == 7  # 13 steps, with two batches on each of four ranks
        optimizer = torch.optim.SGD(self.parameters(), self.lr)
        return [optimizer], [torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, self.trainer.max_epochs)]


class WithTest(Data):
    def test_dataloader(self) -> DataLoader:
        return DataLoader(TensorDataset(self.features[20:], self.labels[20:]), 9)


class WithEpochHooks(Net):
    def __init__(self) -> None:
        super().__init__()
        self.losses: list[torch.Tensor] = []

    def on_validation_epoch_start(self) -> None:
        self.accuracy.reset()

    def validation_step(self, batch: Any) -> None:
        self.accuracy.update(self.layers(batch[0]), batch[1])
        self.losses.append(self.loss(batch))

    def on_validation_epoch_end(self) -> None:
        self.log_dict({"accuracy": self.accuracy.compute(), "val_loss": max(self.losses)})
        self.losses.clear()


CASES = {
    "hooks of the validation": ("gossip", WithEpochHooks, {}),
    "drawn clients": (plans.fedavg(3, 0.6, counts="data"), partial(Net, norm=True, momentum=0.5), {}),
    "own models": (dopt.GossipStrategy(dopt.RandomPairs(), evaluate="local"), InEpochs, {}),
    "clipping by the plan": ("distributed_lion", Net, {"gradient_clip_val": 0.05}),
    "buffers": (plans.diloco(3, codec=dopt.Int8()), partial(Net, norm=True, momentum=0.5), {}),
    "accumulation and clipping": (
        plans.compressed_ddp(dopt.ErrorFeedback(dopt.TopK(0.3))),
        partial(Net, interval="epoch"),
        {"accumulate_grad_batches": 2, "gradient_clip_val": 0.3},
    ),
    "weights from data": ("weighted_gossip", Net, {"gradient_clip_val": 0.05, "gradient_clip_algorithm": "value"}),
    "overlap": ("slow_link", Net, {}),
    "two passes": (dopt.Plan([dopt.Sync()], corrections=[dopt.SAM(0.1)]), partial(Net, norm=True), {}),
}


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES)
def test_simulated_ranks_equal_real_ones(case: str) -> None:
    method, module, trainer = CASES[case]
    options = {"ranks": 3, "steps": 13, "validations": 4, "partition": "dirichlet", "seeds": [5], "trainer": trainer}
    if case == "own models":
        options["ranks"] = 4  # a real clock does not know that its partner has rested
    simulated, real = (curve(method, module, WithTest(), test=True, real=real, **options) for real in (False, True))
    has_rounds = case in ("buffers", "drawn clients")
    assert [point["step"] for point in real] == ([3, 6, 9, 12] if has_rounds else [4, 7, 10, 13])
    for one, other in zip(simulated, real, strict=True):
        assert (one.pop("real_ranks"), other.pop("real_ranks")) == (0, 1)
        # Real ranks test after the last epoch has ended.
        for name in [name for name in one if name.endswith("test/in_epoch")]:
            del one[name], other[name]
        assert one == pytest.approx(other, rel=1e-5)


@pytest.mark.slow
def test_the_method_ddp_equals_that_of_lightning() -> None:
    # Under Lightning's strategies, data sets draw other random numbers.
    data = (DataLoader(TensorDataset(Data().features, Data().labels), 6),) * 2
    theirs = curve(DDPStrategy(), data=data)[-1]
    assert curve("ddp", data=data)[-1]["loss"] == pytest.approx(theirs["loss"], rel=1e-5)
    assert "bytes" not in theirs


class Manual(Net):
    def __init__(self) -> None:
        super().__init__()
        self.automatic_optimization = False

    def training_step(self, batch: Any, batch_idx: int) -> None:
        self.optimizers().zero_grad()
        self.manual_backward(super().training_step(batch, batch_idx))
        self.optimizers().step()
        self.lr_schedulers().step()


@pytest.mark.slow
def test_manual_optimization_runs_on_real_ranks(capsys: pytest.CaptureFixture[str]) -> None:
    result = compared(module=Manual)
    assert "manual optimization" in capsys.readouterr().err
    assert "real ranks: it" in str(result)
    assert result.scores("it") == pytest.approx(compared().scores("it"), rel=1e-5)


def doing(action: Any, hook: str = "training_step") -> type[Net]:
    """Return a module that also does something in a hook, but not in the first steps."""

    def step(self: Net, batch: Any, batch_idx: int) -> Any:
        if self.global_step == 2:
            action(self)
        self.log("val_loss" if hook == "validation_step" else "train_loss", self.loss(batch))
        return self.loss(batch)

    return type("Doing", (Net,), {hook: step})


def having(**hooks: Any) -> type[Net]:
    return type("Having", (Net,), hooks)


def on_plateau(module: Net) -> dict[str, Any]:
    optimizer = torch.optim.SGD(module.parameters())
    return {"optimizer": optimizer, "lr_scheduler": torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer)}


@pytest.mark.slow
@pytest.mark.parametrize("when", [{"interval": "epoch"}, {"interval": "step", "frequency": 2}])
def test_a_plateau_does_not_depend_on_the_points_of_the_curve(when: dict[str, Any]) -> None:
    def configure(module: Net) -> Any:
        optimizer = torch.optim.SGD(module.parameters(), 0.1)
        scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=0)
        return [optimizer], [{"scheduler": scheduler, "monitor": "val_loss", **when}]

    run = partial(curve, module=having(configure_optimizers=configure), steps=18)
    assert run(validations=2) == run(validations=18)[8::9]


class ReadsTraining(WithEpochHooks):
    def training_step(self, batch: Any, batch_idx: int) -> Any:
        self.accuracy.update(self.layers(batch[0]), batch[1])
        return self.loss(batch)

    def on_validation_epoch_start(self) -> None:
        pass


class OwnValidation(Data):
    def setup(self, stage: str) -> None:
        self.features += self.trainer.global_rank


class Custom(torch.optim.SGD):
    pass


@pytest.mark.parametrize(
    ("reason", "options"),
    [
        ("on_after_backward", {"module": having(on_after_backward=lambda self: None)}),
        ("configure_callbacks", {"module": having(configure_callbacks=lambda self: [])}),
        ("no loss", {"module": having(training_step=lambda self, batch: None)}),
        ("ReduceLROnPlateau", {"module": having(configure_optimizers=on_plateau)}),
        ("Custom", {"module": having(configure_optimizers=lambda self: Custom(self.parameters()))}),
        ("parameters", {"module": doing(lambda self: self.layers[0].weight.data.clamp_(-0.1, 0.1))}),
        ("parameters", {"module": doing(lambda self: self.layers[0].requires_grad_(False))}),
        ("trainer.strategy", {"module": doing(lambda self: self.all_gather(torch.ones(1)))}),
        ("trainer.should_stop", {"module": doing(lambda self: setattr(self.trainer, "should_stop", True))}),
        ("torch.distributed", {"module": doing(lambda self: dist.is_initialized())}),
        ("torch.distributed", {"module": doing(lambda self: dist.barrier())}),
        ("validation_step", {"module": doing(lambda self: setattr(self, "lr", 7), "validation_step")}),
        ("worst", {"module": doing(lambda self: self.log("worst", 1.0, reduce_fx="max"), "validation_step")}),
        ("global_rank", {"module": doing(lambda self: self.global_rank, "validation_step")}),
        ("accuracy", {"module": doing(lambda self: self.accuracy(torch.eye(3), torch.arange(3)))}),
        ("before this validation", {"module": ReadsTraining}),
        ("state", {"module": having(on_validation_epoch_end=lambda self: setattr(self, "lr", 7))}),
        ("own samples", {"data": OwnValidation()}),
        ("precision", {"trainer": {"precision": "bf16-mixed"}}),
        ("evaluate", {"method": dopt.DiLoCoStrategy(2, evaluate="anchor")}),
        ("AsyncGossipStrategy", {"method": "async_gossip"}),
    ],
)
def test_what_cannot_be_simulated_starts_again_on_real_ranks(
    reason: str, options: dict[str, Any], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(runs, "on_real_ranks", lambda job: [{"step": job.steps, "loss": 7.0}])
    assert curve(**options) == [{"step": 4, "loss": 7.0, "real_ranks": 1}]
    assert reason in capsys.readouterr().err


@pytest.mark.parametrize("real", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_a_diverged_run_is_recorded(real: bool) -> None:
    with pytest.warns(UserWarning, match="smallest"):
        result = compared("gossip", lr=[1e30, 0.1], real=real)
    assert [bool(trial.diverged) for trial in result.trials] == [True, False]


@pytest.mark.slow
def test_the_error_of_one_real_rank_ends_all() -> None:
    before = multiprocessing.active_children()
    with pytest.raises(RuntimeError, match="ZeroDivisionError"):
        compared(module=doing(lambda self: 1 / (1 - self.global_rank)), real=True)
    assert set(multiprocessing.active_children()) <= set(before)
