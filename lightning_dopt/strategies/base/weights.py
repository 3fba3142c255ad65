"""Two sets of weights for one module: the replica's own and the mean model, swapped in place."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from torch import Tensor
from typing_extensions import override

from lightning_dopt.compress._wire import in_tiles
from lightning_dopt.engine import Engine
from lightning_dopt.flat.slots import real


class _Swap:
    """Within a ``with`` block, the module holds the weights that are otherwise held here."""

    def toggle(self) -> None:
        raise NotImplementedError

    def __enter__(self) -> None:
        self.toggle()

    def __exit__(self, *_: object) -> None:
        self.toggle()


class WeightSwap(_Swap):
    """Holds the mean model while the module holds its own weights, and vice versa.

    Args:
        engine: Has the parameters and buffers of the module.
        means: The result of :meth:`Engine.consensus`. A lane that is given as its own mean is not swapped.
        others: Further tensors of the module, with the values to swap in.
    """

    def __init__(self, engine: Engine, means: list[Tensor], others: Mapping[Tensor, Tensor] | None = None) -> None:
        self.engine = engine
        lanes = engine.flat.lanes
        # After the lanes, `means` may have one more entry, for the buffers.
        self.away = [mean.to(lane.live.dtype) for mean, lane in zip(means, lanes, strict=False)]
        """For each lane, the values that are not in the module now."""
        self.others = dict(others or {})
        self.buffers: list[Tensor] = []
        if engine.buffers.buffers:
            # unpack() writes only into the module's buffers, so the means pass through them.
            own = [buffer.clone() for buffer in engine.buffers.buffers.values()]
            engine.buffers.lane.live.copy_(means[-1])
            engine.buffers.unpack()
            self.buffers = [buffer.clone() for buffer in engine.buffers.buffers.values()]
            for buffer, value in zip(engine.buffers.buffers.values(), own, strict=True):
                buffer.copy_(value)

    @override
    def toggle(self) -> None:
        """Exchange the module's weights with those held here."""
        with self.engine.flat.gathered():
            self._toggle()

    def keep_buffers(self, names: Collection[str]) -> None:
        """Let these buffers of the module keep their present values through the next swap."""
        for (name, buffer), away in zip(self.engine.buffers.buffers.items(), self.buffers, strict=False):
            if name in names:
                away.copy_(buffer)

    @property
    def lanes(self) -> list[tuple[Tensor, Tensor]]:
        """The lanes that are swapped, each with the values that are held here."""
        pairs = zip(self.engine.flat.lanes, self.away, strict=True)
        return [(lane.live, away) for lane, away in pairs if away is not lane.live]

    @property
    def tensors(self) -> list[Tensor]:
        """The tensors of the module that a swap may overwrite."""
        tensors = [*self.engine.buffers.buffers.values(), *self.others]
        if self.lanes:
            return [*self.engine.flat.tensors.values(), *tensors]
        return tensors

    def _toggle(self) -> None:
        pairs = self.lanes
        if self.buffers:
            pairs += zip(self.engine.buffers.buffers.values(), self.buffers, strict=True)
        pairs += [(real(tensor.detach()), away) for tensor, away in self.others.items()]
        for live, away in pairs:
            # Swapping in tiles avoids a third copy of the weights.
            for here, there in in_tiles(live, away):
                _exchange(here, there)


class LeftWeights(_Swap):
    """A replica's own weights after training, when the module holds the mean model in separate memory.

    Within a ``with`` block they are in the module again.

    Args:
        own: For each parameter, the memory with the replica's value.
        buffers: For each buffer, the replica's value; buffers are copied.
    """

    def __init__(self, own: Mapping[Tensor, Tensor], buffers: Mapping[Tensor, Tensor]) -> None:
        self.own = dict(own)
        self.buffers = dict(buffers)

    @property
    def tensors(self) -> list[Tensor]:
        """The tensors of the module that a swap overwrites; parameters get other memory instead."""
        return list(self.buffers)

    @override
    def toggle(self) -> None:
        """Exchange the module's weights with those held here."""
        for tensor, own in self.own.items():
            self.own[tensor], tensor.data = tensor.data, own
        for buffer, own in self.buffers.items():
            _exchange(buffer, own)


def _exchange(here: Tensor, there: Tensor) -> None:
    held = there.clone()
    there.copy_(here)
    here.copy_(held)
