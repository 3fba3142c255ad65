"""The migration of configurations that ``dopt fit`` has saved. They list every default of their release."""

from __future__ import annotations

from typing import Any

from lightning_dopt._earlier.defaults import outer_lr_of_format_4
from lightning_dopt.checkpoints.format import FORMAT

HEADER = f"lightning_dopt format {FORMAT}, configuration 2"
"""The comment at the top of a saved configuration."""
_FIRST_HEADER = "# lightning_dopt format 4"
_SLOW_LINK = ("SlowLinkStrategy", "slow_link")


def migrate(text: str, strategy: Any) -> None:
    """Change the strategy that was loaded from a text in place, so that it means what it meant when it was saved."""
    if _FIRST_HEADER in text.splitlines():
        _migrate_format_4(strategy)


def _migrate_format_4(value: Any) -> None:
    """``slow_link`` had ``ScaledNesterov``. Its default was ``sync_every: 8``, which did not fix the rounds."""
    if not isinstance(value, dict):
        return
    for inner in value.values():
        _migrate_format_4(inner)
    options = value.get("init_args")
    if not (str(value.get("class_path")).endswith(_SLOW_LINK) and isinstance(options, dict)):
        return
    steps = options.get("sync_every")
    if steps == 8:
        options["sync_every"] = "adaptive"
    if not isinstance(steps, int) or steps < 1:  # the file was edited
        steps = 8
    rule = {"class_path": "lightning_dopt.outer.ScaledNesterov", "init_args": {"lr": outer_lr_of_format_4(steps)}}
    options.setdefault("outer", rule)
