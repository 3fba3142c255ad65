"""The step of an outer optimizer on an anchor; its state may be in bfloat16, or divided among the ranks of a site."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor
from torch.optim.sgd import sgd

from lightning_dopt.comm.world import Comm, World
from lightning_dopt.engine.storage import PART, Storage, parts
from lightning_dopt.flat.slots import Field, Lane
from lightning_dopt.outer import Outer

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
        self.outer, self.lane, self.anchor, self.site, self.label = outer, lane, anchor, site, label
        self.storage = storage
        self.dtype = storage.dtype if outer.as_sgd() is not None else None
        self.share = lane.numel if site is None else -(-lane.numel // site.size)
        self._fields = lane.fields if site is None else self._own_fields(site.rank)
        self.anchors = [field.of(anchor) for field in self._fields]
        """The tensors that the optimizer steps."""
        self.optimizer = outer.build(self.anchors)

    def _own_fields(self, rank: int) -> list[Field]:
        first, last = min(rank * self.share, self.lane.numel), min((rank + 1) * self.share, self.lane.numel)
        starts = range(first, last, PART) or [first]
        return [Field("share", start, torch.Size([min(PART, last - start)])) for start in starts]

    def reset(self) -> None:
        """Forget the optimizer's state."""
        self.optimizer = self.outer.build(self.anchors)

    def step(self, direction: Tensor, spare: bool = False) -> Comm[None]:
        """Take one outer step.

        Args:
            direction: Has the layout and the device of the anchor.
            spare: Whether nothing reads ``direction`` afterwards, so that Nesterov's step can be formed in it.
        """
        with _in_place(self.optimizer, spare):
            self.step_share(direction)
        if self.site is not None:
            yield from self.gather(self.site)

    @property
    def streams(self) -> bool:
        """Whether :meth:`step_in_parts` can take the step."""
        return self.site is None and type(self.optimizer) is torch.optim.SGD and self.outer.as_sgd() is not None

    def step_in_parts(self, direction: Tensor) -> None:
        """Step an offloaded anchor on the device of ``direction``, and overwrite that with the new anchor.

        The host would be slow with the one thread that torchrun gives it, and might round otherwise than the other ranks.
        """
        (group,) = self.optimizer.param_groups
        options = {name: group[name] for name in _SGD_OPTIONS}
        device = direction.device
        for anchor, field in zip(self.anchors, self._fields, strict=True):
            vectors = [anchor.view(-1), field.of(direction).view(-1)]
            is_first = self.optimizer.state.get(anchor, {}).get(_MOMENTUM) is None
            if group["momentum"]:
                state = self.optimizer.state[anchor]
                if is_first:
                    state[_MOMENTUM] = self.storage.placed(torch.empty_like(anchor), device, self.dtype)
                vectors.append(state[_MOMENTUM].view(-1))
            for kept, part, *kept_momentum in parts(*vectors):
                weights = kept.to(device, non_blocking=True)
                momenta: list[Any] = [None]  # torch fills it in the first step
                if kept_momentum and not is_first:
                    momenta = [kept_momentum[0].to(device, non_blocking=True).to(part.dtype)]
                sgd([weights], [part], momenta, foreach=True, **options)
                part.copy_(weights)
                kept.copy_(weights)
                if kept_momentum:
                    kept_momentum[0].copy_(momenta[0])

    def step_share(self, direction: Tensor) -> None:
        """Step this rank's tensors. A narrow momentum is widened for a few of them at a time."""
        pairs = list(zip(self.anchors, self._fields, strict=True))
        for group in [pairs] if self.dtype is None else _groups(pairs):
            for anchor, field in group:
                anchor.grad = field.of(direction)
                self._convert(anchor, anchor.dtype)
            self.optimizer.step()
            for anchor, _ in group:
                anchor.grad = None
                self._convert(anchor, self.dtype)

    def _convert(self, anchor: Tensor, dtype: torch.dtype | None) -> None:
        state = self.optimizer.state.get(anchor, {}) if self.dtype is not None else {}
        if state.get(_MOMENTUM) is not None:
            state[_MOMENTUM] = state[_MOMENTUM].to(dtype)

    def gather(self, site: World) -> Comm[None]:
        """Give all ranks of a site all shares of the anchor."""
        for start in range(0, self.share, PART):
            length = min(PART, self.share - start)
            shares = [self.anchor[rank * self.share + start :][:length] for rank in range(site.size)]
            mine = self.lane.live.new_zeros(length, dtype=self.anchor.dtype)  # padded: the last share may be shorter
            mine[: len(shares[site.rank])].copy_(shares[site.rank])
            rows = yield site.all_gather(mine, f"{self.label}/site")
            for part, row in zip(shares, rows if not mine.is_meta else (), strict=False):
                part.copy_(row[: len(part)])

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continue with the state of the optimizer."""
        self.optimizer.load_state_dict(state)  # widens the momentum to the type of the anchor
        for anchor in self.anchors:
            self._convert(anchor, self.dtype)
            own = self.optimizer.state.get(anchor, {})
            if self.streams and own.get(_MOMENTUM) is not None:
                own[_MOMENTUM] = self.storage.placed(own[_MOMENTUM].contiguous(), self.lane.live.device)


@contextmanager
def _in_place(optimizer: torch.optim.Optimizer, wanted: bool) -> Iterator[None]:
    """Within the block, SGD forms Nesterov's step in the gradients if that is wanted, else in a copy of each.

    The values are equal. Torch does the first with ``foreach``, which is its default on a GPU only.
    """
    groups = [g for g in optimizer.param_groups if g["nesterov"]] if isinstance(optimizer, torch.optim.SGD) else []
    open_ = [group for group in groups if group["foreach"] is None and not group.get("fused")]
    for group in open_:
        group["foreach"] = wanted
    try:
        yield
    finally:
        for group in open_:
            group["foreach"] = None


def _groups(pairs: list[tuple[Tensor, Field]]) -> list[list[tuple[Tensor, Field]]]:
    """Split tensors into groups of about :data:`PART` elements."""
    groups: list[list[tuple[Tensor, Field]]] = []
    size = PART
    for anchor, field in pairs:
        if size + field.numel > PART or not groups:
            groups.append([])
            size = 0
        groups[-1].append((anchor, field))
        size += field.numel
    return groups
