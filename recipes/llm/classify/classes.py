"""The classes of a run, from the labels that each rank has found."""

from __future__ import annotations

import unicodedata
from collections.abc import Sequence

from ..._common.errors import InputError
from ..._common.labels import in_order
from ..._common.wording import listed

EMPTY = ("NaN", "nan", "NAN", "<NA>", "#N/A", "\\N")
"""What numpy, pandas, spreadsheets and databases write into an empty cell."""


def agree(
    trained: set[str], validated: set[str], given: Sequence[str] | None, declared: Sequence[str] = ()
) -> list[str]:
    """Return the classes in the order of their logits.

    Args:
        trained: The labels in the training examples of all ranks.
        validated: Those for validation.
        given: The option ``classes``.
        declared: All classes as the data set numbers them, if it does.

    Raises:
        InputError: the classes cannot be what is meant.
    """
    if given is not None:
        if unknown := sorted((trained | validated) - set(given)):
            raise InputError(f"--data.classes does not list {listed(map(repr, unknown))}")
        return list(given)
    spelled: dict[str, str] = {}
    for label in sorted(trained | validated):
        plain = unicodedata.normalize("NFKC", label).casefold().rstrip(".")
        if (other := spelled.setdefault(plain, label)) != label:
            raise InputError(f"a class is spelled {other!r} and {label!r}: change one, or list both in --data.classes")
    if not declared and (untrained := sorted(validated - trained)):
        raise InputError(
            f"only validation has the class {untrained[0]!r}; if that is intended, list all in --data.classes"
        )
    if len(trained) < 2:
        raise InputError(
            f"found only one class, {min(trained)!r}: add examples of others, or list all in --data.classes"
        )
    return list(declared) or in_order(trained)
