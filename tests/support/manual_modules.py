"""Modules with manual optimization: each pattern of Lightning's page on it, and those of public reports."""

import torch
from lightning.pytorch import LightningModule
from torch import nn
from torch.nn.functional import mse_loss, softplus
from torch.utils.data import DataLoader, TensorDataset

RATE = 0.01
BATCHES = 12
"""Of an epoch."""


def own_data(rank, devices=2):
    """Each node has its own slope, so nodes that train alone drift apart."""
    x = torch.randn(8 * BATCHES, 4, generator=torch.Generator().manual_seed(rank))
    slope = torch.tensor([1.0, -1.0, 0.5, 0.0]) + (rank // devices % 2 - 0.5) * torch.tensor([0.0, 0.0, 1.0, 3.0])
    return DataLoader(TensorDataset(x, (x @ slope + 1).unsqueeze(1)), batch_size=8)


def _network(inputs):
    return nn.Sequential(nn.Linear(inputs, 16), nn.Tanh(), nn.Linear(16, 1))


def _adam(part):
    return torch.optim.Adam(part.parameters(), RATE, eps=1e-4)


class Minimal(LightningModule):
    def __init__(self):
        super().__init__()
        self.automatic_optimization = False
        torch.manual_seed(1)
        self.net = _network(4)

    def loss(self, batch):
        return mse_loss(self.net(batch[0]), batch[1])

    def optimizer(self):
        return self.optimizers()

    def training_step(self, batch, index):
        optimizer = self.optimizer()
        optimizer.zero_grad()
        self.manual_backward(self.loss(batch))
        self.step(optimizer, index)

    def step(self, optimizer, index):
        optimizer.step()

    def configure_optimizers(self):
        return _adam(self)


class Unwrapped(Minimal):
    def optimizer(self):
        return self.optimizers().optimizer


class WithoutWrapper(Minimal):
    def optimizer(self):
        return self.optimizers(use_pl_optimizer=False)


class Accumulating(Minimal):
    def training_step(self, batch, index):
        self.manual_backward(self.loss(batch) / 2)
        if index % 2:
            self.optimizers().step()
            self.optimizers().zero_grad()


class AccumulatingWithoutSync(Minimal):
    def training_step(self, batch, index):
        with self.optimizers().toggle_model(sync_grad=bool(index % 2)):
            Accumulating.training_step(self, batch, index)


class Clipping(Minimal):
    def step(self, optimizer, index):
        self.clip_gradients(optimizer, gradient_clip_val=0.5, gradient_clip_algorithm="norm")
        optimizer.step()


class SkippingSpikes(Minimal):
    """The last rank has one batch with this factor in its loss."""

    factor = 1e4

    def loss(self, batch):
        is_spike = (self.trainer.fit_loop.total_batch_idx, self.global_rank + 1) == (5, self.trainer.world_size)
        return super().loss(batch) * (self.factor if is_spike else 1.0)

    def step(self, optimizer, index):
        if nn.utils.clip_grad_norm_(self.parameters(), 100.0) < 100:
            optimizer.step()


class SkippingNan(SkippingSpikes):
    factor = float("nan")


class Scheduled(Minimal):
    def step(self, optimizer, index):
        optimizer.step()
        self.lr_schedulers().step()

    def configure_optimizers(self):
        optimizer = _adam(self)
        return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.98)]


class ScheduledByEpoch(Scheduled):
    def step(self, optimizer, index):
        optimizer.step()
        if self.trainer.is_last_batch:
            self.lr_schedulers().step()


class OnPlateau(Minimal):
    def on_train_epoch_end(self):
        self.lr_schedulers().step(1.0)

    def configure_optimizers(self):
        optimizer = _adam(self)
        scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0)
        return {"optimizer": optimizer, "lr_scheduler": scheduler}


class WithClosure(Minimal):
    def training_step(self, batch, index):
        optimizer = self.optimizers()

        def closure():
            loss = self.loss(batch)
            optimizer.zero_grad()
            self.manual_backward(loss)
            return loss

        optimizer.step(closure=closure)


class WithLBFGS(WithClosure):
    def configure_optimizers(self):
        return torch.optim.LBFGS(self.parameters(), 0.1, max_iter=1)


class Replacing(Minimal):
    def on_train_epoch_start(self):
        if self.current_epoch == 1:
            self.trainer.optimizers = [torch.optim.AdamW(self.parameters(), RATE / 2, eps=1e-4)]


class ReplacingAutomatically(Replacing):
    def __init__(self):
        super().__init__()
        self.automatic_optimization = True

    def training_step(self, batch, index):
        return self.loss(batch)


class WithOwnOptimizer(Minimal):
    """Steps an optimizer that the Trainer does not have, as the usual code of SAM does."""

    def optimizer(self):
        if not hasattr(self, "own"):
            self.own = _adam(self)
        return self.own


class ByHand(Minimal):
    @torch.no_grad()
    def step(self, optimizer, index):
        for parameter in self.parameters():
            parameter -= 0.02 * parameter.grad


class Phases(Minimal):
    """The first epoch trains one network, and the others another."""

    order = 1

    def __init__(self):
        super().__init__()
        self.early = _network(4)

    def loss(self, batch):
        return mse_loss((self.net if self.current_epoch else self.early)(batch[0]), batch[1])

    def optimizer(self):
        return self.optimizers()[:: self.order][self.current_epoch > 0]

    def configure_optimizers(self):
        return [_adam(self.early), _adam(self.net)][:: self.order]


class PhasesInReverse(Phases):
    order = -1


class Gan(Minimal):
    """The generator is ``net``. Its backward pass also gives the discriminator gradients."""

    def __init__(self):
        super().__init__()
        self.critic = _network(5)

    def score(self, x, y):
        return self.critic(torch.cat([x, y], 1))

    def critic_loss(self, batch):
        x, y = batch
        return (softplus(-self.score(x, y)) + softplus(self.score(x, self.net(x).detach()))).mean()

    def generator_loss(self, batch):
        return softplus(-self.score(batch[0], self.net(batch[0]))).mean() + self.loss(batch)

    def turn(self, optimizer, loss, batch):
        optimizer.zero_grad()
        self.manual_backward(loss(batch))
        optimizer.step()

    def training_step(self, batch, index):
        generator, critic = self.optimizers()
        self.turn(critic, self.critic_loss, batch)
        self.turn(generator, self.generator_loss, batch)

    def configure_optimizers(self):
        return _adam(self.net), _adam(self.critic)


class ToggledGan(Gan):
    def turn(self, optimizer, loss, batch):
        self.toggle_optimizer(optimizer)
        super().turn(optimizer, loss, batch)
        self.untoggle_optimizer(optimizer)


class GanThatClearsAll(Gan):
    def turn(self, optimizer, loss, batch):
        self.zero_grad()
        super().turn(optimizer, loss, batch)


class GanThatStaysFrozen(Gan):
    """Each turn freezes the other network, and the last one leaves it so."""

    def turn(self, optimizer, loss, batch):
        self.requires_grad_(False)
        for parameter in optimizer.param_groups[0]["params"]:
            parameter.requires_grad_(True)
        super().turn(optimizer, loss, batch)


class GanWithRarerCritic(Gan):
    def training_step(self, batch, index):
        generator, critic = self.optimizers()
        critic.zero_grad()
        self.manual_backward(self.critic_loss(batch))
        if index % 2:
            critic.step()
        self.turn(generator, self.generator_loss, batch)


class GanWithRarerGenerator(Gan):
    def training_step(self, batch, index):
        generator, critic = self.optimizers()
        self.turn(critic, self.critic_loss, batch)
        if index % 2:
            self.turn(generator, self.generator_loss, batch)


PATTERNS = {
    kind.__name__: kind for kind in list(globals().values()) if isinstance(kind, type) and issubclass(kind, Minimal)
}
