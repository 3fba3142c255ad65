"""The text of ``dopt list --all``, from the real methods and components.

The command prints a copy, ``list.txt``, since importing torch takes seconds. ``python -m tests.cli`` writes it.
"""

from __future__ import annotations

import inspect
import sys
from collections import Counter
from dataclasses import dataclass

from lightning_dopt import plans, strategies
from lightning_dopt._utils.docstrings import papers, plain
from lightning_dopt._utils.names import classes_of
from lightning_dopt.combine import Combine
from lightning_dopt.compress import registry as codecs
from lightning_dopt.corrections import Correction
from lightning_dopt.outer import Outer
from lightning_dopt.sync.apply import Apply, Merge
from lightning_dopt.sync.schedules import When
from lightning_dopt.sync.what import What
from lightning_dopt.topology import registry as topologies

_KINDS: dict[str, type] = {
    "schedules (when)": When,
    "tensors (what)": What,
    "combine": Combine,
    "outer optimizers": Outer,
    "apply": Apply,
    "merge (of a delayed result)": Merge,
    "corrections": Correction,
}
"""Base classes of the components that are known by their class names."""


@dataclass(frozen=True)
class Method:
    """A published method."""

    name: str
    family: str
    title: str
    papers: str


def methods() -> dict[str, Method]:
    """Return all methods by name, in the order of ``plans.__all__``."""
    functions = plans.published()
    per_module = Counter(function.__module__ for function in functions.values())
    found, family = {}, ""
    for name, function in functions.items():
        family = plans.FAMILIES.get(name, family)
        doc = inspect.getdoc(function) or ""
        alone = per_module[function.__module__] == 1  # then the module's docstring has the title
        title = sys.modules[function.__module__].__doc__ if alone else doc
        found[name] = Method(name, family, plain(title or ""), papers(doc))
    return found


def components() -> dict[str, dict[str, type]]:
    """Return the classes of all components of a plan, by kind and name."""
    found: dict[str, dict[str, type]] = {
        kind: {name: registry.classes()[name] for name in registry.names()}
        for kind, registry in (("topologies", topologies), ("codecs", codecs))
    }
    return found | {kind: _built_in(base) for kind, base in _KINDS.items()}


def text() -> str:
    """Return the output of ``dopt list --all``."""
    lines = [
        "methods: `dopt describe NAME` explains one, ReplicaStrategy(plans.NAME(...)) trains with it,",
        "         and methods with a * need no argument: Trainer(strategy=NAME)",
    ]
    family = ""
    for method in methods().values():
        if method.family != family:
            family = method.family
            lines += ["", family]
        lines += _entry(method.name + "*" * (method.name in strategies.METHODS), method.title, 22)
        lines += _entry("", method.papers, 22)
    lines += ["", "strategies without a plan"]
    for name, title in strategies.WITHOUT_PLAN.items():
        lines += _entry(f"{name}*", title, 22)
    for kind, members in components().items():
        lines += ["", kind]
        for name, cls in members.items():
            title = plain(cls.__doc__ or "")
            lines += (
                _entry(name, title, 24) if name == cls.__name__ else _entry(f"{name:<23} {cls.__name__}", title, 46)
            )
    return "\n".join(lines)


def _built_in(base: type) -> dict[str, type]:
    """Return the subclasses in the base's own module or folder: which others exist depends on what has been imported."""
    home = base.__module__.split(".")[:2]
    found: list[tuple[str, type]] = sorted(classes_of(base).items())
    return {name: cls for name, cls in found if cls is not base and cls.__module__.split(".")[:2] == home}


def _entry(name: str, text: str, width: int) -> list[str]:
    return [f"  {name:<{width}}{' ' * (len(name) >= width)}{text}".rstrip()] if text else []
