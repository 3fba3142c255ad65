"""Leave out the messages of Lightning that advertise, or that a user of ``dopt fit`` can do nothing about."""

from __future__ import annotations

import logging
import os
import re
import warnings
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from lightning_dopt.files.terminal import printable
from lightning_dopt.lightning import fabric, pytorch  # type: ignore[attr-defined]

_INFOS = re.compile(
    "💡 Tip:|Loading `train_dataloader` to estimate"
    "|`Trainer.fit` stopped: `max_"  # the last lines of a run say that
    "|[GTHI]PU available: |LOCAL_RANK: |Initializing distributed: |-+\ndistributed_backend="  # and its first line this
    r"|(\[rank: \d+\] )?Seed set to |Restoring states from "  # config.yaml has the seed, and "Restored" follows
)
_LOGGERS = (
    f"{pytorch.__name__}.utilities.rank_zero",
    f"{pytorch.__name__}.accelerators.cuda",
    *(f"{fabric.__name__}.utilities.{name}" for name in ("rank_zero", "distributed", "seed")),
)
_WARNINGS = (
    r"`isinstance\(treespec, LeafSpec\)` is deprecated",  # in Lightning's own code
    r"\.fit\(ckpt_path=\"last\"\) is set, but there is no last checkpoint",  # `Outcome` says that without the hint
    r"The number of training batches .* is smaller than the logging interval",  # steps are counted across epochs
)
_OF_RECIPES = (
    r"The '\w+' does not have many workers",
    r"Checkpoint directory .* exists and is not empty",
    r"You have overridden `transfer_batch_to_device` in `LightningModule` but",
)
"""Advice against what the recipes do on purpose."""


@contextmanager
def without_hints() -> Iterator[None]:
    """Within the block, Lightning's tips are not shown."""
    for name in _LOGGERS:
        logging.getLogger(name).addFilter(_is_worth_showing)
    try:
        with warnings.catch_warnings():
            _ignore(_WARNINGS)
            yield
    finally:
        for name in _LOGGERS:
            logging.getLogger(name).removeFilter(_is_worth_showing)


def is_of_recipe(module: object) -> bool:
    """Check whether the class of a module comes with the package."""
    return type(module).__module__.startswith(("lightning_dopt.recipes.", "recipes."))


def hide_hints_about(module: object, words: Sequence[str]) -> None:
    """Also leave out the advice against a recipe's own choices, if the module is of one. ``words`` are the command line."""
    if not is_of_recipe(module):
        return
    _ignore(_OF_RECIPES)
    wants_ranks = "MASTER_ADDR" in os.environ or any(word.startswith("--trainer.strategy") for word in words)
    if not wants_ranks:
        _ignore(("there is one rank, so nothing will be exchanged",))


def _is_worth_showing(record: logging.LogRecord) -> bool:
    """Also escape the control characters that the name of a file or a class may bring."""
    record.msg, record.args = printable(record.getMessage()), ()
    return not _INFOS.match(record.msg)


def _ignore(messages: tuple[str, ...]) -> None:
    for message in messages:
        warnings.filterwarnings("ignore", message)
