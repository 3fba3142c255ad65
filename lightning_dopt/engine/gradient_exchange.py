"""The part of a step before the optimizer: gradients are corrected, sent, and replaced by what comes back.

Besides gradients, ranks exchange **flags**, one byte each, in one small all-reduce: for every rank whether its gradients are not
finite, whether its set of parameters with a gradient has changed, whether it asks the others to agree on something (a write, for
one), has gradients outside the plan, or has a mask that the codec would fill; for every parameter whether any rank has a
gradient. All ranks read the same flags, so all give up the same steps and leave the same parameters without a gradient. The
:class:`Mode` of a step says when the flags travel::

    FLAGS_FIRST   backward, scan            ─▶ flags ─▶ buckets ─▶ apply
    FLAGS_BEHIND  backward, scan            ─▶ buckets, flags   ─▶ apply
    STREAMED      backward ∥ scan, buckets  ─▶ flags            ─▶ apply
    QUIET         backward ∥ scan, buckets  ─▶ flags, only after an alarm ─▶ apply

The scan replaces gradients that are not finite by zeros, so that they reach no memory and no other rank. Once the flags show
that a rank had such gradients, the step is refused, unless the user's code clears them (:class:`~.nonfinite.UsersGuard`).

A step is ``STREAMED`` or ``QUIET`` if it was watched. If no rank has set a bit of its flag, and buckets are summed in place on the
host, the next watched step is ``QUIET``. It stays so until a rank has a bit to set, and raises the
:class:`~lightning_dopt.engine.alarm.Alarm`. Then all ranks exchange flags in that step, and in ``STREAMED`` steps until no bit is
set. Every change of mode follows from what all ranks have received, so they issue the same collectives in the same order.

With loss scaling, a watched step is always ``STREAMED``. After an overflow its memories are undone, and all ranks get infinite
gradients, so that their scalers skip it. In other steps an all-reduce of its own replaces the scan, and comes before all else.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial

import torch
from torch import Tensor

from lightning_dopt._utils import later as _later
from lightning_dopt.comm.host import upload
from lightning_dopt.comm.world import Comm, Pending, World
from lightning_dopt.compress.memory import ErrorFeedback, as_compressor
from lightning_dopt.corrections.base import BoundCorrection
from lightning_dopt.engine import nonfinite
from lightning_dopt.engine.channel import Channel
from lightning_dopt.engine.gradient_runner import GradientRunner
from lightning_dopt.engine.late import LateGradients
from lightning_dopt.engine.masked_gradients import MaskedGradients
from lightning_dopt.engine.sync_runner import SyncRunner
from lightning_dopt.errors import RefusalError
from lightning_dopt.flat.slots import Handover
from lightning_dopt.plan import Plan

_NONFINITE, _CHANGED, _ASKS, _MASKED, _STRAYS = 1, 2, 4, 8, 16
"""The bits of a rank's flag."""


class Mode(Enum):
    """The order of buckets and flags in a step; the same on all ranks."""

    FLAGS_FIRST = auto()
    """Nothing is sent until the gradients of all ranks are known to be finite. Costs the step another latency."""
    FLAGS_BEHIND = auto()
    """Buckets are sent after backward, and the flags right behind them."""
    STREAMED = auto()
    """Buckets are sent during backward, and the flags behind the last one."""
    QUIET = auto()
    """Buckets are sent during backward; the last flags stay valid unless a rank raises the alarm."""


@dataclass
class _Agreed:
    """The outcome of the last exchange of flags for one optimizer's parameters."""

    watched_mode: Mode = Mode.STREAMED
    """The mode of the next step, if it is watched."""
    present: list[bool] | None = None
    """Which parameters had a gradient on this rank."""
    used: list[bool] | None = None
    """Which parameters had a gradient on some rank, see :meth:`GradientExchange.used`."""


class GradientExchange:
    """Corrects, checks and exchanges gradients, between backward and the optimizer's update.

    Args:
        plan: What to do.
        parameters: Trainable parameters by name.
        groups: Their names by optimizer.
        world: The ranks.
        corrections: The plan's corrections, bound to this replica.
        device: Where flags are put that all ranks receive.
        runners: The gradient syncs of each group.
        between: The syncs that run between the two passes of a step.
        averages_first: Whether the first sync of each group is a mean within the machine, which comes before all else.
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
        averages_first: bool = False,
    ) -> None:
        self._machine: GradientExchange | None = None
        """Takes the mean within the machine, if that comes first."""
        if averages_first:
            means = [group[:1] for group in runners]
            self._machine = type(self)(Plan(plan.syncs[:1]), parameters, groups, world, [], device, means, [])
            runners = [group[1:] for group in runners]
        self.parameters = parameters
        self.groups = groups
        self.world = world
        self.corrections = corrections
        self.device = device
        self.among = _among(plan, world)
        """The ranks that have the same gradients after a sync: they agree on which parameters have one, and whether to skip."""
        self._fills_missing_gradients = any(correction.needs_gradients for correction in plan.corrections)
        self.on_nonfinite = plan.nonfinite(world.size)
        self.guarded = self.on_nonfinite != "ignore"
        """Whether gradients are checked."""
        checks_first = self.guarded and (self.on_nonfinite == "skip" or not self.corrections)
        self._unwatched_mode = Mode.FLAGS_FIRST if checks_first else Mode.FLAGS_BEHIND
        self.runners = runners
        self._largest_first = [sorted(group, key=lambda gradient: -gradient.nbytes) for group in runners]
        """Only the first sends during backward: ranks that use different layers would interleave two syncs differently."""
        self.between = between
        self.late = LateGradients(parameters, world)
        self.guard = nonfinite.UsersGuard()
        self._suspect: tuple[str, Tensor] | None = None
        """The place and the flags of this exchange, if the user's guard is to see them."""
        self.skipped = 0
        """Steps that ``on_nonfinite="skip"`` has skipped."""
        self.step = 0
        self.sends_requests = self._can_send_requests()
        """Whether all ranks learn in every step if one of them :attr:`asks`; on an accelerator they learn it a step later."""
        self._earlier_flags: Callable[[], list[int]] = list
        """Returns the ranks' flags of the step before, which an accelerator has copied to the host meanwhile."""
        self.asks = False
        """Whether this rank asks all others to agree on something after this step."""
        self.asked = False
        """Whether a rank has asked for that; the same on all ranks."""
        self.has_strays: Callable[[], bool] = bool
        """Returns after the backward passes whether this rank may have gradients that the plan lacks."""
        self.expects_strays: Callable[[], bool] = bool
        """Returns on all ranks whether that can happen. An alarm would leave too early for it, so flags are always sent."""
        self._rank_flags: Tensor | None = None
        """Those of the last exchange, if strays were expected. Only that step reads them."""
        self.masks: MaskedGradients | None = None
        """Is set while a codec fills zeros and could be replaced. A step in which a rank has a mask then gets gradients of zero."""
        self.has_seen_mask = False
        """Whether that has happened; the same on all ranks."""
        self._is_void: Tensor | None = None
        self._agreed = [_Agreed() for _ in groups]
        self._early = self if _can_repeat(plan) and any(runners) else self._machine
        """Exchanges gradients before a step is certain: all of this half, or only its mean within the machine."""
        self._is_early = False

    @property
    def idle(self) -> bool:
        """Whether the plan neither changes, sends nor checks gradients."""
        return not (any(self.runners) or self.corrections or self.guarded)

    def perturb(self, step: int, group: int) -> Comm[None]:
        """Run the syncs between the two passes of a step, then let the corrections move the parameters."""
        names = self.groups[group]
        self.world.step = step
        if self._machine is not None:
            yield from self._machine.run(step, None, group)
        for correction in self.corrections:
            correction.on_backward(names)
        for runner in self.between:
            if runner.sync.when.due(step):
                runner.send(step)
                yield from runner.apply(step)
        for correction in self.corrections:
            correction.perturb(names)

    def watch(self, step: int, group: int, scale: float | None = None) -> None:
        """Let the buckets be sent during backward if the plan allows it; see :meth:`Engine.watch_gradients`."""
        if self.world.leave_out is not None:
            return
        has_one_pass = all(correction.passes == 1 for correction in self.corrections)
        if self._machine is not None:
            if has_one_pass:
                self._machine.watch(step, group)
            return
        # Corrections must see the gradients before they are sent, and a virtual clock knows no overlap with backward.
        if self.corrections or self.world.clock is not None or (scale is not None and not self._can_undo(group)):
            if has_one_pass:
                for gradient in self.runners[group]:
                    gradient.collect()
            return
        self.world.step = step
        flags_changed = None
        if self._agreed[group].watched_mode is Mode.QUIET and scale is None:
            flags_changed = partial(self._flags_changed, group)
        for k, gradient in enumerate(self._largest_first[group]):
            gradient.watch(flags_changed, scale, early=k == 0)

    def hand_over(self, handover: Handover) -> None:
        """Choose the tensors that get the results from now on."""
        if self._machine is not None:
            self._machine.hand_over(handover)
        for runners in self.runners:
            for gradient in runners:
                gradient.handover = handover

    def _can_undo(self, group: int) -> bool:
        """Return whether a dropped round leaves no trace. A budget would keep what it has chosen in that round."""
        return not any(as_compressor(gradient.runner.sync.codec)[0].budgeted for gradient in self.runners[group])

    def streaming(self, group: int) -> GradientRunner | None:
        """Return the sync with buckets that can leave during backward, if there is one."""
        if self._machine is not None:
            return self._machine.streaming(group)
        world = self.world
        if self.corrections or world.size == 1 or world.leave_out is not None or world.clock is not None:
            return None
        return next((gradient for gradient in self._largest_first[group][:1] if len(gradient.copies) > 1), None)

    def _flags_changed(self, group: int) -> bool:
        """Whether this rank's flags differ from those of the last exchange."""
        (gradient,) = self.runners[group]
        return self.asks or bool(gradient.nonfinite) or gradient.present != self._agreed[group].present

    def close(self) -> None:
        """Take all hooks off the parameters."""
        if self._machine is not None:
            self._machine.close()
        for runners in self.runners:
            for gradient in runners:
                gradient.close()

    def run(self, step: int, scale: float | None, group: int) -> Comm[None]:
        """Correct and exchange the gradients of one optimizer; see :meth:`Engine.on_gradients`.

        Args:
            step: The current optimizer step.
            scale: Loss scale of the gradients, if there is one.
            group: Which of the gradient groups is about to step.
        """
        self.step = self.world.step = step
        names = self.groups[group]
        gradients = self.runners[group]
        self._suspect = self._is_void = self._rank_flags = None
        self.guard.begin(group)
        if self._machine is not None:
            # The mean keeps the scale, and passes an overflow on to all ranks of the machine.
            yield from self._machine.run(step, None, group)
        if not (gradients or self.corrections or self.guarded):
            return
        if self.world.leave_out is not None and gradients:
            yield from self.late.begin_round(names, gradients[0].runner.label)
        for correction in self.corrections:
            correction.restore(names)
        # Either all syncs of a group are watched, or none.
        is_watched = bool(gradients) and gradients[0].watching
        if self.corrections or scale is not None:
            self._densify(names)
        if scale is not None and not is_watched:
            all_finite = yield from self._finite(group)
            if not all_finite:
                return
            # Memories must not hold a scale, which changes between steps.
            self._scale(names, 1.0 / scale)
        accepted = yield from self._exchange(group, scaled=scale is not None)
        if is_watched:
            yield from self._largest_first[group][0].agree_on_order(self.among)
        if not accepted:
            return

        used = self._agreed[group].used
        for gradient in gradients:
            if used is None:
                yield from gradient.apply(is_void=self._is_void)
            else:
                # `used` has the parameters of all syncs, one sync after the other.
                count = len(gradient.present)
                yield from gradient.apply(used[:count], self._is_void)
                used = used[count:]
        if scale is not None and is_watched:
            # Sparse gradients that have left during backward come back sparse, and the others dense.
            self._densify(names)
        elif scale is not None:
            # The scaler divides by it again.
            self._scale(names, scale)
        if self._suspect is not None:
            self.guard.show(group, *self._suspect, [self.parameters[name] for name in names])

    def may_have_strays(self) -> bool:
        """Return whether :attr:`has_strays` may have held on any rank in the last exchange. It waits for an accelerator."""
        return self._rank_flags is None or bool((self._rank_flags & _STRAYS).any())

    @property
    def can_average_early(self) -> bool:
        """Whether :meth:`run_early` has anything to do."""
        return self._early is not None

    def _early_runners(self, group: int) -> list[GradientRunner]:
        inside = [] if self._machine is None else self._machine.runners[group]
        return [*inside, *(self.runners[group] if self._early is self else ())]

    def run_early(self, step: int, scale: float | None, group: int) -> Comm[bool]:
        """Exchange gradients without counting a round; see :meth:`Engine.on_early_gradients`."""
        assert self._early is not None
        runners = [gradient.runner for gradient in self._early_runners(group)]
        rounds = [runner.rounds for runner in runners]
        self._is_early = True
        try:
            yield from self._early.run(step, scale if self._early is self else None, group)
        finally:
            self._is_early = False
        was_applied = all(runner.rounds > before for runner, before in zip(runners, rounds, strict=True))
        for runner, before in zip(runners, rounds, strict=True):
            runner.rounds = before
        return was_applied and self._early is self

    def count_early(self, group: int) -> None:
        """Count the round of :meth:`run_early`, since a step follows."""
        for gradient in self._early_runners(group):
            gradient.runner.rounds += 1

    def early_channels(self, group: int) -> list[Channel]:
        """Return the channels with the memories that :meth:`run_early` changes."""
        return [lane.channel for gradient in self._early_runners(group) for lane in gradient.runner.lanes]

    def on_any_rank(self, flags: Tensor) -> Comm[Tensor]:
        """Return the maximum of flags over the ranks of :meth:`run_early`."""
        assert self._early is not None
        among = self._early.among
        if among.size == 1:
            return flags
        label = next(gradient.runner.label for runners in self._early.runners for gradient in runners)
        received: Tensor = yield among.all_reduce_max(flags, label)
        return received

    def _exchange(self, group: int, scaled: bool) -> Comm[bool]:
        """Choose the coroutine of this step's :class:`Mode`. Each waits for all buckets, and returns whether to apply them."""
        gradients = self.runners[group]
        if gradients and gradients[0].watching:
            if scaled:
                return self._streamed_with_scale(group)
            if self._agreed[group].watched_mode is Mode.QUIET:
                return self._quiet(group)
            return self._streamed(group)
        if self._unwatched_mode is Mode.FLAGS_FIRST and not scaled:
            return self._flags_first(group)
        return self._flags_behind(group, scans=self.guarded and not scaled)

    def _flags_first(self, group: int) -> Comm[bool]:
        own = [self.parameters[name].grad for name in self.groups[group]]
        bad = nonfinite.any_nonfinite(own)
        flags = yield from _wait(self._send_flags(group, bad))
        if not self._accept(group, flags, checked=True):
            return False
        # On an accelerator the flags have not been read yet, so the gradients may still be bad.
        nonfinite.silence(own, bad)
        self._send_buckets(group)
        for gradient in self.runners[group]:
            yield from gradient.wait_pending()
        self._agreed[group].used = self.used(self.runners[group], flags)
        return True

    def _flags_behind(self, group: int, scans: bool) -> Comm[bool]:
        bad = None
        if scans:
            own = [self.parameters[name].grad for name in self.groups[group]]
            bad = nonfinite.any_nonfinite(own)
            nonfinite.silence(own, bad)
        self._send_buckets(group)
        return self._finish(group, bad)

    def _streamed(self, group: int) -> Comm[bool]:
        self._send_buckets(group)
        bad = None
        if self.guarded:
            bad = _any_nonfinite_bucket(self.runners[group])
        return self._finish(group, bad)

    def _streamed_with_scale(self, group: int) -> Comm[bool]:
        gradients = self.runners[group]
        self._send_buckets(group)
        bad = _any_nonfinite_bucket(gradients)
        unsent = set(self.groups[group]).difference(field.name for gradient in gradients for field in gradient.fields)
        if unsent:
            bad = bad | nonfinite.any_nonfinite([self.parameters[name].grad for name in unsent]).to(bad.device)
        pending = self._send_flags(group, bad)
        for gradient in gradients:
            yield from gradient.wait_pending()
        flags = yield from _wait(pending)
        assert flags is not None
        if self._read_flags(group, flags).any():
            for gradient in gradients:
                gradient.abandon()
            self._overflow(group)
            return False
        self._agreed[group].used = self.used(gradients, flags)
        return True

    def _quiet(self, group: int) -> Comm[bool]:
        (gradient,) = self.runners[group]
        gradient.send_rest()
        yield from gradient.wait_pending()
        if not gradient.alarm.raised:
            return True
        pending = self._send_flags(group, gradient.nonfinite if self.guarded else None)
        yield from gradient.alarm.restore(gradient.runner.lanes[0].channel.world, gradient.runner.label)
        flags = yield from _wait(pending)
        return self._conclude(group, flags, checked=self.guarded)

    def _send_buckets(self, group: int) -> None:
        """Correct the gradients, and send the buckets that have not left during backward."""
        names = self.groups[group]
        for correction in self.corrections:
            correction.on_backward(names)
        for correction in self.corrections:
            correction.on_gradient(names)
        for gradient in self._largest_first[group]:
            gradient.send_rest()

    def _finish(self, group: int, bad: Tensor | None) -> Comm[bool]:
        """Send the flags behind the buckets, and wait for both."""
        pending = self._send_flags(group, bad)
        for gradient in self.runners[group]:
            yield from gradient.wait_pending()
        flags = yield from _wait(pending)
        return self._conclude(group, flags, checked=bad is not None)

    def _conclude(self, group: int, flags: Tensor | None, checked: bool) -> bool:
        """Act on flags that came with the buckets; return whether to apply them."""
        if not self._accept(group, flags, checked):
            return False
        self._agreed[group].used = self.used(self.runners[group], flags)
        return True

    def _accept(self, group: int, flags: Tensor | None, checked: bool) -> bool:
        """Read the flags, if there are any; return whether the step continues."""
        if flags is None:
            return True
        bad = self._read_flags(group, flags)
        return not (checked and self.refused(group, bad))

    def _can_send_requests(self) -> bool:
        """Return whether the flags of every step reach all ranks."""
        world = self.world
        if world.size == 1 or world.links is not None or self.among is not world:
            return False
        if not all(self.runners):
            return False
        return self.guarded or all(self._has_common_result(group) for group in range(len(self.groups)))

    def _has_common_result(self, group: int) -> bool:
        """Whether all ranks have the same gradients after the syncs, so that they must agree on which parameters have one."""
        if self._fills_missing_gradients:
            return False
        for gradient in self.runners[group]:
            topology = gradient.runner.sync.topology
            if not (topology.one_result or topology.is_mean(self.among.size)):
                return False
        return True

    def _send_flags(self, group: int, bad: Tensor | None) -> Pending | Tensor | None:
        """Start the exchange of flags: whether this rank's gradients are finite, and which parameters have one here.

        A gradient of zero is not the same as none: an optimizer with weight decay or momentum moves the one and not the other. So
        no rank may decide by what it sees of the mean.

        Args:
            group: Which of the gradient groups.
            bad: Whether this rank's gradients are not finite; ``None`` if gradients are not checked.

        Returns:
            A flag for every rank, then one for every parameter of the gradient syncs; ``None`` if there is nothing to send.
        """
        gradients = self.runners[group]
        size = self.world.size
        present: list[bool] = []
        if self._has_common_result(group):
            for gradient in gradients:
                present += gradient.present
        if bad is None and not present:
            return None
        rank_flags = [0] * size
        if self.sends_requests:
            agreed = self._agreed[group]
            if present != agreed.present:
                rank_flags[self.world.rank] |= _CHANGED
            if self.asks:
                rank_flags[self.world.rank] |= _ASKS
            if self.has_strays():
                rank_flags[self.world.rank] |= _STRAYS
            agreed.present = present
        if self.masks is not None and self.masks.names:
            rank_flags[self.world.rank] |= _MASKED
        flags = upload([*rank_flags, *present], torch.uint8, self.device)
        if self.masks is not None and self.masks.new is not None:
            flags[self.world.rank] |= _MASKED * self.masks.new.to(self.device, torch.uint8)
        if bad is not None and bad is not nonfinite.FINITE:
            # This sets the bit _NONFINITE on the device. Reading `bad` on the host would wait for it.
            flags[self.world.rank] += bad.to(self.device)
        # Without gradient syncs, each rank decides for itself.
        if size == 1 or not gradients:
            return flags
        return self.among.all_reduce_max(flags, gradients[0].runner.label)

    def _read_flags(self, group: int, received: Tensor) -> Tensor:
        """Note the next mode and the ranks' requests. Return for each rank whether its gradients are not finite."""
        flags = received[: self.world.size]
        if not self.sends_requests:
            return flags
        expects_strays = self.expects_strays()
        self._rank_flags = flags if expects_strays else None
        if flags.is_cpu:
            rank_flags = flags.tolist()
            gradients = self.runners[group]
            quiet = not (expects_strays or any(rank_flags)) and len(gradients) == 1 and gradients[0].in_place
            self._agreed[group].watched_mode = Mode.QUIET if quiet else Mode.STREAMED
        else:
            rank_flags = self._earlier_flags()
            # The flags are read a step later, so that the host need not wait.
            self._earlier_flags = _later.copying(flags)
        if any(flag & _ASKS for flag in rank_flags):
            self.asked = True
        if self.masks is not None:
            self.has_seen_mask |= any(flag & _MASKED for flag in rank_flags)
            self._is_void = (flags & _MASKED).any()
        return flags & _NONFINITE

    def used(self, gradients: Sequence[GradientRunner], received: Tensor | None) -> list[bool] | None:
        """Return which parameters have a gradient on some rank; ``None`` if all of them are to get the result.

        Raises:
            ValueError: no rank has ever had a gradient for these parameters.
        """
        if received is None:
            return None
        flags = received[self.world.size :]
        # If this rank has all gradients, the answer is known without waiting for the device.
        if len(flags) == 0 or all(all(gradient.present) for gradient in gradients):
            return None
        used: list[bool] = flags.bool().tolist()
        if not any(used) and not gradients[0].runner.rounds:
            raise RefusalError(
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
        raises = self.on_nonfinite == "raise" and not self._is_early
        if raises and self.guard.comes_first(flags):
            self._suspect = (where, flags)
            return False
        if raises and not flags.is_cpu:
            _later.read(flags, partial(nonfinite.refuse, where, "those of a step without them", self.guard.advice))
            return False
        received = flags.tolist()
        ranks = nonfinite.named(received)
        if not ranks:
            return False
        for gradient in self.runners[group]:
            gradient.abandon()
        if self._is_early:
            # As under DDP, all ranks see the fault, and the module may leave the step out. Otherwise that step is refused.
            self._spoil(self.groups[group])
            return True
        if self.on_nonfinite == "raise":
            nonfinite.refuse(where, "as before the step", self.guard.advice, received)
        for name in self.groups[group]:
            self.parameters[name].grad = None
        self.skipped += 1
        # Only the first of these ranks warns.
        if self.world.rank == next(rank for rank, bad in enumerate(received) if bad):
            warnings.warn(
                f"{where}: the gradients of rank(s) {ranks} are not finite; the step is skipped", stacklevel=2
            )
        return True

    def _spoil(self, names: list[str]) -> None:
        for name in names:
            grad = self.parameters[name].grad
            if grad is not None:
                grad.mul_(float("nan"))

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
        parameters = [self.parameters[name] for name in self.groups[group]]
        grads = [parameter.grad for parameter in parameters if parameter.grad is not None]
        bad = torch.zeros(1, device=self.device)
        for g in grads:
            bad += (~torch.isfinite(g)).any()
        bad = yield self.among.all_reduce_max(bad, self.runners[group][0].runner.label)
        if float(bad) == 0.0:
            return True
        self._overflow(group)
        return False

    def _overflow(self, group: int) -> None:
        """Let this rank's scaler skip the step."""
        for name in self.groups[group]:
            grad = self.parameters[name].grad
            if grad is not None:
                grad.fill_(float("inf"))


def _can_repeat(plan: Plan) -> bool:
    """Return whether the mean of some gradients, plus further ones, may be exchanged again within one step."""
    memories = [as_compressor(sync.codec)[1] for sync in plan if sync.what.slot == "gradients"]
    return not plan.corrections and all(memory is None or type(memory) is ErrorFeedback for memory in memories)


def _among(plan: Plan, world: World) -> World:
    """This rank's site, if gradients are averaged in sites only; otherwise all ranks."""
    topologies = {sync.topology for sync in plan if sync.what.slot == "gradients"}
    if len(topologies) != 1:
        return world
    (topology,) = topologies
    if topology.complete or topology.site_size is None or topology.site_size >= world.size:
        return world
    return world.site(topology.site_size)


def _wait(flags: Pending | Tensor | None) -> Comm[Tensor | None]:
    """Wait for the flags of all ranks, if any were sent."""
    if isinstance(flags, Pending):
        received: Tensor = yield flags
        return received
    return flags


def _any_nonfinite_bucket(gradients: Sequence[GradientRunner]) -> Tensor:
    if len(gradients) == 1:
        return gradients[0].nonfinite
    device = gradients[0].nonfinite.device
    return torch.stack([gradient.nonfinite.to(device) for gradient in gradients]).any()
