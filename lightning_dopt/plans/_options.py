"""Options of published methods: codecs and topologies may be given by name, and errors name the option of the method."""

from __future__ import annotations

import functools
import inspect
import re
from collections.abc import Callable, Mapping
from itertools import zip_longest
from typing import ParamSpec, TypeVar

from lightning_dopt._utils.part import Part, as_part
from lightning_dopt.compress.base import Codec
from lightning_dopt.errors import RefusalError
from lightning_dopt.plan import Plan
from lightning_dopt.topology.base import Topology

P = ParamSpec("P")
R = TypeVar("R")

_COMPONENTS: dict[str, type[Part]] = {"codec": Codec, "topology": Topology}

_ERROR = re.compile(r"\w+\((\w+)=(.*?)\): (.*)")
"""The form of a component's error: ``Class(option=value): what is allowed``."""


def method_options(method: Callable[P, R]) -> Callable[P, R]:
    """Decorator for a published method: accept components by name, and report errors with the method's own options.

    ``TopK(ratio=2): must be ...`` becomes ``dgc(ratio=2): must be ...``. The option is found by name and value, or else by
    value alone if exactly one option with that value was set by the user. If neither works, the error is left unchanged.

    The method itself never gets a name. Where that matters to a type checker, it says so with an ``assert``.
    """
    signature = inspect.signature(method)
    defaults = {name: parameter.default for name, parameter in signature.parameters.items()}

    @functools.wraps(method)
    def named(*args: P.args, **kwargs: P.kwargs) -> R:
        args = tuple(_resolve(method.__name__, *pair) for pair in zip_longest(defaults, args))[: len(args)]  # type: ignore[assignment]
        kwargs = {option: _resolve(method.__name__, option, value) for option, value in kwargs.items()}  # type: ignore[assignment]
        try:
            made = method(*args, **kwargs)
        except ValueError as error:
            parsed = _ERROR.fullmatch(str(error))
            given = signature.bind(*args, **kwargs)
            given.apply_defaults()
            option = parsed and _option(parsed[1], parsed[2], given.arguments, defaults)
            if not parsed or not option or type(error) is not RefusalError:
                raise
            text = f"{method.__name__}({option}={given.arguments[option]!r}): {parsed[3]}"
            raise RefusalError(text) from error
        if isinstance(made, Plan) and "sync_every" in defaults:
            chosen = signature.bind(*args, **kwargs).arguments.get("sync_every", defaults["sync_every"])
            for sync in made:
                sync.when.is_default = chosen == defaults["sync_every"]
        return made

    return named


def _resolve(method: str, option: str, value: object) -> object:
    """Convert the name of a codec or topology to the component; return any other value unchanged."""
    kind = _COMPONENTS.get(option)
    return value if kind is None or value is None else as_part(method, option, value, kind)


def _option(name: str, value: str, given: Mapping[str, object], defaults: Mapping[str, object]) -> str | None:
    """Find the option of the method that was passed on as argument ``name=value`` of a component."""
    holders = [option for option, argument in given.items() if value in _representations(argument)]
    chosen = [option for option in holders if given[option] is not defaults[option]]
    if name in holders:
        return name
    return chosen[0] if len(chosen) == 1 else None


def _representations(value: object) -> list[str]:
    return [repr(value), *(repr(item) for item in value)] if isinstance(value, (list, tuple)) else [repr(value)]
