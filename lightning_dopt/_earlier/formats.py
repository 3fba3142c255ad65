"""The chain of migrations from each earlier format of stored states to the present one."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from lightning_dopt._earlier import table
from lightning_dopt._utils.identity import parsed
from lightning_dopt.checkpoints.format import FORMAT, State, refuse_newer


def migrated(kind: str, state: Mapping[str, Any]) -> State:
    """Return a stored state in the present format. The argument does not change; tensors are shared.

    Args:
        kind: What has written the state, such as ``"engine"``.
        state: The state.

    Raises:
        ValueError: a newer version has written it.
    """
    state = dict(state)
    version = state["format"] if "format" in state else _unstamped(kind, state)
    refuse_newer(version, f"the stored {kind} state")
    for steps in _STEPS[version:]:
        state = steps[kind](state) if kind in steps else state
    return state | {"format": FORMAT}


def _unstamped(kind: str, state: State) -> int:
    """Tell format 0 from 1. Where they look the same, the steps from 0 must suit both."""
    if kind == "engine":
        return int("late" in state)
    return int(kind == "pace" and "communicates" in state["turns"])


# ---------------------------------------------------------------------- from 0 to 1


def plan_of_format_0(text: str) -> Any:
    """Return the identity of a plan from its text in format 0."""
    return _present_arguments(parsed(text))


def _present_arguments(data: Any) -> Any:
    """Rename arguments, and write out those defaults that the text leaves out and that have changed."""
    if isinstance(data, list):
        return [_present_arguments(entry) for entry in data]
    if not isinstance(data, dict) or "class" not in data:
        return data
    arguments = {name: _present_arguments(value) for name, value in data["arguments"].items()}
    if data["class"] == "Sync" and "peers" in arguments:
        arguments["topology"] = arguments.pop("peers")
    if data["class"] in ("ExactDiffusion", "Extra"):
        arguments.setdefault("kappa", table.OPTIONS["kappa"].default)
    return {"class": data["class"], "arguments": arguments}


def _engine_0(state: State) -> State:
    runners = [
        runner
        | {
            "stale": None,
            "lanes": [lane | {"channel": _shared_warm_starts(lane["channel"])} for lane in runner["lanes"]],
        }
        for runner in state["runners"]
    ]
    return state | {
        "identity": {"plan": plan_of_format_0(state["plan"])},
        "runners": runners,
        "late": None,
        "defaults": 0,
    }


def _shared_warm_starts(tensors: State) -> State:
    """Each phase of a codec had its own warm starts. Those of the last phase that has begun remain."""
    renamed = {}
    for name, tensor in tensors.items():
        relay = re.fullmatch(r"(phase\d+)\.relay\.(.*)", name)
        renamed[f"{relay[1]}.{relay[2]}" if relay else re.sub(r"^phase\d+\.", "codec.", name)] = tensor
    return renamed


def _pace_0(state: State) -> State:
    turns = dict(state["turns"])
    turns["communicates"] = turns.pop("talks")
    return state | {"turns": turns}


# ---------------------------------------------------------------------- from 1 to 2


def _texts_as_data(names: tuple[str, ...], state: State) -> State:
    return {"identity": {name: parsed(state[name]) for name in names}, "defaults": 1} | state


def _engine_1(state: State) -> State:
    """Transports were not stored; :mod:`lightning_dopt.engine.resolved` infers them."""
    return _texts_as_data(("plan",), state) | {"resolved": None}


def _privacy_1(state: State) -> State:
    """Poisson draws followed from a public seed, so they count as no sampling. The seed of the noise is not used again."""
    own = state.pop("secret", None)
    if own is not None:
        state["secret"] = {"estimator": own["estimator"], "epoch": {"layout": None, "index": 0, "noise": 0.0}}
    return state | {
        "history": [[noise, 1.0, count] for noise, _, count in state["history"]],
        "known_noise": own is not None and own["seed"] < 2**64,  # a secret one had 128 bits
        "batches": 0,
        "run": "",
        "folders": [],
        "rest": None,
    }


_STEPS: list[dict[str, Callable[[State], State]]] = [
    {"engine": _engine_0, "pace": _pace_0, "hub": lambda state: state | {"defaults": 0}},
    {
        "engine": _engine_1,
        "hub": partial(_texts_as_data, ("rule", "local_steps")),
        "local learning": partial(_texts_as_data, ("rule",)),
        "pace": partial(_texts_as_data, ("pace",)),
        "privacy": _privacy_1,
        "push": partial(_texts_as_data, ("codec",)),
    },
    {},
    {},
    {},
    {},
    {},
    {},
]
"""Entry ``k`` leads from format ``k`` to ``k + 1``, for each kind of state that has changed."""
