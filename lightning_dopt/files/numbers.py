"""Numbers with a decimal point or comma, and with grouped digits."""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass

from lightning_dopt.errors import RefusalError

_PLAIN = {0x2212: "-"} | {0xFEE0 + ord(sign): sign for sign in "0123456789+-.,%"}
"""The minus of typography, and the wide forms of East Asian keyboards."""
_SPACED = re.compile(r"[-+]?\d{1,3}([ '\u2019\u00a0\u202f]\d{3})+([.,]\d*)?")
_POINT = re.compile(r"[-+]?([1-9]\d{0,2}(,\d{3})+|\d*)(\.\d*)?([eE][-+]?\d+)?")
_COMMA = re.compile(r"[-+]?([1-9]\d{0,2}(\.\d{3})+|\d*)(,\d*)?([eE][-+]?\d+)?")
_FRACTION = re.compile(r"(\d{1,15})/([1-9]\d{0,14})")


@dataclass(frozen=True)
class NumberStyle:
    """How a file writes numbers. ``2.5`` and ``2,5`` have one meaning; that of ``1,200`` and ``1.200`` depends on the file."""

    decimal: str | None = None
    """The decimal mark; ``None`` if it is not known: then ``1.200`` has a decimal point, and ``1,200`` is refused."""

    @classmethod
    def of(cls, cells: Iterable[str], delimiter: str = "") -> NumberStyle:
        """Find the style from the cells that can be read in one way only; if there are none, from the delimiter."""
        marked = [cell for cell in cells if "," in cell or "." in cell]
        commas = any("," in cell for cell in marked)
        if not commas and not any(cell.count(".") > 1 for cell in marked):
            return cls()
        marks = {next(iter(found)) for found in map(_readings, marked) if len(found) == 1}
        if not marks and delimiter == ";":  # which spreadsheets write where the comma is taken
            return cls("," if commas else None)
        return cls(marks.pop() if len(marks) == 1 else None)

    def read(self, cell: str) -> float | None:
        """Return the number in a cell, also one like ``25%`` or ``1/3``; ``None`` for other text.

        Raises:
            ValueError: the cell may be either of two numbers.
        """
        if self.decimal != "," or "." not in cell:
            try:
                return float(cell)
            except ValueError:
                pass
        found = _readings(cell)
        if len(set(found.values())) < 2:
            return next(iter(found.values()), None)
        if self.decimal is None and "," in cell:
            raise RefusalError(f"{cell.strip()!r} may be {found['.']:g} or {found[',']:g}; write the one that is meant")
        return found[self.decimal or "."]


def _readings(cell: str) -> dict[str, float]:
    """Return the value of a cell for each decimal mark with which it is a number."""
    text = cell.strip().translate(_PLAIN)
    if fraction := _FRACTION.fullmatch(text):
        return dict.fromkeys(".,", int(fraction[1]) / int(fraction[2]))
    divisor = 100 if text.endswith("%") else 1
    text = text.removesuffix("%").rstrip()
    if _SPACED.fullmatch(text):
        text = re.sub(r"[^-+\d.,]", "", text)
    found = {}
    for decimal, group, form in ((".", ",", _POINT), (",", ".", _COMMA)):
        if form.fullmatch(text) and re.match(r"[-+]?[.,]?\d", text):
            found[decimal] = float(text.replace(group, "").replace(decimal, ".")) / divisor
    return found
