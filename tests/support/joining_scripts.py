"""Scripts with the habits that a late machine or a restart runs into, and the one rule for the refusals of a hosted run."""

import os
import random
from dataclasses import dataclass, fields

import torch
from lightning.pytorch import LightningModule, seed_everything
from torch import nn
from torch.utils import data
from torchmetrics.classification import BinaryAUROC

from lightning_dopt_command.store import seeds
from tests.support.drawn_scripts import LR, cosine, rows
from tests.support.hosted_scripts import contributors, hosted

EPOCHS, BATCHES = 5, 18
CHOICES = {
    "mean": ["none", "at the end", "at the end", "at the next start"],
    "gather": ["none", "none", "none", "to log", "in the loss", "from epoch 2", "at the end"],
    "rate": ["constant", "constant", "by hand", "decay after the mean", "drawn without a seed"],
    "thaw": ["none", "after the mean", "at one step"],
    "split": ["same", "same", "same", "same", "other order", "host has all", "guest has more", "later export"],
    "metric": ["none", "none", "exact"],
    "sanity_steps": [0, 2],
    "event": ["start together", "join", "join", "host crashes", "guest crashes", "join and crash"],
    "step": [4, 17, 18, 19, 30, 36, 40],
    "saves_every": [1, 9, 1000],
}


@dataclass(frozen=True)
class JoiningScript:
    """One choice of each habit, and of what happens to the machines at a step. The defaults are the plainest."""

    mean: str = "none"
    gather: str = "none"
    rate: str = "constant"
    thaw: str = "none"
    split: str = "same"
    metric: str = "none"
    sanity_steps: int = 0
    event: str = "join"
    step: int = 30
    saves_every: int = 9

    @classmethod
    def drawn(cls, seed):
        return cls(
            **{each.name: random.Random(f"{seed} {each.name}").choice(CHOICES[each.name]) for each in fields(cls)}
        )

    def __call__(self, machine):
        if self.rate == "drawn without a seed":  # as a launcher does, which these machines lack
            os.environ[seeds.VARIABLE] = "7"
            torch.default_generator.manual_seed(7)
        else:
            seed_everything(0)
        module = Module(self)
        trainer = machine.trainer(max_epochs=EPOCHS, num_sanity_val_steps=self.sanity_steps)
        trainer.fit(module, *(data.DataLoader(part, 8) for part in self._parts(machine.number)))
        return {"epochs": trainer.current_epoch, "is_thawed": module.first.weight.requires_grad}

    def _parts(self, number):
        """These are copies, so only their values tell where they are from."""
        seed = number if self.split == "other order" else 0
        order = torch.randperm(192, generator=torch.Generator().manual_seed(seed))
        train, val = order[: 8 * BATCHES], order[8 * BATCHES :]
        if number and self.split == "host has all":
            train, val = train[:96], train[96:]
        if number and self.split == "later export":  # it holds out its last rows, which the host does not have
            return [data.TensorDataset(*rows()[order]), rows(2, len(val))]
        if number and self.split == "guest has more":
            return [rows(1, 3 * len(train)), rows(2, len(val))]
        return [data.TensorDataset(*rows()[part]) for part in (train, val)]

    @property
    def _may_spoil_the_run(self):
        has_own_metric = self.metric == "exact" and self.split != "same" and self.sanity_steps > 0
        return self.rate == "by hand" or has_own_metric

    @property
    def _leaks(self):
        return self.split in ("other order", "host has all", "later export")

    def run(self, folder):
        """Return the outcomes of the machines, after checking that none has ended but a newcomer that would spoil the run."""
        options = {
            "start together": {},
            "join": {"late": self.step},
            "host crashes": {"machines": 1, "crash_at": self.step},
            "guest crashes": {"crash_at": self.step},
            "join and crash": {"late": self.step, "crash_at": self.step + 12},
        }[self.event]
        outcomes = hosted(self, folder, check=False, saves_every=self.saves_every, **options)
        host, *guests = outcomes
        assert host.status == 0, "the host has not finished"
        assert host.result["epochs"] == EPOCHS
        for guest in guests:
            refusal = guest.said.rpartition("RefusalError")[2]
            if guest.status == 0:
                assert not (self._leaks and "of the validation samples" in guest.said), "a known leak has continued"
                continue
            assert "RefusalError" in guest.said, "the guest has failed"
            if self._leaks and "of the validation samples" in refusal:  # only training shows that
                continue
            if self.rate == "decay after the mean" and self.mean != "none" and "other learning rates" in refusal:
                continue
            assert self._may_spoil_the_run, "a healthy newcomer was refused"
            assert "machine1" not in contributors(folder), "a machine was refused after it had contributed"
        return outcomes


class Module(LightningModule):
    def __init__(self, script):
        super().__init__()
        self.script = script
        self.first = nn.Linear(4, 8).requires_grad_(script.thaw == "none")
        self.head = nn.Linear(8, 1)
        self.auroc = BinaryAUROC() if script.metric == "exact" else None
        self.losses = []
        self.lr = LR * (0.5 + torch.rand(()).item()) if script.rate == "drawn without a seed" else LR

    def on_train_epoch_start(self):
        if self.script.mean == "at the next start" and self.current_epoch:
            self._log_mean()

    def training_step(self, batch):
        script = self.script
        if script.rate == "by hand":
            self.trainer.optimizers[0].param_groups[0]["lr"] = cosine(self.global_step / self.steps)
        if script.thaw == "at one step" and self.global_step == 2:
            self.first.requires_grad_(True)
        loss = nn.functional.mse_loss(self.head(self.first(batch[0])), batch[1])
        self.losses.append(loss.detach())
        if script.gather == "to log" or (script.gather == "from epoch 2" and self.current_epoch >= 2):
            self.log("loss", self.all_gather(loss.detach()).mean())
        if script.gather == "in the loss":
            return self.all_gather(loss, sync_grads=True).mean()
        return loss

    def validation_step(self, batch):
        output = self.head(self.first(batch[0]))
        self.log("val_loss", nn.functional.mse_loss(output, batch[1]), sync_dist=True)
        if self.auroc is not None:
            self.auroc.update(output.sigmoid(), batch[1] > 0)
            self.log("val_auroc", self.auroc)

    def on_train_epoch_end(self):
        if self.script.mean == "at the end":
            self._log_mean()
        if self.script.thaw == "after the mean" and self.current_epoch == 0:
            self.first.requires_grad_(True)
        if self.script.gather == "at the end":
            self.all_gather(torch.ones(1))

    def _log_mean(self):
        self.log("epoch_loss", torch.stack(self.losses).mean())
        self.losses.clear()
        if self.script.rate == "decay after the mean":
            self.trainer.optimizers[0].param_groups[0]["lr"] *= 0.9

    def configure_optimizers(self):
        self.steps = self.trainer.estimated_stepping_batches
        return torch.optim.SGD(self.parameters(), self.lr)
