"""Training with forward passes only, through a Trainer on two ranks."""

from __future__ import annotations

import copy
import random
from pathlib import Path
from typing import Any

import pytest
import torch
from lightning.pytorch import Callback, LightningModule
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import Tensor, nn

from lightning_dopt import ZerothOrderStrategy
from lightning_dopt.strategies.zeroth_order.runtime import UpdateLog
from tests.support.trainer_tools import Regressor, Trace, adam, flat, on_ranks, regression, trainer

pytestmark = pytest.mark.slow


def noisy_net() -> nn.Module:
    return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Tanh(), nn.Dropout(0.3), nn.Linear(8, 1))


def sgd(parameters: Any) -> torch.optim.Optimizer:
    return torch.optim.SGD(parameters, lr=0.02, weight_decay=0.01)


class Spy(Regressor):
    """Keeps the random numbers that its passes draw, and logs."""

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        self.seen = [*getattr(self, "seen", []), (batch_idx, float(torch.rand(())), torch.is_grad_enabled())]
        loss = self.loss(batch)
        self.log("loss", loss)
        return loss


def run(
    strategy: Any,
    folder: Path | None = None,
    path: Any = None,
    module: LightningModule | None = None,
    loader: Any = None,
    **options: Any,
) -> tuple[LightningModule, Trace, Any]:
    """One fit of two epochs of four batches."""
    torch.manual_seed(3)
    trace = Trace()
    callbacks: list[Any] = [trace, *options.pop("callbacks", ())]
    if folder is not None:
        callbacks.append(ModelCheckpoint(folder, "{step}", every_n_train_steps=1, save_top_k=-1))
    module = module or Spy(noisy_net, sgd, decay=0.9)
    fitter = trainer(strategy, callbacks=callbacks, **{"max_steps": 8, "max_epochs": -1} | options)
    fitter.fit(module, loader or regression(shuffle=True), regression(8, seed=5), ckpt_path=path)
    return module, trace, fitter


def test_two_ranks(tmp_path: Path) -> None:
    def work(rank: int) -> None:
        start = copy.deepcopy(Spy(noisy_net, sgd, decay=0.9))
        module, trace, fitter = run(ZerothOrderStrategy(samples=2), tmp_path / "a")
        weights, log = flat(module), fitter.strategy.updates
        assert not torch.equal(weights, flat(start))
        assert len(log) == 8
        assert log.nbytes == 8 * 2 * 2
        entry = fitter.strategy.world.ledger.entries["slopes"]
        assert (entry.bytes, entry.messages) == (8 * 2, 8)
        assert len(module.seen) == 8 * 4
        for index in range(0, len(module.seen), 4):
            assert len(set(module.seen[index : index + 4])) == 1, "passes of a batch draw different numbers"
        assert not any(grad for _, _, grad in module.seen)
        assert all(p.grad is None for p in module.parameters())

        # the log alone
        late = copy.deepcopy(start)
        UpdateLog.from_state(torch.load(tmp_path / "a/step=8.ckpt", weights_only=True)).replay(late)
        assert torch.equal(flat(late), weights)

        # resumed within and between epochs
        for step in (2, 4):
            resumed, rest, _ = run(ZerothOrderStrategy(samples=2), path=tmp_path / f"a/step={step}.ckpt")
            assert torch.equal(flat(resumed), weights)
            assert torch.equal(rest.rows[step + 1], trace.rows[step + 1])

        # without weights in the file
        light = ZerothOrderStrategy(samples=2, save="updates")
        assert torch.equal(flat(run(light, tmp_path / "b")[0]), weights)
        light = ZerothOrderStrategy(samples=2, save="updates")
        assert torch.equal(flat(run(light, path=tmp_path / "b/step=5.ckpt")[0]), weights)

        # two batches for a step
        half, _, fitter = run(ZerothOrderStrategy(), accumulate_grad_batches=2, max_steps=4)
        assert len(fitter.strategy.updates) == 4
        weights = flat(half)
        torch.save(weights, tmp_path / f"{rank}.pt")

    on_ranks(work)
    assert torch.equal(torch.load(tmp_path / "0.pt"), torch.load(tmp_path / "1.pt"))
    loaded = torch.load(tmp_path / "a/step=8.ckpt", weights_only=True)
    Spy(noisy_net, sgd).load_state_dict(loaded["state_dict"])


class SaveBetween(Callback):
    """Saves after the third batch."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def on_train_batch_end(self, trainer: Any, pl_module: Any, outputs: Any, batch: Any, batch_idx: int) -> None:
        if (trainer.current_epoch, batch_idx) == (0, 2):
            trainer.save_checkpoint(self.path)


def test_two_ranks_with_parallel_passes_equal_one(tmp_path: Path) -> None:
    """With dropout, with two batches for a step, and after a resume between these batches."""
    options: dict[str, Any] = {"accumulate_grad_batches": 2, "max_steps": 4}

    def serial(rank: int) -> Tensor:
        return flat(run(ZerothOrderStrategy(samples=2), devices=1, **options)[0])

    def parallel(rank: int) -> Tensor:
        random.seed(rank)  # as without a seed

        def strategy() -> ZerothOrderStrategy:
            return ZerothOrderStrategy(samples=2, parallel_passes=True)

        module, _, fitter = run(strategy(), callbacks=[SaveBetween(tmp_path / "between.ckpt")], **options)
        entry = fitter.strategy.world.ledger.entries["slopes"]
        assert (entry.bytes, entry.messages) == (4 * 3 * 8, 4)
        assert len(module.seen) == 8 * 2
        resumed, _, _ = run(strategy(), path=tmp_path / "between.ckpt", **options)
        assert torch.equal(flat(resumed), flat(module))

        with pytest.raises(ValueError, match="ranks 0 and 1 have different batches or random numbers"):
            run(strategy(), use_distributed_sampler=False, loader=regression(seed=rank), **options)
        return flat(module)

    [alone] = on_ranks(serial, 1)
    one, other = on_ranks(parallel)
    assert torch.equal(one, alone)
    assert torch.equal(other, alone)


class Freeze(Callback):
    """Freezes the first layer after three steps."""

    def on_train_batch_end(self, trainer: Any, pl_module: Any, *_: Any) -> None:
        if trainer.global_step == 3:
            pl_module.net[0].requires_grad_(False)


def test_a_rank_that_joins_later_computes_the_weights(tmp_path: Path) -> None:
    """From a file without weights, after other numbers of ranks and other trained layers."""

    def begin(rank: int) -> Tensor:
        return flat(run(ZerothOrderStrategy(save="updates"), tmp_path, max_steps=4, callbacks=[Freeze()])[0])

    [alone] = on_ranks(begin, 1)

    def work(rank: int) -> Tensor:
        strategy = ZerothOrderStrategy(save="updates", directions="shared")
        module, trace, fitter = run(strategy, path=tmp_path / "step=4.ckpt", max_steps=8)
        assert len(fitter.strategy.updates) == 8
        assert fitter.strategy.updates.nbytes == 4 + 4 * 2
        assert min(trace.rows) == 5
        fitter.strategy.updates.finish(module)
        late = Spy(noisy_net, sgd)
        fitter.strategy.updates.replay(late)
        assert torch.equal(flat(late), flat(module))
        return flat(module)

    one, other = on_ranks(work)
    assert torch.equal(one, other)
    assert not torch.equal(one, alone)


@pytest.mark.parametrize("precision", ["bf16-mixed", "bf16-true", "16-true"])
def test_ranks_with_other_starts_and_half_precision(precision: str) -> None:
    def work(rank: int) -> Tensor:
        module = Regressor(seed=rank)
        before = flat(module.net[2]) if rank == 0 else None
        options = {"module": module, "precision": precision, "accumulate_grad_batches": 2, "max_steps": 4}
        run(ZerothOrderStrategy(match="net.0.*", samples=2, eps=0.01), **options)
        assert before is None or torch.allclose(flat(module.net[2]), before, atol=1e-2)
        return flat(module)

    one, other = on_ranks(work)
    assert torch.equal(one, other)


def test_what_needs_gradients_is_refused() -> None:
    def work(rank: int) -> None:
        for options, optimizer, message in (
            ({}, adam, "must return torch.optim.SGD without momentum, got AdamW"),
            ({"gradient_clip_val": 1.0}, sgd, r"Trainer\(gradient_clip_val=1.0\)"),
        ):
            with pytest.raises(ValueError, match=message):
                trainer("zeroth_order", 1, max_steps=1, **options).fit(Regressor(optimizer=optimizer), regression())

    on_ranks(work, 1)


class Tokens(nn.Module):
    def __init__(self, is_tied: bool) -> None:
        super().__init__()
        self.table = nn.Embedding(8, 4, padding_idx=1)
        self.head = nn.Linear(4, 8)
        if is_tied:
            self.head.weight = self.table.weight

    def forward(self, x: Tensor) -> Tensor:
        return self.head(x + self.table(torch.arange(len(x)) % 8)).sum(1, keepdim=True)


@pytest.mark.slow
@pytest.mark.parametrize("is_tied", [False, True])
def test_a_padding_row_moves_only_if_a_head_trains_it_and_the_log_replays_that(is_tied: bool) -> None:
    def job(rank: int) -> None:
        module = Regressor(lambda: Tokens(is_tied), lambda parameters: torch.optim.SGD(parameters, lr=1e-4))
        late, strategy = copy.deepcopy(module), ZerothOrderStrategy()
        trainer(strategy, max_steps=4).fit(module, regression())
        moved = (module.net.table.weight - late.net.table.weight).abs().amax(1) > 1e-6
        assert moved.tolist() == [True, is_tied, *[True] * 6]
        UpdateLog.from_state(strategy.updates.state_dict()).replay(late)
        assert torch.equal(flat(late), flat(module))

    on_ranks(job)
