"""Ordinary things that Lightning users do, one function each: it trains a module with the Trainer that it is given."""

from __future__ import annotations

import copy
import csv
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
import torchmetrics
from lightning.fabric.utilities.load import _load_distributed_checkpoint
from lightning.pytorch import Callback, LightningDataModule, LightningModule, Trainer, callbacks
from lightning.pytorch.loggers import CSVLogger
from torch import Tensor, nn
from torch.utils.data import DataLoader, IterableDataset, RandomSampler

from lightning_dopt.lightning import VERSION
from tests.contracts.table import ROWS, Row, Run, flat, row, still, whole
from tests.support.trainer_tools import Regressor, adam, mlp, regression, sgd

# ---------------------------------------------------------------------- hooks


def _filled(where: str, run: Run, ranks: tuple[int, ...] = (0, 1, 2, 3)) -> LightningModule:
    module = Regressor(optimizer=still)

    def fill(*_: Any, **__: Any) -> None:
        if run.rank in ranks:
            module.load_state_dict({name: torch.full_like(t, 0.5) for name, t in module.state_dict().items()})

    setattr(module, where, fill)
    run.fit(module)
    assert bool((flat(module) == 0.5).all())
    return module


@row("Hooks", "load weights in `setup`")
def weights_in_setup(run: Run) -> LightningModule:
    return _filled("setup", run)


@row("Hooks", "load weights in `on_fit_start`")
def weights_in_fit_start(run: Run) -> LightningModule:
    return _filled("on_fit_start", run)


@row("Hooks", "load weights in `on_train_start`")
def weights_in_train_start(run: Run) -> LightningModule:
    return _filled("on_train_start", run)


@row("Hooks", "load weights on rank 0 only, in `on_train_start`", ddp=False)
def weights_on_one_rank(run: Run) -> LightningModule:
    return _filled("on_train_start", run, (0,))


@row("Hooks", "write weights between two batches")
def weights_between_batches(run: Run) -> LightningModule:
    module = Regressor(optimizer=sgd if run.subject.name == "dadao" else still)  # it needs a learning rate

    class Write(Callback):
        def on_train_batch_start(self, trainer: Trainer, pl_module: LightningModule, batch: Any, index: int) -> None:
            if trainer.global_step == 4:
                with torch.no_grad():
                    for parameter in pl_module.parameters():
                        parameter.fill_(0.25)

    run.fit(module, callbacks=[Write()])
    assert bool((flat(module) == 0.25).all())
    return module


@row("Hooks", "clamp weights after every batch")
def clamped(run: Run) -> LightningModule:
    module = Regressor()

    class Clamp(Callback):
        def on_train_batch_end(self, trainer: Trainer, pl_module: LightningModule, *_: Any) -> None:
            for parameter in pl_module.parameters():
                parameter.data.clamp_(-0.3, 0.3)

    run.fit(module, callbacks=[Clamp()])
    return module


@row("Hooks", "change gradients in `on_after_backward` and `on_before_optimizer_step`")
def gradients_in_hooks(run: Run) -> LightningModule:
    module = Regressor()

    def halve(*_: Any) -> None:
        for parameter in module.parameters():
            assert parameter.grad is not None
            parameter.grad.mul_(0.5)

    module.on_after_backward = halve  # type: ignore[method-assign]
    module.on_before_optimizer_step = halve  # type: ignore[method-assign]
    run.fit(module)
    return module


@row("Hooks", "every hook is called as often, and in the same order")
def order_of_hooks(run: Run) -> LightningModule:
    called = run.seen.setdefault("hooks", [])

    class Order(Callback):
        def __getattribute__(self, name: str) -> Any:
            if name.startswith("on_") and name != "on_exception":
                return lambda *_, **__: called.append(name)
            return super().__getattribute__(name)

    module = Regressor()
    run.fit(module, callbacks=[Order()], num_sanity_val_steps=1)
    return module


@row("Hooks", "end an epoch from `on_train_batch_start`")
def epoch_cut_short(run: Run) -> LightningModule:
    module = Regressor()
    module.on_train_batch_start = lambda batch, index: -1 if index == 3 else None  # type: ignore[assignment, method-assign]
    run.fit(module)
    return module


@row("Hooks", "override `optimizer_step`, for a warm-up by hand")
def own_optimizer_step(run: Run) -> LightningModule:
    class Warm(Regressor):
        def optimizer_step(self, epoch: int, batch_idx: int, optimizer: Any, closure: Any = None) -> None:
            for group in optimizer.param_groups:
                group["lr"] = 0.01 * (1 + self.trainer.global_step)
            optimizer.step(closure=closure)

    module = Warm()
    run.fit(module)
    return module


@row("Hooks", "log from any hook, with and without `sync_dist`")
def logs(run: Run) -> LightningModule:
    class Logs(Regressor):
        def training_step(self, batch: Any, batch_idx: int) -> Tensor:
            loss = super().training_step(batch, batch_idx)
            self.log("loss", loss, on_step=True, on_epoch=True, sync_dist=True, prog_bar=True)
            return loss

        def on_train_epoch_end(self) -> None:
            self.log("epoch_end", float(self.current_epoch), sync_dist=True)

        def on_validation_epoch_end(self) -> None:
            self.log("seven", 7.0)

    module = Logs()
    made = run.fit(module)
    own = ("comm", "consensus", "pipeline")
    run.seen["logged"] = sorted(name for name in made.callback_metrics if not name.startswith(own))
    return module


@row("Hooks", "what a logger writes, row by row")
def logger_rows(run: Run) -> LightningModule:
    class Logs(Regressor):
        def training_step(self, batch: Any, batch_idx: int) -> Tensor:
            loss = super().training_step(batch, batch_idx)
            self.log("loss", loss, on_step=True, on_epoch=True)
            return loss

    module = Logs()
    made = run.fit(module, logger=CSVLogger(run.folder, "csv", 0), log_every_n_steps=2)
    if made.is_global_zero:
        with open(run.folder / "csv" / "version_0" / "metrics.csv") as file:
            table = [{k: v for k, v in line.items() if v and "/" not in k} for line in csv.DictReader(file)]
        rows = [(line["step"], sorted(line)) for line in table if set(line) - {"step", "epoch"}]
        run.seen["rows"] = rows
    run.seen["rows"] = made.strategy.broadcast(run.seen.get("rows"))
    return module


# ---------------------------------------------------------------------- callbacks


class HandMadeEMA(Callback):
    """As everybody writes it: averages beside the module, swapped in for validation."""

    def __init__(self) -> None:
        self.average: dict[str, Tensor] = {}
        self.kept: dict[str, Tensor] = {}

    def on_train_batch_end(self, trainer: Trainer, pl_module: LightningModule, *_: Any) -> None:
        for name, parameter in pl_module.named_parameters():
            self.average.setdefault(name, parameter.detach().clone()).lerp_(parameter.detach(), 0.2)

    def on_validation_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        if self.average:
            self.kept = {name: p.detach().clone() for name, p in pl_module.named_parameters()}
            for name, parameter in pl_module.named_parameters():
                parameter.data.copy_(self.average[name])

    def on_validation_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        for name, value in self.kept.items():
            pl_module.get_parameter(name).data.copy_(value)


@row("Callbacks", "swap averaged weights in for validation, by hand")
def hand_made_ema(run: Run) -> LightningModule:
    module, plain = Regressor(), Regressor()
    made = run.fit(module, callbacks=[HandMadeEMA()])
    run.seen["val_loss"] = float(made.callback_metrics["val_loss"])
    run.fit(plain)
    run.same(module, plain, 1e-6)  # training does not notice
    return module


@row("Callbacks", "`StochasticWeightAveraging`", equal=False)
def stochastic_weight_averaging(run: Run) -> LightningModule:
    module = Regressor()
    run.fit(module, max_epochs=4, callbacks=[callbacks.StochasticWeightAveraging(0.01, 2, 1)])
    return module


class Unfreeze(callbacks.BaseFinetuning):
    """Train the head for an epoch, then all."""

    def freeze_before_training(self, pl_module: Any) -> None:
        self.freeze(pl_module.net[0])

    def finetune_function(self, pl_module: Any, epoch: int, optimizer: Any) -> None:
        if epoch == 1:
            self.unfreeze_and_add_param_group(pl_module.net[0], optimizer, lr=0.05)


@row("Callbacks", "`BaseFinetuning`: unfreeze layers after an epoch", ddp=False)
def finetuning(run: Run) -> LightningModule:
    module = Regressor()
    before = module.net[0].weight.detach().clone()
    run.fit(module, max_epochs=3, callbacks=[Unfreeze()])
    assert float((whole(module.net[0].weight) - before).abs().max()) > 1e-3
    return module


@row("Callbacks", "`EarlyStopping` and `ModelCheckpoint`, then the best weights")
def early_stopping(run: Run) -> LightningModule:
    module = Regressor()
    keep = callbacks.ModelCheckpoint(run.folder / "best", monitor="val_loss")
    stop = callbacks.EarlyStopping("val_loss", min_delta=10.0, patience=1)
    made = run.fit(module, max_epochs=8, callbacks=[keep, stop])
    made.validate(module, regression(16, seed=5), ckpt_path="best", verbose=False)
    run.seen["epochs"] = made.current_epoch
    return module


@row("Callbacks", "put the best weights back when validation ends")
def best_weights_back(run: Run) -> LightningModule:
    class Back(Callback):
        def on_validation_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
            with torch.no_grad():
                for parameter in pl_module.parameters():
                    parameter.fill_(0.125)

    module = Regressor()
    run.fit(module, callbacks=[Back()])
    assert bool((flat(module) == 0.125).all())
    return module


@row("Callbacks", "`GradientAccumulationScheduler`")
def accumulation_scheduler(run: Run) -> LightningModule:
    module = Regressor()
    run.fit(module, callbacks=[callbacks.GradientAccumulationScheduler({0: 1, 1: 3})])
    return module


@row("Callbacks", "`ModelPruning`, which replaces parameters", equal=False)
def pruning(run: Run) -> LightningModule:
    module = Regressor()
    run.fit(module, callbacks=[callbacks.ModelPruning("l1_unstructured", amount=0.3, make_pruning_permanent=True)])
    return module


# ---------------------------------------------------------------------- optimizers


@row("Optimizers", "Adam with weight decay, and a schedule per step")
def adam_and_schedule(run: Run) -> LightningModule:
    module = Regressor(optimizer=adam, decay=0.9)
    made = run.fit(module)
    run.seen["lr"] = made.optimizers[0].param_groups[0]["lr"]
    return module


@row("Optimizers", "`ReduceLROnPlateau`")
def plateau(run: Run) -> LightningModule:
    class Plateau(Regressor):
        def configure_optimizers(self) -> Any:
            optimizer = sgd(self.parameters())
            scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=0, threshold=10.0)
            return {"optimizer": optimizer, "lr_scheduler": {"scheduler": scheduler, "monitor": "val_loss"}}

    module = Plateau()
    made = run.fit(module, max_epochs=3)
    run.seen["lr"] = made.optimizers[0].param_groups[0]["lr"]
    return module


class Adversaries(LightningModule):
    """Two networks with an optimizer each, stepped by hand."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(3)
        self.automatic_optimization = False
        self.maker, self.judge = mlp(), nn.Linear(1, 1)

    def training_step(self, batch: Any, batch_idx: int) -> None:
        first, second = self.optimizers()  # type: ignore[misc]
        x, y = batch
        for optimizer, loss in (
            (second, lambda: (self.judge(y) - 1).square().mean() + self.judge(self.maker(x).detach()).square().mean()),
            (first, lambda: (self.judge(self.maker(x)) - 1).square().mean()),
        ):
            self.toggle_optimizer(optimizer)
            optimizer.zero_grad()
            self.manual_backward(loss())
            optimizer.step()
            self.untoggle_optimizer(optimizer)

    def configure_optimizers(self) -> Any:
        return adam(self.maker.parameters()), sgd(self.judge.parameters())


@row("Optimizers", "two optimizers, stepped by hand")
def two_optimizers(run: Run) -> LightningModule:
    module = Adversaries()
    run.fit(module)
    return module


@row("Optimizers", "accumulate by hand, and step once more in `on_train_epoch_end`")
def step_at_epoch_end(run: Run) -> LightningModule:
    class Late(Regressor):
        def __init__(self) -> None:
            super().__init__()
            self.automatic_optimization = False

        def training_step(self, batch: Any, batch_idx: int) -> None:  # type: ignore[override]
            self.manual_backward(self.loss(batch) / 4)
            if batch_idx == 3:
                self.step()

        def step(self) -> None:
            optimizer = self.optimizers()
            optimizer.step()  # type: ignore[union-attr]
            optimizer.zero_grad()  # type: ignore[union-attr]

        def on_train_epoch_end(self) -> None:
            self.step()

    module = Late()
    run.fit(module)
    return module


class MasterSGD(torch.optim.Optimizer):
    """SGD on weights of its own, from which the module's are copied."""

    def __init__(self, parameters: Any) -> None:
        super().__init__(parameters, {"lr": 0.1})

    @torch.no_grad()
    def step(self, closure: Any = None) -> Any:
        with torch.enable_grad():
            loss = closure() if closure is not None else None
        for parameter in self.param_groups[0]["params"]:
            if parameter.grad is not None:
                master = self.state[parameter].setdefault("master", parameter.detach().clone())
                parameter.copy_(master.sub_(parameter.grad, alpha=0.1))
        return loss


@row("Optimizers", "an optimizer that keeps weights of its own")
def master_weights(run: Run) -> LightningModule:
    module, plain = Regressor(optimizer=MasterSGD), Regressor()
    run.fit(module)
    run.fit(plain)
    run.same(module, plain, 1e-5)
    return module


@row("Optimizers", "clip gradients, by norm")
def clipping(run: Run) -> LightningModule:
    module = Regressor()
    run.fit(module, gradient_clip_val=0.05)
    return module


@row("Optimizers", "clip gradients, by value")
def clipping_by_value(run: Run) -> LightningModule:
    module = Regressor()
    run.fit(module, gradient_clip_val=0.01, gradient_clip_algorithm="value")
    return module


# ---------------------------------------------------------------------- modules


class Net(Regressor):
    """A regression with something else in it."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        torch.manual_seed(11)


@row("Modules", "BatchNorm", equal=False)
def batch_norm(run: Run) -> LightningModule:
    module = Regressor(lambda: nn.Sequential(nn.Linear(4, 6), nn.BatchNorm1d(6), nn.ReLU(), nn.Linear(6, 1)))
    run.fit(module)
    return module


@row("Modules", "a teacher that follows the student by a moving average")
def teacher(run: Run) -> LightningModule:
    class Student(Net):
        def __init__(self) -> None:
            super().__init__()
            self.teacher = copy.deepcopy(self.net).requires_grad_(False)

        def on_train_batch_end(self, *_: Any) -> None:
            for old, new in zip(self.teacher.parameters(), self.net.parameters(), strict=True):
                old.data.lerp_(new.data, 0.1)

    module = Student()
    run.fit(module)
    return module


@row("Modules", "a buffer that is reassigned in every forward pass", equal=False)
def assigned_buffer(run: Run) -> LightningModule:
    class Centered(Net):
        def __init__(self) -> None:
            super().__init__()
            self.register_buffer("center", torch.zeros(4))

        def loss(self, batch: Any) -> Tensor:
            if self.training:
                self.center = 0.9 * self.center + 0.1 * batch[0].mean(0)
            return super().loss([batch[0] - self.center, batch[1]])

    module = Centered()
    run.fit(module)
    return module


@row("Modules", "a buffer that is set after each validation, and is NaN until then", equal=False)
def threshold_buffer(run: Run) -> LightningModule:
    class Thresholded(Net):
        def __init__(self) -> None:
            super().__init__()
            self.register_buffer("threshold", torch.tensor(float("nan")))

        def on_validation_epoch_end(self) -> None:
            self.threshold.fill_(self.current_epoch + 0.25)

    module = Thresholded()
    run.fit(module)
    assert float(module.threshold) == 1.25
    return module


@row("Modules", "buffers of every type, some made by `expand`", ddp=False)
def odd_buffers(run: Run) -> LightningModule:
    module = Net()
    for name, dtype in (("i16", torch.int16), ("f8", torch.float8_e4m3fn), ("c64", torch.complex64), ("b", torch.bool)):
        module.register_buffer(name, torch.ones(3).to(dtype))
    module.register_buffer("positions", torch.arange(64.0).expand(1000, 64))
    run.fit(module)
    assert bool((module.get_buffer("positions")[999] == torch.arange(64.0)).all())
    return module


@row("Modules", "tied weights, and parameters that are never used", equal=False)
def tied_and_unused(run: Run) -> LightningModule:
    class Tied(Net):
        def __init__(self) -> None:
            super().__init__(optimizer=run.subject.optimizer)
            self.tied, self.unused = self.net[0], nn.Linear(3, 3)

    module = Tied()
    if (
        run.subject.family == "zeroth order"
    ):  # without gradients nothing shows that a weight is unused, as its page says
        module.unused.requires_grad_(False)
    before = module.unused.weight.detach().clone()
    run.fit(module)
    assert torch.equal(before, whole(module.unused.weight))
    return module


@row("Modules", "parameters that some ranks use and others do not")
def used_by_one_rank(run: Run) -> LightningModule:
    class Split(Net):
        def __init__(self) -> None:
            super().__init__(optimizer=run.subject.optimizer)
            self.extra = nn.Parameter(torch.zeros(1))

        def loss(self, batch: Any) -> Tensor:
            loss = super().loss(batch)
            return loss + 0.0 * self.extra.sum() if self.training and self.global_rank % run.replicas == 0 else loss

    module = Split()
    run.fit(module)
    return module


@row("Modules", "sparse gradients of embeddings")
def sparse_gradients(run: Run) -> LightningModule:
    class Embedded(Net):
        def __init__(self) -> None:
            super().__init__()
            self.table = nn.Embedding(20, 4, sparse=True)

        def loss(self, batch: Any) -> Tensor:
            return super().loss([self.table((batch[0][:, 0].abs() * 5).long().clamp(max=19)), batch[1]])

    module = Embedded()
    run.fit(module)
    return module


@row("Modules", "metric objects in the module")
def metric_objects(run: Run) -> LightningModule:
    class Measured(Net):
        def __init__(self) -> None:
            super().__init__()
            self.error, self.mean = torchmetrics.MeanSquaredError(), torchmetrics.MeanMetric()

        def training_step(self, batch: Any, batch_idx: int) -> Tensor:
            loss = super().training_step(batch, batch_idx)
            self.mean.update(loss.detach())
            return loss

        def on_train_epoch_end(self) -> None:
            self.log("mean", self.mean.compute())
            self.mean.reset()

        def validation_step(self, batch: Any, batch_idx: int) -> None:
            self.error(self.net(batch[0]), batch[1])
            self.log("error", self.error)

    module = Measured()
    made = run.fit(module)
    run.seen |= {name: float(made.callback_metrics[name]) for name in ("mean", "error")}
    return module


@row("Modules", "layers made in `configure_model`")
def configured_model(run: Run) -> LightningModule:
    class Configured(Regressor):
        def __init__(self) -> None:
            super().__init__(net=nn.Identity)

        def configure_model(self) -> None:
            if isinstance(self.net, nn.Identity):
                torch.manual_seed(2)
                self.net = mlp()

    module = Configured()
    run.fit(module)
    return module


# ---------------------------------------------------------------------- data and loops


class Stream(IterableDataset):
    """Data without a length, a part for each rank."""

    def __init__(self, rank: int, size: int) -> None:
        x, y = regression(48).dataset.tensors
        self.items = list(zip(x[rank::size], y[rank::size], strict=True))

    def __iter__(self) -> Any:
        return iter(self.items)


@row("Data and loops", "streams of unknown length")
def streams(run: Run) -> LightningModule:
    module = Regressor()
    run.fit(module, DataLoader(Stream(run.rank % run.replicas, run.replicas), batch_size=4))
    return module


@row("Data and loops", "several loaders at once, a `LightningDataModule`")
def several_loaders(run: Run) -> LightningModule:
    class Data(LightningDataModule):
        def train_dataloader(self) -> Any:
            return {"a": regression(48), "b": regression(24, seed=2)}

    class Both(Regressor):
        def training_step(self, batch: Any, batch_idx: int) -> Tensor:
            return self.loss(batch["a"]) + self.loss(batch["b"])

    module = Both()
    run.fit(module, Data())
    return module


@row("Data and loops", "a sampler of your own, the same on all ranks")
def own_sampler(run: Run) -> LightningModule:
    dataset = regression(48).dataset
    sampler = RandomSampler(dataset, generator=torch.Generator().manual_seed(4))
    module = Regressor()
    run.fit(module, DataLoader(dataset, 4, sampler=sampler), use_distributed_sampler=False)
    return module


LOOPS: dict[str, tuple[str, dict[str, Any]]] = {
    "accumulated": ("accumulate gradients, with a rest at the end of the epoch", {"accumulate_grad_batches": 4}),
    "max_steps": ("stop in the middle of an epoch", {"max_steps": 9, "max_epochs": -1}),
    "often_validated": ("validate within the epoch", {"val_check_interval": 0.5}),
    "seldom_validated": ("validate after every other epoch", {"check_val_every_n_epoch": 2}),
    "limited": ("use a few batches only", {"limit_train_batches": 3, "limit_val_batches": 1}),
    "overfitted": ("overfit on some batches", {"overfit_batches": 2}),
    "fast_dev_run": ("`fast_dev_run`", {"fast_dev_run": 3}),
    "reloaded": ("new loaders in every epoch", {"reload_dataloaders_every_n_epochs": 1}),
    "bfloat16": ("`precision='bf16-mixed'`", {"precision": "bf16-mixed"}),
    "double": ("`precision='64-true'`", {"precision": "64-true"}),
    "anomalies": ("`detect_anomaly`", {"detect_anomaly": True}),
}


def _loop(options: dict[str, Any]) -> Callable[[Run], LightningModule]:
    def work(run: Run) -> LightningModule:
        module = Regressor()
        run.fit(module, **options)
        return module

    return work


for _name, (_text, _options) in LOOPS.items():
    ROWS[_name] = Row(_text, "Data and loops", _loop(_options), equal=_name != "bfloat16")


@row("Data and loops", "train twice with one Trainer's module, then test and predict")
def several_trainers(run: Run) -> LightningModule:
    class Whole(Regressor):
        def test_step(self, batch: Any, batch_idx: int) -> None:
            self.log("test_loss", self.loss(batch), sync_dist=True)

        def predict_step(self, batch: Any, batch_idx: int) -> Tensor:
            return self.net(batch[0])

    module = Whole()
    run.fit(module)
    made = run.fit(module)
    run.seen["test"] = made.test(module, regression(16, seed=5), verbose=False)[0]["test_loss"]
    run.seen["predicted"] = len(made.predict(module, regression(16, seed=5)) or [])
    return module


# ---------------------------------------------------------------------- checkpoints


def saved_weights(path: Path) -> dict[str, Tensor]:
    """The weights in a checkpoint; for a folder of shards, as Lightning's documentation says to get them."""
    if path.is_dir():
        return _load_distributed_checkpoint(path)["state_dict"]
    return torch.load(path, weights_only=False)["state_dict"]


@row("Checkpoints", "resume within an epoch, from `every_n_train_steps`", equal=False)
def resumed(run: Run) -> LightningModule:
    def keep() -> Callback:
        return callbacks.ModelCheckpoint(run.folder / "steps", "{step}", every_n_train_steps=4, save_top_k=-1)

    first, again = (Regressor(optimizer=run.subject.optimizer) for _ in range(2))
    run.fit(first, regression(48, shuffle=True), callbacks=[keep()])
    torch.manual_seed(99)
    run.fit(again, regression(48, shuffle=True), ckpt=run.folder / "steps" / "step=4.ckpt")
    if run.ddp and VERSION.startswith("2.4."):
        run.seen["step"] -= 1  # it takes one step too many there
    if not run.ddp:
        run.same(first, again)
    return again


@row("Checkpoints", "leave a frozen backbone out in `on_save_checkpoint`, and add something", equal=False)
def partial_checkpoint(run: Run) -> LightningModule:
    class Adapter(Regressor):
        def __init__(self) -> None:
            super().__init__()
            self.strict_loading = False
            self.net[0].requires_grad_(False)

        def on_save_checkpoint(self, checkpoint: dict[str, Any]) -> None:
            kept = {k: v for k, v in checkpoint["state_dict"].items() if k.startswith("net.2")}
            checkpoint["state_dict"] = kept
            checkpoint["bias"] = float(self.net[2].bias)

        def on_load_checkpoint(self, checkpoint: dict[str, Any]) -> None:
            assert checkpoint["bias"]

    module = Adapter()
    made = run.fit(module)
    made.save_checkpoint(run.folder / "part.ckpt")
    made.strategy.barrier()
    assert set(saved_weights(run.folder / "part.ckpt")) == {"net.2.weight", "net.2.bias"}
    for file in run.folder.rglob("*-of-*.replica"):
        assert not any("net.0" in name for name in torch.load(file, weights_only=False).get("state_dict", ()))
    again = Adapter()
    run.fit(again, ckpt=run.folder / "part.ckpt", max_epochs=3)
    return again


@row("Checkpoints", "keep every epoch and the last, under the same names")
def names_of_files(run: Run) -> LightningModule:
    module = Regressor()
    keep = callbacks.ModelCheckpoint(run.folder / "kept", "{epoch}-{step}", save_top_k=-1, save_last=True)
    made = run.fit(module, max_epochs=3, callbacks=[keep])
    made.strategy.barrier()
    run.seen["files"] = sorted(path.name for path in (run.folder / "kept").glob("*.ckpt"))
    return module


@row("Checkpoints", "train for more epochs than were asked for at first", equal=False)
def more_epochs(run: Run) -> LightningModule:
    long, first, rest = (Regressor(optimizer=run.subject.optimizer) for _ in range(3))
    run.fit(long, max_epochs=4)
    made = run.fit(first)
    made.save_checkpoint(run.folder / "two.ckpt")
    made.strategy.barrier()
    run.fit(rest, max_epochs=4, ckpt=run.folder / "two.ckpt")
    run.same(long, rest, 1e-6)
    return rest


@row("Checkpoints", "start a finished run again", equal=False)
def finished(run: Run) -> LightningModule:
    module, again = Regressor(), Regressor(seed=5)
    keep = callbacks.ModelCheckpoint(run.folder / "all", "last", every_n_train_steps=5, enable_version_counter=False)
    run.fit(module, max_steps=10, max_epochs=-1, callbacks=[keep])
    run.fit(again, max_steps=10, max_epochs=-1, ckpt=run.folder / "all" / "last.ckpt")
    assert torch.equal(flat(module), flat(again))
    return again


@row("Checkpoints", "load the file of a run into a plain module")
def plain_file(run: Run) -> LightningModule:
    module = Regressor()
    made = run.fit(module)
    made.save_checkpoint(run.folder / "end.ckpt")
    made.strategy.barrier()
    plain = Regressor()
    run.subject.adapt(plain)
    plain.load_state_dict(saved_weights(run.folder / "end.ckpt"))
    assert torch.equal(flat(plain), flat(module))
    return module


# ---------------------------------------------------------------------- weights and rows that the user holds


class AssignedEMA(HandMadeEMA):
    """The same by assignments, which keep the replaced memory without a copy."""

    def on_validation_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        for name, average in self.average.items():
            parameter = pl_module.get_parameter(name)
            self.kept[name], parameter.data = parameter.data, average.clone()

    def on_validation_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        for name, value in self.kept.items():
            pl_module.get_parameter(name).data = value


@row("Callbacks", "swap them in by `parameter.data = ...`")
def assigned_ema(run: Run) -> LightningModule:
    module, copied = Regressor(), Regressor()
    losses = [
        float(run.fit(each, callbacks=[ema]).callback_metrics["val_loss"])
        for each, ema in ((module, AssignedEMA()), (copied, HandMadeEMA()))
    ]
    assert abs(losses[0] - losses[1]) < 1e-6 or not run.subject.repeatable
    run.same(module, copied, 1e-6)
    return module


@row("Modules", "the row `padding_idx` of an embedding stays zero")
def padding_row(run: Run) -> LightningModule:
    class Tokens(nn.Embedding):
        def forward(self, x: Tensor) -> Tensor:
            return super().forward((x[:, 0].abs() * 5).long().clamp(max=19))

    module = Regressor(lambda: nn.Sequential(Tokens(20, 4, padding_idx=1), *mlp()))
    run.fit(module)
    assert not whole(module.net[0].weight)[1].any()
    return module


@row("Hooks", "mask gradients from a later step on")
def late_mask(run: Run) -> LightningModule:
    class Masks(Regressor):
        def on_train_epoch_start(self) -> None:
            if self.current_epoch == 1:
                self.net[0].weight.register_hook(lambda gradient: gradient * (torch.arange(4) > 1))

    module = Masks()
    run.fit(module)
    return module


@row("Modules", "ranks with different `shared_facts()` are refused", ddp=False)
def unequal_facts(run: Run) -> LightningModule:
    module = Regressor()
    module.shared_facts = lambda: {"classes": ["cat", "dog"]}
    run.fit(module)
    other = Regressor()
    other.shared_facts = lambda: {"classes": ["cat", "dog"][:: 1 - 2 * (run.rank == 1)]}
    if run.subject.ranks > 1:
        with pytest.raises(
            ValueError, match=r"""^ranks 0 and 1 differ in 'classes' .*\["cat", "dog"\] and \["dog", "cat"\]"""
        ):
            run.fit(other)
    return module


class Temperature(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.scale = nn.Parameter(torch.tensor(1.0))

    def forward(self, x: Tensor) -> Tensor:
        return x * self.scale


def uneven() -> nn.Module:
    """Has a scalar, a tied weight, an unused one, and a matrix that dwarfs the vectors."""
    first, second = nn.Linear(96, 96), nn.Linear(96, 96)
    second.weight = first.weight
    first.unused = nn.Parameter(torch.ones(4, 4))
    return nn.Sequential(
        nn.Linear(4, 96), nn.Tanh(), first, nn.Tanh(), second, nn.Tanh(), nn.Linear(96, 1), Temperature()
    )


@row("Modules", "a scalar parameter beside large, tied and unused ones")
def uneven_weights(run: Run) -> LightningModule:
    module = Regressor(uneven)
    run.fit(module)
    assert whole(module.net[-1].scale) != 1
    return module
