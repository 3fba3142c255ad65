"""Teleport: before the first step, move along a symmetry of the network to weights with a larger gradient."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from inspect import signature
from typing import Any, Literal

import torch
from torch import Tensor, nn
from torch.func import functional_call

from lightning_dopt._utils.checks import check_choice, check_float, check_int
from lightning_dopt._utils.patch import kept_buffers
from lightning_dopt._utils.random import forked_random
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import Callback, LightningModule, Trainer
from lightning_dopt.strategies.base.two_passes import muted
from lightning_dopt.strategies.lockstep import check_lockstep

Weights = dict[str, Tensor]
_TOLERANCE = 0.02
"""Relative change of the loss that counts as rounding, which is that large in 16 bits."""


class Teleport(Callback):
    """Moves the initial weights to others with the same loss and a larger gradient on the first batch.

    .. code-block:: python

        Trainer(callbacks=[Teleport("scaling")])

    It finds each ``nn.Linear``, activation, ``nn.Linear`` that follow each other in an ``nn.Sequential``, with the weights ``V``
    and ``U``. For one such pair after the other it takes ascent steps on the squared norm of the gradient, over an invertible
    matrix ``g``: the hidden activations become ``g h``, and ``U`` becomes ``U g^-1``. All ranks continue with the result of rank 0.

    It runs once, before the first step, and not in a resumed run. The paper also teleports later, which would need the same map for
    anchors, error memories and moments.

    Args:
        group: ``"scaling"``: ``g`` is diagonal and positive, which keeps the output for all inputs; for ReLU and LeakyReLU.
            ``"linear"``, the paper's: ``g`` is any invertible matrix, and ``V`` is solved for, which keeps the output for the
            first batch only. It needs LeakyReLU, and inputs of ``V`` that are linearly independent, so a small batch.
        steps: Ascent steps for each pair; each takes a second derivative.
        lr: Length of a step in ``log g``, in the spectral norm. Activations grow or shrink by at most ``exp(steps lr)``.

    Raises:
        ValueError: an argument out of range; when training starts, a module without such layers, manual optimization, a strategy
            without whole models and common steps, or a loss that the move has changed.

    Source: Zhao et al., "Improving Convergence and Generalization Using Parameter Symmetries", arXiv 2305.13404.
    """

    def __init__(self, group: Literal["scaling", "linear"] = "scaling", steps: int = 10, lr: float = 0.1) -> None:
        self.group = check_choice("Teleport", "group", group, ("scaling", "linear"))
        self.steps = check_int("Teleport", "steps", steps, 1)
        self.lr = check_float("Teleport", "lr", lr, 0.0, open_low=True, open_high=True)
        self._due = False

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Refuse what does not allow the move."""
        if stage != "fit":
            return
        check_lockstep("Teleport", trainer)
        if not pl_module.automatic_optimization:
            raise RefusalError("Teleport: repeats training_step, which needs automatic optimization")

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Note whether this fit begins at the first step."""
        self._due = trainer.global_step == 0 and trainer.ckpt_path is None

    def on_train_batch_start(self, trainer: Trainer, pl_module: LightningModule, batch: Any, batch_idx: int) -> None:
        """Teleport on the first batch."""
        if not self._due:
            return
        self._due = False
        arguments = (batch, batch_idx)[: len(signature(pl_module.training_step).parameters)]

        def loss() -> Tensor:
            with trainer.precision_plugin.train_step_context():
                out: Any = pl_module.training_step(*arguments)
            return out if isinstance(out, Tensor) else out["loss"]

        with muted(pl_module):
            moved = self.move(pl_module, loss)
        with torch.no_grad():
            for name, value in trainer.strategy.broadcast({name: p.cpu() for name, p in moved.items()}).items():
                pl_module.get_parameter(name).copy_(value)

    def move(self, module: nn.Module, loss: Callable[[], Tensor]) -> Weights:
        """Return the teleported weights by name, without changing the module; for use without a Trainer.

        Args:
            module: The network.
            loss: Computes its loss on one batch.

        Raises:
            ValueError: the module has no suitable layers, or the move has changed the loss.
        """
        pairs = list(self._pairs(module))
        if not pairs:
            activations = "ReLU or LeakyReLU" if self.group == "scaling" else "LeakyReLU"
            raise RefusalError(
                f"Teleport(group={self.group!r}): found no nn.Sequential with trained layers Linear, {activations}, Linear"
            )
        evaluate = _Loss(module, loss)
        weights = {name: p.detach() for name, p in module.named_parameters() if p.requires_grad}
        moved: Weights = {}
        with torch.enable_grad():
            before = evaluate.at(weights).detach()
            for pair in pairs:
                moved |= self._ascend(evaluate, weights | moved, *pair)
            after = evaluate.at(weights | moved).detach()
        if not torch.isclose(after, before, rtol=_TOLERANCE, atol=1e-6):
            raise RefusalError(
                f"Teleport(group={self.group!r}): changes the loss from {float(before):.4g} to {float(after):.4g}; the weights "
                "must have no other use, and 'linear' needs a batch that is smaller than the inputs of each layer"
            )
        return moved

    def _pairs(self, module: nn.Module) -> Iterator[tuple[str, str, float]]:
        """Iterate over the names of two layers, and the slope of the activation between them for negative inputs."""
        for prefix, stack in module.named_modules():
            if not isinstance(stack, nn.Sequential):
                continue
            layers = [(f"{prefix}.{name}".lstrip("."), layer) for name, layer in stack._modules.items()]
            for (first, v), (_, activation), (second, u) in zip(layers, layers[1:], layers[2:], strict=False):
                if type(v) is not nn.Linear or type(u) is not nn.Linear:
                    continue
                slope = activation.negative_slope if isinstance(activation, nn.LeakyReLU) else 0.0
                suits = slope > 0 or (self.group == "scaling" and isinstance(activation, (nn.ReLU, nn.LeakyReLU)))
                if suits and all(p.requires_grad for p in (*v.parameters(), u.weight)):
                    yield first, second, slope

    def _ascend(self, evaluate: _Loss, weights: Weights, first: str, second: str, slope: float) -> Weights:
        """Return the weights of one pair with the largest gradient that the ascent has seen."""
        weight, bias, outer = f"{first}.weight", f"{first}.bias", f"{second}.weight"
        dtype = weights[weight].dtype
        v = torch.cat([weights[weight], *([weights[bias][:, None]] if bias in weights else [])], 1)
        v = v.to(torch.promote_types(dtype, torch.float32))
        if self.group == "linear":
            x = evaluate.inputs(weights, first).to(v.dtype)
            x = (nn.functional.pad(x, (0, 1), value=1.0) if bias in weights else x).T
            z, solve = v @ x, torch.linalg.pinv(x)

        def act(log: Tensor) -> Weights:
            u = weights[outer].to(v.dtype)
            if self.group == "scaling":
                inner, u = log.exp()[:, None] * v, u * (-log).exp()
            else:
                hidden = torch.linalg.matrix_exp(log) @ nn.functional.leaky_relu(z, slope)
                inner = v + (nn.functional.leaky_relu(hidden, 1.0 / slope) - z) @ solve
                u = u @ torch.linalg.matrix_exp(-log)
            found = {weight: inner[:, : weights[weight].shape[1]], outer: u, bias: inner[:, -1]}
            return {name: value.to(dtype) for name, value in found.items() if name in weights}

        log = v.new_zeros((len(v),) if self.group == "scaling" else (len(v), len(v)))
        best, largest = log, -1.0
        for _ in range(self.steps + 1):
            log = log.detach().requires_grad_()
            trial = {name: p.detach().requires_grad_() for name, p in weights.items()} | act(log)
            gradients = torch.autograd.grad(evaluate.at(trial), [*trial.values()], create_graph=True, allow_unused=True)
            norm = torch.stack([g.to(v.dtype).square().sum() for g in gradients if g is not None]).sum()
            if norm.item() > largest:
                best, largest = log.detach(), norm.item()
            (ascent,) = torch.autograd.grad(norm, log, materialize_grads=True)
            length = ascent.abs().max() if log.dim() == 1 else torch.linalg.matrix_norm(ascent.nan_to_num(), 2)
            log = log + self.lr * ascent / length.clamp(min=torch.finfo(v.dtype).tiny)
        return act(best)


class _Loss(nn.Module):
    """The loss as a function of the weights, always with the same dropout masks and buffers."""

    def __init__(self, module: nn.Module, loss: Callable[[], Tensor]) -> None:
        super().__init__()
        self.module, self.loss = module, loss

    def forward(self) -> Tensor:
        return self.loss()

    def at(self, weights: Weights) -> Tensor:
        with kept_buffers(self.module), forked_random(next(iter(weights.values())).device):
            return functional_call(self, {f"module.{name}": value for name, value in weights.items()}, ())

    def inputs(self, weights: Weights, layer: str) -> Tensor:
        """Return the inputs of a linear layer, one in each row."""
        seen: list[Tensor] = []
        with self.module.get_submodule(layer).register_forward_pre_hook(lambda _, args: seen.append(args[0].detach())):
            self.at(weights)
        return torch.cat([x.reshape(-1, x.shape[-1]) for x in seen])
