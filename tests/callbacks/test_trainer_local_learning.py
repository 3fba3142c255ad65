"""The callback LocalLearning under a Trainer."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from lightning.pytorch import LightningModule
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset
from torchmetrics.classification import MulticlassAccuracy

from lightning_dopt import PipelineStrategy, ReplicaStrategy, Sync, plans
from lightning_dopt.callbacks import LocalLearning
from lightning_dopt.strategies.local_learning import AugLocal
from recipes.llm import ByteGPT
from tests.support.trainer_tools import flat, on_ranks, trainer


def data(batch: int = 8, rank: int = 0, ranks: int = 1) -> DataLoader:
    generator = torch.Generator().manual_seed(0)
    x = torch.randn(48, 6, generator=generator)
    y = (x @ torch.randn(6, 3, generator=generator)).argmax(1)
    return DataLoader(TensorDataset(x[rank::ranks], y[rank::ranks]), batch_size=batch)


class Classifier(LightningModule):
    """As somebody might write it: noise on the inputs, a metric, two groups of parameters, a schedule."""

    def __init__(self, optimizer: type[torch.optim.Optimizer] = torch.optim.Adam, noise: float = 0.1) -> None:
        super().__init__()
        torch.manual_seed(0)
        layers = [module for _ in range(5) for module in (nn.Linear(6, 6), nn.Tanh())]
        self.model = nn.Sequential(*layers, nn.Dropout(0.1 if noise else 0.0), nn.Linear(6, 3))
        self.scale = nn.Parameter(torch.ones(6))
        self.accuracy = MulticlassAccuracy(3)
        self.optimizer, self.noise = optimizer, noise
        self.seen: list[Tensor] = []

    def training_step(self, batch: tuple[Tensor, Tensor], batch_idx: int) -> dict[str, Any]:
        x, y = batch
        x = x * getattr(self, "scale", 1.0) + self.noise * torch.randn_like(x)
        self.seen.append(x.detach())
        logits = self.model(x)
        self.accuracy(logits, y)
        self.log("accuracy", self.accuracy, on_step=False, on_epoch=True)
        return {"loss": functional.cross_entropy(logits, y)}

    def configure_optimizers(self) -> Any:
        matrices = [p for p in self.parameters() if p.dim() > 1]
        vectors = [p for p in self.parameters() if p.dim() < 2]
        optimizer = self.optimizer([{"params": matrices}, {"params": vectors, "lr": 0.02}], lr=0.05)
        return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)]


def fit(module: LightningModule, *callbacks: Any, strategy: Any = "auto", ckpt: Any = None, **options: Any) -> Any:
    options = {"max_epochs": 2, "devices": 1, "callbacks": list(callbacks), **options}
    made = trainer(strategy, **options)
    torch.manual_seed(1)
    made.fit(module, data(), ckpt_path=ckpt)
    return made


@pytest.mark.slow
def test_one_block_is_ordinary_training() -> None:
    plain, local = Classifier(), Classifier()
    fit(plain)
    fit(local, LocalLearning(cuts=1))
    assert torch.equal(flat(plain), flat(local))


@pytest.mark.slow
def test_blocks_learn_and_leave_no_trace() -> None:
    module, plain = Classifier(), Classifier()
    before = flat(module)
    made = fit(module, LocalLearning(AugLocal(depth=1), cuts=3), max_epochs=14, accumulate_grad_batches=2)
    assert set(module.state_dict()) == set(plain.state_dict())
    assert [*dict(module.named_parameters())] == [*dict(plain.named_parameters())]
    assert "training_step" not in vars(module)
    assert "configure_optimizers" not in vars(module)
    assert (flat(module) != before).all()  # also the scale in front of the network
    assert {"local/loss_0", "local/loss_1"} <= set(made.logged_metrics)
    assert made.callback_metrics["accuracy"] > 0.7
    for one, two, three in zip(*[iter(module.seen[1:])] * 3, strict=False):  # the first one found the shapes
        assert torch.equal(one, two)
        assert torch.equal(one, three)  # each loss sees the same noise


@pytest.mark.slow
def test_accumulated_batches_are_one_large_batch() -> None:
    """Also with the factor that Lightning puts on the loss."""
    small, large = Classifier(torch.optim.SGD, 0.0), Classifier(torch.optim.SGD, 0.0)
    fit(small, LocalLearning(cuts=3), accumulate_grad_batches=2)
    made = trainer("auto", devices=1, max_epochs=2, callbacks=[LocalLearning(cuts=3)])
    made.fit(large, data(16))
    assert torch.allclose(flat(small), flat(large), atol=1e-6)


@pytest.mark.slow
def test_resumes_exactly_and_without_the_callback(tmp_path: Path) -> None:
    whole = Classifier(noise=0.0)
    save = ModelCheckpoint(tmp_path, "{epoch}", save_top_k=-1)
    fit(whole, LocalLearning(cuts=3), save)
    resumed = Classifier(noise=0.0)
    fit(resumed, LocalLearning(cuts=3), ckpt=tmp_path / "epoch=0.ckpt")
    assert torch.equal(flat(whole), flat(resumed))
    plain = Classifier(noise=0.0)
    fit(plain, ckpt=tmp_path / "epoch=0.ckpt")  # goes on with backpropagation
    assert not torch.equal(flat(whole), flat(plain))
    fit(plain, save)
    fit(Classifier(), LocalLearning(cuts=3), ckpt=tmp_path / "epoch=0-v1.ckpt")  # and the other way
    with pytest.raises(ValueError, match=r"LocalLearning\(.*cuts=\['8'\]\): the checkpoint was saved with"):
        fit(Classifier(), LocalLearning(cuts=["8"]), ckpt=tmp_path / "epoch=0.ckpt")


@pytest.mark.slow
def test_two_ranks(tmp_path: Path) -> None:
    """DDP equals one process with all data, as does an exact plan; replicas with different heads resume exactly."""

    def job(rank: int) -> list[Tensor]:
        found = []
        for strategy in ("ddp", ReplicaStrategy(Sync(what="gradients"))):
            module = Classifier(torch.optim.SGD, 0.0)
            module.model[2].unused = nn.Parameter(torch.ones(1))
            options = {"max_epochs": 2, "use_distributed_sampler": False, "callbacks": [LocalLearning(cuts=3)]}
            trainer(strategy, **options).fit(module, data(4, rank, 2))
            found.append(flat(module))
        for ckpt in (None, tmp_path / "gossip.ckpt"):
            module, save = Classifier(noise=0.0), ModelCheckpoint(tmp_path, "gossip", every_n_train_steps=4)
            strategy = ReplicaStrategy(plan=plans.local_sgd(5), evaluate="local")
            callbacks = [LocalLearning(cuts=3), *([save] if ckpt is None else [])]
            trainer(strategy, max_steps=7, callbacks=callbacks).fit(module, data(4), ckpt_path=ckpt)
            found.append(flat(module))
        return found

    ranks = on_ranks(job)
    alone = Classifier(torch.optim.SGD, 0.0)
    alone.model[2].unused = nn.Parameter(torch.ones(1))
    fit(alone, LocalLearning(cuts=3))
    for found in ranks[0][:2]:
        assert torch.allclose(found, flat(alone), atol=1e-6)
    for _, _, whole, resumed in ranks:
        assert torch.equal(whole, resumed)
    assert not torch.equal(ranks[0][2], ranks[1][2])


@pytest.mark.slow
def test_pipeline(tmp_path: Path) -> None:
    """Two stages on two ranks train as two blocks in one process, send no gradients, and resume exactly."""

    def job(rank: int) -> Any:
        save = ModelCheckpoint(tmp_path, "stages", every_n_train_steps=4)
        found: list[Any] = []
        for ckpt in (None, tmp_path / "stages.ckpt"):
            module = Classifier(noise=0.0)
            del module.scale  # all parameters must be in the network
            strategy = PipelineStrategy(["4"], "local", num_microbatches=2)
            options = {"max_epochs": 2, "use_distributed_sampler": False, "callbacks": [save] if ckpt is None else []}
            trainer(strategy, **options).fit(module, data(), ckpt_path=ckpt)
            assert strategy.pipeline is not None
            found += [flat(module), strategy.pipeline.ledger.state_dict(), list(module.state_dict())]
        return found

    ranks = on_ranks(job)
    alone = Classifier(noise=0.0)
    del alone.scale
    plain = list(alone.state_dict())
    fit(alone, LocalLearning(cuts=["4"]))
    for weights, ledger, names, resumed, _, _ in ranks:
        assert torch.allclose(weights, flat(alone), atol=1e-5)
        assert torch.equal(weights, resumed)
        assert "gradients" not in ledger
        assert names == plain
    assert ranks[0][1]["activations"]["bytes"] == 2 * 48 * 6 * 4
    assert ranks[1][1]["activations"]["bytes"] == 0


@pytest.mark.slow
@pytest.mark.parametrize("rule", ["auglocal", "direct_feedback", "forward_gradient"])
def test_language_model(rule: str) -> None:
    """The module itself is the network, its embedding is tied to the last layer, and it trains in mixed precision."""
    text = torch.randint(256, (12, 9), generator=torch.Generator().manual_seed(0), dtype=torch.uint8)
    torch.manual_seed(0)
    module = ByteGPT(n_layer=3, n_head=2, n_embd=16, context=8, warmup_steps=1, max_steps=20)
    before = {name: p.detach().clone() for name, p in module.named_parameters()}
    start = functional.cross_entropy(module(text[:, :-1].long()).flatten(0, 1), text[:, 1:].long().flatten())
    options = {"max_epochs": 10, "devices": 1, "precision": "bf16-mixed", "gradient_clip_val": 1.0}
    made = trainer("auto", callbacks=[LocalLearning(rule, 3, network="")], **options)
    made.fit(module, DataLoader(text, 4), DataLoader(text, 4))
    assert all(not torch.equal(p, before[name]) for name, p in module.named_parameters())
    assert made.callback_metrics["val/loss"] < start - 0.05


def test_refusals() -> None:
    with pytest.raises(ValueError, match=r"LocalLearning\(cuts='4'\): must be a number of blocks"):
        LocalLearning(cuts="4")  # type: ignore[arg-type]
    with pytest.raises(ValueError, match=r"LocalLearning\(cuts=9\): the network has only 6 layers"):
        fit(Classifier(), LocalLearning(cuts=9))
    with pytest.raises(ValueError, match=r"LocalLearning\(network='net'\): Classifier has no such module"):
        fit(Classifier(), LocalLearning(network="net"))
    with pytest.raises(ValueError, match=r"PipelineStrategy\(schedule='local'\)"):
        fit(Classifier(), LocalLearning(), strategy="pipeline")
