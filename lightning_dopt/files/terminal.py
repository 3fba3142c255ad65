"""Show text from a file or a model in a terminal, which would obey its control characters."""

from __future__ import annotations

import re

_CONTROL = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069\ud800-\udfff]")
"""Control characters but tab and line feed, overrides of the writing direction, and what cannot be encoded."""


def printable(text: str) -> str:
    r"""Replace control characters by escapes such as ``\x1b``."""
    return _CONTROL.sub(lambda found: ascii(found[0])[1:-1], text)
