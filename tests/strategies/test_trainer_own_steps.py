"""Methods that take the steps themselves, through a Trainer on two ranks, with a module made for AdamW and DDP."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
from lightning.pytorch import LightningModule
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

import lightning_dopt as dopt
from lightning_dopt.checkpoints import format as formats
from lightning_dopt.strategies.base import embeddings
from tests.support.trainer_tools import Trace, flat, on_ranks, trainer

pytestmark = pytest.mark.slow

METHODS: dict[str, Callable[[], Any]] = {
    "distributed_lion": lambda: "distributed_lion",
    "efficient_adam": lambda: "efficient_adam",
    "drive": lambda: dopt.ReplicaStrategy(plan="drive"),
    "demo": lambda: "demo",
    "one_bit_adam": lambda: dopt.OneBitAdamStrategy(dense_steps=2),
    "dion": lambda: dopt.DionStrategy(rank=4),
}
RATES = [0.005, 0.01, 0.02, 0.01, 0.01, 0.01, 0.005, 0.0025]


class NextLetter(LightningModule):
    """Tied embeddings, a norm, a frozen table, groups with and without decay, a schedule, and a hook that reads gradients."""

    def __init__(self) -> None:
        super().__init__()
        with torch.random.fork_rng():
            torch.manual_seed(1)
            self.embed, self.place = nn.Embedding(11, 8), nn.Embedding(4, 8)
            self.blocks = nn.Sequential(nn.Linear(8, 16), nn.GELU(), nn.Dropout(0.1), nn.Linear(16, 8), nn.LayerNorm(8))
            self.head = nn.Linear(8, 11, bias=False)
        self.head.weight = self.embed.weight
        self.place.requires_grad_(False)
        self.norms: list[float] = []

    def loss(self, batch: Any) -> Tensor:
        (letters,) = batch
        x = self.blocks(self.embed(letters[:, :-1]) + self.place.weight)
        return nn.functional.cross_entropy(self.head(x).flatten(0, 1), letters[:, 1:].flatten())

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        return self.loss(batch)

    def on_before_optimizer_step(self, optimizer: torch.optim.Optimizer) -> None:
        self.norms.append(max(float(p.grad.norm()) for p in self.parameters() if p.requires_grad))  # type: ignore[union-attr]

    def configure_optimizers(self) -> Any:
        groups = [
            {"params": [p for p in self.parameters() if p.requires_grad and p.dim() > 1], "weight_decay": 0.1},
            {"params": [p for p in self.parameters() if p.requires_grad and p.dim() < 2], "weight_decay": 0.0},
        ]
        optimizer = torch.optim.AdamW(groups, lr=1.0)
        scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: RATES[min(step, 7)])
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": scheduler, "interval": "step"}}


def letters() -> DataLoader:
    """Words in which each letter follows from the one before; some letters never occur."""
    start = torch.randint(0, 8, (128, 1), generator=torch.Generator().manual_seed(0))
    return DataLoader(TensorDataset((start + 3 * torch.arange(5)) % 8), batch_size=4, shuffle=True)


def run(strategy: Any, callbacks: Any = (), path: Any = None, **options: Any) -> tuple[Trace, NextLetter]:
    torch.manual_seed(3)
    trace, module = Trace(), NextLetter()
    options = {"max_epochs": 1, "accumulate_grad_batches": 2} | options
    trainer(strategy, callbacks=[trace, *callbacks], **options).fit(module, letters(), ckpt_path=path)
    return trace, module


@pytest.mark.parametrize("name", METHODS)
def test_one_argument_changes(name: str, tmp_path: Path) -> None:
    """The module learns as with DDP, replicas stay equal, and a run that resumes ends in the same bits."""

    def job(rank: int) -> Any:
        keep = ModelCheckpoint(tmp_path, "{step}", every_n_train_steps=3, save_top_k=-1)
        whole, module = run(METHODS[name](), [keep])
        rest, _ = run(METHODS[name](), path=tmp_path / "step=3.ckpt")
        assert len(whole.rows) == 8
        assert all(torch.equal(row, whole.rows[step]) for step, row in rest.rows.items())
        _, ddp = run("ddp")
        (batch,) = next(iter(DataLoader(letters().dataset, batch_size=128)))
        losses = [float(m.eval().loss([batch])) for m in (NextLetter(), ddp, module)]
        return whole.stacked(), losses, module.norms

    (rows, (start, ddp, ours), norms), (theirs, *_) = on_ranks(job)
    assert torch.equal(rows, theirs)
    assert ours < start - 0.5 * (start - ddp)
    assert min(norms) > 0


def test_learning_rate_and_decay_stay_those_of_the_module() -> None:
    """Every element of a vector moves by the learning rate of its step, or by nothing after a tie."""

    def job(rank: int) -> Any:
        return run("distributed_lion")[0].stacked(), flat(NextLetter())

    (rows, start), _ = on_ranks(job)
    moved = torch.cat([start[None], rows]).diff(dim=0)[:, -16:].abs()  # the LayerNorm
    rates = torch.tensor(RATES).double()[:, None]
    assert bool(((moved - rates).abs().lt(1e-7) | moved.eq(0)).all())
    assert float(moved.ne(0).double().mean()) > 0.2


def test_what_would_change_the_steps_is_refused_before_the_first() -> None:
    class Clips(NextLetter):
        def configure_gradient_clipping(self, optimizer: Any, *_: Any, **__: Any) -> None:
            self.clip_gradients(optimizer, 1.0)

    def job(rank: int) -> None:
        for module, options, words in (
            (
                NextLetter(),
                {"gradient_clip_val": 1.0, "gradient_clip_algorithm": "value"},
                r"^Trainer\(gradient_clip_val=1.0\): would clip the steps of Lion",
            ),
            (Clips(), {}, "^configure_gradient_clipping: would clip the steps of LionMomentum; "),
        ):
            with pytest.raises(ValueError, match=words) as refused:
                trainer("distributed_lion", max_epochs=1, **options).fit(module, letters())
            assert "\n" not in str(refused.value)
        assert run(dopt.DistributedLionStrategy(clip=1.0))[1].norms

    on_ranks(job)


def test_dion_leaves_tables_to_the_optimizer_whatever_their_names(tmp_path: Path) -> None:
    """Also in a run of an earlier release that began with matrix steps for them."""

    class Unnamed(NextLetter):
        def __init__(self) -> None:
            super().__init__()
            self.shared, self.output = self.embed, self.head
            self.output.weight = nn.Parameter(self.shared.weight.detach().flip(0))
            del self.embed, self.head

        def loss(self, batch: Any) -> Tensor:
            (letters,) = batch
            logits = self.output(self.blocks(self.shared(letters[:, :-1])))
            return nn.functional.cross_entropy(logits.flatten(0, 1), letters[:, 1:].flatten())

    def fitted(strategy: Any, steps: int, ckpt_path: Path | None = None) -> Any:
        torch.manual_seed(0)
        run = trainer(strategy, max_steps=steps, limit_val_batches=0)
        run.fit(Unnamed(), DataLoader(TensorDataset(torch.arange(80).view(16, 5) % 11), 2), ckpt_path=ckpt_path)
        return run

    def job(rank: int) -> None:
        ddp, dion = (fitted(strategy, 1).lightning_module for strategy in ("ddp", "dion"))
        torch.testing.assert_close(dion.shared.weight, ddp.shared.weight)
        torch.testing.assert_close(dion.output.weight, ddp.output.weight)
        assert not torch.allclose(dion.blocks[0].weight, ddp.blocks[0].weight)
        with mock.patch.object(embeddings, "tables", return_value=[]), mock.patch.object(formats, "FORMAT", 5):
            earlier = fitted("dion", 2)
            earlier.save_checkpoint(tmp_path / "earlier.ckpt")
        with pytest.warns(UserWarning, match="begin again") if rank == 0 else nullcontext():
            resumed = fitted("dion", 3, tmp_path / "earlier.ckpt")
        assert resumed.strategy.plan == fitted("dion", 1).strategy.plan != earlier.strategy.plan
        fitted("dion", 2).save_checkpoint(tmp_path / "new.ckpt")
        resumed = fitted("dion", 3, tmp_path / "new.ckpt")
        assert torch.equal(flat(resumed.lightning_module), flat(fitted("dion", 3).lightning_module))

    on_ranks(job)
