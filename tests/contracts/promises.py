"""Rows in which a strategy could go wrong without a word."""

from __future__ import annotations

import shutil

import pytest
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.plugins.environments import LightningEnvironment
from lightning.pytorch.plugins.io import TorchCheckpointIO
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from lightning_dopt.callbacks import CommReport
from tests.contracts.table import flat, row, still, whole
from tests.support.trainer_tools import Regressor, mlp, regression

CHAPTER = "Promises"


def every_fourth(folder):
    return ModelCheckpoint(folder, "{step}", every_n_train_steps=4, save_top_k=-1)


def with_dropout():
    return nn.Sequential(nn.Linear(4, 8), nn.Dropout(0.2), nn.Tanh(), nn.Linear(8, 1))


class Renamed(Regressor):
    """Checkpoints have other keys than the module, as with wrappers that are taken off for saving."""

    def on_save_checkpoint(self, checkpoint):
        checkpoint["state_dict"] = {f"inner.{key}": value for key, value in checkpoint["state_dict"].items()}

    def on_load_checkpoint(self, checkpoint):
        checkpoint["state_dict"] = {key.removeprefix("inner."): v for key, v in checkpoint["state_dict"].items()}


def _resumes(run, kind):
    first, again = kind(with_dropout), kind(with_dropout, seed=7)
    data = regression(24 * run.replicas, shuffle=True)
    run.fit(first, data, callbacks=[every_fourth(run.folder)])
    torch.manual_seed(99)
    run.fit(again, data, ckpt=run.folder / "step=4.ckpt")
    run.same(first, again)
    return again


@row(CHAPTER, "resume bit for bit within an epoch, with dropout and shuffled data", ddp=False)
def exact_resume(run):
    return _resumes(run, Regressor)


@row(CHAPTER, "the same when hooks rename the keys of the `state_dict`", ddp=False)
def renamed_keys(run):
    return _resumes(run, Renamed)


def _rank_files(folder):
    """The files of a checkpoint other than Lightning's own."""
    return sorted(folder.rglob("*-of-*.replica"))


def _saved(run, name, seed):
    module = Regressor(seed=seed)
    made = run.fit(module, max_steps=4, callbacks=[every_fourth(run.folder / name)])
    made.strategy.barrier()
    return module, made


def _refuses_file(run, made, spoil):
    file = _rank_files(run.folder / "a")[-1]
    made.strategy.barrier()
    if run.rank == 0:
        spoil(file)
    made.strategy.barrier()
    with pytest.raises(ValueError, match=file.name) as raised:
        run.fit(Regressor(), ckpt=run.folder / "a" / "step=4.ckpt")
    assert "\n" not in str(raised.value)


@row(CHAPTER, "a rank's file of another run is refused", ddp=False)
def file_of_another_run(run):
    _saved(run, "b", 2)
    module, made = _saved(run, "a", 1)
    _refuses_file(run, made, lambda file: shutil.copy(_rank_files(run.folder / "b")[-1], file))
    return module


@row(CHAPTER, "a damaged file is named", ddp=False)
def damaged_file(run):
    module, made = _saved(run, "a", 1)
    _refuses_file(run, made, lambda file: file.write_bytes(file.read_bytes()[:-200]))
    return module


@row(CHAPTER, "your own files between those of a checkpoint stay")
def foreign_files(run):
    planted = []

    class Plants(Regressor):
        def on_train_epoch_start(self):
            if self.current_epoch == 1 and run.rank == 0:
                tops = [p for p in (run.folder / "kept").iterdir() if p.is_dir() and p.suffix != ".ckpt"]
                for folder in (run.folder / "kept", *tops):
                    planted.extend((folder / "2024-backup", folder / "notes.txt"))
                for file in planted:
                    file.write_text("mine")

    module = Plants()
    last = ModelCheckpoint(run.folder / "kept", "last", every_n_train_steps=3, enable_version_counter=False)
    run.fit(module, callbacks=[last])
    assert run.rank or planted
    assert all(file.read_text() == "mine" for file in planted)
    return module


@row(CHAPTER, "all ranks start from the weights and buffers of rank 0")
def start_of_rank_zero(run):
    def made(rank):
        module = Regressor(optimizer=still, seed=rank)
        module.net[2].register_buffer("offset", torch.full((3,), 1.0 + rank))
        run.subject.adapt(module)
        return module

    module = made(run.rank)
    run.fit(module)
    torch.testing.assert_close(flat(module), flat(made(0)), rtol=0, atol=1e-7)
    return module


class TaskHeads(nn.Module):
    def __init__(self):
        super().__init__()
        self.body, self.heads, self.task = nn.Linear(4, 8), nn.ModuleList([nn.Linear(8, 1), nn.Linear(8, 1)]), 0

    def forward(self, x):
        return self.heads[self.task](self.body(x).tanh())


@row(CHAPTER, "ranks use different task heads in a step")
def task_heads(run):
    class Tasks(Regressor):
        def on_train_batch_start(self, batch, batch_idx):
            self.net.task = (run.rank % run.replicas + batch_idx) % 2

        def on_validation_start(self):
            self.net.task = 0

    module = Tasks(TaskHeads)
    run.fit(module)
    return module


@row(CHAPTER, "call the network, and read its `state_dict`, in a hook")
def model_in_a_hook(run):
    class Exports(Regressor):
        def on_train_epoch_end(self):
            x, exported = torch.ones(2, 4), mlp()
            exported.load_state_dict(self.net.state_dict())
            assert flat(exported).isfinite().all()
            with torch.no_grad():
                torch.testing.assert_close(exported(x), self.net(x))

    module = Exports()
    run.fit(module)
    return module


@row(CHAPTER, "add a penalty over `parameters()` to the loss")
def penalty(run):
    class Penalized(Regressor):
        def loss(self, batch):
            return super().loss(batch) + 0.1 * sum(p.square().sum() for p in self.parameters())

    module = Penalized()
    run.fit(module)
    return module


class Classes(Regressor):
    """Cross-entropy over three classes."""

    def __init__(self, weight=None):
        super().__init__(lambda: nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 3)))
        self.weight = weight

    def loss(self, batch):
        return nn.functional.cross_entropy(self.net(batch[0]), batch[1], self.weight)


def classes(run, ignored=lambda k: False, samples=24):
    x, _ = regression(samples * run.replicas).dataset.tensors
    labels = [-100 if ignored(k) else int(row[:3].argmax()) for k, row in enumerate(x)]
    return DataLoader(TensorDataset(x, torch.tensor(labels)), 4)


@row(CHAPTER, "the loss is a mean over the labels that are not padding")
def padded_labels(run):
    module = Classes()
    run.fit(module, classes(run, lambda k: k % 5 == 0), classes(run, samples=8))
    return module


@row(CHAPTER, "the loss has class weights")
def class_weights(run):
    module = Classes(torch.tensor([1.0, 10.0, 0.1]))
    run.fit(module, classes(run), classes(run, samples=8))
    return module


@row(CHAPTER, "a batch has no label at all")
def batch_without_labels(run):
    class Truncated(Classes):
        def on_train_batch_start(self, batch, batch_idx):
            if batch_idx == 2 and run.rank % run.replicas == 0:
                batch[1].fill_(-100)

    module = Truncated()
    run.fit(module, classes(run), classes(run, samples=8))
    return module


@row(CHAPTER, "a group with learning rate 0 stays still")
def still_group(run):
    class Groups(Regressor):
        def configure_optimizers(self):
            return self.make([{"params": self.net[0].parameters(), "lr": 0.0}, {"params": self.net[2].parameters()}])

    module, start = Groups(), Regressor()
    run.fit(module)
    torch.testing.assert_close(whole(module.net[0].weight), start.net[0].weight, rtol=0, atol=1e-7)
    assert not torch.equal(whole(module.net[2].weight), start.net[2].weight)
    return module


@row(CHAPTER, "rows stay still if a hook masks their gradient")
def masked_rows(run):
    module, start = Regressor(), Regressor()
    module.net[0].weight.register_hook(lambda gradient: gradient * (torch.arange(8) >= 5)[:, None])
    made = run.fit(module)
    weight = whole(module.net[0].weight)
    if made.optimizers[-1].param_groups[0].get("weight_decay"):  # which moves them with DDP, too
        assert bool((weight[:5].abs() < start.net[0].weight[:5].abs()).all())
    else:
        torch.testing.assert_close(weight[:5], start.net[0].weight[:5], rtol=0, atol=1e-7)
    assert not torch.equal(weight[5:], start.net[0].weight[5:])
    return module


class ScheduleFree(torch.optim.Optimizer):
    """Schedule-free SGD (Defazio et al., arXiv 2405.15682): the module holds ``y = 0.9 x + 0.1 z`` until :meth:`eval`."""

    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 0.02, "steps": 0})

    @torch.no_grad()
    def step(self, closure=lambda: None):
        with torch.enable_grad():
            loss = closure()
        (group,) = self.param_groups
        group["steps"] += 1
        share = 1 / group["steps"]
        for y in (p for p in group["params"] if p.grad is not None):
            z = self.state[y].setdefault("z", y.detach().clone())
            y.lerp_(z, share).add_(y.grad, alpha=group["lr"] * (0.9 * (1 - share) - 1))
            z.sub_(y.grad, alpha=group["lr"])
        return loss

    @torch.no_grad()
    def eval(self):
        for y, state in self.state.items():
            y.lerp_(state["z"], 1 - 1 / 0.9)


@row(CHAPTER, "all ranks hold one model after `optimizer.eval()` of a schedule-free optimizer")
def schedule_free(run):
    module = Regressor(optimizer=ScheduleFree)
    for optimizer in run.fit(module, max_steps=11).optimizers:
        optimizer.eval()
    return module


@row(CHAPTER, "pass `checkpoint_io` and `cluster_environment` to the strategy")
def lightning_options(run):
    class Counts(TorchCheckpointIO):
        saves = 0

        def save_checkpoint(self, *args, **kwargs):
            self.saves += 1
            super().save_checkpoint(*args, **kwargs)

    module, io, environment = Regressor(), Counts(), LightningEnvironment()
    run.options = run.options | {"checkpoint_io": io, "cluster_environment": environment}
    made = run.fit(module, callbacks=[every_fourth(run.folder)])
    assert made.strategy.cluster_environment is environment
    assert io.saves or run.rank
    return module


@row(CHAPTER, "`strategy.ledger`, the logged bytes and `CommReport` agree", ddp=False)
def ledger(run):
    module = Regressor()
    made = run.fit(module, callbacks=[CommReport()])
    sent, logged = made.strategy.ledger, made.callback_metrics
    assert (
        0 < logged[f"comm/total_bytes/{run.rank}"] <= logged["comm/total_bytes"] <= sent.total or made.world_size == 1
    )
    assert logged["comm/bytes"] <= sent.total
    return module
