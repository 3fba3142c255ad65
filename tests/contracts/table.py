"""The table of the contract: a row is something that users do, as a function that trains a module."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path

import torch
from lightning.pytorch import LightningDataModule

from tests.contracts.subjects import Subject
from tests.support.trainer_tools import regression, trainer


@dataclass
class Run:
    """One rank's part of one row with one strategy.

    Attributes:
        subject: The strategy.
        rank: This rank.
        folder: For files, the same on all ranks, empty at first.
        contexts: End with the row.
        options: Further options of the strategy.
        seen: What else is to be the same on all ranks, and as with DDP.
    """

    subject: Subject
    rank: int
    folder: Path
    contexts: ExitStack
    options: dict = field(default_factory=dict)
    seen: dict = field(default_factory=dict)

    @property
    def ddp(self):
        return self.subject.name == "ddp"

    def trainer(self, **options):
        """A Trainer of two epochs, with a strategy of its own."""
        options = {"max_epochs": 2, "default_root_dir": self.folder, **options}
        around = self.contexts.enter_context(self.subject.around(self.folder))
        nodes = self.subject.nodes
        return trainer(
            self.subject.make(**around | self.options), self.subject.ranks // nodes, num_nodes=nodes, **options
        )

    def fit(self, module, data=None, val=None, ckpt=None, **options):
        """Train on 6 batches a replica and epoch, validate on 2."""
        made, replicas = self.trainer(**options), self.replicas
        self.subject.adapt(module)
        data = data if data is not None else regression(24 * replicas)
        if isinstance(data, LightningDataModule):
            made.fit(module, datamodule=data, ckpt_path=ckpt)
        else:
            made.fit(module, data, val if val is not None else regression(8 * replicas, seed=5), ckpt_path=ckpt)
        self.seen["step"] = made.global_step
        return made

    @property
    def replicas(self):
        """The number of ranks that read different batches."""
        return self.subject.replicas or self.subject.ranks

    def same(self, one, other, atol=0.0):
        """Assert that two runs that must not differ have ended with the same model, if this strategy repeats its runs."""
        if self.subject.repeatable:
            torch.testing.assert_close(flat(one), flat(other), rtol=0, atol=atol)


def whole(tensor):
    """A copy of a tensor that may be sharded. Collective."""
    return (tensor.full_tensor() if hasattr(tensor, "full_tensor") else tensor).detach().clone()


def flat(module):
    """All parameters and floating point buffers in one vector. Collective."""
    tensors = [*module.parameters(), *(b for b in module.buffers() if b.is_floating_point())]
    return torch.cat([whole(t).double().reshape(-1) for t in tensors])


@dataclass(frozen=True)
class Row:
    """What a row is about.

    Attributes:
        text: What the user does, for the documentation.
        chapter: Where it stands there.
        work: Does it, and returns the module.
        equal: Whether exact strategies end where DDP does; not where numbers are drawn, or DDP itself falls short.
        ddp: Whether DDP can do it at all.
    """

    text: str
    chapter: str
    work: Callable
    equal: bool = True
    ddp: bool = True


ROWS: dict[str, Row] = {}


def row(chapter, text, equal=True, ddp=True):
    """Enter a function into the table."""

    def enter(work):
        ROWS[work.__name__] = Row(text, chapter, work, equal, ddp)
        return work

    return enter


def still(parameters):
    """An optimizer that moves nothing."""
    return torch.optim.SGD(parameters, lr=0.0)
