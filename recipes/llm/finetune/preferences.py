"""Recognize rows of preference data. Their rejected answers must not be trained on."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from ..._common.wording import option
from .messages import normalized

_RATINGS = ("label", "kto_tag", "desirable", "is_desirable", "preferred", "accepted", "chosen", "is_chosen", "rating")
_BAD = ("false", "no", "bad", "rejected", "undesirable", "thumbs_down")
_GOOD = ("true", "yes", "good", "chosen", "accepted", "desirable", "thumbs_up")
TRL = "this recipe does not train on preferences: use TRL's {} with lightning_dopt.attach_trainer"


def rating_column(cells: Mapping[str, Any]) -> str | None:
    """Return the column that calls the answer of a row good or bad, as in the data of KTO."""
    return next((name for name in _RATINGS if name in cells and _word(cells[name]) in (*_GOOD, *_BAD)), None)


def is_bad(rating: Any) -> bool:
    """Check whether the cell of a :func:`rating_column` rejects the answer."""
    return _word(rating) in _BAD


def zero_column(cells: Mapping[str, Any]) -> str | None:
    """Return a column with 0 or -1, which may reject the answer or be the number of a class."""
    return next((name for name in _RATINGS if name in cells and _word(cells[name]) in ("0", "-1")), None)


def _word(value: Any) -> str:
    return normalized(str(value)).removesuffix(".0") if isinstance(value, str | int | float) else ""


def has_pairs(names: Iterable[str]) -> bool:
    """Check for a column of rejected answers."""
    return "rejected" in " ".join(names).lower()


def chosen_column(names: Iterable[str]) -> str:
    """Return the column of the chosen answers."""
    return next((name for name in map(normalized, names) if "chosen" in name and "score" not in name), "chosen")


def advice_for_pairs(columns: Sequence[str]) -> str:
    """Say what to do with chosen and rejected answers. The columns are those of the prompt and the chosen answer."""
    return f"{TRL.format('DPOTrainer')}, or train on the chosen answers with {option('columns', columns)}"


def left_out(column: str) -> str:
    """Describe the rows with a bad rating."""
    return f"are left out, since {column!r} marks their answers as undesirable; {TRL.format('KTOTrainer')}"


def maybe_bad(column: str, chosen: Sequence[str]) -> str:
    """Describe the rows of a :func:`zero_column`, which are read from the chosen columns."""
    advice = f"if that marks an undesirable answer, write false instead; if not, pass {option('columns', chosen)}"
    return f"{MAYBE_BAD} {column!r}; {advice}"


MAYBE_BAD = "have 0 or -1 as their"
UNUSED_PAIRS = f"have a rejected answer, which is not used; {TRL.format('DPOTrainer')}"
