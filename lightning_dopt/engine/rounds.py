"""Runs the rounds of syncs that do not belong to a gradient: of parameters, optimizer states and buffers."""

from __future__ import annotations

from lightning_dopt.comm.world import Comm
from lightning_dopt.engine.build import Builder
from lightning_dopt.engine.checks import ParameterChecks
from lightning_dopt.engine.drift import Drift
from lightning_dopt.engine.due import Due
from lightning_dopt.engine.side_stream import functions_of
from lightning_dopt.engine.sync_runner import SyncRunner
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
        self.builder, self.schedule, self.checks, self.buffers = builder, schedule, checks, buffers
        self.drift = Drift(builder.plan, builder.world, builder.flat)

    def begin(self, runner: SyncRunner, step: int) -> Comm[None]:
        """Before the forward pass: send a round of order ``cta`` or ``awc``, and apply the first kind."""
        if runner.stale:
            yield from self._average(runner, step)
            return
        self.send(runner, step)
        if runner.sync.apply.order == "cta":
            yield from runner.apply(step)

    def tick(self, runner: SyncRunner, step: int) -> Comm[None]:
        """After the optimizer's update: run the round of this step, or apply what is due of earlier ones."""
        if runner.sync.apply.order == "atc" and self.schedule.due(runner.sync, step):
            yield from self.run(runner, step)
        else:
            yield from runner.apply_due(step)

    def run(self, runner: SyncRunner, step: int) -> Comm[None]:
        """Send a round, and apply it if it belongs to the same step."""
        slot, apply, world = runner.sync.what.slot, runner.sync.apply, self.builder.world
        if world.leave_out is not None:
            functions_of(runner.lanes[0].lane.live.device).synchronize()  # a rank comes when its steps are complete
            yield world.begin_round(runner.label)
        if slot == "buffers":
            yield from self.average_buffers(runner, step)
            return
        if slot == "optimizer":
            self.builder.fill_states(runner)
        if runner.stale:
            yield from self._average(runner, step)
            return
        if apply.at_next_send:  # it is waited for in this step anyway, and its memory must be settled
            yield from runner.wait_pending()
        drifts, at_once = self.drift.in_anchors(runner), apply.delay == 0 and not apply.at_next_send
        if drifts and not at_once:
            yield from self.drift.anchors_later(runner, step)
        self.send(runner, step)
        if apply.delay == 0:
            yield from runner.apply(step)
        for lane in runner.lanes if apply.delay else ():
            yield from lane.advance(step)  # the mean inside a site, so that the slow link has the whole delay
        if drifts and at_once:
            yield from self.drift.anchors(runner, step)

    def close(self, runner: SyncRunner, step: int) -> Comm[None]:
        """End a sync of changes: send the steps since its last round, then give all replicas the anchor."""
        sent = any(lane.flights and lane.flights[-1].step == step for lane in runner.lanes)
        sent = sent or (not runner.sync.apply.delay and all(lane.last_step == step for lane in runner.lanes))
        for lane in runner.lanes:
            yield from lane.drain()
        if step and runner.lanes and (runner.stale or not sent):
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
            rare = runner.sync.when.period != 1  # in every step the host must stay ahead of an accelerator
            self.checks.finite([lane.lane for lane in runner.lanes], runner.label, step, rare)
        runner.send(step)

    def _average(self, runner: SyncRunner, step: int) -> Comm[None]:
        """A plain average in place of a round with an anchor that is out of date: replicas and anchors are equal afterwards."""
        average = self.builder.plain_average(runner, step)
        self.send(average, step)
        yield from average.apply(step)
        runner.renew()
        runner.rounds += 1
        runner.stale = False

    def average_buffers(self, runner: SyncRunner, step: int) -> Comm[None]:
        """Average the module's buffers."""
        if not runner.lanes:
            return
        self.buffers.pack()
        runner.send(step)
        yield from runner.apply(step)
        self.buffers.unpack()
