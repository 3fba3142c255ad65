"""Each tensor once on a disk: a rank's file names the tensors that another file of the same save holds, by their digests.

Sources are the main file and the files of lower ranks on the same disk, and the file itself. So weights and optimizer states
that are equal on all ranks, frozen weights, and anchors that equal the weights take their space once.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Hashable, Iterator, Mapping, Sequence
from functools import cache
from itertools import accumulate
from typing import Any

import torch
from torch import Tensor

from lightning_dopt.checkpoints import tensors
from lightning_dopt.checkpoints.resume import SECRET
from lightning_dopt.checkpoints.tensors import Path
from lightning_dopt.comm.checksum import digest_each
from lightning_dopt.errors import RefusalError

State = dict[str, Any]
Cuts = Mapping[int, Sequence[int]]
"""For flat buffers, by their length: the lengths of the tensors in them."""

MAIN = -1
"""The main file as a source; the others are ranks."""
KEY = "lightning_dopt.references"
"""Entry of a rank's file with the tensors that it does not hold. ``None`` stands at their paths."""
SMALLEST = 2**10
"""Bytes of the smallest tensor that is worth a reference."""
SMALLEST_FILE = 2**16
"""Bytes of such tensors below which a file holds everything itself."""
_LEAST_SHARE = 0.01
"""Part of a file's bytes that another file must hold to become a source."""


class Contents:
    """The large tensors of a state, each as one or several parts with a digest.

    Args:
        state: Contents of a file.
        cuts: Where flat buffers are cut, so that their parts are found as tensors of other files.
        known: Another state with some of the same tensors; their digests are not computed again.
    """

    def __init__(self, state: State, cuts: Cuts | None = None, known: Contents | None = None) -> None:
        self.state, self.cuts = state, {length: list(parts) for length, parts in (cuts or {}).items()}
        self._parts: dict[Hashable, list[tuple[Tensor, int | None]]] = {}
        self._stale: set[int | None] = set()
        new: dict[Hashable, Sequence[Tensor]] = {}
        for path, tensor in tensors.found(state):
            # A secret stays in its own rank's file, and no digest of it is sent.
            if not _is_large(tensor) or SECRET in path or (place := tensors.place(tensor)) in new:
                continue
            cut = tensor.dim() == 1 and len(tensor) in self.cuts and path[0] != KEY  # there they are parts already
            if not cut and known is not None and (parts := known._current(place)):
                self._parts.setdefault(place, parts)
            elif place not in self._parts and (flat := tensors.elements(tensor)) is not None:
                new[place] = torch.split(flat, self.cuts[len(flat)]) if cut else [flat]
        large = [part for parts in new.values() for part in parts if part.nbytes >= SMALLEST]
        keys = iter(digest_each((part.view(torch.uint8), _stamp(part.dtype)) for part in large))
        for place, pieces in new.items():
            self._parts[place] = [(part, next(keys) if part.nbytes >= SMALLEST else None) for part in pieces]

    def expect_changes(self, changing: Collection[Tensor]) -> None:
        """Keep later contents from taking over the digests of any view of these tensors."""
        self._stale |= {tensors.memory(tensor) for tensor in changing}

    def _current(self, place: Hashable) -> list[tuple[Tensor, int | None]]:
        """The tensor at a place as one part with its digest; empty if it is not here, or may have changed."""
        parts = self._parts.get(place, [])
        stale = len(parts) != 1 or None in self._stale or tensors.memory(parts[0][0]) in self._stale
        return [] if stale else parts

    def __iter__(self) -> Iterator[tuple[Tensor, int]]:
        """The parts that have a digest."""
        return ((part, key) for parts in self._parts.values() for part, key in parts if key is not None)

    @property
    def digests(self) -> set[int]:
        """The digests of all parts."""
        return {key for _, key in self}

    def without(self, sources: Mapping[int, Collection[int]]) -> State:
        """Return the state with references in place of the parts that it has twice, or that a source holds.

        Args:
            sources: The digests of each source; of several with a part, the first one holds it.
        """
        holders = {key: source for source, keys in reversed(list(sources.items())) for key in keys}
        holders = self._worth_reading(holders)
        held: set[int] = set()
        used: set[int] = set()
        references: dict[Hashable, State | None] = {}

        def stored(part: Tensor, key: int | None) -> Tensor | int:
            if key is None:
                return part
            if key in holders:
                used.add(holders[key])
            elif key not in held:
                held.add(key)
                return part
            return key

        def refer(path: Path, tensor: Tensor) -> Tensor | None:
            place = tensors.place(tensor)
            if place not in references:
                parts = [stored(part, key) for part, key in self._parts.get(place, ())]
                layout = {"shape": list(tensor.shape), "stride": list(tensor.stride())}
                whole = all(isinstance(part, Tensor) for part in parts)
                references[place] = None if whole else {"parts": parts, **layout}
            if (reference := references[place]) is None or not all(type(key) in (str, int) for key in path):
                return tensor
            reference.setdefault("paths", []).append(list(path))
            return None

        state = tensors.replaced(self.state, refer)
        listed = [reference for reference in references.values() if reference is not None]
        entry = {"tensors": listed, "sources": sorted(used), "cuts": self.cuts}
        return {**state, KEY: entry}

    def _worth_reading(self, holders: dict[int, int]) -> dict[int, int]:
        """Leave out the sources that hold next to nothing of this state: to resume, each is read whole."""
        nbytes: Counter[int | None] = Counter()
        for part, key in self:
            nbytes[holders.get(key)] += part.nbytes
        least = _LEAST_SHARE * nbytes.total()
        return {key: source for key, source in holders.items() if nbytes[source] >= least}


def worth_it(state: State) -> bool:
    """Return whether a state is large enough for references."""
    sizes = (t.nbytes for _, t in tensors.found(state) if _is_large(t) and tensors.elements(t) is not None)
    return any(total >= SMALLEST_FILE for total in accumulate(sizes))


def sources_of(state: State) -> list[int]:
    """Return the other files that a rank's file refers to."""
    return list(state[KEY]["sources"]) if KEY in state else []


class Completion:
    """Fills in the tensors that a rank's file refers to, from one source after the other.

    Each tensor gets memory of its own: optimizers continue in the memory that they load.

    Args:
        state: The contents of the rank's file, as they were read.
    """

    def __init__(self, state: State) -> None:
        self._found: dict[int, Tensor] = {}
        self._free: set[int] = set()
        self.open(state)

    def open(self, state: State) -> None:
        """Take the contents of the rank's file; again after :meth:`set_aside`."""
        self._state = {name: value for name, value in state.items() if name != KEY}
        self._references: list[State] = state[KEY]["tensors"] if KEY in state else []
        self._wanted = Counter(part for entry in self._references for part in entry["parts"] if isinstance(part, int))
        if not self.complete:
            free = set(self._free)
            self.take(state)
            self._free = free  # its own parts are in use already

    def set_aside(self) -> None:
        """Free the contents of the rank's file while other files are read; only the digests of its references stay."""
        self._state, self._references = {}, []
        self._found.clear()

    def take(self, source: State) -> None:
        """Keep the parts of another file that are referred to. They must not be used elsewhere afterwards."""
        for part, key in Contents(source, source.get(KEY, {}).get("cuts")):
            if key in self._wanted and key not in self._found:
                self._found[key] = part
                if part.untyped_storage().nbytes() == part.nbytes:  # a view would keep its whole buffer alive
                    self._free.add(key)

    @property
    def complete(self) -> bool:
        """Whether all parts have been found."""
        return len(self._found) == len(self._wanted)

    def state(self) -> State:
        """Return the state as it was before :meth:`Contents.without`; once, since parts are freed as they are joined."""
        state = self._state
        values: dict[Path, Tensor] = {}
        for entry in self._references:
            tensor = self._joined(entry["parts"]).as_strided(entry["shape"], entry["stride"])
            values |= {tuple(path): tensor for path in entry.get("paths", ())}
        return _filled(state, values) if values else state

    def _joined(self, parts: list[Tensor | int]) -> Tensor:
        first = parts[0]
        if len(parts) == 1 and isinstance(first, int) and first in self._free:
            self._free.remove(first)
            return self._used(first)
        return torch.cat([self._used(part) if isinstance(part, int) else part for part in parts])

    def _used(self, key: int) -> Tensor:
        self._wanted[key] -= 1
        return self._found[key] if self._wanted[key] else self._found.pop(key)


def completed(read: Callable[[int], State], rank: int, file: str) -> State:
    """Read a rank's file with all its tensors, for a save with a main file that holds none.

    Args:
        read: Reads the file of a rank.
        rank: The rank that wrote the file.
        file: Its path, for the error.

    Raises:
        ValueError: a tensor that it refers to is missing.
    """
    state = read(rank)
    completion = Completion(state)
    for source in sources_of(state):
        completion.take(read(source))
    if not completion.complete:
        raise RefusalError(
            f"{file} needs tensors of another file in its folder, which has changed since it was written"
        )
    return completion.state()


def _filled(container: Any, values: Mapping[Path, Tensor]) -> Any:
    """Return a state with tensors at these paths."""
    if () in values:
        return values[()]
    below: dict[Any, dict[Path, Tensor]] = {}
    for path, tensor in values.items():
        below.setdefault(path[0], {})[path[1:]] = tensor
    return tensors.with_entries(container, {key: _filled(container[key], rest) for key, rest in below.items()})


def _is_large(tensor: Tensor) -> bool:
    """Whether a tensor has the bytes for a reference."""
    return tensor.layout == torch.strided and tensor.numel() * tensor.itemsize >= SMALLEST


@cache
def _stamp(dtype: torch.dtype) -> int:
    """Return a number that makes the digests of equal bytes differ between types."""
    return int.from_bytes(str(dtype).encode()[-7:], "little")
