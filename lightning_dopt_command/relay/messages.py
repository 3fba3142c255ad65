"""The messages on the WebSocket between a launcher and its host.

Text is a :class:`Report` on the way to the host and a :class:`View` on the way back. An empty text is a heartbeat.
A binary message is a frame for another machine, and begins with :data:`ROUTE`.
"""

from __future__ import annotations

import json
import struct
from dataclasses import asdict, dataclass, field
from typing import TypeVar

from lightning_dopt_command.store.log import FORMAT
from lightning_dopt_command.version import __version__

RELEASE = f"format {FORMAT} (version {__version__})"
"""How a host names its release. The launchers of all releases compare the numbers in it from the left."""
PATH = "/launcher"
ROUTE = struct.Struct("!HH16s")
"""The numbers of the receiver and the sender, and the attempt. A frame with nothing else says that its sender is connected."""
CHUNK = 32 << 10
"""Bytes of a connection in one frame."""
LARGEST = CHUNK + 256
"""Bytes of a frame."""
WINDOW = 8 << 20
"""Bytes that one machine may have sent to another without a receipt."""
HEARTBEAT = 1.0
SILENCE = 15.0
"""Seconds without a message after which a WebSocket counts as broken."""
NAME_TAKEN = 423
"""The status with which the host refuses a name that a running machine has."""
FINISHED, FAILED, INTERRUPTED = "finished", "failed", "interrupted"
"""How a command has ended. An interrupted one has ended because of another machine."""


@dataclass(frozen=True)
class Report:
    """The state of a machine's command."""

    start: str = ""
    """A random word for each start of the command."""
    wants_number: bool = False
    is_ready: bool = False
    """Whether its ranks wait for those of the other machines."""
    attempt: str = ""
    end: str = ""
    is_hung: bool = False


@dataclass(frozen=True)
class View:
    """The state of all machines."""

    release: str = ""
    names: list[str] = field(default_factory=list)
    """The machines by number; empty for a free number."""
    surplus: list[str] = field(default_factory=list)
    """The machines that want a number when all are taken."""
    present: list[str] = field(default_factory=list)
    ready: list[str] = field(default_factory=list)
    hung: list[str] = field(default_factory=list)
    attempt: str = ""
    starts: list[str] = field(default_factory=list)
    """The commands of the attempt, by number."""
    ends: list[str] = field(default_factory=list)
    """How each of them has ended; empty while it runs."""
    is_closed: bool = False
    """Whether the host's own command has ended for good, so that no further attempt can begin."""
    is_lockstep: bool = False
    """Whether ``slow_link`` has fixed ranks too."""
    seed: int = 0
    """See :mod:`lightning_dopt_command.store.seeds`."""

    def ended(self, how: str) -> list[str]:
        """Return the machines with commands that have ended in this way."""
        return [name for name, end in zip(self.names, self.ends, strict=False) if end == how]


Message = TypeVar("Message", Report, View)


def as_text(message: Report | View) -> str:
    """Encode a message."""
    return json.dumps(asdict(message), separators=(",", ":"))


def parse(kind: type[Message], text: str) -> Message:
    """Decode a message. Unknown fields are left out, so that any release can read the host's.

    Raises:
        ValueError: the text is no such message.
    """
    given = json.loads(text)
    if not isinstance(given, dict):
        raise ValueError("a message must be an object")
    values = {}
    for name, default in asdict(kind()).items():
        value = values[name] = given.get(name, default)
        words = value if isinstance(value, list) else [str(value)]
        if type(value) is not type(default) or not all(map(_is_word, words)):
            raise ValueError(f"a message has no valid {name}")
    return kind(**values)


def _is_word(value: object) -> bool:
    return isinstance(value, str) and len(value) <= 80 and value.isprintable()
