"""The classes of a run, from those that each rank has found."""

from __future__ import annotations

import re
import unicodedata
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from .account import refuse_doubts
from .errors import InputError
from .labels import as_classes, doubts, doubts_about_scores, in_order, label_name, notes_about_absent
from .wording import listed

_FAR = 0.15
"""The share of its images by which a rank may differ from the mean of all ranks."""


class RankClasses(NamedTuple):
    """The classes in each split of one rank."""

    train: list[str]
    val: dict[str, int]
    """With the number of their examples."""
    test: list[str]
    given: list[str] | None
    """Its option ``classes``."""
    has_cells: bool
    """Whether its labels are from cells, and not from the names of folders."""
    inner: Sequence[str] = ()
    """If it has one class only: the subfolders of that class."""
    holds_out: bool = False
    """Whether its validation was drawn from its training data, which loses rare classes only by chance."""

    @property
    def labels(self) -> set[str]:
        """The classes of all splits."""
        return {*self.train, *self.val, *self.test}

    def validates_much(self, labels: Sequence[str]) -> bool:
        """Check whether these classes together are a tenth of validation, with more examples than a rare one has."""
        examples = sum(self.val.get(label, 0) for label in labels)
        return not self.holds_out and examples >= max(3, sum(self.val.values()) / 10)


def agree(ranks: Sequence[RankClasses], trains: bool, declared: list[str]) -> tuple[list[str], list[str]]:
    """Return the classes of all ranks, and notes about them.

    Args:
        ranks: The classes of each rank.
        trains: The classes are for training, so those that only testing has are none of them.
        declared: All classes as the data set numbers them, if it does.

    Raises:
        InputError: the classes may not be what is meant.
    """
    given = ranks[0].given
    if any(own.given != given for own in ranks):
        raise InputError("--data.classes differs between the ranks")
    everywhere = {label for own in ranks for label in own.labels}
    for rank, own in enumerate(ranks):
        if (set(own.inner) - own.labels) & {*everywhere, "train"}:
            raise InputError(
                f"rank {rank}: {min(own.labels)!r} holds the classes, but is not a class itself: add it to --data.path"
            )
    trained = {label for own in ranks for label in own.train} if trains else everywhere
    untrained = sorted({label for own in ranks for label in own.val} - trained)
    tested = sorted(everywhere - trained - {*untrained, *(given or declared)})
    notes = (
        [f"only testing has the class(es) {listed(map(repr, tested))}: the model will not know them"] if tested else []
    )
    if untrained:  # they are rare, or replicas that are no ranks of this Trainer train them
        notes.append(f"only validation has the class(es) {listed(map(repr, untrained))}")
    found = {*trained, *untrained}
    if given is not None:
        if unknown := sorted(found - set(given)):
            raise InputError(f"--data.classes does not list {listed(map(repr, unknown))}")
        return given, notes
    has_cells = any(own.has_cells for own in ranks)
    if trains and has_cells and not declared:
        refuse_doubts(doubts_about_scores(found))
    spelled: dict[str, str] = {}
    for label in sorted(found):
        other = spelled.setdefault(_plain(label), label)
        if other == label:
            continue
        if not any({other, label} <= own.labels for own in ranks):
            raise InputError(f"ranks spell a class {other!r} and {label!r}: rename one, or list both in --data.classes")
        if trains and not declared:
            raise InputError(f"a class is spelled {other!r} and {label!r}: rename one, or {as_classes(found)}")
    shares_none = not any(trained.intersection(own.val) for own in ranks)
    if untrained and not declared and (shares_none or any(own.validates_much(untrained) for own in ranks)):
        doubt = f"much of validation has the class(es) {listed(map(repr, untrained), 3)}, which training lacks"
        raise InputError(f"{doubt}: rename them, or {as_classes(found)}")
    if trains and not declared:
        refuse_doubts(doubts(sorted(found), has_cells))
    if trains:
        notes += notes_about_absent(declared, trained)
    return declared or in_order(found), notes


def with_one_example(counts: Mapping[str, int]) -> str:
    """Continue a line about the classes with the rarest ones, which may also be typos."""
    rare = [repr(name) for name in sorted(counts) if counts[name] == 1]
    return f"; {len(rare):,} with one example: {listed(rare)}" if rare else ""


def shares_differ(ranks: Sequence[Mapping[str, int]]) -> bool:
    """Return whether a rank would have to replace many of its images to have the mean shares of the classes."""
    shares = []
    for counts in ranks:
        if counts:
            total = sum(counts.values())
            shares.append({label: count / total for label, count in counts.items()})
    mean: Counter[str] = Counter()
    for own in shares:
        mean.update({label: share / len(shares) for label, share in own.items()})
    return any(sum(max(0.0, share - mean[label]) for label, share in own.items()) > _FAR for own in shares)


def _plain(label: str) -> str:
    """Return a name without case or a final period, and with one kind of gap between its words."""
    name = unicodedata.normalize("NFKC", label_name(label)).casefold().rstrip(".")
    return re.sub(r"(?<=[^\W\d])[\s_-]+(?=[^\W\d])", " ", name)
