"""Each tensor once on a disk: a rank's file names the tensors that another file of the same save holds, by their hashes.

Sources are the main file and the files of lower ranks on the same disk, and the file itself. So weights and optimizer states
that are equal on all ranks, frozen weights, and anchors that equal the weights take their space once.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Hashable, Iterator, Mapping, Sequence
from functools import cache
from itertools import accumulate
from typing import Any, NamedTuple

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


class _HashedPart(NamedTuple):
    """A flat view of a tensor, or of one tensor in a flat buffer."""

    values: Tensor
    key: int | None
    """The hash of the values; ``None`` if they are too few for a reference."""


class Contents:
    """The large tensors of a state, each as one or several parts with a hash.

    Args:
        state: Contents of a file.
        cuts: Where flat buffers are cut, so that their parts are found as tensors of other files.
        known: Another state with some of the same tensors; their hashes are not computed again.
    """

    def __init__(self, state: State, cuts: Cuts | None = None, known: Contents | None = None) -> None:
        self.state = state
        self.cuts = {length: list(parts) for length, parts in (cuts or {}).items()}
        self._parts: dict[Hashable, list[_HashedPart]] = {}
        self._stale: set[int | None] = set()
        unhashed: dict[Hashable, Sequence[Tensor]] = {}
        for path, tensor in tensors.found(state):
            # A secret stays in its own rank's file, and no hash of it is sent.
            if not _is_large(tensor) or SECRET in path:
                continue
            place = tensors.place(tensor)
            if place in unhashed or place in self._parts:
                continue
            # The tensors below KEY have been cut already.
            is_flat_buffer = tensor.dim() == 1 and len(tensor) in self.cuts and path[0] != KEY
            if known is not None and not is_flat_buffer and known._has_current_hash(place):
                self._parts[place] = known._parts[place]
                continue
            flat = tensors.elements(tensor)
            if flat is None:
                continue
            if is_flat_buffer:
                unhashed[place] = torch.split(flat, self.cuts[len(flat)])
            else:
                unhashed[place] = [flat]
        self._add_with_hashes(unhashed)

    def _add_with_hashes(self, unhashed: Mapping[Hashable, Sequence[Tensor]]) -> None:
        large = [part for parts in unhashed.values() for part in parts if part.nbytes >= SMALLEST]
        keys = iter(digest_each((part.view(torch.uint8), _salt(part.dtype)) for part in large))
        for place, parts in unhashed.items():
            self._parts[place] = []
            for part in parts:
                key = next(keys) if part.nbytes >= SMALLEST else None
                self._parts[place].append(_HashedPart(part, key))

    def expect_changes(self, changing: Collection[Tensor]) -> None:
        """Keep later contents from taking over the hashes of any view of these tensors."""
        self._stale |= {tensors.memory(tensor) for tensor in changing}

    def _has_current_hash(self, place: Hashable) -> bool:
        """Return whether the tensor at a place is here as one part, and cannot have changed since it was hashed."""
        parts = self._parts.get(place, [])
        # None stands for a changing tensor with unknown memory, which may be that of any other.
        if len(parts) != 1 or None in self._stale:
            return False
        return tensors.memory(parts[0].values) not in self._stale

    def __iter__(self) -> Iterator[tuple[Tensor, int]]:
        """The parts that have a hash."""
        return ((part, key) for parts in self._parts.values() for part, key in parts if key is not None)

    @property
    def digests(self) -> set[int]:
        """The hashes of all parts."""
        return {key for _, key in self}

    def without(self, sources: Mapping[int, Collection[int]]) -> State:
        """Return the state with references in place of the parts that it has twice, or that a source holds.

        Args:
            sources: The hashes of each source; of several with a part, the first one holds it.
        """
        source_of: dict[int, int] = {}
        for source, keys in sources.items():
            for key in keys:
                source_of.setdefault(key, source)
        source_of = self._worth_reading(source_of)
        in_this_file: set[int] = set()
        used: set[int] = set()
        references: dict[Hashable, State | None] = {}

        def values_or_hash(part: _HashedPart) -> Tensor | int:
            if part.key is None:
                return part.values
            if part.key in source_of:
                used.add(source_of[part.key])
                return part.key
            if part.key in in_this_file:
                return part.key
            in_this_file.add(part.key)
            return part.values

        def reference_to(tensor: Tensor, place: Hashable) -> State | None:
            parts = [values_or_hash(part) for part in self._parts.get(place, ())]
            if all(isinstance(part, Tensor) for part in parts):
                return None
            return {"parts": parts, "shape": list(tensor.shape), "stride": list(tensor.stride())}

        def refer(path: Path, tensor: Tensor) -> Tensor | None:
            place = tensors.place(tensor)
            # Tied weights share one reference, which lists all their paths.
            if place not in references:
                references[place] = reference_to(tensor, place)
            reference = references[place]
            if reference is None or not all(type(key) in (str, int) for key in path):
                return tensor
            reference.setdefault("paths", []).append(list(path))
            return None

        state = tensors.replaced(self.state, refer)
        listed = [reference for reference in references.values() if reference is not None]
        entry = {"tensors": listed, "sources": sorted(used), "cuts": self.cuts}
        return {**state, KEY: entry}

    def _worth_reading(self, source_of: dict[int, int]) -> dict[int, int]:
        """Leave out the sources that hold next to nothing of this state: to resume, each is read whole."""
        nbytes: Counter[int | None] = Counter()
        for part, key in self:
            nbytes[source_of.get(key)] += part.nbytes
        least = _LEAST_SHARE * nbytes.total()
        return {key: source for key, source in source_of.items() if nbytes[source] >= least}


def worth_it(state: State) -> bool:
    """Return whether a state is large enough for references."""
    sizes = (t.nbytes for _, t in tensors.found(state) if _is_large(t) and tensors.elements(t) is not None)
    return any(total >= SMALLEST_FILE for total in accumulate(sizes))


def sources_of(state: State) -> list[int]:
    """Return the other files that a rank's file refers to."""
    if KEY not in state:
        return []
    return list(state[KEY]["sources"])


class Completion:
    """Fills in the tensors that a rank's file refers to, from one source after the other.

    Each tensor gets memory of its own: optimizers continue in the memory that they load.

    Args:
        state: The contents of the rank's file, as they were read.
    """

    def __init__(self, state: State) -> None:
        self._found: dict[int, Tensor] = {}
        self._free: set[int] = set()
        """The hashes of found parts with memory that nothing else uses, so that one tensor can take it without a copy."""
        self.open(state)

    def open(self, state: State) -> None:
        """Take the contents of the rank's file; again after :meth:`set_aside`."""
        self._state = {name: value for name, value in state.items() if name != KEY}
        self._references: list[State] = []
        if KEY in state:
            self._references = state[KEY]["tensors"]
        self._wanted = Counter(part for entry in self._references for part in entry["parts"] if isinstance(part, int))
        if not self.complete:
            # A file may refer to its own parts. These are in use already, so they do not become free.
            free = set(self._free)
            self.take(state)
            self._free = free

    def set_aside(self) -> None:
        """Free the contents of the rank's file while other files are read; only the hashes of its references stay."""
        self._state = {}
        self._references = []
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
        if not values:
            return state
        return _filled(state, values)

    def _joined(self, parts: list[Tensor | int]) -> Tensor:
        first = parts[0]
        if len(parts) == 1 and isinstance(first, int) and first in self._free:
            self._free.remove(first)
            return self._consume(first)
        return torch.cat([self._consume(part) for part in parts])

    def _consume(self, part: Tensor | int) -> Tensor:
        """Return the values of a part or of a hash. Those of a hash are dropped here after their last use."""
        if not isinstance(part, int):
            return part
        self._wanted[part] -= 1
        if self._wanted[part] == 0:
            return self._found.pop(part)
        return self._found[part]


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
    for (key, *inner), tensor in values.items():
        below.setdefault(key, {})[tuple(inner)] = tensor
    return tensors.with_entries(container, {key: _filled(container[key], rest) for key, rest in below.items()})


def _is_large(tensor: Tensor) -> bool:
    """Whether a tensor has the bytes for a reference."""
    return tensor.layout == torch.strided and tensor.numel() * tensor.itemsize >= SMALLEST


@cache
def _salt(dtype: torch.dtype) -> int:
    """Return a number that makes the hashes of equal bytes differ between types."""
    return int.from_bytes(str(dtype).encode()[-7:], "little")
