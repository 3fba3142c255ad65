"""Runs the rounds of syncs that do not belong to a gradient: of parameters, optimizer states and buffers."""

from __future__ import annotations

from collections.abc import Sequence

from lightning_dopt.comm.world import Comm
from lightning_dopt.engine.buffer_sync import average_buffers
from lightning_dopt.engine.build import Builder
from lightning_dopt.engine.checks import ParameterChecks
from lightning_dopt.engine.drift import Drift
from lightning_dopt.engine.due import Due
from lightning_dopt.engine.own_steps import is_due
from lightning_dopt.engine.side_stream import functions_of
from lightning_dopt.engine.sync_runner import SyncRunner, lanes_of
from lightning_dopt.flat.slots import FlatBuffers


class Rounds:
    """Sends and applies the rounds of an engine's syncs in the order that each needs.

    Args:
        builder: Makes runners that are needed later only.
        schedule: Knows which syncs belong to a step.
        checks: Looks at parameters before they are sent.
        buffers: The module's buffers.
    """

    def __init__(self, builder: Builder, schedule: Due, checks: ParameterChecks, buffers: FlatBuffers) -> None:
        self.builder = builder
        self.schedule = schedule
        self.checks = checks
        self.buffers = buffers
        self.drift = Drift(builder.plan, builder.world, builder.flat)

    def before_forward(self, runner: SyncRunner, step: int) -> Comm[None]:
        """Send a round of order ``cta`` or ``awc``. One of order ``cta`` is also applied."""
        if runner.stale:
            yield from self._plain_average(runner, step)
            return
        self.send(runner, step)
        for lane in runner.lanes:
            yield from lane.leave_site()
        if runner.sync.apply.order == "cta":
            yield from runner.apply(step)

    def own_steps(self, runners: Sequence[SyncRunner], step: int) -> Comm[None]:
        """If a fragment leaves at this step, let those that are not in flight take their own outer steps, if due."""
        leaving = [runner for runner in runners if self.schedule.due(runner.sync, step)]
        if not any(is_due(lane.sync, lane.sender, 1, leaves=True) for lane in lanes_of(leaving)):
            return
        for runner in runners:
            yield from runner.apply_due(step)
            if not (runner.stale or runner.packed):
                for lane in runner.lanes:
                    lane.own_step(step, leaves=runner in leaving)

    def after_update(self, runner: SyncRunner, step: int) -> Comm[None]:
        """After the optimizer's update: run the round of this step, or apply what is due of earlier ones."""
        if runner.sync.apply.order == "atc" and self.schedule.due(runner.sync, step):
            yield from self.run(runner, step)
        else:
            yield from runner.apply_due(step)

    def run(self, runner: SyncRunner, step: int) -> Comm[None]:
        """Send a round, and apply it if it belongs to the same step."""
        slot = runner.sync.what.slot
        apply = runner.sync.apply
        world = self.builder.world
        if world.leave_out is not None:
            # A rank must not count as ready while its device still computes the steps.
            functions_of(runner.lanes[0].lane.live.device).synchronize()
            yield world.begin_round(runner.label)
        if slot == "buffers":
            if runner.lanes:
                yield from average_buffers([self.buffers], runner, step)
            return
        if slot == "optimizer":
            self.builder.fill_states(runner)
        if runner.stale:
            yield from self._plain_average(runner, step)
            return

        if apply.at_next_send:
            # The previous round must have updated the codec's memory. This step waits for that round anyway.
            yield from runner.wait_pending()
        may_drift = self.drift.in_anchors(runner)
        is_blocking = apply.delay == 0 and not apply.at_next_send
        if may_drift and not is_blocking:
            yield from self.drift.anchors_later(runner, step)

        self.send(runner, step)
        if apply.delay == 0:
            yield from runner.apply(step)
        else:
            # Finish the mean inside a site now, so that the slow link has the whole delay.
            for lane in runner.lanes:
                yield from lane.advance(step)
        if may_drift and is_blocking:
            yield from self.drift.anchors(runner, step)

    def finish(self, runners: Sequence[SyncRunner], step: int) -> Comm[None]:
        """After the last step, apply all messages in flight, and then run the syncs that are due at the end."""
        for runner in runners:
            if self.builder.plan.last_round and runner.sync.what.slot == "parameters":
                yield from self._last_round(runner, step)
            yield from runner.drain()
        for runner in runners:
            if runner.sync.when.at_end:
                yield from self.run(runner, step)

    def _last_round(self, runner: SyncRunner, step: int) -> Comm[None]:
        """End a sync of changes: send the steps since its last round, then give all replicas the anchor."""
        # Ask before draining, which removes the flights that tell it.
        has_unsent_steps = runner.stale or not runner.has_sent_at(step)
        yield from runner.drain()
        if step > 0 and runner.lanes and has_unsent_steps:
            yield from self.run(runner, step)
        for lane in runner.lanes:
            yield from lane.drain()
            assert lane.anchor is not None
            lane.lane.live.copy_(lane.anchor)

    def send(self, runner: SyncRunner, step: int) -> None:
        """Start a round.

        Raises:
            FloatingPointError: parameters are not finite; nothing is sent, so that other replicas stay as they are.
        """
        if runner.sync.what.slot == "parameters" and self.builder.plan.on_nonfinite != "ignore":
            # A check in every step must not wait for the accelerator, or the host could never queue work ahead of it.
            may_wait = runner.sync.when.period != 1
            self.checks.finite([lane.lane for lane in runner.lanes], runner.label, step, may_wait)
        runner.send(step)

    def _plain_average(self, runner: SyncRunner, step: int) -> Comm[None]:
        """Run an exact average in place of a round with a stale anchor, and take the result as the new anchor."""
        average = self.builder.plain_average(runner, step)
        self.send(average, step)
        yield from average.apply(step)
        runner.renew()
        runner.rounds += 1
        runner.stale = False
