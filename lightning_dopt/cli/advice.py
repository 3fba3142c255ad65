"""Show the advice of a strategy as options of the command line: ``bits=4`` becomes ``--trainer.strategy.bits 4``."""

from __future__ import annotations

import inspect
import logging
import re
import warnings
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import lightning_dopt_command
from lightning_dopt._utils.patch import patched
from lightning_dopt.files.terminal import printable
from lightning_dopt.lightning import Trainer, pytorch  # type: ignore[attr-defined]

_OURS = {Path(__file__).parents[1], Path(lightning_dopt_command.__file__).parent}
"""Under ``dopt fit``, the command is the caller that a warning names."""
_ARGUMENT = r"""\w+=(?:'[\w-]+'|"[\w-]+"|True|False|None|\d+(?:\.\d+)?(?:e-?\d+)?)(?![\w(])"""
_ARGUMENTS = re.compile(rf"(?<![^\s`]){_ARGUMENT}(?:, {_ARGUMENT})*")
_IN_YAML = {"True": "true", "False": "false", "None": "null"}


def options_of(strategy: type) -> dict[str, str]:
    """Return the option of the command line for each argument of the Trainer and of a class of strategies."""
    options = {name: f"--trainer.{name}" for name in inspect.signature(Trainer).parameters}
    for kind in strategy.__mro__:
        if "__init__" not in vars(kind):
            continue
        parameters = inspect.signature(vars(kind)["__init__"]).parameters
        for name in parameters:
            options.setdefault(name, f"--trainer.strategy.{name}")
        if all(parameter.kind != parameter.VAR_KEYWORD for parameter in parameters.values()):
            break
    return options


def as_options(text: str, options: Mapping[str, str]) -> str:
    """Rewrite the keyword arguments in a text. Those within a call, and lists with an unknown one, stay as they are."""

    def rewrite(found: re.Match[str]) -> str:
        before = text[: found.start()]
        arguments = dict(argument.split("=") for argument in found[0].split(", "))
        if before.count("(") > before.count(")") or not arguments.keys() <= options.keys():
            return found[0]
        words = []
        for name, value in arguments.items():
            words += [options[name], _IN_YAML.get(value, value.strip("'\""))]
        return " ".join(words)

    return _ARGUMENTS.sub(rewrite, text)


@contextmanager
def advice_as_options(strategy: object) -> Iterator[None]:
    """Within the block, notices name options, and the warnings of this package come without a place in its source."""
    options = options_of(type(strategy))
    usual = warnings.formatwarning

    def formatwarning(message: Any, category: type[Warning], filename: str, *place: Any, **more: Any) -> str:
        if not _OURS.isdisjoint(Path(filename).parents):
            return f"warning: {printable(as_options(str(message), options))}\n"
        return usual(message, category, filename, *place, **more)

    def rewrite(record: logging.LogRecord) -> bool:
        record.msg = as_options(str(record.msg), options)
        return True

    logger = logging.getLogger(f"{pytorch.__name__}.utilities.rank_zero")
    logger.addFilter(rewrite)
    try:
        with patched(warnings, formatwarning=formatwarning):
            yield
    finally:
        logger.removeFilter(rewrite)
