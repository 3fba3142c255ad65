"""A replica's part in :class:`~lightning_dopt.outer.Pooled`: its gradients and learning rates since its last message."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_dopt.errors import RefusalError
from lightning_dopt.flat.slots import Field, add_each, real
from lightning_dopt.outer.pooled import Pooled, TensorStep
from lightning_dopt.outer.roles import Role

_LARGEST_RATE = 0.5
"""Variants of Adam that find their own rate have a nominal one of 1."""
_LOST_ROUNDS = 6


@dataclass
class _Sum:
    gradient: Tensor | None = None
    batches: int = 0
    """The optimizer steps in :attr:`gradient`, which lack those that loss scaling has skipped on this replica."""
    steps: int = 0
    rates: float = 0.0
    decay: float = 0.0


class GradientSums:
    """Takes the gradients away from the user's optimizers, which then leave the weights as they are.

    Args:
        rule: Has the learning rate, if the user has given one.
        roles: Those of the parameters.
    """

    def __init__(self, rule: Pooled, roles: Mapping[str, Role]) -> None:
        self._rule = rule
        self._roles = roles
        self._sums: defaultdict[str, _Sum] = defaultdict(_Sum)
        self._hidden: list[tuple[Tensor, Tensor]] = []
        self._names: dict[int, str] = {}
        self._optimizers: Sequence[Optimizer] = ()
        self._factor = 1.0
        self._lost: dict[str, int] = {}

    def follow(self, parameters: Mapping[str, Tensor], optimizers: Sequence[Optimizer]) -> None:
        """Take the trained parameters, and the optimizers that would step them.

        Raises:
            ValueError: the learning rate is not known, or the parameters are sharded.
        """
        if any(hasattr(parameter, "to_local") for parameter in parameters.values()):
            raise RefusalError('pooled: needs whole matrices, but the parameters are sharded; use "slow_link"')
        self._names = {id(parameter): name for name, parameter in parameters.items()}
        self._optimizers = optimizers
        peak = max((_peak(group) for optimizer in optimizers for group in optimizer.param_groups), default=0.0)
        if self._rule.lr is not None:
            self._factor = self._rule.lr / peak if peak else 0.0
            return
        for optimizer in optimizers:
            kind = type(optimizer).__name__
            if "adam" not in kind.lower() or peak > _LARGEST_RATE:
                raise RefusalError(
                    f"pooled: replaces the update of {kind}, and its learning rate does not carry over; give one that suits "
                    "Adam, as in PooledStrategy(lr=1e-3) or plans.pooled(lr=1e-3)"
                )

    @property
    def notice(self) -> str:
        """The line that tells the user what becomes of the optimizer."""
        kinds = " and ".join(sorted({type(optimizer).__name__ for optimizer in self._optimizers}))
        rate = "learning rate" if self._rule.lr is None else "schedule"
        return f"pooled replaces the update of {kinds} by one shared step in each round, and keeps only its {rate} and weight decay"

    def _held(self, optimizer: Optimizer) -> Iterator[tuple[dict[str, Any], list[tuple[_Sum, Tensor]]]]:
        """Yield each group that has trained parameters, with these and their sums."""
        names = self._names
        for group in optimizer.param_groups:
            if held := [(self._sums[names[id(p)]], p) for p in group["params"] if id(p) in names]:
                yield group, held

    # ------------------------------------------------------------------ in each step

    @torch.no_grad()
    def take(self, optimizer: Optimizer) -> None:
        """Add the gradients to the sums, and hide them until :meth:`give_back`."""
        is_scaled = any(getattr(optimizer, name, None) is not None for name in ("grad_scale", "found_inf"))
        for group, held in self._held(optimizer):
            sums = []
            parameters = []
            gradients = []
            for total, parameter in held:
                total.batches += 1
                gradient = parameter.grad
                if gradient is None:
                    continue
                if total.gradient is None:
                    total.gradient = torch.zeros_like(
                        parameter, dtype=torch.promote_types(parameter.dtype, torch.float32)
                    )
                sums.append(total.gradient)
                parameters.append(parameter)
                gradients.append(gradient)
                parameter.grad = None
            if not sums:
                continue
            self._hidden += zip(parameters, gradients, strict=True)
            sign = -1 if group.get("maximize") else 1
            if is_scaled or any(gradient.is_sparse for gradient in gradients):
                # Unscaling copies, so it takes one tensor at a time.
                for summed, gradient in zip(sums, gradients, strict=True):
                    summed.add_(_unscaled(gradient, optimizer), alpha=sign)
            else:
                add_each(sums, gradients, sign)
            if group.get("weight_decay") and _decays_by_gradient(optimizer, group):
                add_each(sums, parameters, group["weight_decay"])

    def give_back(self, *_: Any) -> None:
        """Show the gradients again, for the hooks after a step."""
        for parameter, gradient in self._hidden:
            parameter.grad = gradient
        self._hidden.clear()

    def stepped(self) -> None:
        """Count the learning rates of a step. That includes skipped ones, so that all replicas count alike."""
        for optimizer in self._optimizers:
            for group, held in self._held(optimizer):
                if group.get("lr") is None or (group["lr"] and not self._factor):
                    kind = type(optimizer).__name__
                    raise RefusalError(
                        f"pooled: follows the schedule of {kind}; create it with its peak rate as lr=..."
                    )
                for _, parameter in held:
                    # A wrapper such as Lookahead adds entries, and Adam cannot load a state that lacks its own.
                    if parameter in optimizer.state and "step" not in optimizer.state[parameter]:
                        del optimizer.state[parameter]
                rate = float(group["lr"])
                decay = 0.0 if _decays_by_gradient(optimizer, group) else rate * (group.get("weight_decay") or 0.0)
                for total, _ in held:
                    total.steps += 1
                    total.rates += self._factor * rate
                    total.decay += decay

    # ------------------------------------------------------------------ in each round

    def send(self, fields: Iterable[Field], message: Tensor, period: int) -> list[TensorStep]:
        """Write the mean gradients of some tensors into a message, begin new sums, and return the settings of their step."""
        steps = []
        for field in fields:
            total = self._sums.pop(field.name, _Sum())
            if total.gradient is None:
                field.of(message).zero_()
            else:
                field.of(message).copy_(real(total.gradient.div_(total.batches)))
            # Steps that have piled up, as during a return, must not make one huge step.
            size = total.rates / max(total.steps, period) * math.sqrt(period)
            by_element = self._roles.get(field.name) in ("table", "head")
            steps.append(TensorStep(size, -math.expm1(-total.decay), by_element))
        return steps

    def count_round(self, fields: Sequence[Field], was_written: bool) -> None:
        """Note whether written weights have cost some tensors the step of a round.

        Raises:
            ValueError: that keeps happening, so that nothing is trained.
        """
        name = fields[0].name
        self._lost[name] = self._lost.get(name, 0) + 1 if was_written else 0
        if self._lost[name] >= _LOST_ROUNDS:
            raise RefusalError(
                "pooled: weights are written outside the optimizer in every round, so it can take no step; "
                'write them less often, or use strategy="slow_link"'
            )

    def clear(self, names: Iterable[str]) -> None:
        """Forget gradients that belong to other weights."""
        for name in names:
            self._sums.pop(name, None)

    def state_of(self, names: Iterable[str]) -> dict[str, dict[str, Any]]:
        """Return copies of the sums of some tensors, in CPU memory."""
        return {name: vars(_copy(self._sums[name], "cpu")) for name in names}

    def load(self, state: Mapping[str, Mapping[str, Any]], device: torch.device) -> None:
        """Continue from :meth:`state_of`."""
        self._sums.update({name: _copy(_Sum(**values), device) for name, values in state.items()})


def _copy(total: _Sum, device: torch.device | str) -> _Sum:
    return replace(total, gradient=None if total.gradient is None else total.gradient.to(device, copy=True))


def _peak(group: dict[str, Any]) -> float:
    """Return the configured rate of a group. It is noted there, so that a checkpoint has it after the rate has fallen."""
    return float(
        group.setdefault("pooled_lr", float(group.get("max_lr") or group.get("initial_lr") or group.get("lr") or 0.0))
    )


def _decays_by_gradient(optimizer: Optimizer, group: Mapping[str, Any]) -> bool:
    """Return whether the weight decay is a penalty in the loss. Taking decoupled decay for that would ruin a model."""
    kinds = (
        torch.optim.SGD,
        torch.optim.Adam,
        torch.optim.Adamax,
        torch.optim.NAdam,
        torch.optim.RAdam,
        torch.optim.RMSprop,
    )
    return type(optimizer) in kinds and not group.get("decoupled_weight_decay")


def _unscaled(gradient: Tensor, optimizer: Optimizer) -> Tensor:
    """A gradient scaler leaves it to a fused optimizer to unscale, and to skip a step that has overflowed."""
    scale, overflow = getattr(optimizer, "grad_scale", None), getattr(optimizer, "found_inf", None)
    if scale is not None:
        gradient = gradient / scale
    if isinstance(overflow, Tensor):
        gradient = gradient.where(overflow.reshape(()) == 0, 0.0)
    return gradient
