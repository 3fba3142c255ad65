"""The migration of what the recipes have stored: their checkpoints, the facts of their hosted runs, and their exports.

Up to format 8, a run kept the rules by which it had begun to divide its data. Now it divides them as a new run does. So the
model of such a run gets the entry ``other_division``; see :mod:`lightning_dopt.export.division`.
"""

from __future__ import annotations

import warnings
from collections.abc import Mapping
from typing import Any

from lightning_dopt.checkpoints.format import EXPORT_KEY, State

_RECIPE = "lightning_dopt.recipe"
_RULES = "lightning_dopt.data_rules"
"""The number of the rules of a run: 1 for those of 0.7.0, and 2 for those of 0.8.0. Runs that began before have none."""
_OF_TEXTS = ("lightning_dopt.llm_finetune", "lightning_dopt.llm_classify")
_OF_IMAGES = "lightning_dopt.frozen_statistics"
_STRATEGY = "--trainer.strategy"
_PLANNER = ("planned", "PlannedStrategy")


def checkpoint_8(state: State) -> State:
    """Migrate the entries of a recipe in a whole checkpoint. That of another module stays as it is."""
    checkpoint = dict(state["checkpoint"])
    _replace_empty_average(checkpoint)
    _forget_planner(checkpoint)
    _note_division(checkpoint)
    return {"checkpoint": checkpoint}


def hosted_run_8(state: State) -> State:
    """A run has no hashes of the data of its machines, so nothing can show that their division is the same."""
    return {"other_division": [] if _has_other_rules(state["facts"]) else None}


def hosted_model_8(state: State) -> State:
    """Tell the runs of the recipes that divide data from all others, which lack the number of the rules too."""
    facts, about = state["facts"], state["about"]
    is_pretraining = "--model.pretrained" in about.get("card", {}).get("options", {})
    if _RULES in facts or "--data.classes" in facts or ("start" in about and not is_pretraining):
        return hosted_run_8(state)
    return {"other_division": None}


def timm_export_8(state: State) -> State:
    """Of all exports, only those of timm have recorded the rules. ``first_conv`` tells ours from the models of others."""
    config = state["config"]
    is_ours = "model_args" in config and config["pretrained_cfg"].get("first_conv", "") is None
    return {"other_division": [] if is_ours and _has_other_rules(config) else None}


def _has_other_rules(entries: Mapping[str, Any]) -> bool:
    return entries.get(_RULES) != 2


def _replace_empty_average(checkpoint: State) -> None:
    """Lightning's ``WeightAveraging`` has copied the classifiers before they had a network."""
    if checkpoint.get("current_model_state") and not checkpoint["state_dict"]:
        warnings.warn("the checkpoint has no averaged weights, so the last trained ones are used", stacklevel=1)
        checkpoint["state_dict"] = checkpoint["current_model_state"]


def _forget_planner(checkpoint: State) -> None:
    """Remove ``strategy="planned"`` from the options that a resume compares. The engine checks its stored plan."""
    own = checkpoint.get(_RECIPE, {})
    if (own.get("command") or {}).get(_STRATEGY) in _PLANNER:
        checkpoint[_RECIPE] = own | {"command": _without_strategy(own["command"])}
    options = checkpoint.get(EXPORT_KEY, {}).get("card", {}).get("options", {})
    if options.get(_STRATEGY) in _PLANNER:
        _update_card(checkpoint, options=_without_strategy(options))


def _without_strategy(options: State) -> State:
    return {name: value for name, value in options.items() if not name.startswith(_STRATEGY)}


def _note_division(checkpoint: State) -> None:
    """Give the model the hashes of what other rules have trained it on, and let its data module expect other rows."""
    about = checkpoint.get(EXPORT_KEY, {})
    if _OF_IMAGES in checkpoint and _has_other_rules(about):
        _update_card(checkpoint, other_division=[])  # a data module that is wrapped in another has no state
    entry = "fingerprints" if checkpoint.keys() & _OF_TEXTS else "sites"
    if entry == "sites" and about.get("kind") != "timm":
        return
    # The state of a data module lies under the name of its class, which may be a subclass.
    for name, data in list(checkpoint.items()):
        if not isinstance(data, dict) or entry not in data or not _has_other_rules(data):
            continue
        checkpoint[name] = data | {"other_rules": True}
        hashes = data[entry] if entry == "sites" else data[entry].values()
        # A private run has no hash of its examples, only one of their number and place.
        is_private = any("DifferentialPrivacy" in str(key) for key in checkpoint.get("callbacks", ()))
        _update_card(checkpoint, other_division=[] if is_private else sorted(set(hashes)))


def _update_card(checkpoint: State, **entries: Any) -> None:
    about = checkpoint.get(EXPORT_KEY)
    if about is not None:
        checkpoint[EXPORT_KEY] = about | {"card": about.get("card", {}) | entries}
