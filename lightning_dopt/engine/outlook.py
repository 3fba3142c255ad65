"""What an engine will do in the coming steps. Loops ask that in order to skip work, and to find a common step to agree."""

from __future__ import annotations

from functools import cached_property

from lightning_dopt.comm.leave_out import LeaveOut
from lightning_dopt.engine.assembly import EngineAssembly
from lightning_dopt.engine.gradient_exchange import GradientExchange
from lightning_dopt.engine.sync_runner import lanes_of, of_parameters

_LOOKAHEAD = 100_000
"""Steps to look ahead for a sync."""
_AGREE_EVERY = 32
"""Steps between two agreements of ranks that otherwise never all wait for each other."""


class EngineOutlook(EngineAssembly):
    """The questions that an :class:`~.engine.Engine` answers without communication."""

    def communicates(self, step: int | None = None) -> bool:
        """Whether optimizer step ``step`` (default: the coming one) sends or waits; the same on all ranks."""
        if step is None:
            step = self.step + 1
        return any(self.gradients) or self._has_sync_at(step)

    def _has_sync_at(self, step: int, with_hops: bool = True) -> bool:
        """Whether a sync other than one of gradients sends or applies at this step, or begins a further hop."""
        # Plain loops are faster than any(), and this is called several times in each step.
        for runner in self.runners:
            if self.schedule.may_be_due(runner.sync, step):
                return True
            for lane in runner.lanes:
                if lane.flights and (lane.due(step) or (with_hops and lane.hop_due(step))):
                    return True
        return bool(self.between) and any(self.schedule.may_be_due(runner.sync, step) for runner in self.between)

    def waits_for_all(self, step: int | None = None) -> bool:
        """Whether all ranks wait for all at optimizer step ``step`` (default: the coming one), as in an all-reduce.

        Plans that only communicate with neighbors never do, nor do rounds that end without the slowest ranks. For them it is every
        32nd communicating step, so that ranks can agree on something, such as written weights.
        """
        if step is None:
            step = self.step + 1
        if self.together:
            return self._sends_gradients_to_all or self._has_sync_at(step, with_hops=False)
        return self.communicates(step) and step % _AGREE_EVERY == 0

    @property
    def only_applies(self) -> bool:
        """Whether the coming step applies a message of all ranks, and sends none."""
        if self.at_rest or self._sends_gradients_to_all or not self.together:
            return False
        return not any(self.schedule.may_be_due(runner.sync, self.step + 1) for runner in self.runners + self.between)

    @cached_property
    def _sends_gradients_to_all(self) -> bool:
        return any(sync.what.slot == "gradients" for sync in self.plan.between_replicas())

    @cached_property
    def together(self) -> bool:
        """Whether every sync between replicas involves all ranks."""
        if self.world.leave_out is not None:
            return False
        syncs = self.plan.syncs[1:] if self.plan.within > 1 else self.plan.syncs
        return all(s.topology.is_mean(self.world.size) or s.when.at_end or s.when.measured for s in syncs)

    @property
    def agreement_requests(self) -> LeaveOut | GradientExchange | None:
        """The object through which a rank asks all others for an agreement, such as on written weights.

        The request travels with the messages of a round. ``None`` if this plan's messages have no room for it.
        """
        if self.world.leave_out is not None:
            return self.world.leave_out
        if self.gradient_exchange.sends_requests:
            return self.gradient_exchange
        return None

    @property
    def sent_rounds(self) -> int:
        """Number of rounds that the most frequent sync has sent."""
        return max((runner.rounds for runner in self.all_runners), default=0)

    @property
    def at_rest(self) -> bool:
        """Whether no message is in flight."""
        return not any(lane.flights for runner in self.all_runners for lane in runner.lanes)

    @property
    def begun(self) -> bool:
        """Whether the coming step's :meth:`before_step` has run, or no sync needs it."""
        return self._begun or self._after_only

    @cached_property
    def _after_only(self) -> bool:
        """Whether all syncs of parameters run after the optimizer's update."""
        return all(runner.sync.apply.order == "atc" for runner in self.runners)

    @property
    def can_skip_step_hooks(self) -> bool:
        """Whether :meth:`count` can take the place of :meth:`before_step` and :meth:`after_step` in the coming step."""
        if self.step == 0 and self.shares_start:
            return False
        return self._plan_can_skip_hooks and not self._has_sync_at(self.step + 1)

    @cached_property
    def _plan_can_skip_hooks(self) -> bool:
        """Whether the plan allows any step to skip :meth:`before_step` and :meth:`after_step`."""
        if self.corrections or self.plan.outer_step or self.world.leave_out is not None:
            return False
        has_work_after_step = self.buffer_runner is not None or self.plan.compare_every > 0 or self.plan.fits_codec
        if any(self.gradients) and has_work_after_step:
            return False
        return self._after_only

    @property
    def is_late(self) -> bool:
        """Whether this rank is late and leaves out the forward and backward pass of the coming step.

        Only with ``leave_out``, see :class:`~lightning_dopt.comm.leave_out.LeaveOut`. Call everything else as always: it applies
        the results that this rank has missed, then sends what it already has.
        """
        # The answer depends on the time, and must not change within a step.
        if self._is_late_step != self.step:
            self._is_late = self._is_late_now()
            self._is_late_step = self.step
        return self._is_late

    def _is_late_now(self) -> bool:
        timing = self.world.leave_out
        if timing is None:
            return False
        has_unsent_work = bool(self.gradient_exchange.late.kept) or any(
            lane.late is not None for lane in lanes_of(self.runners)
        )
        if not has_unsent_work:
            return False
        round_steps = self.plan.syncs[0].when.period or 1
        return not timing.has_time(self.world.now, round_steps)

    def never_averages(self, steps: float) -> bool:
        """Whether no average of parameters or gradients reaches this replica in a run of ``steps`` steps."""
        runners = of_parameters(self.runners)
        sends_gradients = any(sync.what.slot == "gradients" for sync in self.plan.between_replicas())
        if sends_gradients or not runners or self.plan.within == self.world.size > 1:
            return False
        if any(runner.rounds or runner.sync.when.at_end for runner in runners):
            return False
        if steps > self.step + _LOOKAHEAD:
            return False
        remaining = range(self.step + 1, int(steps) + 1)
        return not any(self.schedule.may_be_due(runner.sync, step) for step in remaining for runner in runners)
