"""The chain of migrations from each earlier format of stored states to the present one.

| format | since | has brought |
|---|---|---|
| 0, 1 | before 0.1.0 | no entry ``format``, and plans as text |
| 2 | 0.1.0 | plans as data, and the transport of each message |
| 3 | | references from the file of a rank to tensors in other files of its save |
| 4, 5 | 0.2.0, 0.3.0 | other outer steps of ``slow_link`` |
| 6 | 0.6.0 | the suffix ``.replica``, and messages that the ranks of a machine divide |
| 7, 8 | 0.7.0, 0.8.0 | entries for the rules of the release in which a run began |
| 9 | | one rule for all runs, so those entries are not read |
| 10 | | plans without three gains of ``BoundedNesterov``, and the size of the first weights |
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from lightning_dopt._utils.identity import difference, identity, parsed
from lightning_dopt.checkpoints.format import FORMAT, State
from lightning_dopt.migrations import engines, low_rank, plans, recipes


def migrate(kind: str, state: Mapping[str, Any], into: Any) -> State:
    """Return a state of an earlier format in the present one; see :func:`~lightning_dopt.checkpoints.format.migrated`."""
    state = dict(state)
    version = state["format"] if "format" in state else _unstamped(kind, state)
    for steps in _STEPS[version:]:
        state = steps[kind](state) if kind in steps else state
    if "identity" in state:
        state["identity"] = plans.without_removed_options(state["identity"])
    state["format"] = FORMAT
    return state if into is None or version >= 9 else _FITS[kind](state, into)


def _unstamped(kind: str, state: State) -> int:
    """Tell format 0 from 1. Where they look the same, the steps from 0 must suit both."""
    if kind in ("engine", "plan"):
        return int("late" in state)
    return int(kind == "pace" and "communicates" in state["turns"])


# ---------------------------------------------------------------------- from 0 to 1


def _plan_0(state: State) -> State:
    return state | {"identity": {"plan": _present_arguments(parsed(state["plan"]))}}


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
        # Its state is in other units, so it must not count as the present correction.
        arguments.setdefault("kappa", 1.0)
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
    return _plan_0(state) | {"runners": runners, "late": None}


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


def _hub_for_rule(state: State, rule: Any) -> State:
    """The schedule of a hub had no slack in format 0. Runs that began then have stored that in later formats too."""
    other = difference(state["identity"]["rule"], rule, "rule") or ""
    if state.get("defaults") == 0 and other.endswith(".slack"):
        return state | {"identity": state["identity"] | {"rule": identity(rule)}}
    return state


# ---------------------------------------------------------------------- from 1 to 2


def _texts_as_data(names: tuple[str, ...], state: State) -> State:
    return {"identity": {name: parsed(state[name]) for name in names}} | state


def _engine_1(state: State) -> State:
    """Transports were not stored, so each channel takes the present one."""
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


# ---------------------------------------------------------------------- from 8 to 9


def _plan_8(state: State) -> State:
    """The entry of a main file has its plan as text only."""
    return _texts_as_data(("plan",), state)


def _rank_file_8(state: State) -> State:
    """Only the whole file says that ``strategy="planned"`` has chosen the plan of its engine."""
    contents = dict(state["contents"])
    if contents.pop("lightning_dopt_planned", None) is not None:
        own = contents["lightning_dopt"]
        contents["lightning_dopt"] = own | {"engine": own["engine"] | {"planned": True}}
    return state | {"contents": contents}


# ---------------------------------------------------------------------- from 9 to 10


def _engine_9(state: State) -> State:
    """Reports of times had no bits and no round trip. One of an earlier release may have waited in any later state."""
    for key, whole in (("fitter", [0.0, 0.0, 0.0, 0.0, 1.0, 0.0]), ("codec_fitter", [0.0] * 4)):
        if report := state.get(key, {}).get("report"):
            state = state | {key: state[key] | {"report": report + whole[len(report) :]}}
    return state


_STEPS: list[dict[str, Callable[[State], State]]] = [
    {"engine": _engine_0, "plan": _plan_0, "pace": _pace_0, "hub": lambda state: state | {"defaults": 0}},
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
    {
        "plan": _plan_8,
        "rank file": _rank_file_8,
        "recipe": recipes.checkpoint_8,
        "hosted recipe": recipes.hosted_run_8,
        "hosted model": recipes.hosted_model_8,
        "timm export": recipes.timm_export_8,
        "low-rank": low_rank.state_8,
        "low-rank callback": low_rank.pickle_8,
        "low-rank conversion": low_rank.conversion_8,
        "low-rank factors": low_rank.factors_8,
    },
    {"engine": _engine_9},
]
"""Entry ``k`` leads from format ``k`` to ``k + 1``, for each kind of state that has changed."""
_FITS: dict[str, Callable[[State, Any], State]] = {
    "engine": engines.for_engine,
    "plan": engines.for_plan,
    "hub": _hub_for_rule,
    "low-rank conversion": low_rank.for_model,
    "low-rank weights": low_rank.for_call,
}
"""The last step, which needs what the state is loaded into. Format 9 has today's lanes and models."""
