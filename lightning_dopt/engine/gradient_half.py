"""The half of a step before the optimizer: gradients are corrected, sent, and replaced by what comes back."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Mapping, Sequence
from functools import partial

import torch
from torch import Tensor

from lightning_dopt import _later
from lightning_dopt.comm.host import upload
from lightning_dopt.comm.world import Comm, Pending, World
from lightning_dopt.corrections.base import BoundCorrection
from lightning_dopt.engine import nonfinite
from lightning_dopt.engine.gradient_runner import GradientRunner
from lightning_dopt.engine.late import LateGradients
from lightning_dopt.engine.sync_runner import SyncRunner
from lightning_dopt.plan import Plan
from lightning_dopt.topology import Sites

_BAD, _NEW, _ASKS = 1, 2, 4
"""What a rank can say in its flag: its gradients are not finite, other parameters have one than before, or it asks to agree."""


class GradientHalf:
    """Does what belongs between backward and the optimizer's update.

    Args:
        plan: What to do.
        parameters: Trainable parameters by name.
        groups: Their names by optimizer.
        world: The ranks.
        corrections: Those of the plan, bound to this replica.
        device: Where flags are put that all ranks receive.
        runners: The gradient syncs of each group.
        between: The syncs that run between the two passes of a step.
    """

    def __init__(
        self,
        plan: Plan,
        parameters: Mapping[str, Tensor],
        groups: Sequence[list[str]],
        world: World,
        corrections: Sequence[BoundCorrection],
        device: torch.device,
        runners: Sequence[Sequence[GradientRunner]],
        between: Sequence[SyncRunner],
    ) -> None:
        self.parameters, self.groups, self.world = parameters, groups, world
        self.corrections, self.device = corrections, device
        self.among = _among(plan, world)
        """The ranks that have the same gradients after a sync: they agree on which parameters have one, and whether to skip."""
        self._filled = any(correction.needs_gradients for correction in plan.corrections)
        self.on_nonfinite = plan.nonfinite(world.size)
        self._asks_first = self.on_nonfinite == "skip" or not self.corrections
        """Whether nothing is sent until the gradients of all ranks are known to be finite: costs every step another latency."""
        self.runners, self.between = runners, between
        self.late = LateGradients(parameters, world)
        self.skipped = 0
        """Steps that ``on_nonfinite="skip"`` has skipped."""
        self.step = 0
        self.carries = self._carries()
        """Whether all ranks learn in every step if one of them :attr:`asks`; on an accelerator they learn it a step later."""
        self._said: Callable[[], list[int]] = list
        """Returns what ranks said in the step before, which an accelerator has copied to the host meanwhile."""
        self.asks = False
        """Whether this rank asks all others to agree on something after this step."""
        self.asked = False
        """Whether a rank has asked for that; the same on all ranks."""
        self._quiet = [False] * len(groups)
        """For each group, whether ranks exchange flags only if one of them has something to say; the same on all ranks."""
        self._present: list[list[bool] | None] = [None] * len(groups)
        """Which parameters had a gradient here when flags were last exchanged."""
        self._used: list[list[bool] | None] = [None] * len(groups)
        """Which had one on some rank, see :meth:`used`."""

    @property
    def guarded(self) -> bool:
        """Whether gradients are checked."""
        return self.on_nonfinite != "ignore"

    @property
    def idle(self) -> bool:
        """Whether there is nothing to do."""
        return not (any(self.runners) or self.corrections or self.guarded)

    def perturb(self, step: int, group: int) -> Comm[None]:
        """See :meth:`Engine.perturb`."""
        names = self.groups[group]
        self.world.step = step
        for correction in self.corrections:
            correction.on_backward(names)
        for runner in self.between:
            if runner.sync.when.due(step):
                runner.send(step)
                yield from runner.apply(step)
        for correction in self.corrections:
            correction.perturb(names)

    def watch(self, step: int, group: int) -> None:
        """See :meth:`Engine.watch_gradients`."""
        if self.corrections or self.world.clock is not None or self.world.leave_out is not None:
            return
        self.world.step = step
        for gradient in self.runners[group]:
            gradient.watch(partial(self._speaks, group) if self._quiet[group] else None)

    def _speaks(self, group: int) -> bool:
        """Whether this rank has something to say to the others."""
        (gradient,) = self.runners[group]
        return self.asks or bool(gradient.nonfinite) or gradient.present != self._present[group]

    def close(self) -> None:
        """Take all hooks off the parameters."""
        for runners in self.runners:
            for gradient in runners:
                gradient.close()

    def run(self, step: int, scale: float | None, group: int) -> Comm[None]:
        """See :meth:`Engine.on_gradients`.

        Args:
            step: The current optimizer step.
            scale: Loss scale of the gradients, if there is one.
            group: Which of the gradient groups is about to step.
        """
        self.step = self.world.step = step
        names, gradients = self.groups[group], self.runners[group]
        if not (gradients or self.corrections or self.guarded):
            return
        early = any(gradient.watching for gradient in gradients)
        if self.world.leave_out is not None and gradients:
            yield from self.late.begin_round(names, gradients[0].runner.label)
        for correction in self.corrections:
            correction.restore(names)
        if self.corrections or scale is not None:
            self._densify(names)
        told: Tensor | None = None
        noted: Tensor | None = None
        """Whether a gradient of this rank was not finite; it has been sent as zeros."""
        first = scale is None and self.guarded and not early and self._asks_first
        if scale is not None:
            if not (yield from self._finite(group)):
                return
            self._scale(names, 1.0 / scale)
        elif self.guarded and not early:
            own = [self.parameters[name].grad for name in names]
            noted = nonfinite.any_nonfinite(own)
            if first:
                told = yield from _answer(self._tell(group, noted))
                if told is not None and self.refused(group, self._hear(group, told)):
                    return
            if not noted.is_cpu or noted:
                nonfinite.silence(own, noted)
        for correction in self.corrections:
            correction.on_backward(names)
        for correction in self.corrections:
            correction.on_gradient(names)
        for gradient in gradients:
            gradient.send_rest()
        if self.guarded and early:
            noted = _any_noted(gradients)
        quiet = early and self._quiet[group]
        telling = None if first or quiet else self._tell(group, noted)
        for gradient in gradients:
            yield from gradient.land()
        if quiet and gradients[0].interrupted:
            telling = self._tell(group, noted)
            yield from gradients[0].complete()
        if telling is not None:
            told = yield from _answer(telling)
            flags = self._hear(group, told) if told is not None else None
            if flags is not None and noted is not None and not first and self.refused(group, flags):
                return
        used = self._used[group] if quiet and told is None else self.used(gradients, told)
        self._used[group] = used
        for gradient in gradients:
            count = len(gradient.present)
            yield from gradient.apply(None if used is None else used[:count])
            used = None if used is None else used[count:]
        if scale is not None:
            self._scale(names, scale)

    def _carries(self) -> bool:
        world, groups = self.world, range(len(self.groups))
        every = all(self.runners) and (self.guarded or all(map(self._shares, groups)))
        return every and world.size > 1 and world.links is None and self.among is world

    def _shares(self, group: int) -> bool:
        """Whether all ranks have the same gradients after the syncs, so that they must agree on which parameters have one."""
        topologies = [gradient.runner.sync.topology for gradient in self.runners[group]]
        return not self._filled and all(t.one_result or t.is_mean(self.among.size) for t in topologies)

    def _tell(self, group: int, bad: Tensor | None) -> Pending | Tensor | None:
        """Begin to tell all ranks whether the gradients of this one are finite, and which parameters have one here.

        A gradient of zero is not the same as none: an optimizer with weight decay or momentum moves the one and not the other. So
        no rank may decide by what it sees of the mean.

        Args:
            group: Which of the gradient groups.
            bad: Whether they are not finite; ``None`` if gradients are not checked.

        Returns:
            A flag for every rank, then one for every parameter of the gradient syncs; ``None`` if there is nothing to tell.
        """
        gradients, size = self.runners[group], self.world.size
        present = [there for gradient in gradients for there in gradient.present] if self._shares(group) else []
        if bad is None and not present:
            return None
        said = [0] * size
        if self.carries:
            said[self.world.rank] = _NEW * (present != self._present[group]) + _ASKS * self.asks
            self._present[group] = present
        flags = upload([*said, *present], torch.uint8, self.device)
        if bad is not None and bad is not nonfinite.FINITE:
            flags[self.world.rank] += bad.to(self.device)
        if size == 1 or not gradients:  # without gradient syncs it is this rank's own affair
            return flags
        return self.among.all_reduce_max(flags, gradients[0].runner.label)

    def _hear(self, group: int, told: Tensor) -> Tensor:
        """Note what ranks say, and return for each whether its gradients are not finite."""
        flags = told[: self.world.size]
        if not self.carries:
            return flags
        if flags.is_cpu:
            said = flags.tolist()
            self._quiet[group] = not any(said) and len(self.runners[group]) == 1 and self.runners[group][0].in_place
        else:
            said = self._said()
            self._said = _later.copying(flags)
        self.asked = self.asked or any(flag >= _ASKS for flag in said)
        return flags & _BAD

    def used(self, gradients: Sequence[GradientRunner], told: Tensor | None) -> list[bool] | None:
        """Which parameters have a gradient on some rank; ``None``: all, or all that this rank need know of.

        Raises:
            ValueError: there has never been one.
        """
        flags = told[self.world.size :] if told is not None else None
        if flags is None or not len(flags) or all(there for gradient in gradients for there in gradient.present):
            return None  # where there is a device it need not be waited for
        used: list[bool] = flags.bool().tolist()
        if not any(used) and not gradients[0].runner.rounds:
            raise ValueError(
                "no parameter has a gradient that could be sent: the loss is detached, or parameters are updated within "
                "backward; then use a plan that averages parameters, such as local_sgd()"
            )
        return used

    def _densify(self, names: list[str]) -> None:
        for name in names:
            grad = self.parameters[name].grad
            if grad is not None and grad.layout != torch.strided:
                self.parameters[name].grad = grad.to_dense()

    def refused(self, group: int, flags: Tensor) -> bool:
        """Whether the gradients of a rank are not finite. Then the step is given up, and the gradients with it.

        An accelerator is not waited for if nothing is to be decided: with ``"raise"`` the step is taken without those gradients,
        and the error comes in the next one.
        """
        label = self.runners[group][0].runner.label if self.runners[group] else "none"
        where = f"step {self.step}, sync '{label}'"
        if self.on_nonfinite == "raise" and not flags.is_cpu:
            _later.read(flags, partial(nonfinite.refuse, where, "those of a step without them"))
            return False
        told = flags.tolist()
        ranks = nonfinite.named(told)
        if not ranks:
            return False
        for gradient in self.runners[group]:
            gradient.abandon()
        if self.on_nonfinite == "raise":
            nonfinite.refuse(where, "as before the step", told)
        for name in self.groups[group]:
            self.parameters[name].grad = None
        self.skipped += 1
        if self.world.rank == int(ranks.split(",")[0]):
            warnings.warn(
                f"{where}: the gradients of rank(s) {ranks} are not finite; the step is skipped", stacklevel=2
            )
        return True

    def _scale(self, names: list[str], factor: float) -> None:
        if factor != 1.0 and (any(self.runners) or self.corrections):
            for name in names:
                grad = self.parameters[name].grad
                if grad is not None:
                    grad.mul_(factor)

    def _finite(self, group: int) -> Comm[bool]:
        """Whether all gradients of all ranks are finite. If not, every rank's become infinite, so that all ranks skip."""
        if not self.runners[group]:
            return True
        grads = [g for name in self.groups[group] if (g := self.parameters[name].grad) is not None]
        bad = torch.zeros(1, device=self.device)
        for g in grads:
            bad += (~torch.isfinite(g)).any()
        bad = yield self.among.all_reduce_max(bad, self.runners[group][0].runner.label)
        if float(bad) == 0.0:
            return True
        for g in grads:
            g.fill_(float("inf"))
        return False


def _among(plan: Plan, world: World) -> World:
    """This rank's site, if gradients are averaged in sites only; otherwise all ranks."""
    topologies = {sync.topology for sync in plan if sync.what.slot == "gradients"}
    topology = topologies.pop() if len(topologies) == 1 else None
    if topology is None or topology.complete or topology.site_size is None or topology.site_size >= world.size:
        return world
    return world.part(Sites(topology.site_size).members(world.size), fast=True)


def _answer(told: Pending | Tensor | None) -> Comm[Tensor | None]:
    """Wait for the flags of all ranks, if any were asked for."""
    return (yield told) if isinstance(told, Pending) else told


def _any_noted(gradients: Sequence[GradientRunner]) -> Tensor:
    if len(gradients) == 1:
        return gradients[0].nonfinite
    device = gradients[0].nonfinite.device
    return torch.stack([gradient.nonfinite.to(device) for gradient in gradients]).any()
