"""The migration of configurations that ``dopt fit`` has saved. They list every option and default of their release."""

from __future__ import annotations

import re
import warnings
from typing import Any

from lightning_dopt.migrations.paths import present_path
from lightning_dopt.migrations.plans import REMOVED_GAINS

_PACKAGES = ("lightning_dopt.", "recipes.")
_HEADER = re.compile(r"^# lightning_dopt format (\d+)", re.MULTILINE)
_REMOVED = {
    "kappa": ("ExactDiffusion", "Extra", "exact_diffusion", "extra"),
    "nu": ("QuasiGlobalMomentum", "qg_dsgdm"),
    "stay": ("SiteStrategy",),
}
"""Options that are gone, and what had them."""
_OF_PLANNER = ("prefer", "max_loss", "steps", "step_seconds", "pretrained")


def migrate(text: str, configuration: Any) -> None:
    """Give a configuration that was loaded from a text the present paths and options, in place."""
    if any(package in text for package in _PACKAGES):
        header = _HEADER.search(text)
        _migrate(configuration, int(header[1]) if header else None)


def _migrate(value: Any, version: int | None) -> None:
    """Migrate all components within a value. ``LightningCLI`` writes no header, so the format may be unknown."""
    if isinstance(value, list):
        for entry in value:
            _migrate(entry, version)
    elif isinstance(value, dict):
        _migrate(list(value.values()), version)
        if str(value.get("class_path")).startswith(_PACKAGES):
            _migrate_component(value, version)


def _migrate_component(component: dict[str, Any], version: int | None) -> None:
    component["class_path"] = present_path(component["class_path"])
    if component["class_path"].startswith("recipes."):  # it may be the user's own
        return
    name = component["class_path"].rpartition(".")[2]
    options = component.get("init_args")
    if not isinstance(options, dict):
        options = {}
    if name == "Sync" and (peers := options.pop("peers", None)) is not None:
        options["topology"] = peers
    for option, owners in _REMOVED.items():
        if name in owners:
            options.pop(option, None)
    if name == "BoundedNesterov":
        for option, default in REMOVED_GAINS.items():
            if options.pop(option, default) != default:
                warnings.warn(f"the configuration sets {option}, which is gone; it runs without it", stacklevel=2)
    if name in ("SlowLinkStrategy", "slow_link") and version is not None and version <= 4:
        _drop_defaults_of_slow_link(options, version)
    if version is not None and version <= 8 and options.get("sync_dist") == "logged":  # it was the default
        del options["sync_dist"]
    if name == "PlannedStrategy":
        component["class_path"] = "lightning_dopt.SlowLinkStrategy"
        for option in _OF_PLANNER:
            options.pop(option, None)
        warnings.warn("the configuration has PlannedStrategy, which is gone; it runs with slow_link", stacklevel=2)


def _drop_defaults_of_slow_link(options: dict[str, Any], version: int) -> None:
    """Remove values that were the defaults, and that now fix the rounds or select another outer step."""
    if options.get("sync_every") == 8:
        options["sync_every"] = "adaptive"
    if version < 4 and (options.get("outer_lr"), options.get("outer_momentum")) == (0.7, 0.5):
        del options["outer_lr"], options["outer_momentum"]
