"""What a machine has observed in a run. Samples appear only as keyed hashes."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

from lightning_dopt_command.store.log import to_json

SHARED_EPOCHS = 6
"""The number of last epochs that the others hear of."""
SHARED_SAMPLES = 64
"""The number of training samples whose hashes the others get."""
OF_THE_RUN = "of the run"
"""Follows the hash of weights that are the run's last model, which other processors may round differently."""
_LONGEST_TEXT = 400


@dataclass(frozen=True)
class EpochRead:
    """A machine's part in one epoch, by some samples of its data that all machines choose alike."""

    chosen: frozenset[int]
    read: frozenset[int]
    readers: frozenset[int]
    """The numbers of the machines that divide the epoch, this one included."""


@dataclass(frozen=True)
class Report:
    """The observations that a machine shares."""

    name: str
    read: Mapping[int, frozenset[int]] = field(default_factory=dict)
    """:attr:`EpochRead.read` by epoch."""
    first_samples: str = ""
    """A hash of the first samples that it has trained on."""
    training: frozenset[int] = frozenset()
    """The lowest hashes of its training samples."""
    training_name: str = ""
    """The name under which it divides the epochs of these samples, if it does."""
    validation: frozenset[int] = frozenset()
    """The lowest hashes of its validation samples."""
    record: str = ""
    """The hash of the record with which it has ended."""
    state: Mapping[str, str] = field(default_factory=dict)
    """For each entry of its last ``state_dict``, the type and a hash, with a colon between them."""
    findings: Mapping[str, str] = field(default_factory=dict)
    """Its warnings, by their kind."""
    first_loss: float = 0.0
    last_loss: float = 0.0
    """Its training losses at the start and at the end of the run; 0 unless it has seen both."""
    dropped: int = 0
    """Its changes that the model lacks."""
    leaked: frozenset[int] = frozenset()
    """The hashes of other machines' validation samples that it trains on, if those are enough for a finding."""
    data: str = ""
    """A name of its training data."""
    since: int = -1
    """The step from which it has been in the run with these data; -1 for the run's first machine."""
    validated_in: int = -1
    """The epoch of :attr:`validation`, if its loaders are reloaded. Walk-forward validation trains on them later."""

    def encode(self) -> bytes:
        """Return the content of its object in the store."""
        read = {epoch: sorted(samples) for epoch, samples in sorted(self.read.items())[-SHARED_EPOCHS:]}
        hashes = {name: sorted(value) for name, value in vars(self).items() if isinstance(value, frozenset)}
        return to_json({**vars(self), "read": read, **hashes})

    @classmethod
    def parse(cls, content: bytes) -> Report | None:
        """Read what another machine has written; ``None`` if that is no report."""
        try:
            given = json.loads(content)
            return cls(
                dropped=int(given["dropped"]),
                name=_printable(given["name"]),
                read={int(epoch): _numbers(samples) for epoch, samples in given["read"].items()},
                first_samples=str(given["first_samples"]),
                training=_numbers(given["training"]),
                training_name=str(given["training_name"]),
                validation=_numbers(given["validation"]),
                validated_in=int(given.get("validated_in", -1)),
                record=str(given["record"]),
                state={name: str(value) for name, value in given["state"].items()},
                findings={kind: _printable(line) for kind, line in given["findings"].items()},
                first_loss=float(given.get("first_loss", 0.0)),
                last_loss=float(given.get("last_loss", 0.0)),
                leaked=_numbers(given.get("leaked", ())),
                data=str(given.get("data", "")),
                since=int(given.get("since", -1)),
            )
        except (ValueError, TypeError, KeyError, AttributeError, OverflowError, RecursionError):
            return None


@dataclass(frozen=True)
class Split:
    """The hashes that a machine had last validated on in an epoch, and all that it had trained on by then."""

    validation: frozenset[int]
    trained: frozenset[int]


@dataclass(frozen=True)
class Observations:
    """All that a machine has observed so far."""

    report: Report
    epochs: Mapping[int, EpochRead] = field(default_factory=dict)
    trained: frozenset[int] = frozenset()
    """Many more hashes than in :attr:`Report.training`, among which the others' validation samples are sought."""
    splits: Mapping[int, Split] = field(default_factory=dict)
    """By epoch, if its loaders are reloaded."""
    learning_rate: float | None = None
    """The last learning rate, as a share of the highest."""
    validates: bool = False
    has_validated: bool = False
    skipped: int = 0
    """The steps of the run that it has not taken."""


def _numbers(values: Iterable[Any]) -> frozenset[int]:
    return frozenset(map(int, values))


def _printable(text: Any) -> str:
    """A terminal would obey control characters."""
    return "".join(filter(str.isprintable, str(text)[:_LONGEST_TEXT]))
