"""On two nodes, the gradients of timm's ViT leave during the backward pass under ordinary options of the Trainer."""

from unittest import mock

import pytest
import timm
import torch
from lightning.pytorch import LightningModule
from lightning.pytorch.plugins import MixedPrecision
from lightning.pytorch.strategies import DDPStrategy
from torch import nn

import lightning_dopt as dopt
from lightning_dopt.engine import build
from lightning_dopt.strategies.base._private_dynamo import can_cut_graphs
from tests.support.nodes import listening, place
from tests.support.trainer_tools import flat, on_ranks, trainer

pytestmark = pytest.mark.slow
SENT = []
"""This rank's ledger, and then its bytes at the moments of the last step."""


def note():
    if SENT:
        SENT.append(SENT[0].bytes)


@torch.library.custom_op("test_overlap::noted", mutates_args=())
def noted(x: torch.Tensor, in_backward: bool) -> torch.Tensor:
    """Unlike a hook, this runs in its place within a compiled graph."""
    if in_backward:
        note()
    return x.clone()


noted.register_fake(lambda x, in_backward: torch.empty_like(x))
noted.register_autograd(lambda _, gradient: (noted(gradient, True), None))


class Classifier(LightningModule):
    def __init__(self, option):
        super().__init__()
        torch.manual_seed(0)
        self.vit = timm.create_model("test_vit", img_size=4, patch_size=2, num_classes=16)
        if option == "unused":
            for block in self.vit.blocks:
                block.cross_attention = nn.Linear(8, 16)
        self.vit.set_grad_checkpointing(option == "compiled")

    def training_step(self, images):
        return self.vit(images).float().square().mean()

    def on_train_batch_start(self, *_):
        if hasattr(self.trainer.strategy, "ledger"):
            SENT[:] = [self.trainer.strategy.ledger]
        note()

    def on_before_optimizer_step(self, _):
        note()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


class Noted(nn.Module):
    def forward(self, x):
        return noted(x, False)


def fit(make, option, devices):
    """Return the change of the weights, the share of the bytes that leave before backward has left the blocks, and all lines."""

    def job(rank):
        place(rank, devices)
        module = Classifier(option)
        module.vit.norm_pre = Noted()
        start = flat(module)
        options = {}
        if option == "scaled":
            options["plugins"] = MixedPrecision("16-mixed", "cpu", torch.amp.GradScaler("cpu", init_scale=8.0))
        given = torch.compile(module, backend="aot_eager") if option == "compiled" else module
        batches = torch.randn(3, 2, 3, 4, 4, generator=torch.Generator().manual_seed(rank))
        with listening() as lines:
            trainer(make(), devices, num_nodes=2, max_epochs=1, **options).fit(given, batches)
        _, before, early, after = SENT or (None, 0, 0, 1)
        return flat(module) - start, (early - before) / (after - before), " ".join(lines)

    return on_ranks(job, 2 * devices)[0]


@pytest.mark.parametrize("option", ["scaled", "unused", "compiled"])
def test_compressed_gradients_leave_early_and_train_as_ddp(option):
    change, early, lines = fit(lambda: dopt.CompressedDDPStrategy(dopt.Int8()), option, 1)
    if option == "compiled" and not can_cut_graphs():
        assert torch.__version__ < "2.6"
        assert "compile each of its blocks" in lines
    else:
        assert early > 0.5
    expected, _, _ = fit(lambda: DDPStrategy(find_unused_parameters=True), option.replace("compiled", ""), 1)
    assert (change - expected).norm() < 0.02 * expected.norm()


@pytest.mark.parametrize("option", ["scaled", "unused"])
@pytest.mark.parametrize("name", ["gossip", "compressed_ddp", "slow_link", "pooled"])
def test_the_mean_within_a_node_begins_early(name, option):
    split = build.buckets
    with mock.patch.object(build, "buckets", lambda lane, _: split(lane, 100_000)):
        _, early, _ = fit(lambda: dopt.PooledStrategy(lr=1e-3) if name == "pooled" else name, option, 2)
    # Gossip's own message is half of the bytes, and leaves before the forward pass.
    assert early > (0.8 if name == "gossip" else 0.5)
