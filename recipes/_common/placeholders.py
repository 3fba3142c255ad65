"""Labels that data sets use for an example without a class, such as the ``-`` of SNLI."""

from __future__ import annotations

import re
from collections.abc import Sequence

_WORDS = re.compile(
    r"n[/.]?a\.?|nan|\\n|null|unk|tbd|todo|-?inf|(un|not[ _-]?)(labell?ed|annotated|sorted)|no[ _-]?label",
    re.IGNORECASE,
)
_ALSO_CLASSES = re.compile(r"(?i)none|nil|missing|empty|blank|unknown|undefined|(un|not[ _-]?)(classified|assigned)")
"""Ordinary names of classes, unless they stand in brackets."""
_SIGNS = re.compile(r"[-?._\u2010-\u2015\u2212\u2026]+|#.*[!?]")
"""Dashes, dots, question marks, and the errors of spreadsheets."""


def placeholders(classes: Sequence[str]) -> list[str]:
    """Return the classes that probably mean "no label". Each can be a real class, too."""
    found = [name for name in classes if _is_placeholder(name)]
    if "+" in classes and "-" in found:
        found.remove("-")
    negative = [name for name in classes if re.fullmatch(r"-\d+", name)]
    if len(negative) == 1 and len(classes) > 2 and set(classes) != {"-1", "0", "1"}:
        found += negative
    return found


def _is_placeholder(name: str) -> bool:
    word = name.strip("<>[]()_#")
    return bool(_SIGNS.fullmatch(name) or _WORDS.fullmatch(word) or (word != name and _ALSO_CLASSES.fullmatch(word)))
