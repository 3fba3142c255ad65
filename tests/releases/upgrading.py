"""The tables of the page "Earlier names", made from the table of earlier names."""

import re
from pathlib import Path

from lightning_dopt._earlier import table

PAGE = Path(__file__).parents[2] / "lightning_dopt" / "_earlier" / "README.md"
MARK = "<!-- Written by `python -m tests.releases upgrading` from here on. -->\n"


def _name(path):
    return path.partition(":")[2].removesuffix(".__init__")


def _code(*names):
    return ", ".join(f"`{name}`" for name in names)


def _advice(text):
    """Mark the names in a sentence of a warning as code."""
    return re.sub(r"\w+(\.\w+)+(\(\.*\))?|\b(topology|kappa|nu|GradientTracking)\b", r"`\g<0>`", text)


def _grouped(rows):
    """Join the first columns of rows that are equal otherwise."""
    groups = {}
    for first, *others in rows:
        groups.setdefault(tuple(others), []).append(first)
    return [(", ".join(firsts), *others) for others, firsts in groups.items()]


def _section(title, head, rows, text=""):
    lines = [" | ".join(("", *row, "")).strip() for row in (head, *rows)]
    return "\n".join(
        [f"## {title}", "", *([text, ""] if text else []), lines[0], "|---" * len(head) + "|", *lines[1:], ""]
    )


def tables():
    names = [
        (_code(f"{row.modules[0]}.{row.name}"), _advice(row.advice) or _code(row.target.replace(":", ".")))
        for row in table.NAMES
    ]
    members = [
        (_code(f"{_name(cls)}.{old}"), _code(new))
        for cls, old, new in table.METHODS + table.ATTRIBUTES
        if old[0] != "_"
    ]
    members += [
        (_code(f"{_name(cls)}.{name}({', '.join(then)})"), _code(f"{name}({', '.join(now)})"))
        for cls, name, now, then in table.OVERRIDES
    ]
    keywords = _grouped((_code(_name(path)), _code(old), _code(new)) for path, old, new in table.KEYWORDS)
    keywords += [
        (_code(*map(_name, row.owners)), _code(row.name), _advice(row.advice)) for row in table.OPTIONS.values()
    ]
    positions = _grouped(
        (_code(_name(row.function)), _code(row.names[0]), "" if row.is_earlier is None else "told by the value")
        for row in table.POSITIONS
        if set(row.names) - set(table.OPTIONS)
    )
    return "\n".join(
        [
            _section(
                "Packages",
                ("short name", "folder"),
                [(_code(old), _code(new)) for old, new in table.PACKAGES.items()],
                "The short names work without a warning, also in YAML. Type checkers know only the folders.",
            ),
            _section("Classes and functions", ("earlier", "write"), names),
            _section(
                "Methods and attributes",
                ("earlier", "write"),
                members,
                "An override with the earlier name or parameters is called.",
            ),
            _section(
                "Keywords",
                ("of", "earlier", "write"),
                keywords,
                "`peers`, `kappa` and `nu` also work in YAML, with any `LightningCLI`, and in pickles.",
            ),
            _section(
                "Arguments by position",
                ("of", "give by keyword from", "if a newer parameter has that position"),
                positions,
                "`asynchronous.Dadao(topology, gradient, start, ...)` still makes a simulation; "
                "write `Dadao.of(...)` as the rule of a `PairwiseSimulation`.",
            ),
        ]
    )


def page():
    """The page as it must be."""
    return PAGE.read_text().partition(MARK)[0] + MARK + "\n" + tables()


def main():
    PAGE.write_text(page())
