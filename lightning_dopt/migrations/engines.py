"""Fit the state of an engine from an earlier release to the engine that the same call makes today."""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from typing import Any

import torch

from lightning_dopt._utils.identity import change, difference, identity
from lightning_dopt._utils.names import plain_name
from lightning_dopt.checkpoints.format import State, stamp
from lightning_dopt.corrections import MatrixStep
from lightning_dopt.engine import Engine
from lightning_dopt.engine.lane_runner import LaneRunner
from lightning_dopt.engine.replica_step import packed
from lightning_dopt.engine.resolved import resolved
from lightning_dopt.engine.sync_runner import SyncRunner
from lightning_dopt.engine.two_levels import TwoLevelChannel
from lightning_dopt.flat.slots import Field, Lane
from lightning_dopt.plan import Plan
from lightning_dopt.strategies.bilevel.runtime.plan import BilevelPlan


def for_plan(state: State, plan: Plan) -> State:
    """Give a state the identity of a plan that can continue its replicas. Any other state stays as it is."""
    stored = state["identity"]["plan"]
    if _has_same_syncs(stored, plan) or (state.get("planned") and _suits_any_choice(stored, plan)):
        return state | stamp(plan=plan)
    return state


def _has_same_syncs(stored: Any, plan: Plan) -> bool:
    """Return whether two plans send the same tensors at the same steps to the same ranks.

    Releases have changed the codec, the outer step and the merge of a call. Replicas that met under one plan meet under the other.
    """
    then, now = stored.get("arguments", {}), identity(plan)["arguments"]
    syncs = [sync["arguments"] for sync in then.get("syncs", [])]
    if isinstance(plan, BilevelPlan):
        levels = plan.levels()
        has_same_options = (
            difference(stored | {"arguments": then | {name: now[name] for name in levels}}, plan, "") is None
        )
        return has_same_options and all(_has_same_syncs(then.get(name, {}), each) for name, each in levels.items())
    if len(syncs) != len(plan.syncs) or _within(stored) != plan.within:
        return False
    if _classes(then.get("corrections", [])) != _classes(now.get("corrections", [])):
        return False
    # Matrix steps have come to leave out tables, which another sync of the plan then sends.
    has_matrix_steps = any(isinstance(correction, MatrixStep) for correction in plan.corrections)
    return all(
        difference(saved.get("when"), sync.when, "when") is None
        and difference(saved.get("what"), sync.what, "what") in (None, "what.match" if has_matrix_steps else None)
        and _classes([saved.get("topology", {})]) == [type(sync.topology).__name__]
        for saved, sync in zip(syncs, plan, strict=True)
    )


def _suits_any_choice(stored: Any, plan: Plan) -> bool:
    """Return whether a plan can continue the replicas of ``strategy="planned"``, which chose its method during the run."""
    sent = _classes([sync["arguments"]["what"] for sync in stored["arguments"]["syncs"]])
    if set(sent) == {"Gradients"}:  # the replicas are equal
        return True
    return plan.is_for_slow_links and _within(stored) == plan.within


def _classes(components: list[Any]) -> list[str | None]:
    return [component.get("class") for component in components]


def _within(stored: Any) -> int:
    """Return the number of ranks that formed a replica."""
    for sync in stored.get("arguments", {}).get("syncs", []):
        topology = sync["arguments"].get("topology", {})
        if topology.get("class") == "Sites":
            return int(topology["arguments"]["size"])
    return 1


def for_engine(state: State, engine: Engine) -> State:
    """Return the state with which an engine continues. That of another method stays as it is, and the engine refuses it."""
    stored, plan = state["identity"]["plan"], engine.plan
    # Rounds of 8 steps followed the link while 8 was the default.
    fitted_fixed_rounds = "fitter" in state and not plan.fit_link
    if difference(stored, plan, "") is None and not fitted_fixed_rounds:
        return _with_own_progress(_with_present_lanes(_with_plain_names(state, engine), engine), engine)
    fitted = for_plan(state, plan)
    if fitted is state:
        return state
    if isinstance(plan, BilevelPlan):  # the engines of its levels have the state, and come here in turn
        return _with_present_lanes(fitted, engine)
    _say(
        engine,
        f"the checkpoint is of an earlier release with another plan ({change(stored, plan)}); each replica keeps its weights "
        "and its optimizer, and the plan's outer momentum, error feedback and corrections begin again",
    )
    return {name: fitted[name] for name in ("format", "plan", "identity", "step", "ledger", "clock")}


def _with_plain_names(state: State, engine: Engine) -> State:
    """Plain loops stored the names that parameters have in a compiled model."""
    return state | {
        key: [name if name in engine.parameters else plain_name(name) for name in state[key]]
        for key in ("zero_rates", "masked")
        if state.get(key)
    }


def _with_present_lanes(state: State, engine: Engine) -> State:
    """Leave out the tensors for which the present channels have no place, and fill in what was not stored."""
    has_transports = state["resolved"] is not None
    transports = [list(lanes) for lanes in state["resolved"] or resolved(engine.all_runners)]
    runners = []
    has_dropped = False
    for k, (runner, saved) in enumerate(zip(engine.all_runners, state["runners"], strict=False)):
        lanes = list(saved["lanes"])
        for j, (lane, saved_lane) in enumerate(zip(runner.lanes, saved["lanes"], strict=False)):
            tensors = saved_lane["channel"]
            if _is_newly_divided(state, runner, lane, engine.plan):
                tensors = {}
                transports[k][j] = transports[k][j] | {"transports": []}
            elif not has_transports:
                tensors = _without_unused_relays(tensors, lane)
            has_dropped |= len(tensors) < len(saved_lane["channel"])
            lanes[j] = saved_lane | {"channel": _with_own_residual(tensors, lane, engine)}
        stale = saved["stale"]
        if stale is None:
            stale = runner.depends_on_anchor and runner.sync.when.begins > state["step"]
        runners.append(saved | {"lanes": lanes, "stale": stale})
    if has_dropped:
        _say(
            engine,
            "the checkpoint is of an earlier release that sent other messages; their error feedback begins again",
        )
    return state | {"runners": runners + state["runners"][len(runners) :], "resolved": transports}


def _with_own_residual(tensors: State, lane: LaneRunner, engine: Engine) -> State:
    """Each device of a machine kept the whole residual of low ranks in 0.8.0, and keeps a share now."""
    saved, present = (each.get("memory.residual") for each in (tensors, lane.channel.tensors()))
    if saved is None or present is None or not len(present) < len(saved) == lane.lane.numel:
        return tensors
    own = saved[engine.world.rank % engine.plan.within * len(present) :][: len(present)]
    return tensors | {"memory.residual": torch.cat([own, own.new_zeros(len(present) - len(own))])}


def _with_own_progress(state: State, engine: Engine) -> State:
    """Each device of a machine took the outer step of all tensors in 0.7.0, and takes that of some now."""
    steps = engine.replica_step
    if steps is None or not state.get(steps.key):
        return state
    lanes = zip(state[steps.key], steps.lanes, steps.steps, strict=True)
    return state | {steps.key: [_own_part(saved, fields, step.lane) for saved, (_, fields), step in lanes]}


def _own_part(saved: State, fields: Sequence[Field], own: Lane) -> State:
    if len(saved["progress"]) == own.numel:
        return saved
    names = {field.name for field in own.fields}
    indices = [k for k, field in enumerate(fields) if field.name in names]
    stored = packed(fields)
    # Torch matches the state with the tensors by their order in this list.
    groups = [group | {"params": indices} for group in saved["optimizer"]["param_groups"]]
    state = {k: value for k, value in saved["optimizer"]["state"].items() if k in indices}
    progress = torch.cat([stored[k].of(saved["progress"]).view(-1) for k in indices])
    return {"progress": progress, "optimizer": {"state": state, "param_groups": groups}}


def _is_newly_divided(state: State, runner: SyncRunner, lane: LaneRunner, plan: Plan) -> bool:
    """Return whether the ranks of a machine now divide a message that each of them has kept whole."""
    if not isinstance(lane.channel, TwoLevelChannel):
        return False
    if plan.has_one_sender:
        return runner.sync.what.slot == "gradients" and not state.get("gradients_in_shares")
    return not runner.sync.topology.complete and not state.get("sparse_in_two_levels")


def _without_unused_relays(tensors: State, lane: LaneRunner) -> State:
    """A run without stored transports takes the present ones, which may have no second phase."""
    present = lane.channel.tensors()
    return {
        name: saved for name, saved in tensors.items() if name in present or not name.startswith(("relay.", "phase"))
    }


def _say(engine: Engine, line: str) -> None:
    if engine.world.rank == 0:
        warnings.warn(line, stacklevel=2)
