"""Notice a fit under ``dopt host`` or ``dopt join`` that has one of Lightning's own strategies, and would train alone."""

from __future__ import annotations

import os
import re
import sys
from pathlib import Path

from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import Trainer, rank_zero_warn
from lightning_dopt.processes import launcher
from lightning_dopt.strategies.base import BaseStrategy
from lightning_dopt.strategies.base.checks import has_tuner


def check_strategy(trainer: Trainer) -> None:
    """Check a Trainer at the start of its fit. The strategies of this package check themselves.

    Raises:
        ValueError: the command's first fit cannot join the run, and seems to be its only one.
    """
    if not launcher.is_launched() or isinstance(trainer.strategy, BaseStrategy):
        return
    if os.environ.get(launcher.LOCAL_FITS) or getattr(trainer, "fast_dev_run", False):
        return
    line = (
        f"{type(trainer.strategy).__name__}: cannot join the run of `dopt host` or `dopt join`, so this fit stays on this "
        'machine; use Trainer(strategy="slow_link"), or add --local_fits before the -- if you intend that'
    )
    # A search before the run and a linear probe after it are often meant to be local.
    if not launcher.taken() and not has_tuner(trainer) and not _has_further_training():
        raise RefusalError(line)
    rank_zero_warn(line)


def _has_further_training() -> bool:
    """Return whether the script's text shows a second training, which may be the one that joins."""
    try:
        text = Path(sys.argv[0]).read_text(encoding="utf-8")
    except (OSError, ValueError):
        return False
    names_ours = re.search(r"slow_link|SlowLink|SiteStrategy|attach", text) is not None
    return names_ours and len(re.findall(r"\.fit\(|attach\w*\(|Fabric\(", text)) > 1
