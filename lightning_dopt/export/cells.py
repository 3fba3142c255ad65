"""Texts in the CSV files that users open in spreadsheets."""

from __future__ import annotations

import json
import re
from numbers import Real
from typing import Any

_FORMULA = re.compile(r"[\t\r]|\s*[-=+@\uff1d\uff0b\uff0d\uff20]")
_NUMBER_OR_DATE = re.compile(r"\s*\.?\d[-+\d/:.,eE% ]*")
_SHOWN_AS_WRITTEN = re.compile(r"-?(0|[1-9]\d{0,10})(\.\d*[1-9])?")


def spreadsheet_cell(value: Any) -> Any:
    """Put an apostrophe before a text that a spreadsheet would run as a formula, or change into a number or a date."""
    if value is None or isinstance(value, Real):
        return value
    text = json.dumps(value, ensure_ascii=False, default=str) if isinstance(value, list | dict) else str(value)
    is_interpreted = _FORMULA.match(text) or _NUMBER_OR_DATE.fullmatch(text)
    if is_interpreted and not _SHOWN_AS_WRITTEN.fullmatch(text):
        return f"'{text}"
    return text
