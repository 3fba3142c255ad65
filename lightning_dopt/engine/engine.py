"""Runs a plan on one replica, around the optimizer step of any loop."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from functools import cached_property
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer
from typing_extensions import override

from lightning_dopt._earlier.defaults import suits_large_models
from lightning_dopt._utils import later as _later
from lightning_dopt._utils.checks import check_int
from lightning_dopt._utils.random import key
from lightning_dopt.checkpoints.format import FORMAT
from lightning_dopt.comm.leave_out import LeaveOut
from lightning_dopt.comm.world import Comm, World
from lightning_dopt.compress._precision import full_precision
from lightning_dopt.corrections.base import Context
from lightning_dopt.engine.build import Builder, selected
from lightning_dopt.engine.channel import Channel
from lightning_dopt.engine.checks import ParameterChecks
from lightning_dopt.engine.distance import sketched_distance
from lightning_dopt.engine.due import Due
from lightning_dopt.engine.excess import warn_of_excess
from lightning_dopt.engine.gradient_half import GradientHalf
from lightning_dopt.engine.inner import InnerOptimizers, Shards
from lightning_dopt.engine.late import check_late
from lightning_dopt.engine.link_fitter import LinkFitter
from lightning_dopt.engine.lost_peers import check_links
from lightning_dopt.engine.mean import MeanReplica
from lightning_dopt.engine.on_lanes import on_lanes
from lightning_dopt.engine.placement import Offload, Placement
from lightning_dopt.engine.rounds import Rounds
from lightning_dopt.engine.sites import equal_in_site
from lightning_dopt.engine.start import share_start
from lightning_dopt.engine.state import EngineState
from lightning_dopt.engine.storage import Storage
from lightning_dopt.engine.sync_runner import SyncRunner, anchors_by_name, lanes_of, of_parameters
from lightning_dopt.engine.traits import ReplicaTraits
from lightning_dopt.engine.variates.ranks import LaneVariates
from lightning_dopt.engine.zero_rates import ZeroRates
from lightning_dopt.errors import RefusalError
from lightning_dopt.flat.slots import FlatBuffers, FlatTensors, Lane, mostly_16_bits
from lightning_dopt.outer.roles import Role
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.topology.data_weights import with_equal_weights

_LOOKAHEAD = 100_000
"""Steps to look ahead for a sync."""
_AGREE_EVERY = 32
"""Steps between two agreements of ranks that otherwise never all wait for each other."""


class Engine(EngineState):
    """Runs a plan on one replica. Needs no Lightning: call it around the optimizer step of any loop.

    .. code-block:: python

        engine = Engine(plan, dict(model.named_parameters()), ProcessGroupWorld())
        for batch in data:
            engine.run(engine.before_step())
            engine.watch_gradients()
            loss(model, batch).backward()
            engine.run(engine.on_gradients())
            optimizer.step()
            optimizer.zero_grad()
            engine.run(engine.after_step())
        engine.run(engine.finish())

    Each of these methods returns a generator that yields where it must wait, so that many simulated ranks can be
    driven in one process; :meth:`run` drives it on real processes.

    The order within a step is fixed: for each sync in the plan's order first the send half, then the apply half.

    Args:
        plan: What to do.
        parameters: Trainable parameters by name, each once, in the same order on all ranks. They are moved into flat
            buffers and stay the same tensor objects.
        world: The ranks.
        buffers: BufferPool by name, or a function that gives them; those of floating point belong to the consensus model.
        lr: Gives the current learning rate of a parameter by name, for corrections and memories that need it.
        optimizer_state: Gives the clock optimizer's state tensor by (parameter name, key), for ``optimizer.<state>``.
        gradient_groups: Parameter names by optimizer, if several optimizers step at different times.
        sync_buffers: Whether buffers are averaged when the plan's first sync of parameters or gradients runs, unless the
            plan names them itself.
        offload: Whether anchors, outer optimizers and error memories are kept in the memory of the host. ``"auto"`` keeps
            those of parameters there if the device is short of memory.
        flat: The flat buffers that hold these parameters already, where several engines share a model; ``None`` makes them.
        name: Put before the labels of the syncs, where several engines share a world.
        optimizers: The inner optimizers, for corrections that use their options or take steps in their place.
        shards: The sharded parameters, if ``parameters`` are this rank's shards of them.
        pinned: Names of parameters that stay in their own memory between syncs, such as cuDNN's recurrent weights. Strides, and
            memory that parameters share with each other, are kept anyway.
        roles: ``outer.roles_of(module)``, for ``slow_link``, which treats embeddings differently from other layers. Without it,
            only matrices with 30,000 rows or more are recognized.

    Raises:
        ValueError: the plan does not suit the number of ranks, or selects nothing.
    """

    builder_class: type[Builder] = Builder
    checks_class: type[ParameterChecks] = ParameterChecks
    due_class: type[Due] = Due
    fitter_class: type[LinkFitter] = LinkFitter
    half_class: type[GradientHalf] = GradientHalf
    shares_start = True
    """Whether the first :meth:`before_step` gives all ranks the weights of rank 0, where the plan would keep them apart."""
    within_machine = False
    """Whether the plan only joins the devices of one machine, in a hosted run or at a bucket."""

    def __init__(
        self,
        plan: Plan,
        parameters: Mapping[str, Tensor],
        world: World,
        buffers: Mapping[str, Tensor] | Callable[[], Mapping[str, Tensor]] | None = None,
        lr: Callable[[str], float] | None = None,
        optimizer_state: Callable[[str, str], Tensor] | None = None,
        gradient_groups: Sequence[Sequence[str]] | None = None,
        sync_buffers: bool = True,
        offload: Offload = False,
        flat: FlatTensors | None = None,
        name: str = "",
        optimizers: Sequence[Optimizer] = (),
        shards: Shards | None = None,
        *,
        pinned: Collection[str] = (),
        roles: Mapping[str, Role] | None = None,
    ) -> None:
        plan = with_equal_weights(plan, world.size)
        plan.check(world.size)
        if world.links is not None:
            check_links(plan, world.size, world.links)
        if world.leave_out is not None:
            check_late(plan, world.leave_out.ranks)
        self.plan = plan
        self.world = world
        self.parameters = dict(parameters)
        self.lr = lr or _no_lr
        self.step = 0
        self.began = FORMAT
        self._begun = False
        self._given = plan
        self._defaults = FORMAT
        self._name = name
        self._offload = offload
        self._sync_buffers = sync_buffers
        self._is_late = False
        self._is_late_step = -1

        if gradient_groups is None:
            gradient_groups = [list(self.parameters)]
        self.groups = [list(group) for group in gradient_groups]
        selections = [selected(s, self.parameters) for s in plan if s.what.slot not in ("buffers", "optimizer")]
        if flat is None:
            # Each selection becomes a contiguous segment of the buffers, so that a sync sends it without a copy.
            flat = FlatTensors(self.parameters, [*selections, *self.groups], pinned=pinned)
        self.flat = flat
        self.flat.places.optimizers = optimizers
        self.means = plan.means(world.size)
        self.mean = MeanReplica(world, self.means)

        if shards is None:
            shards = Shards(self.parameters, Context.norm)
        self.inner = InnerOptimizers(optimizers, shards.whole)
        self._roles = roles
        state = optimizer_state or _no_state
        self._context = Context(
            world.rank, world.size, flat.lanes, self.parameters, self.lr, state, self.inner.of, self.means, shards.norm
        )
        self.buffers = FlatBuffers(buffers or {})
        self.placement = Placement(offload, plan, self.parameters)
        self._assemble(plan)

    def _assemble(self, plan: Plan) -> None:
        """Build the corrections, runners and checks of a plan."""
        self.plan = plan
        world = self.world
        # Corrections and anchors copy the weights from the flat buffers.
        self.flat.reclaim()
        self.corrections = [correction.bind(self._context) for correction in plan.corrections]
        if any(correction.directs for correction in plan.corrections):
            self.inner.follow(self.corrections)

        # A late rank keeps its message for the next round, and a rank that loses a peer repeats its round.
        may_step = world.leave_out is None and not world.continues
        suits_16_bits = suits_large_models(self.began)
        self.traits = ReplicaTraits(plan, self.inner, self._roles, suits_16_bits, self.first_edition, may_step)
        fits_link = plan.fit_link and self._may_fit_link
        builder = self._build_runners(fits_link)
        self.gradients = builder.gradients
        self.runners = builder.runners
        self.between = builder.between
        self.positions = builder.positions
        self._device = self.flat.lanes[0].live.device
        self.half = self.half_class(
            plan, self.parameters, self.groups, world, self.corrections, self._device, self.gradients, self.between
        )
        """The part of a step between backward and the optimizer's update."""
        if world.rank == 0:
            gradient_runners = [gradient.runner for gradient in self.gradients[0]]
            warn_of_excess(gradient_runners + self.runners, world.size)

        first_name = next(iter(self.parameters), "")
        self.schedule = self.due_class(self.runners, lambda: self.lr(first_name), self._distance)
        self.checks = self.checks_class(world)
        self._rounds = Rounds(builder, self.schedule, self.checks, self.buffers)

        self.buffer_runner = None
        self._buffers_follow: Sync | None = None
        """The sync with the schedule on which :attr:`buffer_runner` runs."""
        if self._sync_buffers:
            self._buffers_follow, self.buffer_runner = builder.averaged_buffers()
        self._buffers_first = plan.overlaps and world.leave_out is None
        """Whether buffers are averaged before a delayed message is sent: NCCL would let them wait for its whole transfer."""

        self.masks = self.traits.watch_masks(self.parameters, world.size)
        self.masked = self.masks.names
        for lane in lanes_of(self.runners):
            lane.sender = self.traits.sender(lane.sync)
            lane.equal_in_site = equal_in_site(plan, lane.sync)
        self._connect_variates()
        self.fitter = None
        if fits_link:
            self.fitter = self.fitter_class(builder, self.masked)
        self.zero_rates = ZeroRates(self.parameters, self.traits, self.runners)
        self.flat.hand_back()

    def _connect_variates(self) -> None:
        self.variates = None
        if self.world.size == 1 or self._device.type == "meta":
            return
        obstacle = "" if self._may_fit_link else "shards, pipelines, or ranks that may be left out or lost"
        variates = self.variates = self.traits.control_variates(obstacle)
        if variates is None:
            return
        variates.on_host = self._offload is True
        for turn, lane in enumerate(lanes_of(of_parameters(self.runners))):
            # The devices of a single machine have one message, which is the mean.
            site_size = lane.sync.topology.site_size or 1
            if variates.watched_in(lane.lane.fields) and site_size < self.world.size:
                parts = site_size if lane.equal_in_site else 1
                lane.variates = LaneVariates(variates, lane.lane, self.world, turn, parts)

    def _build_runners(self, fits_link: bool) -> Builder:
        return self.builder_class(
            self.plan,
            self.world,
            self.flat,
            self._context,
            self.corrections,
            self.groups,
            self.buffers,
            self._storage,
            prefix=f"{self._name}/" if self._name else "",
            halves=fits_link,
            half_precision=self._half_precision,
            with_suitable_codec=self.traits.with_suitable_codec,
        )

    def _storage(self, slot: str) -> Storage:
        """Return where and in which dtype the syncs of a slot keep their state."""
        # Offloaded gradients are sent in another order. So "auto", where each rank chooses alone, applies to parameters only.
        offload = self._offload is True
        if slot == "parameters":
            offload = self.placement.on_host
        dtype = None
        if self.plan.state_dtype != "float32":
            dtype = getattr(torch, self.plan.state_dtype)
        return Storage(offload, dtype, self.placement.pinned)

    def _settle_placement(self) -> None:
        """Give the state its final place, now that steps have shown how much memory they need."""
        lanes = lanes_of(of_parameters(self.runners))
        if all(flight.is_complete for lane in lanes for flight in lane.flights):
            self.placement.settle()
            for lane in lanes:
                lane.move(self._storage("parameters"))

    @property
    @override
    def _half_precision(self) -> bool:
        is_default = self.within_machine or any(sync.isotropic for sync in self.plan)
        return is_default and suits_large_models(self.began) and mostly_16_bits(self.parameters.values())

    @property
    def has_shared_model(self) -> bool:
        """Whether this is a run of ``slow_link`` in which the anchors may stand in for the mean of the replicas."""
        syncs = [sync for sync in self.plan if sync.what.slot != "gradients"]
        if not syncs or self.plan.corrections:
            return False
        if not all(sync.isotropic and sync.topology.complete for sync in syncs):
            return False
        if any(sync.apply.at_next_send or sync.when.at_end for sync in syncs):
            return False
        return self._may_fit_link and suits_large_models(self.began)

    @property
    def _may_fit_link(self) -> bool:
        """Whether all ranks of the run take part in every round, so that they can change its settings together."""
        # An engine with a name has only a part of a replica. The engines of the other parts would choose other settings.
        if self._name:
            return False
        world = self.world
        may_lose_ranks = world.links is not None or world.leave_out is not None or world.continues
        return world.size > 1 and not may_lose_ranks

    @override
    def _replace_plan(self, plan: Plan) -> None:
        self.close()
        self._assemble(plan)

    def _distance(self, step: int) -> Comm[tuple[float, float]]:
        return sketched_distance(self.flat.lanes, self.world, key(self.plan.seed, step))

    @property
    def skipped(self) -> int:
        """Steps that ``on_nonfinite="skip"`` has skipped since this engine was made."""
        return self.half.skipped

    # ------------------------------------------------------------------ one optimizer step

    def run(self, comm: Comm[Any]) -> Any:
        """Drive one of the methods below on this rank, without autocast."""
        with torch.no_grad(), full_precision(self._device):
            try:
                return self.world.run(comm)
            except BaseException:
                # A round that was cut short may have left its message in the weights.
                for lane in lanes_of(self.runners):
                    lane.recover()
                raise

    def communicates(self, step: int | None = None) -> bool:
        """Whether optimizer step ``step`` (default: the coming one) sends or waits; the same on all ranks."""
        if step is None:
            step = self.step + 1
        return any(self.gradients) or self._has_sync_at(step)

    def _has_sync_at(self, step: int) -> bool:
        """Whether a sync other than one of gradients sends or waits at this step."""
        # Plain loops are faster than any(), and this is called several times in each step.
        for runner in self.runners:
            if self.schedule.may_be_due(runner.sync, step):
                return True
            for lane in runner.lanes:
                if lane.flights and (lane.due(step) or lane.hop_due(step)):
                    return True
        return bool(self.between) and any(self.schedule.may_be_due(runner.sync, step) for runner in self.between)

    def waits_for_all(self, step: int | None = None) -> bool:
        """Whether all ranks wait for all at optimizer step ``step`` (default: the coming one), as in an all-reduce.

        Plans that only communicate with neighbors never do, nor do rounds that end without the slowest ranks. For them it is every
        32nd communicating step, so that ranks can agree on something, such as stopping.
        """
        if step is None:
            step = self.step + 1
        if not self.communicates(step):
            return False
        return self.together or step % _AGREE_EVERY == 0

    @cached_property
    def together(self) -> bool:
        """Whether every sync of the plan involves all ranks. Between syncs, no rank then waits for this one."""
        if self.world.leave_out is not None:
            return False
        return all(s.topology.is_mean(self.world.size) or s.when.at_end or s.when.measured for s in self.plan)

    @property
    def agreement_requests(self) -> LeaveOut | GradientHalf | None:
        """The object through which a rank asks all others for an agreement, such as to stop.

        The request travels with the messages of a round. ``None`` if this plan's messages have no room for it.
        """
        if self.world.leave_out is not None:
            return self.world.leave_out
        if self.half.sends_requests:
            return self.half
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
        if self.corrections or self.world.leave_out is not None:
            return False
        has_work_after_step = self.buffer_runner is not None or self.plan.compare_every > 0
        if any(self.gradients) and has_work_after_step:
            return False
        return self._after_only

    def count(self) -> None:
        """Count a step, after the optimizer's update."""
        _later.advance()
        self.traits.stepped()
        self.schedule.begin_rounds(self.step)
        self.step += 1
        self.world.step = self.step
        self._begun = False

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
        has_unsent_work = bool(self.half.late.kept) or any(lane.late is not None for lane in lanes_of(self.runners))
        if not has_unsent_work:
            return False
        round_steps = self.plan.syncs[0].when.period or 1
        return not timing.has_time(self.world.now, round_steps)

    def skip(self, steps: int) -> None:
        """Let this rank leave out the next ``steps`` optimizer steps; nothing may be sent or applied in them.

        So a slow rank that takes fewer steps per round than the others keeps their numbering, and synchronizes with them at
        the end of the round. With ``Every(H)`` a rank that is to take ``k`` of ``H`` steps takes ``k - 1``, skips ``H - k``,
        and takes one more.

        Args:
            steps: Number of steps, at least 0.

        Raises:
            ValueError: a sync belongs to one of these steps, or the plan has corrections, which count every step.
            RuntimeError: called between :meth:`before_step` and :meth:`after_step`.
        """
        check_int("Engine.skip", "steps", steps, 0)
        if self._begun:
            raise RuntimeError("Engine.skip: a step has begun; call it after after_step()")
        if self.corrections:
            raise RefusalError(f"Engine.skip(steps={steps}): corrections count every step, and this plan has some")
        self.schedule.begin_rounds(self.step)
        for step in range(self.step + 1, self.step + steps + 1):
            if self.communicates(step):
                raise RefusalError(
                    f"Engine.skip(steps={steps}): ranks communicate at step {step}, which none may leave out"
                )
        self.step += steps
        self.world.step = self.step

    @on_lanes
    def before_step(self) -> Comm[None]:
        """Before the forward pass of an optimizer step (its first micro-batch): syncs of order ``cta`` and ``awc``.

        A correction may move the parameters here, until :meth:`on_gradients`.
        """
        # Loops call this for each micro-batch.
        if self._begun:
            return
        self._begun = True
        if self.step == 0 and self.shares_start:
            yield from self._share_start()
        self.schedule.begin_rounds(self.step)
        step = self.step + 1
        self.world.step = step

        for runner in self.runners:
            sends_before_forward = runner.sync.apply.order != "atc"
            if sends_before_forward and self.schedule.may_be_due(runner.sync, step):
                self.flat.reclaim()
                frozen = self.zero_rates.keep()
                yield from self._rounds.before_forward(runner, step)
                self.zero_rates.restore(frozen)

        due_between_passes: set[str] = set()
        if self.between:
            due_between_passes = {runner.sync.what.slot for runner in self.between if runner.sync.when.due(step)}
            self.flat.reclaim()
        for correction in self.corrections:
            correction.on_begin(due_between_passes)

    def _share_start(self) -> Comm[None]:
        self.flat.reclaim()
        anchors = anchors_by_name(runner for runner in self.runners if not runner.packed)
        differed = yield from share_start(self.plan, self.parameters, anchors, self.world)
        if differed:
            # Anchors and corrections have copied the earlier weights.
            self._replace_plan(self.plan)

    @property
    def passes(self) -> int:
        """How many forward and backward passes this optimizer step takes, from :meth:`before_step` on.

        Before the first step it is the most that a step can take. If it is 2, :meth:`perturb` belongs between them.
        """
        return max((correction.passes for correction in self.corrections), default=1)

    @on_lanes
    def perturb(self, group: int = 0) -> Comm[None]:
        """After the first backward of a step that takes two passes: what is sent in between, then move the parameters.

        The gradients are to be cleared before the second backward; :meth:`on_gradients` moves the parameters back.
        """
        return self.half.perturb(self.step + 1, group)

    def watch_gradients(self, group: int = 0) -> None:
        """Before the last backward of a step: from now on, send each bucket as soon as it is complete.

        Optional: without it all buckets are sent in :meth:`on_gradients`, with the same result. Nothing is watched where
        gradients must be seen first: by corrections, for a second pass, on a virtual clock that knows no overlap. Do not call it
        with loss scaling.
        """
        self.half.watch(self.step + 1, group)

    def close(self) -> None:
        """Remove all hooks from parameters and optimizers; parameters keep their storage and values."""
        self.half.close()
        self.traits.close()
        if self.variates is not None:
            self.variates.close()
        if self.fitter is not None:
            self.fitter.close()
        self.inner.close()

    @on_lanes
    def on_gradients(self, scale: float | None = None, group: int = 0) -> Comm[None]:
        """After backward, before clipping and the optimizer: corrections, then gradient syncs.

        Args:
            scale: Loss scale the gradients carry, if there is one (mixed precision); messages and memories are kept
                free of it, and a gradient that is not finite on one rank makes all ranks skip the step.
            group: Which of the gradient groups is about to step.

        Raises:
            FloatingPointError: with ``on_nonfinite="raise"``, if the gradients of a rank are not finite: on all ranks.
        """
        yield from self.half.run(self.step + 1, scale, group)
        if self._rounds.drift.in_parameters:
            names = [field.name for runner in self.gradients[group] for field in runner.fields]
            yield from self._rounds.drift.parameters(names, self.step + 1)

    @on_lanes
    def after_step(self) -> Comm[None]:
        """Count the step and run the syncs that are due. Call it after each optimizer step, also one that loss scaling skipped."""
        self.count()
        step = self.step
        if self.placement.is_provisional and self.communicates(step):
            self._settle_placement()
        for correction in self.corrections:
            correction.on_stepped()

        compare_every = self.plan.compare_every
        reads_weights = self.runners or self.corrections or compare_every
        if reads_weights and self.communicates(step):
            self.flat.reclaim()
        if compare_every and step % compare_every == 0 and self.world.size > 1:
            yield from self._check_equal(step)
        # The distance between the replicas decides whether some rounds are due, so it comes first.
        yield from self.schedule.measure(step)

        # Outer momentum would move parameters with a learning rate of zero.
        frozen = self.zero_rates.keep()
        if self.fitter is not None:
            # The fitter may change the codec and the schedule of the message that is sent below.
            yield from self.fitter.before_rounds(step)
        if self._buffers_first and self.buffer_runner is not None:
            yield from self._average_buffers(self.buffer_runner, step)
        if self.traits.may_step:
            yield from self._rounds.own_steps(of_parameters(self.runners), step)
        for runner in self.runners:
            yield from self._rounds.after_update(runner, step)
            if self.corrections:
                self._follow_new_masks()
        self.zero_rates.restore(frozen)
        if self.fitter is not None:
            self.fitter.after_rounds(step)
        if not self._buffers_first and self.buffer_runner is not None:
            yield from self._average_buffers(self.buffer_runner, step)
        self.world.end_round()

    def _follow_new_masks(self) -> None:
        """Reset the syncs if a correction has chosen other elements to train: their state belongs to the old ones."""
        if any(correction.rechosen() for correction in self.corrections):
            for runner in self.all_runners:
                if runner.sync.what.slot in ("parameters", "gradients"):
                    runner.renew()

    def _average_buffers(self, runner: SyncRunner, step: int) -> Comm[None]:
        """Average the module's buffers if that is due."""
        sync = self._buffers_follow
        if sync is None:
            return
        if self.fitter is not None and sync.what.slot == "parameters":
            is_due = self.fitter.averages_buffers(step)
        else:
            is_due = self.schedule.due(sync, step)
        if is_due:
            yield from self._rounds.average_buffers(runner, step)

    def _check_equal(self, step: int) -> Comm[None]:
        """Check that the parameters of all ranks are equal to the last bit; see :class:`~lightning_dopt.Plan`."""
        label = next(g.runner.label for runners in self.gradients for g in runners)
        synced: set[str] = set()
        for sync in self.plan:
            if sync.what.slot == "gradients":
                synced.update(selected(sync, self.parameters))
        lanes = self.flat.select(synced)
        yield from self.checks.equal(lanes, label, step)

    def restart(self) -> Comm[None]:
        """Call this on all ranks at the same step after parameters were overwritten: syncs forget what they remember of them.

        Messages in flight are dropped. The next round of a sync with an anchor is a plain average.
        """
        yield from self._rounds.drift.wait_pending()
        for runner in self.runners:
            yield from runner.restart()

    def never_averages(self, steps: float) -> bool:
        """Whether no average of parameters or gradients reaches this replica in a run of ``steps`` steps."""
        runners = of_parameters(self.runners)
        if any(self.gradients) or not runners:
            return False
        if any(runner.rounds or runner.sync.when.at_end for runner in runners):
            return False
        if steps > self.step + _LOOKAHEAD:
            return False
        remaining = range(self.step + 1, int(steps) + 1)
        return not any(self.schedule.may_be_due(runner.sync, step) for step in remaining for runner in runners)

    @on_lanes
    def finish(self) -> Comm[None]:
        """After the last step: apply what is in flight, then run the syncs that are due at the end."""
        # Deferred checks must raise their errors before the last weights are sent.
        _later.flush()
        self.world.step = self.step
        self.flat.reclaim()
        if self.fitter is not None:
            yield from self.fitter.wait_pending()
        frozen = self.zero_rates.keep()
        yield from self._rounds.finish(self.runners, self.step)
        self.zero_rates.restore(frozen)
        if self.buffer_runner is not None and self.buffer_runner.sync.when.at_end:
            yield from self._rounds.average_buffers(self.buffer_runner, self.step)
        yield from self._rounds.drift.wait_pending()

    # ------------------------------------------------------------------ views and state

    @on_lanes
    def consensus(
        self, label: str = "consensus", take: Callable[[Lane, Tensor], None] | None = None, *, lend: bool = False
    ) -> Comm[tuple[Tensor, list[Tensor]]]:
        """The mean replica and how far the replicas are from it.

        The mean is the one that the plan's mixing preserves: ``sum_i lambda_i x_i`` with ``lambda`` of
        :meth:`Plan.means`, the plain mean unless the topology is weighted. If ranks were lost it is over those that are
        left, their weights scaled to sum to one.

        Args:
            label: Name in the ledger.
            take: Called with each part of a lane and its mean, which it may keep, instead of collecting whole lanes: then there
                is never a second copy of the model.
            lend: Whether a lane that is known to be equal on all ranks is returned itself, not as a copy.

        Returns ``(distance, means)``: ``distance`` is ``sqrt(sum_i lambda_i ||x_i - mean||^2)`` over all parameters,
        ``means`` the mean of each lane of :attr:`flat` (none with ``take``), then of the buffers' message. Costs one all-reduce
        of the model and one of a number (counted as overhead).
        """
        self.flat.reclaim()
        return self.mean.consensus(self.flat.lanes, self.buffers, label, take, lend)

    def average(self, names: Sequence[str]) -> Comm[None]:
        """Give these parameters their mean over all replicas, now."""
        return self.mean.average([self.parameters[name] for name in names])

    def wait_pending(self) -> Comm[None]:
        """Wait for everything in flight without applying it, so that the state can be saved."""
        # A result may change the size of the next message.
        self.schedule.begin_rounds(self.step, only_by_size=True)
        for runner in self.runners:
            yield from runner.wait_pending()
        yield from self._rounds.drift.wait_pending()
        if self.fitter is not None:
            yield from self.fitter.wait_pending()

    def channels(self, label: str) -> list[Channel]:
        """The channels of a sync, one for each of its messages (buckets of gradients, tensors of different types).

        For example the norm of what error feedback keeps back, here of this rank:

        .. code-block:: python

            residuals = [channel.state.memory["residual"] for channel in engine.channels("gradients")]
            norm = torch.stack([residual.norm() for residual in residuals]).norm()

        Args:
            label: Name of the sync as in the ledger, see :meth:`Plan.labels`.

        Raises:
            ValueError: no sync has this label.
        """
        runners = [runner for runner in self.all_runners if runner.label == label]
        if not runners:
            labels = ", ".join(repr(runner.label) for runner in self.all_runners)
            raise RefusalError(f"Engine.channels(label={label!r}): must be one of {labels}")
        return [lane.channel for runner in runners for lane in runner.lanes]


def _no_lr(name: str) -> float:
    raise RuntimeError(f"a correction or memory needs the learning rate of {name!r}: give Engine(lr=...)")


def _no_state(name: str, key: str) -> Tensor:
    raise RuntimeError(f"the plan needs the optimizer's {key!r} of {name!r}: give Engine(optimizer_state=...)")
