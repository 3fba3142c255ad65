"""Find in a checkpoint how its model was converted to low-rank layers."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from lightning_dopt.checkpoints.format import EXPORT_KEY, migrated
from lightning_dopt.lowrank.convert import Conversion

_NOT_MATRICES = ("CRNet", "CoLA")


def callback_state(checkpoint: Mapping[str, Any]) -> dict[str, Any]:
    """Return the state of the callback ``LowRank``; it is empty if the checkpoint has none."""
    states = checkpoint.get("callbacks", {}).values()
    return next((state for state in states if isinstance(state, dict) and {"options", "restarted"} <= set(state)), {})


def conversions_in(checkpoint: Mapping[str, Any], about: Mapping[str, Any] | None) -> list[Conversion]:
    """Return the conversions of a checkpoint's module, from the callback's state or the description ``about``."""
    state = {"conversions": (about or {}).get("low_rank", [])} | callback_state(checkpoint)
    return migrated("low-rank", state)["conversions"] if any(state.values()) else []


def make_ordinary(checkpoint: dict[str, Any]) -> None:
    """Remove the conversions from the checkpoint of a model that is dense for good."""
    if state := callback_state(checkpoint):
        checkpoint["callbacks"] = {key: each for key, each in checkpoint["callbacks"].items() if each is not state}
    if about := {key: value for key, value in checkpoint.pop(EXPORT_KEY, {}).items() if key != "low_rank"}:
        checkpoint[EXPORT_KEY] = about


def of_network(about: Mapping[str, Any]) -> list[Conversion]:
    """Return the conversions of the described network, with names that start there instead of at the module."""
    prefix = about.get("prefix", "")
    inside = [each for each in about.get("low_rank", ()) if f"{each['blocks']}.".startswith(prefix)]
    return [each | {"blocks": each["blocks"][len(prefix) :]} for each in inside]


def can_merge(conversions: list[Conversion]) -> bool:
    """Check that each converted layer equals one matrix."""
    of_no_matrices = [each for each in conversions if each["method"]["name"] in _NOT_MATRICES]
    present = [migrated("low-rank conversion", each) for each in of_no_matrices]
    return all(set(each["layers"]) == set(each["plain"]) for each in present)
