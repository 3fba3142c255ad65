"""The state of an engine: what a checkpoint must hold for a run to continue exactly."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from lightning_dopt._earlier import defaults, formats
from lightning_dopt._earlier.rules import Rules, has_editions, keys_of, stored_rules
from lightning_dopt._utils import later as _later
from lightning_dopt._utils.identity import change, difference, identity, parsed
from lightning_dopt.checkpoints.format import FORMAT, stamp
from lightning_dopt.comm.world import World
from lightning_dopt.engine.buffer_sync import BufferSync
from lightning_dopt.engine.carried import Carried
from lightning_dopt.engine.codec_fitter import CodecFitter
from lightning_dopt.engine.due import Due
from lightning_dopt.engine.gradient_runner import GradientRunner
from lightning_dopt.engine.link_fitter import LinkFitter
from lightning_dopt.engine.shared_factors import SharedFactorsChannel
from lightning_dopt.engine.sites import SiteChannel
from lightning_dopt.engine.sync_runner import SyncRunner, lanes_of
from lightning_dopt.engine.table_steps import TableSteps
from lightning_dopt.errors import RefusalError
from lightning_dopt.plan import Plan


class EngineState:
    """Saves and loads an engine.

    Attributes:
        plan: The plan that the engine runs.
        world: The ranks.
        step: How many optimizer steps are complete.
        gradients: The gradient syncs of each optimizer.
        runners: The syncs before and after the optimizer's update.
        between: The syncs that run between the two passes of a step.
        buffer_sync: Averages buffers if the plan has no sync of its own for them.
        schedule: Knows which syncs belong to a step.
        fitter: Fits rounds and bits to the link; ``None`` if the syncs run as the plan has them.
        carried: All that outlives a step, in the order in which it is loaded.
    """

    plan: Plan
    world: World
    step: int
    gradients: Sequence[Sequence[GradientRunner]]
    runners: list[SyncRunner]
    between: list[SyncRunner]
    buffer_sync: BufferSync | None
    schedule: Due
    carried: list[Carried]
    fitter: LinkFitter | None
    codec_fitter: CodecFitter | None = None
    rules = Rules()
    """The rules that the run began with."""
    _begun: bool
    _given: Plan
    """The plan as it was passed; :attr:`plan` differs if a resumed run began with other defaults."""
    _defaults: int
    """The format of the release with the defaults that :attr:`plan` has."""

    def _replace_plan(self, plan: Plan) -> None:
        """Make the engine again, for another plan over the same tensors."""
        raise NotImplementedError

    @property
    def _half_precision(self) -> bool:
        """Whether messages are adapted to weights of 16 bits."""
        raise NotImplementedError

    def take_rules(self, rules: Rules, plan: Plan | None = None) -> None:
        """Continue with the rules of an earlier engine, and with its plan if given. The runners are built again if they must be."""
        before = self._choices
        changes_shares = rules.gradients_in_shares != self.rules.gradients_in_shares
        needs_other_channels = changes_shares and (rules.gradients_in_shares or self._has_shares)
        # A subclass may be unable to scale tables.
        self.rules = replace(rules, scales_tables=rules.scales_tables and type(self).rules.scales_tables)
        if plan is not None:
            self._replace_plan(plan)
        elif needs_other_channels or self._choices != before:
            self._replace_plan(self.plan)
        elif self.fitter is not None:
            self.fitter.rules = self.rules

    @property
    def _choices(self) -> tuple[bool, ...]:
        """The effects of the rules on the runners of this plan."""
        return self._half_precision, self.rules.first_edition, self._has_table_steps, self._suits_fine_tunes

    @property
    def _suits_fine_tunes(self) -> bool:
        return self.rules.suits_fine_tunes and (self.plan.outer_step or has_editions(self.plan))

    @property
    def _has_table_steps(self) -> bool:
        return self.rules.scales_tables and TableSteps.suit(self.plan)

    @property
    def buffer_runner(self) -> SyncRunner | None:
        """The runner of :attr:`buffer_sync`."""
        return None if self.buffer_sync is None else self.buffer_sync.runner

    @property
    def all_runners(self) -> list[SyncRunner]:
        """The runners of all syncs, in the order of a checkpoint."""
        gradients = [g.runner for runners in self.gradients for g in runners]
        runners = gradients + self.between + self.runners
        if self.buffer_runner is not None:
            runners.append(self.buffer_runner)
        return runners

    def state_dict(self) -> dict[str, Any]:
        """Everything that the plan keeps on this replica between steps: tensors and plain values (call :meth:`wait_pending` first).

        Raises:
            Exception: the error of a check that an accelerator has completed since the last step; nothing is saved then.
        """
        _later.flush()
        state = {
            **stamp(plan=self.plan),
            "defaults": self._defaults,
            **keys_of(self.rules, self.plan),
            "step": self.step,
            "begun": self._begun,
            "ends": dict(self.schedule.ends),
            "ledger": self.world.ledger.state_dict(),
            "clock": self.world.clock.state_dict() if self.world.clock is not None else None,
        }
        if defaults.by_rank(self.plan) is not self.plan:
            state["sparse_in_two_levels"] = True
        if self._has_shares:
            state["gradients_in_shares"] = True
        for part in self.carried:
            part.save(state)
        return state

    def schedules(self) -> dict[str, Any]:
        """The part of the state that does not depend on the number of ranks: steps and rounds."""
        state = {
            "step": self.step,
            "ends": dict(self.schedule.ends),
            "defaults": self._defaults,
            **keys_of(self.rules, self.plan),
            "rounds": {runner.label: runner.rounds for runner in self.all_runners},
        }
        if self.fitter is not None:
            state["rung"] = self.fitter.ladder.index
            state["shortens"] = self.fitter.short is not None
        if self.codec_fitter is not None:
            state["codec_rung"] = self.codec_fitter.ladder.rung
        if self.buffer_sync is not None:
            state["selects_buffers"] = self.buffer_sync.selects or self.world.size == 1
        return state

    def load_schedules(self, state: dict[str, Any]) -> None:
        """Continue the schedules of :meth:`schedules`, with anchors taken from the parameters as they are now."""
        version = state.get("defaults", FORMAT)
        plan = defaults.of_format(version, self._given)
        if "rung" in state:
            plan = defaults.adapting(plan)
        self._continue_with(plan, version, stored_rules(state, plan, self.rules))
        self._load_ends(state["ends"])
        self.begin_at(int(state["step"]), state.get("rung", 0))
        if self.codec_fitter is not None:
            self.codec_fitter.begin_on(state.get("codec_rung", 0))
        for runner in self.all_runners:
            runner.rounds = int(state["rounds"].get(runner.label, 0))

    def begin_at(self, step: int, rung: int = 0) -> None:
        """Let a new engine run its plan after so many steps, on the rung with this index."""
        self.step = step
        if self.fitter is not None:
            self.fitter.restart(step, rung)
        if self.buffer_sync is not None:
            self.buffer_sync.restart(self.rules.selects_buffers)
        for runner in self.all_runners:
            runner.stale = runner.depends_on_anchor and runner.sync.when.begins > self.step

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continue exactly where :meth:`state_dict` was taken, by this or an earlier version.

        If a default has changed since the run began, or ``transport="auto"`` would choose otherwise now, the run keeps what it
        began with, and a warning says so.

        Raises:
            ValueError: the state belongs to another plan, or a newer version has written it.
        """
        state = formats.migrated("engine", state)
        # This comes first, since it may build the runners again.
        other = self._follow(state)
        if other is not None:
            raise RefusalError(f"checkpoint was written by another plan ({other}); load it with the plan that it had")
        if ("fitter" in state) != (self.fitter is not None):
            raise RefusalError(
                "Plan(fit_link=True): only one of the checkpoint and this run can fit the link; resume with the same "
                "on_lost_peer, patience and leave_out"
            )
        self.step = self.world.step = int(state["step"])
        self._begun = bool(state["begun"])
        self.world.ledger.load_state_dict(state["ledger"])
        if self.world.clock is not None and state["clock"] is not None:
            self.world.clock.load_state_dict(state["clock"])
        for part in self.carried:
            part.load(state)
        # The fitter has chosen the schedules by now.
        self._load_ends(state["ends"])

    def _follow(self, state: dict[str, Any]) -> str | None:
        """Run the plan of a state in the present format. If that is not the given one, say how they differ."""
        stored = state["identity"]["plan"]
        plan = defaults.as_begun(stored, state["defaults"], self._given)
        if plan is None:
            return change(stored, defaults.of_format(state["defaults"], self._given))
        if "fitter" in state:
            plan = defaults.adapting(plan)
        self._continue_with(plan, state["defaults"], stored_rules(state, plan, self.rules))
        return None

    @property
    def _has_shares(self) -> bool:
        if self.codec_fitter is not None:
            return self.codec_fitter.builder.in_shares
        lanes = lanes_of(gradient.runner for runners in self.gradients for gradient in runners)
        are_divided = (isinstance(lane.channel, SiteChannel | SharedFactorsChannel) for lane in lanes)
        return self.plan.has_one_sender and any(are_divided)

    def _continue_with(self, plan: Plan, version: int, rules: Rules) -> None:
        """Take the rules of a stored run, and either the given plan or its form with the defaults of format ``version``."""
        if not rules.sparse_in_two_levels:
            plan = defaults.by_rank(plan)
        wants_given = plan is self._given
        runs_given = self.plan is self._given
        self._defaults = FORMAT if wants_given else version
        if runs_given and not wants_given and self.world.rank == 0:
            _say_continues(plan, self._given)
        self.take_rules(rules, None if wants_given == runs_given else plan)

    def _load_ends(self, ends: dict[str, int]) -> None:
        """Restore the ends of rounds. Their keys are texts of schedules, which may differ for equal schedules."""
        self.schedule.ends = {}
        for text, end in ends.items():
            for runner in self.runners:
                when = runner.sync.when
                if difference(parsed(text), when, "when") is None:
                    self.schedule.ends[repr(when)] = end


def _say_continues(begun: Plan, new: Plan) -> None:
    """Tell the user how the plan of a resumed run differs from that of a new one, if it does."""
    if repr(begun) != repr(new):
        defaults.say_continues(f"its earlier defaults ({change(identity(begun), new)})", "the present ones")
    elif _has_two_levels(begun) != _has_two_levels(new):
        defaults.say_continues("means in one level", "two")


def _has_two_levels(plan: Plan) -> bool:
    """Return whether a plan has the one changed default that its text does not show."""
    return any(sync.topology.site_size is not None for sync in plan) or defaults.by_rank(plan) is not plan
