"""The step of an outer optimizer on an anchor; its state may be in bfloat16, or divided among the ranks of a site."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor
from torch.optim.sgd import sgd

from lightning_dopt._utils.profiling import phase
from lightning_dopt.comm.world import Comm, World
from lightning_dopt.engine.storage import PART, Storage, parts
from lightning_dopt.flat.slots import Field, Lane, copy_each
from lightning_dopt.outer import Outer
from lightning_dopt.outer.optimizers import clear_momentum
from lightning_dopt.outer.shaping import Sender

_MOMENTUM = "momentum_buffer"
_SGD_OPTIONS = ("lr", "momentum", "dampening", "nesterov", "weight_decay", "maximize")


class OuterStep:
    """Moves an anchor by an outer optimizer.

    Args:
        outer: Makes the optimizer.
        lane: Layout of the anchor, and the device on which ranks communicate.
        anchor: Is changed in place.
        storage: The type in which the momentum of SGD is kept between steps.
        site: Ranks with equal anchors. Each then steps one share, with the state of this share only, and they gather the shares.
        label: Name of the sync in the ledger.
    """

    def __init__(
        self, outer: Outer, lane: Lane, anchor: Tensor, storage: Storage, site: World | None = None, label: str = ""
    ) -> None:
        self.outer = outer
        self.lane = lane
        self.anchor = anchor
        self.site = site
        self.label = label
        self.storage = storage
        self.dtype = storage.dtype if outer.as_sgd() is not None else None
        self.share = lane.numel
        """The most elements that one rank steps."""
        self._fields = lane.fields
        if site is not None:
            self.share = math.ceil(lane.numel / site.size)
            self._fields = self._own_fields(site.rank)
        self.anchors = [field.of(anchor) for field in self._fields]
        """The tensors that the optimizer steps."""
        self.optimizer = outer.build(self.anchors)

    def _own_fields(self, rank: int) -> list[Field]:
        """Return a rank's share of the anchor, in parts."""
        first = min(rank * self.share, self.lane.numel)
        last = min(first + self.share, self.lane.numel)
        if first == last:
            # An optimizer needs at least one tensor.
            return [Field("share", first, torch.Size([0]))]
        return [Field("share", start, torch.Size([min(PART, last - start)])) for start in range(first, last, PART)]

    def reset(self) -> None:
        """Forget the optimizer's state."""
        self.optimizer = self.outer.build(self.anchors)

    def begin(self, sender: Sender, replicas: int, has_variates: bool) -> None:
        """Prepare the optimizer for the step of one round; see :meth:`Outer.begin_step`."""
        self.outer.begin_step(self.optimizer, replicas)
        if has_variates:
            self.outer.follow_variates(self.optimizer)
        names = self.outer.without_momentum(sender)
        for field in self.lane.fields:
            if field.name in names:
                self._clear_momentum(field)

    def _clear_momentum(self, parameter: Field) -> None:
        """Clear the momentum of one parameter. The share of a rank in a site may begin or end inside it."""
        for anchor, own in zip(self.anchors, self._fields, strict=True):
            start = max(parameter.offset - own.offset, 0)
            stop = min(parameter.offset + parameter.numel - own.offset, own.numel)
            if start < stop:
                clear_momentum(self.optimizer, anchor, slice(start, stop))

    def step(self, direction: Tensor, spare: bool = False) -> Comm[None]:
        """Take one outer step.

        Args:
            direction: Has the layout and the device of the anchor.
            spare: Whether nothing reads ``direction`` afterwards, so that Nesterov's step can be formed in it.
        """
        with phase("outer_step"), _in_place(self.optimizer, spare):
            self.step_share(direction)
        if self.site is not None:
            yield from self.gather(self.site)

    def step_some(self, directions: Mapping[str, Tensor]) -> None:
        """Step some tensors of an anchor of SGD that no site shares and that is never offloaded. It overwrites ``directions``."""
        pairs = [
            (a, directions[f.name]) for a, f in zip(self.anchors, self._fields, strict=True) if f.name in directions
        ]
        with phase("outer_step"), _in_place(self.optimizer, wanted=True):
            if self.storage.offload and not self.anchor.is_cpu:
                for anchor, direction in pairs:
                    self._step_on_device(anchor, direction.view(-1))
            else:
                self._step(pairs)

    @property
    def streams(self) -> bool:
        """Whether :meth:`step_in_parts` can take the step."""
        return self.site is None and type(self.optimizer) is torch.optim.SGD and self.outer.as_sgd() is not None

    def step_in_parts(self, direction: Tensor) -> None:
        """Step an offloaded anchor on the device of ``direction``, and overwrite that with the new anchor.

        The host would be slow with the one thread that torchrun gives it, and might round otherwise than the other ranks.
        """
        with phase("outer_step"):
            for anchor, field in zip(self.anchors, self._fields, strict=True):
                self._step_on_device(anchor, field.of(direction).view(-1))

    def _step_on_device(self, anchor: Tensor, direction: Tensor) -> None:
        """Step one tensor: copy each part and its momentum to the device, step it there, and copy both back."""
        (group,) = self.optimizer.param_groups
        options = {name: group[name] for name in _SGD_OPTIONS}
        device = direction.device
        is_first_step = self.optimizer.state.get(anchor, {}).get(_MOMENTUM) is None
        host_momenta: list[Tensor] = []
        if group["momentum"]:
            state = self.optimizer.state[anchor]
            if is_first_step:
                state[_MOMENTUM] = self.storage.placed(torch.empty_like(anchor), device, self.dtype)
            host_momenta = [part for (part,) in parts(state[_MOMENTUM].view(-1))]

        for k, (host_weights, gradient) in enumerate(parts(anchor.view(-1), direction)):
            weights = host_weights.to(device, non_blocking=True)
            # In the first step, torch replaces the None with the new momentum.
            momenta: list[Any] = [None]
            if host_momenta and not is_first_step:
                momenta = [host_momenta[k].to(device, non_blocking=True).to(gradient.dtype)]
            sgd([weights], [gradient], momenta, foreach=True, **options)
            gradient.copy_(weights)
            host_weights.copy_(weights)
            if host_momenta:
                host_momenta[k].copy_(momenta[0])

    def step_share(self, direction: Tensor) -> None:
        """Step this rank's tensors."""
        self._step([(anchor, field.of(direction)) for anchor, field in zip(self.anchors, self._fields, strict=True)])

    def _step(self, pairs: list[tuple[Tensor, Tensor]]) -> None:
        """Step tensors along their directions. A narrow momentum is widened for a few of them at a time."""
        groups = [pairs]
        if self.dtype is not None:
            groups = _groups(pairs)
        for group in groups:
            for anchor, direction in group:
                anchor.grad = direction
                self._cast_momentum(anchor, anchor.dtype)
            # The optimizer skips the tensors of the other groups, which have no gradient.
            self.optimizer.step()
            for anchor, _ in group:
                anchor.grad = None
                self._cast_momentum(anchor, self.dtype)

    def _cast_momentum(self, anchor: Tensor, dtype: torch.dtype | None) -> None:
        if self.dtype is None:
            return
        state = self.optimizer.state.get(anchor, {})
        if state.get(_MOMENTUM) is not None:
            state[_MOMENTUM] = state[_MOMENTUM].to(dtype)

    def gather(self, site: World) -> Comm[None]:
        """Give all ranks of a site all shares of the anchor."""
        return gather(site, torch.split(self.anchor, max(self.share, 1)), self.lane.live.device, self.label)

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continue with the state of the optimizer."""
        # Torch casts the momentum to the dtype of the anchor, so it is narrowed again below.
        self.optimizer.load_state_dict(state)
        for anchor in self.anchors:
            self._cast_momentum(anchor, self.dtype)
            own = self.optimizer.state.get(anchor, {})
            if self.streams and own.get(_MOMENTUM) is not None:
                own[_MOMENTUM] = self.storage.placed(own[_MOMENTUM].contiguous(), self.lane.live.device)


def gather(site: World, shares: Sequence[Tensor], device: torch.device, label: str) -> Comm[None]:
    """Give all ranks of a site the vector of each, in place and in parts. Later ranks may have a shorter one, or none."""
    longest = len(shares[0])
    # A forecast only counts the bytes.
    length = max(longest, 1) if device.type == "meta" else PART
    for start in range(0, longest, length):
        pieces = [share[start : start + length] for share in shares]
        own = pieces[min(site.rank, len(pieces) - 1)].to(device)
        if len(own) < len(pieces[0]):
            # An all-gather needs equal lengths.
            own = torch.cat([own, own.new_zeros(len(pieces[0]) - len(own))])
        rows = yield site.all_gather(own, f"{label}/site")
        if not own.is_meta:
            copy_each(pieces, [row[: len(piece)] for piece, row in zip(pieces, rows, strict=False)])


@contextmanager
def _in_place(optimizer: torch.optim.Optimizer, wanted: bool) -> Iterator[None]:
    """Within the block, SGD forms Nesterov's step in the gradients if that is wanted, else in a copy of each.

    The values are equal. Torch does the first with ``foreach``, which is its default on a GPU only.
    """
    undecided = []
    if isinstance(optimizer, torch.optim.SGD):
        for group in optimizer.param_groups:
            if group["nesterov"] and group["foreach"] is None and not group.get("fused"):
                undecided.append(group)
    for group in undecided:
        group["foreach"] = wanted
    try:
        yield
    finally:
        for group in undecided:
            group["foreach"] = None


def _groups(pairs: list[tuple[Tensor, Tensor]]) -> list[list[tuple[Tensor, Tensor]]]:
    """Split tensors into groups of about :data:`PART` elements."""
    groups: list[list[tuple[Tensor, Tensor]]] = []
    size = PART
    for anchor, direction in pairs:
        if size + anchor.numel() > PART or not groups:
            groups.append([])
            size = 0
        groups[-1].append((anchor, direction))
        size += anchor.numel()
    return groups
