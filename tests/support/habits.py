"""A module that combines the habits of public training steps, as a seed draws them."""

import copy
import random
from contextlib import nullcontext
from types import SimpleNamespace

import torch
from lightning.pytorch import LightningModule
from torch import nn
from torch.nn.functional import cross_entropy
from torch.optim import lr_scheduler
from torch.utils.checkpoint import checkpoint

AXES = {
    "layout": (0.55, "2x1 2x2 2x2 3x1"),
    "method": (0.25, "compressed_ddp gossip fast_gossip slow_link slow_link slow_link pooled powersgd gossip_int8"),
    "buckets": (0.8, "several one"),
    "views": (0.85, "no yes"),
    "sizes": (0.6, "even odd"),
    "front": (0.4, "linear table padded tied sparse channels_last gru"),
    "norm": (0.5, "none layer batch batch spectral"),
    "dropout": (0.6, "no yes"),
    "branch": (0.65, "none unused by_step by_rank"),
    "recompute": (0.65, "none plain reentrant reentrant"),
    "loss": (0.55, "plain penalty two_views two_views attack_by_grad attack_by_backward"),
    "buffer": (0.6, "none average center late teacher"),
    "freeze": (0.6, "none always from_epoch until_epoch until_step in_turn in_turn_by_hook"),
    "loop": (0.5, "automatic manual raw closure two_optimizers toggled actor_critic two_steps"),
    "passes": (0.35, "one two retained kept restored inputs clipped_between sharpness"),
    "block": (0.4, "none toggle_model no_sync switch"),
    "override": (0.65, "none closure_first skips own_backward"),
    "hook": (0.45, "none in_place assigned by_data dropped previous filtered cleared emptied on_tensor"),
    "turns": (0.6, "all by_batch"),
    "bounds": (0.85, "none clamped"),
    "when": (0.5, "before_step after_backward"),
    "zero": (0.8, "none zeros"),
    "optimizer": (0.35, "adamw sgd fused foreach tensor_lr groups rmsprop"),
    "schedule": (0.5, "none one_cycle by_epoch by_hand"),
    "precision": (0.6, "32-true 16-mixed 16-mixed bf16-mixed bf16-true 64-true"),
    "accumulate": (0.55, "1 2 3"),
    "clip": (0.65, "none norm norm value"),
    "validation": (0.5, "none epoch within sanity"),
    "aside": (0.75, "none balanced gathered momentum without_grad unoptimized probe"),
    "update": (0.6, "once repeated cleared_after own_clip critic losses_first toggled_pass left_out"),
    "fixed": (0.75, "none huge"),
    "wrapper": (0.6, "none lookahead"),
    "signal": (0.75, "steady rare"),
    "reads": (0.7, "none late kept"),
    "saving": (0.6, "plain apart emptied renamed"),
    "factor": (0.7, "none counting"),
    "momentum": (0.8, "usual high"),
    "loader": (0.5, "plain restores_itself"),
    "monitor": (0.5, "none short_epochs"),
}
"""For each axis, the chance of its first choice, which is the plainest, and all choices."""
PLAIN = {axis: choices.split()[0] for axis, (_, choices) in AXES.items()}
BATCHES = 5
EPOCHS = 2
CLASSES = 10
FORBIDDEN = -10_000.0
"""The score with which a CRF forbids a transition."""


def draw(seed):
    """Each axis has random numbers of its own, so a new axis leaves the other choices of a seed as they are."""
    chosen = {}
    for axis, (chance, choices) in AXES.items():
        numbers = random.Random(f"{seed} {axis}")
        if numbers.random() >= chance:
            chosen[axis] = numbers.choice(choices.split()[1:])
    habits = Habits(**chosen)
    habits.make_possible()
    return habits


class Habits(SimpleNamespace):
    """One choice on each axis."""

    def __init__(self, **chosen):
        super().__init__(**PLAIN | chosen)

    def __str__(self):
        return " ".join(f"{axis}={choice}" for axis, choice in vars(self).items() if choice != PLAIN.get(axis, False))

    @property
    def has_unused(self):
        has_turns = self.loop == "toggled" or self.update in ("losses_first", "toggled_pass")
        has_pauses = self.freeze not in ("none", "always") or self.aside == "without_grad"
        return self.branch != "none" or has_turns or has_pauses

    @property
    def needs_static_graph(self):
        return self.recompute == "reentrant" and self.loss == "two_views"

    def _reset(self, *axes):
        vars(self).update({axis: PLAIN[axis] for axis in axes})

    def make_possible(self):
        """Take back choices that DDP cannot run, or that Lightning cannot resume, together."""
        # These axes give way to all others, and come last.
        added = {axis: getattr(self, axis) for axis in ("aside", "update", "wrapper", "factor", "loader", "monitor")}
        self._reset(*added)
        self._fit_loop()
        for axis, choice in added.items():
            if self._allows(choice):
                setattr(self, axis, choice)

    def _allows(self, choice):
        is_automatic = self.loop == "automatic"
        steps_each_batch = self.accumulate == "1"
        has_lightnings_step = is_automatic and self.override in ("none", "own_backward")
        may_leave_unused = self.recompute != "reentrant" and self.zero == "none" and self.front != "sparse"
        has_two = self.loop in ("two_optimizers", "toggled", "actor_critic") and self.turns == "all"
        has_plain_turns = has_two and steps_each_batch and self.passes == "one" and may_leave_unused
        keeps_gradients = self.hook in ("previous", "filtered") or self.zero != "none" or self.aside == "unoptimized"
        has_own_memory = keeps_gradients or self.update == "own_clip" or (self.reads, self.buffer) != ("none", "none")
        return {
            "counting": self.schedule == "none",
            # Its checkpoint lies within an epoch, where none of the module's own memories are saved.
            "restores_itself": is_automatic and steps_each_batch and not has_own_memory and self.freeze == "none",
            # Each batch must move the weights.
            "short_epochs": has_lightnings_step
            and steps_each_batch
            and self.schedule != "by_hand"
            and self.precision == "32-true"
            and self.hook not in ("cleared", "emptied")
            and self.method == "slow_link",
            "without_grad": may_leave_unused and self.loop != "toggled",
            # Nothing clears the gradient of such a weight, and only checkpoints of manual optimization have it.
            "unoptimized": self.override == "none" and self.passes != "sharpness" and self.loop != "toggled",
            "probe": steps_each_batch and not self.needs_static_graph,
            "repeated": has_lightnings_step and steps_each_batch,
            "cleared_after": has_lightnings_step,
            "own_clip": self.front != "sparse" and self.precision != "16-mixed",
            # A scaler and a fused optimizer do not look through a wrapper.
            "lookahead": self.precision != "16-mixed" and self.optimizer != "fused",
            "critic": has_two and steps_each_batch,
            "losses_first": has_plain_turns,
            "toggled_pass": has_plain_turns and self.freeze == "none" and self.aside in ("none", "gathered"),
            # With three batches in a step, only the spike would remain.
            "left_out": not is_automatic and self.accumulate != "3",
        }.get(choice, True)

    def _fit_loop(self):
        if self.loop == "automatic":
            self._reset("passes", "block")
        else:
            self._reset("override")
        if self.loop == "toggled" and self.front == "sparse":
            self._reset("front")
        if self.hook == "emptied" and self.clip == "value":
            self._reset("clip")
        if self.front == "sparse":
            self._reset("clip", "hook", "precision", "freeze", "passes", "override", "views")
            self.optimizer = "sgd"
        needs_means = self.passes in ("kept", "restored", "sharpness", "clipped_between")
        if self.loop in ("toggled", "actor_critic", "two_steps") or needs_means:
            self._reset("accumulate")
        if self.loop == "toggled":
            self._reset("freeze")
        if self.loop not in ("toggled", "actor_critic"):
            self._reset("turns")
        if self.accumulate == "1" or (self.block == "toggle_model" and self.loop not in ("manual", "closure")):
            self._reset("block")
        if self.accumulate != "1":
            self._reset("when")
        if self.precision == "16-mixed":
            self._fit_loss_scale()
        is_static = self.loop == "automatic" and self.accumulate == "1"
        may_reenter = self.loss == "plain" or (self.loss == "two_views" and is_static)
        if self.recompute == "reentrant" and (self.has_unused or self.passes == "inputs" or not may_reenter):
            self.recompute = "plain"
        if self.norm == "spectral":
            self._reset("recompute")
        keeps_gradients = self.passes == "kept" or self.hook in ("previous", "filtered")
        # No checkpoint of Lightning says which gradients are zero, and which are absent.
        if self.has_unused or keeps_gradients:
            self._reset("zero")
        if keeps_gradients:
            self._reset("views")
        if self.hook == "filtered" and self.loss == "attack_by_backward":
            self._reset("hook")
        if self.hook in ("previous", "filtered"):
            self._reset("when")

    def _fit_loss_scale(self):
        """A scaler needs Lightning's wrapper, and the gradients that have overflowed."""
        self._reset("override", "when")
        if self.loop == "raw":
            self.loop = "manual"
        if self.optimizer == "fused":
            self._reset("clip")
        if self.passes in ("sharpness", "clipped_between"):
            self._reset("passes")
        if self.hook in ("previous", "filtered", "cleared", "emptied"):
            self._reset("hook")


class Lookahead(torch.optim.Optimizer):
    """Wraps an optimizer as timm does: every third step takes half of the progress back."""

    def __init__(self, inner):
        super().__init__(inner.param_groups, inner.defaults)
        self.base_optimizer = inner
        self.state = inner.state

    def step(self, closure=None):
        loss = self.base_optimizer.step(closure)
        for group in self.param_groups:
            group["steps"] = group.get("steps", 0) + 1
            for p in group["params"]:
                if p.grad is not None and group["steps"] % 3 == 0:
                    slow = self.state[p].setdefault("slow", p.detach().clone())
                    p.data.copy_(slow.lerp_(p.data, 0.5))
        return loss

    def state_dict(self):
        return self.base_optimizer.state_dict()

    def load_state_dict(self, state):
        self.base_optimizer.load_state_dict(state)
        self.param_groups = self.base_optimizer.param_groups
        self.state = self.base_optimizer.state


class CountingFactor:
    """A function for ``LambdaLR`` that takes the step from the number of its calls."""

    def __init__(self):
        self.calls = 0

    def __call__(self, _):
        self.calls += 1
        return 0.9**self.calls


class ContinuingSampler(torch.utils.data.Sampler):
    """Begins its next pass at a position, which the module restores."""

    first = 0

    def __len__(self):
        return BATCHES

    def __iter__(self):
        first, self.first = self.first, 0
        return iter(range(first, BATCHES))


class Block(nn.Module):
    def __init__(self, habits, width, dropout):
        super().__init__()
        self.norm = {"layer": nn.LayerNorm, "batch": nn.BatchNorm1d}.get(habits.norm, nn.Identity)(width)
        self.up = nn.Linear(width, width + 16)
        self.down = nn.Linear(width + 16, width)
        self.drop = nn.Dropout(dropout)

    def forward(self, x):
        return x + self.drop(self.down(self.up(self.norm(x)).tanh()))


class Network(LightningModule):
    """The layers and the losses."""

    def __init__(self, habits, dropout):
        super().__init__()
        self.habits = habits
        self.factor = CountingFactor()
        self.sampler = ContinuingSampler()
        self.validated = []
        width = 16 if habits.sizes == "even" else 15
        self.front = self._make_front(width)
        self.blocks = nn.ModuleList(Block(habits, width, dropout) for _ in range(2))
        self.side = nn.Linear(width, width) if habits.branch != "none" else None
        self.head = nn.Linear(width, CLASSES)
        if habits.fixed == "huge":
            self.transitions = nn.Parameter(torch.zeros(2, CLASSES + 1))
            self.transitions.data[:, -1] = FORBIDDEN
        if habits.aside == "momentum":
            self.key = copy.deepcopy(self.blocks[1].up).requires_grad_(False)
        if habits.buffer == "teacher":
            self.teacher = copy.deepcopy(self.head).requires_grad_(False)
        elif habits.buffer != "none":
            self.register_buffer("kept", self.head.weight.detach().clone() * (habits.buffer == "average"))
        if habits.front == "tied":
            self.head.weight = self.front.weight
        elif habits.norm == "spectral":
            nn.utils.parametrizations.spectral_norm(self.head)
        self.blocks[0].requires_grad_(habits.freeze != "always")

    @property
    def has_transitions(self):
        """Whether it has learned any weight in a row with a huge one."""
        return self.habits.fixed == "huge" and bool(self.transitions[:, :-1].any())

    def _make_front(self, width):
        kind = self.habits.front
        if kind == "linear":
            return nn.Linear(16, width)
        if kind == "channels_last":
            return nn.Conv2d(4, width, 2).to(memory_format=torch.channels_last)
        if kind == "gru":
            return nn.GRU(8, width, batch_first=True)
        table = nn.Embedding(CLASSES, width, 0 if kind == "padded" else None, sparse=kind == "sparse")
        table.weight.data.mul_(0.3)
        return table

    def embed(self, x):
        kind = self.habits.front
        if kind == "linear":
            return self.front(x)
        if kind == "channels_last":
            return self.front(x.view(-1, 4, 2, 2)).flatten(1)
        if kind == "gru":
            with torch.autocast("cpu", enabled=False):
                return self.front(x.view(-1, 2, 8))[0][:, -1]
        return self.front(x[:, :4].argmax(1) + 4 * (x[:, 4] > 1))

    def score(self, hidden, labels, index):
        habits = self.habits
        assert not any(weight.data_ptr() % 16 for weight in self.parameters()), "a weight has lost its alignment"
        for block in self.blocks:
            if habits.recompute != "none" and self.training:
                hidden = checkpoint(block, hidden, use_reentrant=habits.recompute == "reentrant")
            else:
                hidden = block(hidden)
        if {"by_step": index % 2, "by_rank": (index + self.global_rank) % 3 == 0}.get(habits.branch):
            hidden = hidden + self.side(hidden)
        scores = self.head(hidden)
        if habits.buffer == "teacher":
            scores = scores + 0.1 * self.teacher(hidden)
        elif habits.buffer != "none":
            scores = scores + 0.1 * hidden @ self.kept.clone().T
        if habits.fixed == "huge":
            scores = nn.functional.pad(scores, (0, 1)) + self.transitions.repeat(len(scores) // 2, 1)
        self.features = hidden.detach().mean(0)
        return cross_entropy(scores.float(), labels)

    def loss(self, batch, index, factor=1.0):
        x, labels = batch
        kind = self.habits.loss
        with torch.set_grad_enabled(self.habits.aside != "without_grad" or not self.current_epoch):
            hidden = factor * self.embed(x)
        if kind.startswith("attack"):
            shift = torch.zeros_like(hidden, requires_grad=True)
            attacked = self.score(hidden.detach() + shift, labels, index)
            if kind == "attack_by_backward" and self.automatic_optimization:
                attacked.backward()
            else:
                (shift.grad,) = torch.autograd.grad(attacked, shift)
            hidden = hidden + 0.5 * shift.grad
        loss = self.score(hidden, labels, index)
        if kind == "penalty" and hidden.requires_grad:
            loss = loss + torch.autograd.grad(loss, hidden, create_graph=True)[0].float().square().sum()
        if kind == "two_views":
            loss = (loss + self.score(0.9 * hidden, labels, index)) / 2
        loss = loss + self._further_loss(loss, hidden)
        if self.habits.signal == "rare" and index != 3:
            loss = 0.001 * loss
        has_spikes = self.habits.precision == "16-mixed" or self.habits.override == "skips"
        return loss * 1e6 if has_spikes and (index, self.global_rank) == (BATCHES - 1, 1) else loss

    def _further_loss(self, loss, hidden):
        kind = self.habits.aside
        if kind == "balanced" and self.head.bias.requires_grad:
            (gradient,) = torch.autograd.grad(loss, self.head.bias, retain_graph=True)
            return gradient.float().norm() * self.head.bias.float().square().sum()
        if kind == "gathered":
            of_all_ranks = self.all_gather(hidden.float(), sync_grads=True).flatten(0, 1)
            return 0.1 * (hidden.float() @ of_all_ranks.T).float().logsumexp(1).mean()
        if kind == "momentum":
            return self.key(hidden).float().square().mean()
        return 0

    def validation_step(self, batch, index):
        self.validated.append(torch.cat([p.detach().flatten() for p in self.parameters()]))
        self.log("val_loss", self.score(self.embed(batch[0]), batch[1], 0), sync_dist=True)

    @torch.no_grad()
    def on_train_batch_end(self, *_):
        kind = self.habits.buffer
        if kind in ("average", "teacher"):
            weight = next(p for p in self.head.parameters() if p.dim() == 2)
            (self.kept if kind == "average" else self.teacher.weight).lerp_(weight, 0.2)
        elif kind == "center" or (kind == "late" and self.current_epoch):
            self.kept[0].lerp_(self.all_gather(self.features.float()).mean(0).to(self.kept), 0.2)


class Automatic(Network):
    """The optimizers, and the hooks that freeze layers and change gradients."""

    def configure_optimizers(self):
        weights = [p for p in self.parameters() if p.requires_grad]
        if self.habits.aside == "unoptimized":
            weights = [p for p in weights if p is not self.blocks[1].up.weight]
        parts = [weights]
        if self.habits.loop in ("two_optimizers", "toggled", "actor_critic"):
            parts = [weights[: len(weights) // 2], weights[len(weights) // 2 :]]
        if self.habits.hook == "on_tensor":
            self.head.bias.register_hook(lambda gradient: 0.5 * gradient)
        optimizers = [self._optimizer(part) for part in parts]
        if self.habits.wrapper == "lookahead":
            optimizers = list(map(Lookahead, optimizers))
        if self.habits.schedule == "one_cycle":
            made = [lr_scheduler.OneCycleLR(each, 0.004, total_steps=BATCHES * EPOCHS + 1) for each in optimizers]
            return optimizers, [{"scheduler": each, "interval": "step"} for each in made]
        if self.habits.factor == "counting":
            return optimizers, [{"scheduler": lr_scheduler.LambdaLR(optimizers[0], self.factor), "interval": "step"}]
        return optimizers, [
            lr_scheduler.StepLR(each, 1, 0.7) for each in optimizers if self.habits.schedule == "by_epoch"
        ]

    def _optimizer(self, weights):
        kind = self.habits.optimizer
        is_high = self.habits.momentum == "high"
        if kind == "sgd":
            return torch.optim.SGD(weights, 0.02, momentum=0.99 if is_high else 0.8)
        if kind == "rmsprop":
            return torch.optim.RMSprop(weights, 0.0005, eps=1e-3)
        if kind == "groups":
            vectors = {"params": [p for p in weights if p.dim() < 2], "weight_decay": 0.0}
            weights = [{"params": [p for p in weights if p.dim() > 1]}, vectors]
        lr = torch.tensor(0.002) if kind == "tensor_lr" else 0.002
        # A large epsilon keeps Adam from magnifying the rounding of gradients that are nearly zero.
        betas = (0.99 if is_high else 0.9, 0.999)
        return torch.optim.AdamW(weights, lr, betas, eps=1e-3, **{kind: True} if kind in ("fused", "foreach") else {})

    def on_train_epoch_start(self):
        self.earlier = {}
        self.limit = 0.2
        if self.habits.freeze in ("from_epoch", "until_epoch"):
            self.blocks[0].requires_grad_((self.current_epoch > 0) == (self.habits.freeze == "until_epoch"))

    def on_train_start(self):
        self.index = -1
        self.metrics = self.trainer.callback_metrics

    def _check_mean(self, metrics):
        mean = self.index + (self.trainer.world_size - 1) / 2
        assert metrics["number"] == mean, f"has read {metrics['number']} for the mean {mean}"

    def on_save_checkpoint(self, checkpoint):
        checkpoint["position"] = self.index + 1
        kind = self.habits.saving
        if kind == "renamed":
            checkpoint["weights"] = checkpoint.pop("state_dict")
        elif kind != "plain":
            weights = checkpoint.pop("state_dict")
            if self.global_rank == 0:
                torch.save(weights, self.file_of_weights)
        if kind == "emptied":
            checkpoint["state_dict"] = {}

    def on_load_checkpoint(self, checkpoint):
        if self.habits.loader == "restores_itself":
            self.sampler.first = checkpoint["position"]
        if self.habits.saving == "renamed":
            checkpoint["state_dict"] = checkpoint.pop("weights")
        elif self.habits.saving != "plain":
            checkpoint["state_dict"] = torch.load(self.file_of_weights)

    def on_train_batch_start(self, batch, index):
        if self.habits.reads == "kept" and self.global_rank == 1 and self.current_epoch and index == 4:
            self._check_mean(self.metrics)
        if self.habits.freeze == "in_turn_by_hook":
            self.blocks[0].requires_grad_(index % 2 == 0)

    def on_train_batch_end(self, *_):
        super().on_train_batch_end()
        if self.habits.reads == "late" and self.global_rank == 1 and self.current_epoch and self.index == 3:
            self._check_mean(self.trainer.callback_metrics)
        if self.habits.aside == "probe" and self.global_rank == 0:
            layer = self.blocks[1].up
            layer(torch.ones_like(layer.weight, requires_grad=True)).sum().backward()
            self.zero_grad(set_to_none=self.habits.zero == "none")

    def training_step(self, batch, index):
        done = BATCHES * self.current_epoch + index
        if self.habits.freeze == "until_step":
            self.blocks[0].requires_grad_(done >= 3)
        elif self.habits.freeze == "in_turn":
            self.blocks[0].requires_grad_(done % 2 == 1)
        if self.habits.schedule == "by_hand":
            for optimizer in self.trainer.optimizers:
                for group in optimizer.param_groups:
                    group["lr"] = 0.003 * min(1, done / 4)
        if self.habits.bounds == "clamped":
            self.blocks[1].up.weight.data.clamp_(-0.2, 0.2)
        if self.habits.aside == "momentum":
            self.key.weight.data = 0.8 * self.key.weight.data + 0.2 * self.blocks[1].up.weight.data
        if self.habits.reads != "none":
            self.log("number", float(index + self.global_rank), sync_dist=True)
        self.index = index
        return self.train_on(batch, index)

    def train_on(self, batch, index):
        return self.loss(batch, index)

    def optimizer_zero_grad(self, epoch, index, optimizer):
        optimizer.zero_grad(set_to_none=self.habits.zero == "none")

    def _clip_by_history(self, optimizer):
        gradients = [p.grad for group in optimizer.param_groups for p in group["params"] if p.grad is not None]
        norm = sum(float(gradient.float().square().sum()) for gradient in gradients) ** 0.5
        if gradients:
            self.trainer.precision_plugin.clip_grad_by_norm(optimizer, self.limit)
        self.limit = 0.5 * self.limit + 0.25 * min(norm, 1)

    def on_after_backward(self):
        if self.habits.when == "after_backward":
            self._change_gradients(self.parameters())

    def on_before_optimizer_step(self, optimizer):
        weights = [p for group in optimizer.param_groups for p in group["params"] if p.grad is not None]
        if weights and not self.automatic_optimization and self.habits.clip != "none":
            (nn.utils.clip_grad_norm_ if self.habits.clip == "norm" else nn.utils.clip_grad_value_)(weights, 0.2)
        if self.habits.update == "own_clip" and not self.automatic_optimization:
            self._clip_by_history(optimizer)
        if self.habits.when == "before_step":
            self._change_gradients(weights)

    def _change_gradients(self, weights):
        kind = self.habits.hook
        for p in weights:
            if p.grad is None:
                continue
            if kind == "in_place":
                p.grad.mul_(0.5)
            elif kind == "assigned":
                p.grad = p.grad * 0.5
            elif kind == "by_data":
                p.grad.data = p.grad.data * 0.5
            elif kind == "previous":
                p.grad, self.earlier[p] = 2 * p.grad - self.earlier.get(p, 0), p.grad
            elif kind == "filtered":
                p.grad = self.earlier[p] = p.grad + 0.5 * self.earlier.get(p, 0)
            elif kind == "cleared" and self.index == 2:
                p.grad.zero_()
            elif (kind == "emptied" and self.index == 2) or (
                kind == "dropped" and self.current_epoch == 0 and p is self.head.bias
            ):
                p.grad = None


class ClosureFirst(Automatic):
    def optimizer_step(self, epoch, index, optimizer, closure):
        closure()
        if nn.utils.clip_grad_norm_(self.parameters(), 0.5) < 1000:
            optimizer.step()


class OwnBackward(Automatic):
    def backward(self, loss):
        (0.5 * loss).backward(retain_graph=True)


class Repeated:
    def optimizer_step(self, *arguments):
        for _ in range(2):
            super().optimizer_step(*arguments)


class ClearedAfter:
    def optimizer_step(self, epoch, index, optimizer, closure):
        super().optimizer_step(epoch, index, optimizer, closure)
        optimizer.zero_grad(set_to_none=self.habits.zero == "none")


class OwnClip:
    def configure_gradient_clipping(self, optimizer, **_):
        self._clip_by_history(optimizer)


class Manual(Automatic):
    def __init__(self, habits, dropout):
        super().__init__(habits, dropout)
        self.automatic_optimization = False

    def train_on(self, batch, index):
        habits = self.habits
        optimizers = self.optimizers(use_pl_optimizer=habits.loop != "raw")
        optimizers = optimizers if isinstance(optimizers, list) else [optimizers]
        is_last = index + 1 == BATCHES
        if habits.update == "left_out" and index == 2:
            return
        if (index + 1) % int(habits.accumulate) and not is_last:
            with self._blocked(optimizers[0]):
                self._passes(batch, index)
            return
        if habits.turns == "by_batch":
            optimizers = [optimizers[index % 2]]
        if habits.update in ("critic", "losses_first", "toggled_pass"):
            self._turns(*optimizers, batch, index)
        else:
            self._steps(optimizers, lambda: self._passes(batch, index))
        if habits.schedule == "one_cycle" or is_last:
            for config in self.trainer.lr_scheduler_configs:
                config.scheduler.step()

    def _blocked(self, optimizer):
        if self.habits.block == "toggle_model":
            return optimizer.toggle_model(sync_grad=False)
        if self.habits.block == "no_sync":
            return self.trainer.model.no_sync()
        if self.habits.block == "switch":
            self.trainer.model.require_backward_grad_sync = False
        return nullcontext()

    def _steps(self, optimizers, passes):
        kind = self.habits.loop
        if kind == "toggled":
            for optimizer in optimizers:
                self.toggle_optimizer(optimizer)
                passes()
                self._update(optimizer)
                self.untoggle_optimizer(optimizer)
        elif kind in ("actor_critic", "two_steps"):
            for optimizer in (optimizers[0], optimizers[-1]):
                optimizer.zero_grad()
                passes()
                optimizer.step()
        elif kind == "closure":
            self._update(optimizers[0], closure=passes)
        else:
            passes()
            for optimizer in optimizers:
                self._update(optimizer)

    def _turns(self, first, second, batch, index):
        kind = self.habits.update
        if kind == "critic":
            has_begun = self.current_epoch or index > 1
            for optimizer in (second, second, first) if has_begun else (second, second):
                optimizer.zero_grad()
                self._passes(batch, index)
                optimizer.step()
        elif kind == "losses_first":
            own_loss = cross_entropy(self.head.bias.float().expand(len(batch[1]), -1), batch[1])
            for optimizer, loss in ((first, self.loss(batch, index)), (second, own_loss)):
                optimizer.zero_grad()
                self.manual_backward(loss)
                optimizer.step()
        else:
            optimizer = (first, second)[index % 2 if self.current_epoch else 0]
            optimizer.zero_grad()
            with optimizer.toggle_model():
                self._passes(batch, index)
            optimizer.step()

    def _update(self, optimizer, **options):
        if self.habits.loop == "raw":
            self.on_before_optimizer_step(optimizer)
        optimizer.step(**options)
        optimizer.zero_grad(set_to_none=self.habits.zero == "none")

    def _passes(self, batch, index):
        kind = self.habits.passes
        loss = self.loss(batch, index)
        inputs = [p for p in self.parameters() if p.requires_grad] if kind == "inputs" else None
        self.manual_backward(loss, retain_graph=kind == "retained", inputs=inputs)
        first = {p: p.grad for p in self.parameters() if p.grad is not None}
        if kind == "retained":
            self.manual_backward(0.5 * loss)
        elif kind in ("two", "clipped_between"):
            if kind == "clipped_between":
                nn.utils.clip_grad_value_(list(first), 0.05)
            self.manual_backward(self.loss(batch, index, 0.5))
        elif kind == "kept":
            self.zero_grad()
            self.manual_backward(0.1 * self.loss(batch, index, 0.5))
            for p, gradient in first.items():
                p.grad = gradient if p.grad is None else gradient + p.grad
        elif kind == "restored":
            saved = {p: gradient.clone() for p, gradient in first.items() if p.dim() == 1}
            self.zero_grad()
            self.manual_backward(self.loss(batch, index, 0.5))
            for p, gradient in saved.items():
                p.grad = gradient
        elif kind == "sharpness":
            before = {p: p.data.clone() for p in first}
            for p, gradient in first.items():
                p.data.add_(gradient, alpha=0.05)
            self.zero_grad()
            self.manual_backward(self.loss(batch, index))
            for p, value in before.items():
                p.data = value


def module_with(habits, dropout=0.0):
    torch.manual_seed(0)
    kinds = {"none": Automatic, "closure_first": ClosureFirst, "skips": ClosureFirst, "own_backward": OwnBackward}
    kind = kinds[habits.override] if habits.loop == "automatic" else Manual
    mixin = {"repeated": Repeated, "cleared_after": ClearedAfter, "own_clip": OwnClip}.get(habits.update)
    if mixin and habits.loop == "automatic":
        kind = type(kind.__name__, (mixin, kind), {})
    module = kind(habits, dropout)
    # Lightning would load a checkpoint into float32 first.
    return module.double() if habits.precision == "64-true" else module
