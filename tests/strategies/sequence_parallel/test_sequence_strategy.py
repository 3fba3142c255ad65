"""SequenceParallelStrategy under a Trainer: as DDP on the same batches, and DiLoCo between groups."""

from __future__ import annotations

import os

import pytest
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.utils.data import DataLoader

from lightning_dopt import DiLoCoStrategy, SequenceParallelStrategy, plans
from recipes.llm import ByteGPT
from tests.contracts.subjects import OneReplica
from tests.support.trainer_tools import flat, quiet, trainer

pytestmark = pytest.mark.slow


class InPairs(DiLoCoStrategy):
    """Both ranks of a site read the same batches, so it trains as one process."""

    @property
    def distributed_sampler_kwargs(self):
        return {"num_replicas": 2, "rank": self.global_rank // 2}


def trained(world, strategy, dropout=0.0, ckpt=None, seed=0, **options):
    os.environ["LOCAL_RANK"] = str(world.rank)
    quiet()
    torch.manual_seed(0)
    module, text = ByteGPT(2, 2, 16, 10, dropout, 0.01, warmup_steps=0, max_steps=6), torch.randint(256, (24, 10))
    torch.manual_seed(seed)
    made = trainer(strategy, world.size, max_steps=6, precision="64-true", **options)
    made.fit(module.double(), DataLoader(text, 2), DataLoader(text[:4], 2), ckpt_path=ckpt)
    return flat(module)


def next_to_ddp(world):
    peer = OneReplica(process_group_backend="gloo")
    options = {"accumulate_grad_batches": 2, "gradient_clip_val": 0.1}
    return trained(world, SequenceParallelStrategy(), **options), trained(world, peer, **options)


def test_it_trains_as_ddp_on_the_same_batches(ranks):
    for split, whole in ranks(next_to_ddp, 2):
        torch.testing.assert_close(split, whole, rtol=0, atol=1e-7)


def between_groups(world):
    plan = plans.diloco(2, outer_momentum=0.5, within=2)
    split = trained(world, SequenceParallelStrategy(between=plan))
    return split, trained(world, InPairs(2, outer_momentum=0.5, within=2))


def test_diloco_between_groups_equals_diloco_between_processes(ranks):
    for split, whole in ranks(between_groups, 4):
        torch.testing.assert_close(split, whole, rtol=0, atol=1e-7)


def with_dropout(world, folder):
    saver = ModelCheckpoint(folder, "{step}", every_n_train_steps=3, save_top_k=-1)
    first = trained(world, SequenceParallelStrategy(), 0.2, seed=world.rank, callbacks=[saver])
    return first, trained(world, SequenceParallelStrategy(), 0.2, folder / "step=3.ckpt", seed=7)


def test_dropout_resumes_exactly_although_ranks_have_other_seeds(ranks, tmp_path):
    for first, again in ranks(with_dropout, 2, tmp_path):
        assert torch.equal(first, again)


def own_batches(world):
    class Shifted(ByteGPT):
        def on_before_batch_transfer(self, batch, dataloader_idx):
            return batch + world.rank

    os.environ["LOCAL_RANK"] = str(world.rank)
    quiet()
    with pytest.raises(ValueError, match="ranks 0 to 1 share sequences, but have different batches"):
        trainer(SequenceParallelStrategy(), max_steps=1).fit(
            Shifted(1, 2, 16, 10), DataLoader(torch.ones(4, 10).long())
        )


def test_different_batches_in_a_group_are_refused(ranks):
    ranks(own_batches, 2)


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"size": 3}, "must divide the number of ranks, 2"),
        ({"between": "gossip"}, "must be one of .*'diloco'"),
        ({"between": plans.diloco(within=4)}, "with within=2"),
        ({"leave_out": 1}, "need each other in every step"),
    ],
)
def test_options_that_cannot_work_are_refused_before_any_process_starts(options, words):
    with pytest.raises(ValueError, match=words):
        trainer(SequenceParallelStrategy(**options))
