"""Drawn scripts under the lossy names: what modules and callbacks do to a Trainer, judged by what needs no exact weights."""

import copy
import random
import tempfile
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path

import torch
from lightning.pytorch import Callback, LightningModule
from torch import nn

import lightning_dopt as dopt
from tests.support.nodes import place
from tests.support.trainer_tools import flat, on_ranks, trainer
from tests.sweeps.harness import CRASHES, WORKS, WRONG

SEEDS = 200
BATCHES, STEPS = 14, 28
LR = 0.006
SCORES = {"cats": 0.25, "dogs": 0.75}
LOST_STEPS = 6
"""A harmed run may be so many steps behind. A write costs rounds of four steps their messages and their momentum."""
TOLERANCE = 1.1
"""The factor by which its loss may then exceed that of the unharmed run."""
TIMEOUT = 200


def low_rung(rank, **options):
    return dopt.CompressedDDPStrategy(dopt.LowRank(rank, min_ratio=1.0, bits=4), **options)


METHODS = {
    "slow_link": lambda: dopt.SlowLinkStrategy(4),
    "pooled": lambda: dopt.PooledStrategy(2, lr=2 * LR),
    "fast_gossip": lambda: "fast_gossip",
    "fast_gossip in quarters": lambda: dopt.GossipStrategy(
        codec="rounded", outer_step=True, sync_every=4, offload=True
    ),
    "rank 2": lambda: low_rung(2),
    "rank 4 with the outer step": lambda: low_rung(4, outer_step=True),
    "adaptive_ddp": lambda: dopt.CompressedDDPStrategy("adaptive", link=dopt.Link(mbit=1), link_step_seconds=0.01),
}
CHOICES = {
    "method": list(METHODS),
    "layout": 8 * ["1x2"] + 7 * ["2x1"] + ["2x2"],
    "loop": ["automatic", "automatic", "manual"],
    "harm": ["none", "clipped spike", "skipped spike", "skipped nan", "rollback", "rollback through data"],
    "at": range(4, 10),
    "lasts": range(3, 8),
    "hook": ["on_train_batch_start", "on_train_batch_end"],
    "reads": ["nothing", "callback_metrics", "logged_metrics", "progress_bar_metrics"],
    "stops": [None, None, 0, 1],
    "swaps": [False, True],
    "shuffles_names": [False, True],
    "saves": range(6, 24),
}


@dataclass(frozen=True)
class Script:
    """One entry of each of :data:`CHOICES`.

    Attributes:
        at: The step of the harm. A divergence ``lasts`` some steps, until the module rolls back in its ``hook``.
        reads: The Trainer's dictionary from which a callback takes the logged loss in each step.
        stops: The rank that asks to stop while ``min_epochs`` holds.
        swaps: Whether a callback validates other weights, and puts the trained ones back.
        shuffles_names: Whether the ranks log their values of a validation in different orders.
        saves: The step from which a second run resumes.
    """

    method: str
    layout: str
    loop: str
    harm: str
    at: int
    lasts: int
    hook: str
    reads: str
    stops: int | None
    swaps: bool
    shuffles_names: bool
    saves: int
    methods = ("lossy",)

    @property
    def rolls_back(self):
        return self.harm.startswith("rollback")

    @property
    def resumes_exactly(self):
        """Rounds restart at once for a write before the first step of a resumed run, and otherwise at the next agreement."""
        writes_first = self.rolls_back and self.hook == "on_train_batch_start" and self.saves == self.at + self.lasts
        return not (writes_first and self.method in ("slow_link", "pooled"))

    @property
    def unharmed(self):
        """The script with the same training and nothing else, which many seeds share."""
        return Script(self.method, self.layout, "automatic", "none", 0, 0, "", "nothing", None, False, False, 0)


def draw(seed):
    generator = random.Random(seed)
    script = Script(**{name: generator.choice(values) for name, values in CHOICES.items()})
    if script.rolls_back and generator.random() < 0.3:
        # A checkpoint between a write and the next step is the hardest.
        return replace(script, saves=script.at + script.lasts)
    return script


def cases():
    return {f"seed{seed}": draw(seed) for seed in range(SEEDS)}


def samples(seed, *shape):
    rule = torch.randn(16, 4, generator=torch.Generator().manual_seed(99))
    inputs = torch.randn(*shape, 16, generator=torch.Generator().manual_seed(seed))
    return inputs, (inputs @ rule).argmax(-1)


HELD_OUT = samples(98, 256)


class Module(LightningModule):
    def __init__(self, script):
        super().__init__()
        self.script = script
        self.automatic_optimization = script.loop == "automatic"
        torch.manual_seed(0)
        self.net = nn.Sequential(nn.Linear(16, 48), nn.ReLU(), nn.Linear(48, 48), nn.ReLU(), nn.Linear(48, 4))
        self.good = None
        self.done = 0
        """Its own count of batches, since a skipped step may not count for the Trainer."""
        self.logged, self.held_out = {}, {}

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), LR)

    def loss(self, batch):
        return nn.functional.cross_entropy(self.net(batch[0]), batch[1])

    def training_step(self, batch):
        script = self.script
        loss = self.loss(batch)
        self.log("loss", loss, sync_dist=True, prog_bar=True)
        self.logged[self.done] = loss.item()
        if (self.done, self.global_rank) == (script.at, 1):
            loss = loss * {"clipped spike": 1e4, "skipped spike": 1e4, "skipped nan": torch.nan}.get(script.harm, 1.0)
        if self.automatic_optimization:
            return loss
        optimizer = self.optimizers()
        optimizer.zero_grad()
        self.manual_backward(loss)
        if not self.drops_gradients():
            self.clip_gradients(optimizer, 1.0, "norm")
            optimizer.step()
        return None

    def drops_gradients(self):
        if not self.script.harm.startswith("skipped"):
            return False
        is_bad = not torch.stack([weight.grad.norm() for weight in self.parameters()]).norm() < 50
        if is_bad:
            self.zero_grad()
        return is_bad

    def on_before_optimizer_step(self, _):
        if self.automatic_optimization:
            self.drops_gradients()

    def on_train_batch_start(self, *_):
        self.diverge_or_roll_back("on_train_batch_start")

    def end_batch(self):
        self.done += 1
        self.diverge_or_roll_back("on_train_batch_end")
        with torch.no_grad():
            self.held_out[self.done] = self.loss(HELD_OUT).item()

    def diverge_or_roll_back(self, hook):
        script = self.script
        if not script.rolls_back or hook != script.hook:
            return
        (optimizer,) = self.trainer.optimizers
        if self.done == script.at:
            self.good = copy.deepcopy([self.state_dict(), optimizer.state_dict()])
            optimizer.param_groups[0]["lr"] = 100 * LR
        elif self.done == script.at + script.lasts:
            weights, of_optimizer = copy.deepcopy(self.good)
            optimizer.load_state_dict(of_optimizer)
            if script.harm == "rollback":
                self.load_state_dict(weights)
                return
            for name, weight in self.named_parameters():
                weight.data.copy_(weights[name])

    def validation_step(self, batch):
        for name in sorted(SCORES, reverse=self.script.shuffles_names and self.global_rank == 1):
            self.log(name, SCORES[name], sync_dist=True, batch_size=1)

    def on_save_checkpoint(self, checkpoint):
        checkpoint["script"] = (self.done, self.good)

    def on_load_checkpoint(self, checkpoint):
        self.done, self.good = checkpoint["script"]


class Habits(Callback):
    def __init__(self, script, path):
        self.script, self.path = script, path
        self.read, self.scores = {}, []

    def on_train_batch_end(self, trainer, module, *_):
        script = self.script
        if script.reads != "nothing":
            self.read[module.done] = float(getattr(trainer, script.reads)["loss"])
        module.end_batch()
        if module.done == script.saves and self.path:
            trainer.save_checkpoint(self.path)
        if module.done == STEPS - 3 and trainer.global_rank == script.stops:
            trainer.should_stop = True

    def on_train_epoch_end(self, trainer, module):
        if self.script.stops is not None:
            trainer.should_stop = trainer.strategy.reduce_boolean_decision(trainer.should_stop, all=False)

    def on_validation_epoch_start(self, trainer, module):
        if self.script.swaps:
            self.trained = copy.deepcopy(module.state_dict())
            module.load_state_dict({name: 0.5 * weight for name, weight in self.trained.items()})

    def on_validation_epoch_end(self, trainer, module):
        if self.script.swaps:
            module.load_state_dict(self.trained)

    def on_validation_end(self, trainer, module):
        self.scores.append({name: float(trainer.callback_metrics[name]) for name in SCORES})


class Batches(torch.utils.data.Dataset):
    def __init__(self, rank):
        self.inputs, self.labels = samples(rank, BATCHES, 64)

    def __len__(self):
        return BATCHES

    def __getitem__(self, index):
        return self.inputs[index], self.labels[index]


def fit(script, rank, save=None, resume=None):
    nodes, devices = map(int, script.layout.split("x"))
    module, habits = Module(script), Habits(script, save)
    epochs = STEPS // BATCHES
    made = trainer(
        METHODS[script.method](),
        devices,
        num_nodes=nodes,
        callbacks=[habits],
        min_epochs=epochs,
        max_epochs=epochs + (script.stops is not None),
        gradient_clip_val=1.0 if module.automatic_optimization else None,
        log_every_n_steps=50,
        use_distributed_sampler=False,
    )
    loaders = [torch.utils.data.DataLoader(data, batch_size=None) for data in (Batches(rank), [HELD_OUT])]
    made.fit(module, *loaders, ckpt_path=resume)
    noted = {name: getattr(module, name) for name in ("done", "logged", "held_out")}
    return noted | {"read": habits.read, "scores": habits.scores, "final": flat(module)}


_unharmed = {}


class OwnTrial:
    def __init__(self, script):
        self.case = self.script = script

    @cached_property
    def _runs(self):
        """Return the ranks of each fit by its name. All fits share their processes."""
        script = self.script
        nodes, devices = map(int, script.layout.split("x"))

        def job(rank):
            place(rank, devices)
            runs = {"whole": fit(script, rank, save=path), "resumed": fit(script, rank, resume=path)}
            if script.harm != "none" and script.unharmed not in _unharmed:
                runs["unharmed"] = fit(script.unharmed, rank)
            return runs

        with tempfile.TemporaryDirectory() as folder:
            path = Path(folder, "saved.ckpt")
            ranks = on_ranks(job, nodes * devices, TIMEOUT)
        runs = {name: [rank[name] for rank in ranks] for name in ranks[0]}
        if "unharmed" in runs:
            _unharmed[script.unharmed] = runs["unharmed"]
        return runs

    def verdict(self, _):
        try:
            faults = list(self._faults(self._runs["whole"], self._runs["resumed"]))
        except AssertionError as error:
            return CRASHES, f"{self.script}: {error}"
        return (WRONG, f"{self.script}: {'; '.join(faults)}") if faults else (WORKS, "")

    def _faults(self, whole, resumed):
        script = self.script
        if any(rank["done"] != STEPS for rank in whole):
            yield "it has not stopped at the end of the epoch"
        for run in (whole, resumed):
            means = {step: sum(rank["logged"][step] for rank in run) / len(run) for step in run[0]["logged"]}
            read = [(value, means[step]) for rank in run for step, value in rank["read"].items()]
            if any(abs(value - mean) > 1e-5 * mean for value, mean in read):
                yield "a value that was read is not the mean of its step"
        if any(scores != SCORES for rank in whole for scores in rank["scores"]):
            yield "values of a validation are mixed up"
        if script.resumes_exactly and not torch.equal(whole[0]["final"], resumed[0]["final"]):
            yield "the resumed run differs"
        if script.harm != "none":
            useful = STEPS - script.lasts * script.rolls_back
            loss, wanted = (
                max(_loss(whole, STEPS), _loss(resumed, STEPS)),
                _loss(_unharmed[script.unharmed], useful - LOST_STEPS),
            )
            if not loss <= TOLERANCE * wanted:
                yield f"its loss is {loss:.3g}, and {wanted:.3g} without the harm"


def _loss(ranks, step):
    """Return the mean over the ranks and over the four steps of a round."""
    return sum(rank["held_out"][step - back] for rank in ranks for back in range(4)) / (4 * len(ranks))
