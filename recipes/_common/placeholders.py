"""Labels that data sets use for an example without a class, such as the ``-`` of SNLI."""

from __future__ import annotations

import re
from collections.abc import Sequence

_WORDS = re.compile(
    r"n[/.]?a\.?|nan|\\n|null|none|nil|missing|empty|blank|unk|unknown|undefined|tbd|todo|-?inf"
    r"|(un|not[ _-]?)(labell?ed|classified|assigned|annotated|sorted)|no[ _-]?label",
    re.IGNORECASE,
)
_SIGNS = re.compile(r"[-?._\u2010-\u2015\u2212\u2026]+|#.*[!?]")
"""Dashes, dots, question marks, and the errors of spreadsheets."""


def placeholders(classes: Sequence[str]) -> list[str]:
    """Return the classes that may mean "no label". Each can be a real class, too."""
    found = [name for name in classes if _SIGNS.fullmatch(name) or _WORDS.fullmatch(name.strip("<>[]()_#"))]
    if "+" in classes and "-" in found:
        found.remove("-")
    negative = [name for name in classes if re.fullmatch(r"-\d+", name)]
    if len(negative) == 1 and len(classes) > 2:
        found += negative
    return found
