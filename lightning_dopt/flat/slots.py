"""Flat buffers that hold the tensors of a replica as views."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from enum import Enum, auto
from functools import cached_property, wraps
from itertools import accumulate, pairwise
from typing import Any, Concatenate, NamedTuple, ParamSpec, TypeVar

import torch
from torch import Tensor

from lightning_dopt.errors import RefusalError
from lightning_dopt.flat.layouts import Places, overlapping

P = ParamSpec("P")
T = TypeVar("T")

_EVEN = 16  # elements; tensors with a multiple of this size come first, so that views stay aligned
ALIGNMENT = 16
"""Bytes. Some CUDA kernels refuse a weight at an address that is no multiple of this, and others are slower."""


@dataclass(frozen=True)
class Field:
    """One named tensor inside a flat buffer."""

    name: str
    offset: int
    shape: torch.Size

    @cached_property
    def numel(self) -> int:
        """Number of elements."""
        return math.prod(self.shape)

    def of(self, flat: Tensor) -> Tensor:
        """Return the view of this tensor into a flat buffer with the same layout."""
        part = flat[self.offset : self.offset + self.numel]
        if len(self.shape) > 1:
            # This takes half the time of view(self.shape).
            return part.view(*self.shape)
        if self.shape:
            return part
        return part[0]


class Lane:
    """A contiguous segment of a flat buffer (one dtype, one device) that holds complete tensors.

    Args:
        live: The 1-D segment that the tensors are views of.
        fields: The tensors, offsets relative to ``live``.
    """

    def __init__(self, live: Tensor, fields: list[Field]) -> None:
        self.live = live
        self.fields = fields

    @property
    def numel(self) -> int:
        """Number of elements."""
        return self.live.numel()

    @cached_property
    def message_dtype(self) -> torch.dtype:
        """The dtype of messages and sums: at least float32."""
        return torch.promote_types(self.live.dtype, torch.float32)

    def views(self, flat: Tensor) -> list[Tensor]:
        """Return the tensors as views into ``flat``, a buffer with the same layout."""
        return [f.of(flat) for f in self.fields]


def real(tensor: Tensor) -> Tensor:
    """Return a complex tensor as a real view with a last dimension of 2, other tensors unchanged."""
    if tensor.is_complex():
        return torch.view_as_real(tensor)
    return tensor


def shaped(part: Tensor, like: Tensor) -> Tensor:
    """Invert :func:`real`."""
    if like.is_complex():
        return torch.view_as_complex(part)
    return part


def distinct(tensor: Tensor) -> Tensor:
    """Return the part of a tensor without repeated memory: dimensions created by ``expand`` get length 1."""
    if 0 not in tensor.stride():
        return tensor
    for dim, (length, stride) in enumerate(zip(tensor.shape, tensor.stride(), strict=True)):
        if stride == 0 and length > 1:
            tensor = tensor.narrow(dim, 0, 1)
    return tensor


def mostly_16_bits(weights: Collection[Tensor]) -> bool:
    """Return whether more than half of all elements are in bfloat16 or float16."""
    narrow = sum(tensor.numel() for tensor in weights if tensor.itemsize == 2)
    return 2 * narrow > sum(tensor.numel() for tensor in weights)


FIRST_BUCKET = 2**20
"""Size in bytes of the bucket that backward completes first."""


def middle(fields: Sequence[Field], numel: int) -> int:
    """Return how many fields lie before the gap that is nearest to the middle of their ``numel`` elements; at least one."""
    return min(range(1, len(fields)), key=lambda k: abs(2 * fields[k].offset - numel), default=1)


def buckets(lane: Lane, nbytes: float, first_bytes: float = FIRST_BUCKET) -> list[Lane]:
    """Split a lane between tensors into buckets of at most ``nbytes``; 0 does not split it.

    Backward completes the last bucket first. It has at most ``first_bytes``, so that communication starts early. A
    tensor larger than the limit is a separate bucket.
    """
    if nbytes <= 0:
        return [lane]
    cuts = [0]
    start = 0
    last_bucket_from = lane.numel - min(nbytes, first_bytes) / lane.live.itemsize
    for field in lane.fields:
        end = field.offset + field.numel
        overflows = (end - start) * lane.live.itemsize > nbytes
        begins_last_bucket = start < last_bucket_from <= field.offset
        if (overflows or begins_last_bucket) and field.offset > start:
            cuts.append(field.offset)
            start = field.offset
    offsets = [field.offset for field in lane.fields]
    found = []
    for start, end in pairwise([*cuts, lane.numel]):
        # A bucket without elements still gets its empty tensors.
        inside = lane.fields[bisect_left(offsets, start) : bisect_left(offsets, max(end, start + 1))]
        fields = [Field(field.name, field.offset - start, field.shape) for field in inside]
        found.append(Lane(lane.live[start:end], fields))
    return found


def tracker_lane(lane: Lane) -> Lane:
    """Return a lane of zeros with the same layout, in the dtype of messages."""
    return Lane(torch.zeros(lane.numel, dtype=lane.message_dtype, device=lane.live.device), lane.fields)


class _LaneKey(NamedTuple):
    """What the tensors of one lane have in common."""

    dtype: torch.dtype
    device: torch.device
    selected: tuple[bool, ...]
    """For each selection, whether it contains them."""


class FlatTensors:
    """Moves named tensors into flat buffers, one per dtype and device, and keeps them there.

    The storage of each tensor is replaced by a view into the buffer (``tensor.data = view``). So the module and its
    optimizer use the same tensor objects as before, while a sync reads and writes contiguous memory. Tensors selected
    by the same syncs are adjacent, so that a selection consists of one or few lanes. Pass tied tensors once. Complex
    tensors are stored as real numbers, see :func:`real`.

    Tensors with other strides, or with shared memory, are such views only from construction or :meth:`reclaim` until
    :meth:`hand_back`, see :mod:`lightning_dopt.flat.layouts`.

    Args:
        tensors: Names and tensors, in the same order on all ranks.
        selections: The names that each sync selects; they determine the layout.
        pinned: Names of tensors that stay in their own memory between syncs.
        aligned: Whether a tensor that its lane cannot align lies in a spare place behind the lanes between syncs.
    """

    def __init__(
        self,
        tensors: Mapping[str, Tensor],
        selections: Iterable[Iterable[str]] = (),
        *,
        pinned: Collection[str] = (),
        aligned: bool = False,
    ) -> None:
        self.tensors = dict(tensors)
        chosen = [frozenset(s) for s in selections]
        by_lane: dict[_LaneKey, list[str]] = {}
        for name, tensor in self.tensors.items():
            selected = tuple(name in selection for selection in chosen)
            by_lane.setdefault(_LaneKey(tensor.dtype, tensor.device, selected), []).append(name)
        by_buffer: dict[tuple[torch.dtype, torch.device], list[list[str]]] = {}
        for key in sorted(by_lane, key=lambda key: (str(key.dtype), str(key.device), key.selected)):
            by_buffer.setdefault((key.dtype, key.device), []).append(by_lane[key])
        self._groups: list[tuple[frozenset[str], Lane]] = []
        spares: dict[str, Tensor] = {}
        for (dtype, device), parts in by_buffer.items():
            spares |= self._lay_out(dtype, device, parts, aligned)
        slots = {f.name: shaped(f.of(lane.live), self.tensors[f.name]) for lane in self.lanes for f in lane.fields}
        # Of two tensors that share memory, Places keeps the value of the earlier one.
        most_synced = sorted(self.tensors, key=lambda name: -sum(name in s for s in chosen))
        self.places = Places({name: self.tensors[name] for name in most_synced}, slots, pinned, spares)

    def _lay_out(
        self, dtype: torch.dtype, device: torch.device, parts: list[list[str]], aligned: bool
    ) -> dict[str, Tensor]:
        """Allocate one buffer, with a lane for each list of names. Return the spare places."""
        dtype = dtype.to_real()
        lanes = [self._fields(names) for names in parts]
        # Messages and checkpoints have the layout of a lane, so there can be gaps only between lanes.
        odd = [field for fields in lanes for field in fields if aligned and field.offset * dtype.itemsize % ALIGNMENT]
        lengths = [sum(field.numel for field in fields) for fields in lanes] + [field.numel for field in odd]
        starts = list(accumulate((length + -length % _EVEN for length in lengths[:-1]), initial=0))
        flat = torch.zeros(starts[-1] + lengths[-1], dtype=dtype, device=device)
        segments = (flat[start : start + length] for start, length in zip(starts, lengths, strict=True))
        for names, fields in zip(parts, lanes, strict=True):
            self._groups.append((frozenset(names), Lane(next(segments), fields)))
        return {field.name: shaped(next(segments).view(field.shape), self.tensors[field.name]) for field in odd}

    def _fields(self, names: list[str]) -> list[Field]:
        offset = 0
        fields = []
        # Tensors that keep the alignment come first; the sort is stable.
        for name in sorted(names, key=lambda n: self.tensors[n].numel() % _EVEN != 0):
            field = Field(name, offset, real(self.tensors[name].detach()).shape)
            fields.append(field)
            offset += field.numel
        return fields

    @property
    def lanes(self) -> list[Lane]:
        """All lanes."""
        return [lane for _, lane in self._groups]

    def select(self, names: Iterable[str]) -> list[Lane]:
        """Return the lanes that hold exactly the given tensors.

        Raises:
            ValueError: the names are not a union of the selections given at construction.
        """
        wanted = set(names)
        picked = [(group, lane) for group, lane in self._groups if group <= wanted]
        if set().union(*(group for group, _ in picked)) != wanted:
            raise ValueError("FlatTensors.select: these tensors are not complete lanes")
        return [lane for _, lane in picked]

    def part(self, names: Iterable[str]) -> FlatTensors:
        """Return some of the tensors as :class:`FlatTensors`, in the same buffers.

        Raises:
            ValueError: as :meth:`select`.
        """
        wanted = set(names)
        self.select(wanted)
        found = FlatTensors({})
        found.tensors = {name: t for name, t in self.tensors.items() if name in wanted}
        found.places = self.places
        found._groups = [(group, lane) for group, lane in self._groups if group <= wanted]
        return found

    def reclaim(self) -> None:
        """Make all tensors contiguous views of the buffers, with their present values, until :meth:`hand_back`."""
        self.places.gather()

    def hand_back(self) -> None:
        """Give tensors the strides and the shared memory that they had, unless this is within :meth:`gathered`."""
        if self.places.special and not self.places.holders:
            self.places.hand_back()

    @contextmanager
    def gathered(self) -> Iterator[None]:
        """Within the block, the lanes hold the tensors. Blocks may be nested."""
        self.reclaim()
        self.places.holders += 1
        try:
            yield
        finally:
            self.places.holders -= 1
            self.hand_back()

    def release(self) -> None:
        """Give each tensor separate memory, so that saving one tensor does not save the whole buffer."""
        self.hand_back()
        shared = overlapping(self.tensors)
        for name, tensor in self.tensors.items():
            place = self.places.spares.get(name, self.places.slots[name])
            if tensor.data_ptr() == place.data_ptr() and name not in shared:
                tensor.data = tensor.data.clone()


def gathered(method: Callable[Concatenate[Any, P], T]) -> Callable[Concatenate[Any, P], T]:
    """Decorate a method that reads or writes the lanes of its object's ``flat``, see :meth:`FlatTensors.gathered`."""

    @wraps(method)
    def wrapped(owner: Any, /, *args: P.args, **options: P.kwargs) -> T:
        with owner.flat.gathered():
            return method(owner, *args, **options)

    return wrapped


class Handover(Enum):
    """The tensors in which parameters get the result of a sync of their gradients."""

    OWN = auto()
    """The gradients that a backward pass has just written, as under DDP."""
    NEW = auto()
    """New ones, since the user's code may have assigned tensors that it still needs."""
    VIEWS = auto()
    """Views of the buffer, which the next sync overwrites, as with DDP's ``gradient_as_bucket_view``."""


class FlatGradients:
    """A flat copy of the gradients, with the layout of the parameters.

    Args:
        parameters: The parameters by name.
        lane: The lane of the parameters.
    """

    def __init__(self, parameters: Mapping[str, Tensor], lane: Lane) -> None:
        self.lane = Lane(torch.zeros_like(lane.live), lane.fields)
        self.parameters = [parameters[f.name] for f in lane.fields]
        self.views = self.lane.views(self.lane.live)
        self._places = [view.data_ptr() for view in self.views]
        self._gradients = [shaped(view, p) for p, view in zip(self.parameters, self.views, strict=True)]
        self._sparse: set[int] = set()

    @property
    def present(self) -> list[bool]:
        """For each parameter, whether it has a gradient on this rank."""
        return [p.grad is not None for p in self.parameters]

    def gather(self) -> None:
        """Copy the gradients into the buffer, zeros for parameters without one."""
        with torch.no_grad():
            copies = []
            sources = []
            for k, (p, view) in enumerate(zip(self.parameters, self.views, strict=True)):
                if p.grad is None:
                    view.zero_()
                elif p.grad.layout != torch.strided:
                    self._sparse.add(k)
                    view.copy_(real(p.grad.to_dense()))
                elif p.grad.data_ptr() != self._places[k]:
                    copies.append(view)
                    sources.append(real(p.grad))
            if copies:
                copy_each(copies, sources)

    def adopt(self) -> None:
        """After :meth:`gather`: make the gradients views of the buffer, which frees their own memory."""
        for p, gradient in zip(self.parameters, self._gradients, strict=True):
            if p.grad is not None and p.grad.layout == torch.strided and p.is_contiguous():
                p.grad = gradient.detach()

    def scatter(self, used: Sequence[bool] | None = None, handover: Handover = Handover.NEW) -> None:
        """Give the gradients the values of the buffer. Sparse gradients become sparse again.

        Args:
            used: For each parameter, whether any rank has a gradient; the others get none. ``None`` means all.
            handover: The tensors that get the values.
        """
        as_views = handover is Handover.VIEWS
        in_place = handover is Handover.OWN
        targets = []
        results = []
        for k, (p, result) in enumerate(zip(self.parameters, self._gradients, strict=True)):
            if used is not None and not used[k]:
                p.grad = None
            elif k in self._sparse:
                p.grad = self.views[k].to_sparse(1)
            elif as_views:
                # An assignment to `p.grad.data` must not reach the tensor through which the buffer is filled.
                p.grad = result.detach()
            else:
                target = p.grad if in_place else None
                if target is None:
                    target = p.grad = torch.empty_like(p)
                targets.append(target)
                results.append(result)
        if targets:
            with torch.no_grad():
                copy_each(targets, results)


STATISTICS = ("running_mean", "running_var")
"""The ends of the names of buffers that are running statistics, even if only a hook moves them."""
_FEW_TO_WIDEN = 256
"""So many elements cost less in float64 than in a message of their own."""
_FIRST_BATCH = (
    "if it gets its shape once, as in fake quantization, call the model on one batch before the fit; otherwise "
)


def has_mean(buffer: Tensor) -> bool:
    """Return whether a buffer can be averaged. Integers and one-byte floats, which are codes, cannot."""
    return (buffer.is_floating_point() or buffer.is_complex()) and buffer.itemsize > 1 and buffer.numel() > 0


class FlatBuffers:
    """The floating point buffers of a module as one message.

    BatchNorm variances are combined by the law of total variance. If a module has ``running_var`` and ``running_mean``,
    the message contains ``var + mean^2``, and the result is converted back to a variance,
    ``E[var] + E[mean^2] - E[mean]^2``. It is in float64 then: float32 would lose the variance of a feature with a large mean.

    Args:
        buffers: Names and buffers, or a function that returns them, because modules may replace buffers in each forward pass.
        names: The buffers of this message; ``None`` means all.
    """

    def __init__(
        self,
        buffers: Mapping[str, Tensor] | Callable[[], Mapping[str, Tensor]],
        *,
        names: Collection[str] | None = None,
    ) -> None:
        self._get: Callable[[], Mapping[str, Tensor]] = buffers if callable(buffers) else lambda: buffers
        found = self._get().items()
        chosen = {name: t for name, t in found if has_mean(t) and (names is None or name in names)}
        fields = []
        offset = 0
        dtype = torch.float32
        for name, t in chosen.items():
            part = distinct(real(t))
            fields.append(Field(name, offset, part.shape))
            offset += part.numel()
            dtype = torch.promote_types(dtype, part.dtype)
        device = next((buffer.device for buffer in chosen.values()), torch.device("cpu"))
        self._variances: list[tuple[str, str]] = []
        """The names of each running variance and of its mean."""
        for name in chosen:
            mean_name = name.removesuffix("var") + "mean"
            if name.endswith("running_var") and mean_name in chosen:
                self._variances.append((name, mean_name))
        # MPS has no float64.
        if self._variances and _has_float64(device):
            dtype = torch.float64
        self.lane = Lane(torch.zeros(offset, dtype=dtype, device=device), fields)
        views = {field.name: field.of(self.lane.live) for field in fields}
        self._views = list(views.values())
        self._variance_views = [views[name] for name, _ in self._variances]
        self._mean_views = [views[name] for _, name in self._variances]

    def messages(self, names: Collection[str]) -> list[FlatBuffers]:
        """Return the messages for some of the buffers: two if a few that need float64 would double the bytes of the rest."""
        if not names:
            return []
        buffers = self.buffers
        moments = {name for pair in self._variances for name in pair}
        wide = {name for name in names if name in moments or buffers[name].dtype == torch.float64}
        narrow = set(names) - wide
        if wide and sum(buffers[name].numel() for name in narrow) > _FEW_TO_WIDEN:
            return [FlatBuffers(self._get, names=wide), FlatBuffers(self._get, names=narrow)]
        if len(names) == len(buffers):
            return [self]
        return [FlatBuffers(self._get, names=set(names))]

    @property
    def buffers(self) -> dict[str, Tensor]:
        """The current buffers, as real tensors without repeated memory.

        Raises:
            ValueError: a buffer was removed, or its shape has changed.
        """
        if not self.lane.fields:
            return {}
        now = self._get()
        found = {}
        for field in self.lane.fields:
            if field.name not in now:
                raise _changed_buffer(field.name, "was removed")
            buffer = distinct(real(now[field.name]))
            if buffer.shape != field.shape:
                change = f"has shape {tuple(buffer.shape)} instead of {tuple(field.shape)}"
                raise _changed_buffer(field.name, change, _FIRST_BATCH)
            found[field.name] = buffer
        return found

    def pack(self) -> list[Tensor]:
        """Copy the buffers into the message, and return them."""
        buffers = list(self.buffers.values())
        _copy_by_dtype(self._views, buffers)
        if self._variances:
            torch._foreach_addcmul_(self._variance_views, self._mean_views, self._mean_views)
        return buffers

    def unpack(self, buffers: Sequence[Tensor] | None = None) -> None:
        """Copy the message back into the buffers. The result of :meth:`pack` spares another search of the module."""
        if buffers is None:
            buffers = list(self.buffers.values())
        if self._variances:
            torch._foreach_addcmul_(self._variance_views, self._mean_views, self._mean_views, value=-1.0)
            torch._foreach_clamp_min_(self._variance_views, 0.0)
        _copy_by_dtype(buffers, self._views)


def _copy_by_dtype(targets: Sequence[Tensor], sources: Sequence[Tensor]) -> None:
    """Copy tensors of several dtypes. CUDA's kernel for lists expects one dtype in each."""
    alike: dict[tuple[torch.dtype, torch.dtype], list[tuple[Tensor, Tensor]]] = {}
    for target, source in zip(targets, sources, strict=True):
        alike.setdefault((target.dtype, source.dtype), []).append((target, source))
    for pairs in alike.values():
        copy_each(*zip(*pairs, strict=True))


def _changed_buffer(name: str, change: str, advice: str = "") -> RefusalError:
    return RefusalError(
        f"buffer {name!r} {change}: it cannot be averaged; {advice}register it with persistent=False, or use buffers='local'"
    )


def _has_float64(device: torch.device) -> bool:
    try:
        torch.empty(0, dtype=torch.float64, device=device)
    except TypeError:  # as on MPS
        return False
    return True


def copy_each(targets: Sequence[Tensor], sources: Sequence[Tensor]) -> None:
    """Copy each source into its target, in few launches of a device. torch has only a private name for that."""
    torch._foreach_copy_(list(targets), list(sources))


def scale_each(targets: Sequence[Tensor], factors: Sequence[float]) -> None:
    """Multiply each target by its factor, in few launches of a device."""
    torch._foreach_mul_(list(targets), list(factors))


def norm_each(tensors: Sequence[Tensor]) -> Sequence[Tensor]:
    """Return the L2 norm of each tensor, in few launches of a device."""
    return torch._foreach_norm(list(tensors))


def add_each(targets: Sequence[Tensor], terms: Sequence[Tensor], factor: float = 1.0) -> None:
    """Add each term, times a factor, to its target, in few launches of a device."""
    torch._foreach_add_(list(targets), list(terms), alpha=factor)
