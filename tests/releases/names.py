"""The list of public names with their signatures, and what breaks it."""

import importlib
import inspect
import json
import pkgutil
import re
import sys
from pathlib import Path

from lightning_dopt._earlier import table

import lightning_dopt
from docs import hooks

FILE = Path(__file__).with_name("public_names.json")
DOCS = Path(__file__).parents[2] / "docs"
KEYWORD_ONLY = "*"
NOT_PUBLIC = {"lightning", "limits", "slots"}
"""Lightning's own names, and two moved modules of which the manual names only parts."""


def resolve(name):
    """The object with a name like ``plans:diloco`` or ``:Engine.run``."""
    module, _, path = name.partition(":")
    found = importlib.import_module(f"lightning_dopt.{module}".rstrip("."))
    for part in path.split("."):
        found = getattr(found, part)
    return found


def signature(thing):
    """Each parameter as ``name``, ``name=default``, or with a leading ``*`` if it is keyword-only; ``None`` for values."""
    function = thing.__init__ if inspect.isclass(thing) else thing
    if not (inspect.isfunction(function) or inspect.ismethod(function)):
        return [] if inspect.isclass(thing) else None
    rows = []
    for p in inspect.signature(function).parameters.values():
        if p.name != "self" and p.kind not in (p.VAR_POSITIONAL, p.VAR_KEYWORD):
            default = "" if p.default is p.empty else "=" + re.sub(r" at 0x\w+", "", repr(p.default))
            rows.append(KEYWORD_ONLY * (p.kind is p.KEYWORD_ONLY) + p.name + default)
    return rows


def _is_ours(thing):
    return str(getattr(thing, "__module__", "")).startswith("lightning_dopt")


def public():
    """The names in ``__all__`` of the package and its packages, and the methods of these classes that the docs name."""
    pages = " ".join(hooks.with_docstrings(page.read_text()) for page in DOCS.rglob("*.md") if page.stem != "upgrading")
    named = set(re.findall(r"(?:\.|def |`)([a-z]\w*)[(`]", pages))
    packages = [m.name for m in pkgutil.iter_modules(lightning_dopt.__path__) if m.ispkg and m.name[0] != "_"]
    packages = sorted({*packages, *table.PACKAGES} - NOT_PUBLIC)
    found, described = {}, set()
    for package in ["", *packages]:
        for name in getattr(importlib.import_module(f"lightning_dopt.{package}".rstrip(".")), "__all__", ()):
            if any(row.name == name and package in row.modules for row in table.NAMES):
                continue
            thing = resolve(f"{package}:{name}")
            first = _is_ours(thing) and id(thing) not in described
            described.add(id(thing))
            found[f"{package}:{name}"] = signature(thing) if first else None
            for member in sorted(named & vars(thing).keys()) if first and inspect.isclass(thing) else ():
                overrides = any(hasattr(base, member) for base in thing.__bases__)
                if inspect.isroutine(getattr(thing, member)) and not overrides:
                    found[f"{package}:{name}.{member}"] = signature(getattr(thing, member))
    return found


def _parsed(rows):
    """Position (``None`` if keyword-only) and default of each parameter."""
    parts = [row.partition("=") for row in rows]
    return {name.lstrip("*"): (None if name[0] == "*" else k, default) for k, (name, _, default) in enumerate(parts)}


def incompatible(then, now):
    """The ways in which a call of the first signature fails, or means something else, with the second."""
    then, now = _parsed(then), _parsed(now)
    for name, (position, default) in then.items():
        if name not in now:
            yield f"{name} is gone"
        elif position is not None and now[name][0] != position:
            yield f"{name} has another position"
        elif default and now[name][1] != default:
            yield f"{name} has another default"
    yield from (f"{name} is new and required" for name, (_, default) in now.items() if name not in then and not default)


def breaks(listed):
    """One line for each listed name that is gone or has an incompatible signature."""
    for name, then in listed.items():
        try:
            thing = resolve(name)
        except (ImportError, AttributeError):
            yield f"{name}: is gone"
        else:
            yield from (
                f"{name}: {wrong}" for wrong in incompatible(then or [], signature(thing) or []) if then is not None
            )


def main():
    listed = json.loads(FILE.read_text()) if FILE.exists() else {}
    wrong, now = list(breaks(listed)), public()
    for name, rows in now.items():
        if listed.get(name) is not None:
            new = [
                p
                for p, (position, _) in _parsed(rows or []).items()
                if position is not None and p not in _parsed(listed[name])
            ]
            wrong += [f"{name}: the new parameter {parameter} must be keyword-only" for parameter in new]
    if wrong:
        sys.exit("\n".join(wrong))
    merged = listed | {name: rows for name, rows in now.items() if rows is not None or name not in listed}
    lines = [f" {json.dumps(name)}: {json.dumps(rows)}" for name, rows in sorted(merged.items())]
    FILE.write_text("{\n" + ",\n".join(lines) + "\n}\n")
    print(f"{len(merged) - len(listed)} new names, {len(merged)} in all")
