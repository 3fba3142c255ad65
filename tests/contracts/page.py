"""Writes the ``README.md`` of this folder, with all exceptions from the contract."""

# ruff: noqa: E501  rows of tables cannot be broken

from __future__ import annotations

from pathlib import Path

from tests.contracts import promises, rows  # noqa: F401  (they fill the table)
from tests.contracts.exceptions import refusal, warning
from tests.contracts.subjects import SUBJECTS
from tests.contracts.table import ROWS

PAGE = Path(__file__).with_name("README.md")

HEAD = """# Compatibility with DDP

<!-- Written by `python -m tests.contracts.page`. -->

These tests check [the contract with DDP](../../docs/reference/trainer.md) for {count} uses of hooks, callbacks, optimizers, modules, loaders and checkpoints.
The tables list all exceptions among them. Names that only give `ReplicaStrategy` a plan, such as `"powersgd"`, are not listed one by one.

`"elastic_diloco"` is tested with one worker, and `"sites"` with one machine.
"""

EXCEPTIONS = """
## Refused uses

| use | refused by |
|---|---|
{refused}
## Uses with a warning

| strategies | use | the warning says |
|---|---|---|
{different}"""


def _names(names):
    return ", ".join(f"`{name}`" for name in dict.fromkeys(names))


def page() -> str:
    """The text of the page."""
    refusing, differing = {}, {}
    for name, row in ROWS.items():
        if names := _names(subject.name for subject in SUBJECTS.values() if refusal(name, subject) is not None):
            refusing.setdefault(names, []).append(row.text)
    for subject in SUBJECTS.values():
        for name, row in ROWS.items():
            if (words := warning(name, subject)) is not None:
                differing.setdefault((row.text, f"... {words} ..."), []).append(subject.name)
    refused = "".join(f"| {'; '.join(uses)} | {names} |\n" for names, uses in refusing.items())
    different = "".join(f"| {_names(names)} | {use} | {why} |\n" for (use, why), names in differing.items())
    return HEAD.format(count=len(ROWS)) + EXCEPTIONS.format(refused=refused, different=different)


if __name__ == "__main__":
    PAGE.write_text(page())
