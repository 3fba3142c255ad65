"""A resume trains each batch once, whether the loader begins its epoch again or the user's code restores its position."""

from collections import namedtuple
from types import SimpleNamespace

import lightning.pytorch as pl
import numpy as np
import pytest
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.utils.data import DataLoader, Dataset, DistributedSampler, IterableDataset, WeightedRandomSampler

from lightning_dopt.checkpoints.resumable_loader import beginning_of
from tests.support.hosted_scripts import hosted
from tests.support.trainer_tools import on_ranks, trainer

pytestmark = pytest.mark.slow
SIZE = 12


class Continuing(DistributedSampler):
    """Begins its next pass at a position."""

    first = 0

    def __iter__(self):
        first, self.first = self.first, 0
        return iter(list(super().__iter__())[first:])


class Stream(IterableDataset):
    def __init__(self, first):
        self.first = first

    def __iter__(self):
        return iter(range(self.first, SIZE))


class Advancing(Stream):
    def __iter__(self):
        while self.first < SIZE:
            self.first += 1
            yield self.first - 1


class Skipping(DataLoader):
    first = 0

    def __iter__(self):
        return iter(list(super().__iter__())[self.first :])


class Shifted(Dataset):
    def __init__(self, first):
        self.first = first

    def __len__(self):
        return SIZE

    def __getitem__(self, index):
        return (index + self.first) % SIZE


class Augmented(Shifted):
    """Draws numbers that no checkpoint holds."""

    def __getitem__(self, index):
        return index + np.random.default_rng().random() / 2


class NoisyOnOneRank(IterableDataset):
    def __iter__(self):
        noise = np.random.default_rng().random(SIZE) / 2 * torch.distributed.get_rank()
        return iter((np.arange(SIZE) + noise).tolist())


def with_position(made, done):
    made.first = done
    return made


def of_one(kind, shuffle=True):
    return kind(range(SIZE), num_replicas=1, rank=0, shuffle=shuffle)


LOADERS = {
    "sampler": lambda done: DataLoader(range(SIZE), sampler=with_position(of_one(Continuing), done)),
    "stream": lambda done: DataLoader(Stream(done)),
    "advancing stream": lambda done: DataLoader(Advancing(done)),
    "loader": lambda done: with_position(Skipping(range(SIZE), sampler=of_one(DistributedSampler)), done),
    "data set": lambda done: DataLoader(Shifted(done), sampler=of_one(DistributedSampler, shuffle=False)),
    "one of two": lambda done: [DataLoader(Stream(done)), DataLoader(Stream(0))],
    "sampler that begins again": lambda _: DataLoader(range(SIZE), sampler=of_one(Continuing)),
    "stream that begins again": lambda _: DataLoader(Stream(0)),
    "stream that only one rank repeats exactly": lambda _: DataLoader(NoisyOnOneRank()),
    "augmented": lambda _: DataLoader(Augmented(0), sampler=of_one(DistributedSampler)),
    "augmented and weighted": lambda _: DataLoader(Augmented(0), sampler=WeightedRandomSampler([1] * SIZE, SIZE)),
}


class Reader(pl.LightningModule):
    done = 0

    def __init__(self, kind):
        super().__init__()
        self.kind, self.seen, self.layer = kind, [], torch.nn.Linear(1, 1)

    def on_load_checkpoint(self, checkpoint):
        self.done = checkpoint["global_step"]

    def train_dataloader(self):
        return LOADERS[self.kind](self.done)

    def training_step(self, batch):
        self.seen.append([int(part) for part in batch])
        return self.layer.weight.square().sum()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.01)


def test_a_resumed_run_and_its_resumed_run_read_the_rest_of_the_epoch(tmp_path):
    def fit(kind, start, path=None):
        saver = ModelCheckpoint(tmp_path / kind / start, "{step}", every_n_train_steps=4, save_top_k=-1)
        trainer("slow_link", max_epochs=1, callbacks=[saver]).fit(module := Reader(kind), ckpt_path=path)
        return module.seen

    def job(_):
        wrong = {}
        for kind in LOADERS:
            whole = fit(kind, "whole")
            resumed = fit(kind, "resumed", tmp_path / kind / "whole" / "step=4.ckpt")
            again = fit(kind, "again", tmp_path / kind / "resumed" / "step=8.ckpt") if len(whole) > 8 else []
            if not resumed or (resumed, again) != (whole[4:], whole[8:]):
                wrong[kind] = whole, resumed, again
        return wrong

    assert on_ranks(job, timeout=240) == [{}, {}]


@pytest.mark.parametrize("kind", ["sampler", "sampler that begins again", "stream"])
def test_a_hosted_machine_that_restarts_loses_no_batch(kind, tmp_path):
    def script(machine):
        machine.trainer(max_epochs=1).fit(module := Reader(kind))
        return module.done, module.seen

    # A round after the save would race with the crash, and the run would then have fewer steps left.
    (outcome,) = hosted(script, tmp_path, machines=1, crash_at=5, saves_every=4)
    done, seen = outcome.result
    assert done == 4
    assert seen == [batch.tolist() for batch in LOADERS[kind](0)][done:]


def test_a_batch_is_known_by_its_values_in_any_object():
    table = torch.arange(100.0).view(10, 10)

    def beginning(rows):
        sparse = torch.sparse_coo_tensor([[1, 0]], [1.0, 2.0], check_invariants=True)
        local = namedtuple("local", "sparse")(sparse)
        return beginning_of(iter(()), SimpleNamespace(rows=rows, local=local, names=np.arange(3)))

    assert beginning(table[:2].T) == beginning(table[:2].T.clone()) != beginning(table[2:4].T)
    assert beginning_of(iter(()), lambda: None) == -1
