"""The one seam between the core and ``dopt host`` or ``dopt join``. The core imports none of their code."""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import Any, Protocol

from torch import Tensor

from lightning_dopt.errors import RefusalError

LAUNCHER_FOLDER = "DOPT_DIR"
"""The variable that ``dopt host`` and ``dopt join`` set for their command."""


class Relay(Protocol):
    """How values and checkpoints travel between the machines of a hosted run, which never unpickle each other's bytes."""

    def pack(self, value: Any) -> Tensor:
        """Return the bytes of plain data."""

    def unpack(self, data: Tensor) -> Any:
        """Return the value of such bytes."""

    def read_checkpoint(self, path: str, longest: int) -> Iterator[Tensor]:
        """Yield a checkpoint in parts of at most ``longest`` bytes."""

    def write_checkpoint(self, parts: Iterator[Tensor], path: str) -> None:
        """Write a checkpoint from such parts."""


class Hosting:
    """The answers without hosted runs. :mod:`lightning_dopt.hosted` installs a subclass."""

    @property
    def relay(self) -> Relay | None:
        """The relay, if this process has connected to the ranks of other machines through a launcher."""
        return None

    @property
    def wants_site(self) -> bool:
        """Whether ``slow_link`` must join a run in which machines come and go."""
        return False

    def site_strategy(self, owner: str, plan: Any, options: dict[str, Any]) -> Any:
        """Create the strategy for such a run, from the options of one with fixed ranks."""
        raise NotImplementedError

    def link_of(self, trainer: Any) -> Any:
        """Return the rounds of a Trainer with that strategy; ``None`` for any other."""
        return None

    def refuse_path(self, path: Any) -> None:
        """Refuse to load a checkpoint from a place that other machines can write."""

    def take_place(self, strategy: Any) -> None:
        """Give a strategy with fixed ranks the machines of the hosted run as its nodes."""

    def enter(self, strategy: Any) -> None:
        """Connect to the ranks of the other machines, or refuse a fit that would train alone. Collective."""

    def failed(self, strategy: Any, error: BaseException) -> None:
        """Tell the launcher of an error."""


_installed: Hosting | None = None


def install(hosting: Hosting) -> None:
    """Let an object answer from now on."""
    global _installed
    _installed = hosting


def current() -> Hosting:
    """Return the object that answers.

    Raises:
        ValueError: none is installed under a launcher. The plain answers would let this machine unpickle what others send.
    """
    if _installed is None and os.environ.get(LAUNCHER_FOLDER):
        raise RefusalError("this process lacks the code for `dopt host` and `dopt join`; install all of lightning_dopt")
    return _installed or Hosting()
