"""The one interface of all that carries a step into later ones. An engine goes through its list ``carried`` for each event."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from lightning_dopt.comm.world import Comm
from lightning_dopt.engine.storage import Storage


class Carried:
    """State that outlives a step. Each method does nothing by default."""

    key = ""
    """The entry of the engine's state that holds :meth:`state_dict`."""

    # ------------------------------------------------------------------ checkpoints

    def wait_pending(self) -> Comm[None]:
        """Wait for messages in flight without acting on them, so that the state can be saved."""
        yield from ()

    def state_dict(self) -> Any:
        """Return tensors and plain values, or ``None`` if there is nothing to store."""

    def load_state_dict(self, state: Any) -> None:
        """Continue from :meth:`state_dict`."""

    def save(self, engine_state: dict[str, Any]) -> None:
        """Add the entry :attr:`key` to the state of the engine."""
        state = self.state_dict()
        if state is not None:
            engine_state[self.key] = state

    def load(self, engine_state: dict[str, Any]) -> None:
        """Load that entry. A state that was saved before the entry existed lacks it."""
        if engine_state.get(self.key) is not None:
            self.load_state_dict(engine_state[self.key])

    # ------------------------------------------------------------------ offloading

    def move(self, storage: Storage) -> None:
        """Move large tensors between the device and the host."""

    # ------------------------------------------------------------------ steps that the user's code has undone

    def forget_weights(self, names: Collection[str]) -> None:
        """Forget the steps that led to the earlier values of these parameters, which were overwritten. It must send nothing."""

    def forget_together(self) -> Comm[None]:
        """Forget what only all ranks together can, after they have agreed that weights were overwritten."""
        yield from ()

    def close(self) -> None:
        """Remove all hooks."""
