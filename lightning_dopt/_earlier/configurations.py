"""The migration of configurations that ``dopt fit`` has saved. They list every default of their release."""

from __future__ import annotations

from typing import Any

from lightning_dopt._earlier.formats import FORMAT

HEADER = f"lightning_dopt format {FORMAT}, configuration 2"
"""The comment at the top of a saved configuration."""
_FIRST_HEADER = "# lightning_dopt format 4"
_SLOW_LINK = ("SlowLinkStrategy", "slow_link")


def migrate(text: str, strategy: Any) -> None:
    """Change the strategy that was loaded from a text in place, so that it means what it meant when it was saved."""
    if _FIRST_HEADER in text.splitlines():
        _adapt_rounds(strategy)


def _adapt_rounds(value: Any) -> None:
    """``sync_every: 8`` was the default of ``slow_link``, and did not fix the rounds."""
    if not isinstance(value, dict):
        return
    options = value.get("init_args")
    is_slow_link = str(value.get("class_path")).endswith(_SLOW_LINK)
    if is_slow_link and isinstance(options, dict) and options.get("sync_every") == 8:
        options["sync_every"] = "adaptive"
    for inner in value.values():
        _adapt_rounds(inner)
