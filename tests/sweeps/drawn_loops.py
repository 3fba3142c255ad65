"""Drawn modules in a plain loop and under Fabric. They end at the Trainer's weights, and resume bit for bit."""

import random
from contextlib import nullcontext
from types import SimpleNamespace

import torch
import torch.distributed as dist
import torch.distributed.nn
from lightning.fabric import Fabric
from lightning.pytorch.plugins import MixedPrecision
from torch import nn

import lightning_dopt as dopt
from lightning_dopt.strategies.base.places import Place
from tests.support.habits import BATCHES, EPOCHS, PLAIN, Habits, module_with

ADVISED = ("slow_link", "fast_gossip", "pooled", "adaptive_ddp")
_OF_LIGHTNING = "override block turns reads saving loader monitor update views passes when"
_KEPT = {
    "loop": ("automatic", "two_optimizers", "toggled"),
    "precision": ("32-true", "64-true", "bf16-mixed", "16-mixed"),
    "validation": ("none", "epoch", "within"),
    "loss": ("plain", "penalty", "two_views", "attack_by_grad"),
    "aside": ("none", "balanced", "gathered", "momentum", "without_grad"),
    "freeze": ("none", "always", "from_epoch", "until_epoch", "until_step", "in_turn"),
}


def for_loops(drawn, seed):
    """Return the habits that do not need Lightning's hooks, with an advised method, and more often with freezing."""
    numbers = random.Random(f"{seed} loops")
    chosen = vars(drawn) | {axis: PLAIN[axis] for axis in _OF_LIGHTNING.split()}
    chosen |= {axis: PLAIN[axis] for axis, choices in _KEPT.items() if chosen[axis] not in choices}
    if chosen["freeze"] == "none":
        chosen["freeze"] = numbers.choice(_KEPT["freeze"])
    # The Trainer's ranks agree before each batch, and those of a loop in each step, which may be later.
    if (chosen["loop"], chosen["accumulate"]) != ("automatic", "1"):
        chosen["freeze"] = "none" if chosen["freeze"] == "none" else "always"
        chosen["bounds"] = "none"
    habits = Habits(**chosen | {"method": ADVISED[seed % len(ADVISED)]})
    habits.make_possible()
    if habits.validation == "within" and habits.accumulate != "1":
        habits.validation = "epoch"  # a loop evaluates between two steps
    habits.by_fabric = numbers.random() < 0.3
    return habits


class Loop:
    """Trains a drawn module as a script without a Trainer would. The module reads this object in place of its Trainer."""

    def __init__(self, habits, plan, batches, dropout):
        self.habits = habits
        self.batches = batches
        self.global_rank = dist.get_rank()
        self.world_size = dist.get_world_size()
        self.current_epoch = 0
        self.strategy = SimpleNamespace(all_gather=_all_gather)
        self.module = module = module_with(habits, dropout)
        module._trainer = self
        module.log = lambda *_, **__: None
        self.optimizers, schedulers = module.configure_optimizers()
        self.by_step = [each["scheduler"] for each in schedulers if isinstance(each, dict)]
        self.by_epoch = [each for each in schedulers if not isinstance(each, dict)]
        self.scaler = torch.amp.GradScaler("cpu", 256.0, growth_interval=3, enabled=habits.precision == "16-mixed")
        self.backward = lambda loss: self.scaler.scale(loss).backward()
        if habits.by_fabric and not self.scaler.is_enabled():
            self._attach_by_fabric(plan)
        else:
            self.run = dopt.attach(
                module, self.optimizers, plan, scaler=self.scaler if self.scaler.is_enabled() else None
            )

    def _attach_by_fabric(self, plan):
        nodes, devices = map(int, self.habits.layout.split("x"))
        fabric = Fabric(strategy=dopt.FabricStrategy(plan), accelerator="cpu", devices=devices, num_nodes=nodes)
        fabric.launch()
        fabric.setup_module(self.module, move_to_device=False)
        self.module._fabric = None  # it would hide this object
        fabric.setup_optimizers(*self.optimizers)
        self.backward = fabric.backward
        self.run = fabric.strategy.run

    def _autocast(self):
        is_mixed = self.habits.precision.endswith("mixed")
        return MixedPrecision(self.habits.precision, "cpu").forward_context() if is_mixed else nullcontext()

    def train(self, save=None, resume=None):
        schedulers = {f"scheduler{index}": each for index, each in enumerate(self.by_step + self.by_epoch)}
        with self.run as run:
            if resume:
                run.resume(resume, **schedulers)
            for self.current_epoch in range(1 if resume else 0, EPOCHS):
                self._epoch()
                if save and self.current_epoch == 0:
                    run.save(save, **schedulers)
        return self.module

    def _epoch(self):
        habits = self.habits
        self.module.on_train_epoch_start()
        for index, batch in enumerate(self.batches[1:]):
            self._batch(batch, index)
            self.module.on_train_batch_end()
            if (habits.validation, index + 1) in (("epoch", BATCHES), ("within", 3)):
                self._validate()
        for scheduler in self.by_epoch:
            scheduler.step()
        if self._freezes_in_steps:
            # The Trainer's ranks also agree at the end of an epoch, and may so follow such a layer a round earlier.
            self.run.agree(Place.EPOCH)

    @property
    def _freezes_in_steps(self):
        return self.habits.freeze in ("until_step", "in_turn")

    def _batch(self, batch, index):
        habits = self.habits
        engine = self.run.engine
        # The module is never called, so a hook cannot see its forward pass.
        writes = (habits.buffer, habits.bounds) != ("none", "none")
        if engine.corrections or not engine.begun or writes or self._freezes_in_steps:
            self.run.before_step()
        self.module.train_on = lambda *_: None
        self.module.training_step(self._typed(batch), index)
        for stepping in [[each] for each in self.optimizers] if habits.loop == "toggled" else [self.optimizers]:
            if habits.loop == "toggled":
                self.module.toggle_optimizer(stepping[0])
            with self._autocast():
                loss = self.module.loss(self._typed(batch), index)
            self.backward(loss / int(habits.accumulate) if habits.loop == "automatic" else loss)
            if (index + 1) % int(habits.accumulate) and index + 1 < BATCHES:
                return
            for optimizer in stepping:
                self._update(optimizer)
            if habits.loop == "toggled":
                self.module.untoggle_optimizer(stepping[0])
        for scheduler in self.by_step:
            if habits.loop == "automatic" or habits.schedule == "one_cycle" or index + 1 == BATCHES:
                scheduler.step()

    def _typed(self, batch):
        return (batch[0].double() if self.habits.precision == "64-true" else batch[0]), batch[1]

    def _update(self, optimizer):
        habits = self.habits
        if (habits.hook, habits.clip) != ("none", "none"):
            self.run.sync_gradients(optimizer)
            self.scaler.unscale_(optimizer)
            self.module.on_before_optimizer_step(optimizer)
        if habits.clip != "none" and habits.loop == "automatic":
            clip = nn.utils.clip_grad_norm_ if habits.clip == "norm" else nn.utils.clip_grad_value_
            clip([p for group in optimizer.param_groups for p in group["params"]], 0.2)
        self.scaler.step(optimizer)
        self.scaler.update()
        optimizer.zero_grad(set_to_none=habits.zero == "none")

    def _validate(self):
        # Lightning clears the gradients before each validation.
        self.module.zero_grad()
        with self.run.mean_model(), torch.no_grad(), self._autocast():
            self.module.eval()
            self.module.validation_step(self._typed(self.batches[0]), 0)
            self.module.train()


def _all_gather(tensor, group=None, sync_grads=False):
    with torch.set_grad_enabled(sync_grads):
        return torch.stack(torch.distributed.nn.all_gather(tensor.contiguous()))
