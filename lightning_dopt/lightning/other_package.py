"""Tell the user what to write if a Trainer of the other Lightning package gets one of our strategies."""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable

from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import PACKAGE, _private
from lightning_dopt_command.import_hooks import after_import

_OTHER = "pytorch_lightning" if PACKAGE == "lightning" else "lightning.pytorch"
_CONNECTOR = f"{_OTHER}.trainer.connectors.accelerator_connector"


@functools.cache
def watch(is_ours: Callable[[object], bool]) -> None:
    """Check the Trainers of that package, also if it is imported later. ``is_ours`` recognizes our names and objects."""

    def check(strategy: object) -> None:
        is_its_own = isinstance(strategy, str) and strategy in sys.modules[_CONNECTOR].StrategyRegistry
        if is_ours(strategy) and not is_its_own:
            other = _OTHER.partition(".")[0]
            raise RefusalError(
                f"lightning_dopt builds on {PACKAGE!r}, and this Trainer is of {other!r}: make `import {other}  # isort: skip` "
                f"the first import of your script, or set DOPT_LIGHTNING={other}"
            )

    after_import(_CONNECTOR, lambda module: _private.before_choice_of_strategy(module, check))
