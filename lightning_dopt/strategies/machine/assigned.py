"""Keep the values that a script assigns to its buffers, such as a threshold from a validation, out of the rounds.

A buffer is a running statistic once a training step has changed it, and the rounds average it. One that changes only between
steps is **assigned**. It is shared like a frozen weight that changes: all machines end with the values of one, as under DDP.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import TypeVar

from torch import Tensor

from lightning_dopt.flat.slots import STATISTICS
from lightning_dopt.strategies.machine.leader import Leader
from lightning_dopt.strategies.machine.tensors import digests_by_name, local, shape_of

T = TypeVar("T")


class AssignedBuffers:
    """The ``SiteWeights`` that the rounds see. To them an assigned buffer keeps the value that they have last written.

    Args:
        leader: Reads and writes the tensors on all ranks.
        saved: The names of the buffers that were assigned when the checkpoint was saved.
    """

    def __init__(self, leader: Leader, saved: Iterable[str]) -> None:
        self._leader = leader
        self._tensors = tensors = leader.tensors
        self._watched = [name for name in tensors.buffers if not name.endswith(STATISTICS)]
        """The buffers that are not known to be statistics."""
        present = tensors.present()
        self.nbytes = sum(local(present[name]).nbytes for name in self._watched)
        self._in_rounds: dict[str, Tensor] = {}
        if leader.leads:
            self._in_rounds = {name: local(present[name]).to("cpu", copy=True) for name in self._watched}
        self._hashes: dict[str, int] = {}
        self._is_between_steps = True
        self.add(saved)
        self._remember(self._watched)
        tensors.after_write = self._remember

    @property
    def names(self) -> list[str]:
        """The names of the assigned buffers."""
        return [name for name in self._watched if name in self._tensors.assigned]

    def add(self, names: Iterable[str]) -> None:
        """Take those of some tensors for assigned that can be. Other ranks learn that at the next :meth:`look`."""
        self._tensors.assigned |= set(names).intersection(self._watched)

    # ------------------------------------------------------------------ for the loop; collective

    def leave_steps(self) -> None:
        """Call this before hooks that are no part of a step, such as those of a validation."""
        self.look()
        self._is_between_steps = True

    def before_step(self) -> None:
        """Call this before each step."""
        if self._is_between_steps:
            self.look()
            self._is_between_steps = False

    def look(self) -> None:
        """Sort the buffers that have changed since the last call. It must come before the package writes any."""
        if not self._watched:
            return
        tensors = self._tensors
        before = self._hashes.copy()
        self._remember(self._watched)
        changed = self._of_leader(name for name in before if self._hashes[name] != before[name])
        statistics = []
        if not self._is_between_steps:
            # Rounds cannot move a value that began as NaN or infinite.
            statistics = self._of_leader(name for name in changed if self._is_finite_in_rounds(name))
        tensors.assigned = set(self._of_leader(tensors.assigned)).union(changed).difference(statistics)
        for name in statistics:
            self._watched.remove(name)
            self._in_rounds.pop(name, None)
            self._hashes.pop(name, None)
        self._share_with_ranks([name for name in changed if name not in statistics])

    def _is_finite_in_rounds(self, name: str) -> bool:
        return name in self._in_rounds and bool(self._in_rounds[name].isfinite().all())

    def _of_leader(self, names: Iterable[str]) -> list[str]:
        own = set(names)
        flags = self._leader.tell(*(name in own for name in self._watched))
        return [name for name, flag in zip(self._watched, flags, strict=True) if flag]

    def _share_with_ranks(self, names: Sequence[str]) -> None:
        """Give all ranks the values of rank 0, as DDP does before each forward pass."""
        present = self._tensors.present()
        for name in self._of_leader(name for name in names if shape_of(present[name]) == self._tensors.buffers[name]):
            self._leader.share(local(present[name]))

    def _remember(self, written: Collection[str]) -> None:
        names = [name for name in self._in_rounds if name in written]
        if names:
            self._hashes |= digests_by_name(self._tensors.present(), names)

    # ------------------------------------------------------------------ for the rounds, on rank 0

    async def read(self, names: Sequence[str]) -> Mapping[str, Tensor]:
        """Return whole tensors."""
        assigned = self._tensors.assigned
        live = await self._leader.read([name for name in names if name not in assigned])
        return {name: self._in_rounds[name] if name in assigned else live[name] for name in names}

    async def use(self, names: Sequence[str], function: Callable[[Mapping[str, Tensor]], T], changes: bool) -> T:
        """Call a function with parameters, none of which is assigned."""
        return await self._leader.use(names, function, changes)

    async def write(self, tensors: Mapping[str, Tensor]) -> None:
        """Overwrite the tensors that are not assigned."""
        for name in self._in_rounds.keys() & tensors.keys():
            self._in_rounds[name].copy_(tensors[name])
        assigned = self._tensors.assigned
        await self._leader.write({name: values for name, values in tensors.items() if name not in assigned})
