"""The consensus model: the mean of all replicas, in the module during validation and after ``fit``."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Hashable, Iterator
from contextlib import contextmanager, nullcontext

import torch
from torch import Tensor, nn

from lightning_dopt._utils.patch import patched
from lightning_dopt._utils.units import as_bytes, as_seconds
from lightning_dopt.comm.world import Comm
from lightning_dopt.engine import Engine
from lightning_dopt.engine.equal import KnownMeans, digests
from lightning_dopt.engine.shared_model import CompressedMean, anchors_of, mean_is_costly
from lightning_dopt.flat.slots import Lane, real, shaped
from lightning_dopt.lightning import rank_zero_info
from lightning_dopt.strategies.base.anchor_model import has_anchors
from lightning_dopt.strategies.base.start import COSTLY
from lightning_dopt.strategies.base.weights import LeftWeights, WeightSwap

NOTICEABLE = 10.0
"""Seconds of a mean after which the user is told of its progress, and of its cost."""


class ConsensusModel:
    """The mean of all replicas, which can be swapped into the module.

    Nothing is sent for weights that are equal on all ranks, and one mean serves all validations and checkpoints of a step.

    Args:
        engine: The engine of this replica.
        module: The module, if the mean shall include weights that no optimizer updates, such as those of a teacher or a momentum
            encoder that the user's code moves; ``None`` if there are none.
    """

    def __init__(self, engine: Engine, module: nn.Module | None = None) -> None:
        self.engine, self.module = engine, module
        self.distance: float | None = None
        """The distance of the replicas from their mean when it was last measured, as in :meth:`Engine.consensus`; ``None`` before
        the first step, when all are equal."""
        self._swap: WeightSwap | None = None
        self._shown: list[int] = []
        self._addresses: list[int] = []
        self._left: LeftWeights | WeightSwap | None = None
        self._own = False
        self.known = engine.mean.known = KnownMeans(engine.world)
        self.evaluate = "consensus"
        """The option of the strategy. With ``"anchor"`` the shared model takes the place of the mean until training ends."""
        self.is_last_step: Callable[[], bool] = bool
        self.is_stopping: Callable[[], bool] = bool
        self._was_costly = self._told = False
        self._final: list[int] | None = None

    def _not_optimized(self) -> dict[str, Tensor]:
        """Weights that no optimizer updates."""
        if self.module is None:
            return {}
        trained = {id(p) for p in self.engine.parameters.values()}
        every = self.module.named_parameters()
        return {n: p for n, p in every if id(p) not in trained and (p.is_floating_point() or p.is_complex())}

    def _weights(self) -> list[int]:
        """Digests of the trained weights that are swapped in."""
        assert self._swap is not None
        return digests(live for live, _ in self._swap.lanes)

    def _locate(self) -> list[int]:
        return [p.data_ptr() for p in self.engine.parameters.values()]

    @property
    def shown(self) -> bool:
        """Whether the module holds the consensus model."""
        return self._swap is not None

    @property
    def avoids_mean(self) -> bool:
        """Whether ``evaluate="auto"`` has found the exact mean too costly. That holds for good, so that losses stay comparable."""
        if self.evaluate == "auto" and not self._was_costly and mean_is_costly(self.engine, self.is_stopping()):
            self._was_costly = True
            rank_zero_info(
                "slow_link: validations and checkpoints use the model of the last rounds, which all machines already have. "
                "The final model includes every step"
            )
        return self._was_costly

    @property
    def compresses_final_mean(self) -> bool:
        """Whether training ends with a compressed mean of the replicas as they are, which also serves the last validation."""
        return self.avoids_mean and not self.engine.plan.last_round

    @property
    def anchored(self) -> bool:
        """Whether :meth:`model` is the shared model now."""
        if self.evaluate == "anchor":
            return True
        return self.avoids_mean and not (self.is_last_step() and self.compresses_final_mean)

    def measure(self) -> None:
        """Update :attr:`distance`. Collective."""
        self.distance = float(self.engine.run(self.engine.consensus(take=lambda *_: None))[0])

    def model(self, read_only: bool = False) -> WeightSwap:
        """The present mean of all replicas, to be swapped in. Collective; updates :attr:`distance`.

        Args:
            read_only: Whether the mean is only read, so that weights that are equal on all ranks need no copy to return to.
        """
        engine = self.engine
        began, before = time.perf_counter(), engine.world.ledger.overhead
        lanes, anchored = engine.flat.lanes, self.anchored
        places = {field.name: (k, field) for k, lane in enumerate(lanes) for field in lane.fields}
        means = [lane.live for lane in lanes]

        def collect(name: str, value: Tensor) -> None:
            k, field = places[name]
            if k in self.known.kept and not anchored:  # an earlier validation or checkpoint of this step has left it
                means[k] = self.known.kept[k][1]
                return
            if means[k] is lanes[k].live:
                means[k] = torch.empty_like(means[k], device="cpu" if engine.placement.on_host else None)
            field.of(means[k]).copy_(value)

        def take(part: Lane, mean: Tensor) -> None:
            for field in part.fields:
                collect(field.name, field.of(mean))

        anchors = anchors_of(engine) if anchored and not engine.run(self._any_rank_holds()) else {}
        # The other lanes are averaged: they have no anchors, or the user's code has written their weights.
        shared = [k for k, lane in enumerate(lanes) if all(field.name in anchors for field in lane.fields)]
        for k in shared:
            for field in lanes[k].fields:
                collect(field.name, anchors[field.name])
        if shared and not engine.has_shared_model:
            engine.run(self._equalize({k: means[k] for k in shared}))
        distance, buffers = self._average(take, lend=read_only, without=shared)
        means += buffers
        if not anchored:
            self.distance = float(distance) if engine.step else None
        with torch.no_grad():
            swap = WeightSwap(engine, means, self._other_means())
        # No copy is needed: these tensors hold the means again whenever the swap is undone.
        kept: dict[Hashable, Tensor] = {k: away for k, away in enumerate(swap.away) if k not in shared}
        self.known.keep(kept | {"buffers": means[-1]})
        self._tell_cost(engine.world.ledger.overhead - before, time.perf_counter() - began)
        return swap

    def _equalize(self, anchors: dict[Hashable, Tensor]) -> Comm[None]:
        """Average copies of anchors if they differ between ranks, as they do after eager updates."""
        engine, device = self.engine, self.engine.flat.lanes[0].live.device
        equal = yield from KnownMeans(engine.world).find(anchors, device)
        for name, values in anchors.items():
            if name not in equal:
                wide = values.to(device, torch.promote_types(values.dtype, torch.float32), copy=True)
                values.copy_((yield from engine.mean.mean(wide, "consensus")))

    def _any_rank_holds(self) -> Comm[bool]:
        """Whether a rank has written weights that the others do not know of yet, so that the anchors are out of date."""
        engine = self.engine
        holds = any(lane.holds for runner in engine.runners for lane in runner.lanes)
        flag = torch.tensor([holds], dtype=torch.uint8, device=engine.flat.lanes[0].live.device)
        return bool((yield engine.world.all_reduce_max(flag, "consensus")))

    def _average(
        self, take: Callable[[Lane, Tensor], None], lend: bool = False, without: Collection[int] = ()
    ) -> tuple[Tensor, list[Tensor]]:
        """Average the lanes part by part, as :meth:`Engine.consensus` does, and tell of the progress if that takes long."""
        engine = self.engine
        total, done = sum(lane.numel for lane in engine.flat.lanes), 0
        began = told = time.perf_counter()

        def take_and_tell(part: Lane, mean: Tensor) -> None:
            nonlocal done, told
            take(part, mean)
            done += part.numel
            now = time.perf_counter()
            if now - told > NOTICEABLE and 0 < done < total:
                told, left = now, (now - began) * (total - done) / done
                rank_zero_info(f"averaging the model: {done / total:.0%}, about {as_seconds(round(left))} left")

        average = CompressedMean(engine) if self.avoids_mean and not engine.run(self._any_rank_holds()) else None
        engine.flat.reclaim()
        try:
            return engine.run(
                engine.mean.consensus(
                    engine.flat.lanes, engine.buffers, "consensus", take_and_tell, lend, average, without
                )
            )
        finally:
            engine.flat.hand_back()

    def _tell_cost(self, sent: int, seconds: float) -> None:
        if self._told or sent < COSTLY or seconds < NOTICEABLE:
            return
        self._told = True
        advice = "validate and save less often"
        if self.module is not None and not self.anchored and has_anchors(self.engine.plan):
            advice += ", or set the strategy's option evaluate to anchor, which uses the model of the last round"
        rank_zero_info(
            f"Averaging the model for a validation or a checkpoint has taken {as_seconds(seconds)} and sent {as_bytes(sent)}. "
            f"To save this time, {advice}"
        )

    def _other_means(self) -> dict[Tensor, Tensor]:
        """The means of weights that no optimizer updates, as far as they differ between ranks. Collective."""
        now, world = self._not_optimized(), self.engine.world
        own: dict[Hashable, Tensor] = {("other", name): tensor for name, tensor in now.items()}

        def means() -> Comm[dict[Hashable, Tensor]]:
            known = yield from self.known.find(own, self.engine.flat.lanes[0].live.device)
            found = {name: mean for name, mean in known.items() if mean is not own[name]}
            for name, tensor in own.items():
                if name not in known:
                    part = real(tensor.detach())
                    wide = part.to(torch.promote_types(part.dtype, torch.float32), copy=True).contiguous()
                    mean = yield world.all_reduce(wide, "consensus", overhead=True)
                    found[name] = mean.mul_(1.0 / len(world.present)).to(part.dtype)
            return found

        found = self.engine.run(means())
        self.known.keep(found)
        return {own[name]: mean for name, mean in found.items()}

    def show(self, read_only: bool = False) -> None:
        """Swap the consensus :meth:`model` into the module until :meth:`hide`. Collective."""
        self._swap = self.model(read_only)
        self._swap.toggle()
        # To notice if callbacks write to the consensus model.
        self._shown, self._addresses = self._weights(), self._locate()

    def renew(self) -> None:
        """Average the weights over all ranks again, if callbacks have replaced the consensus model. Collective."""
        if self._swap is None or self.engine.world.size == 1:
            return
        world = self.engine.world
        device = self.engine.flat.lanes[0].live.device
        assigned = [now != before for now, before in zip(self._locate(), self._addresses, strict=True)]
        changed = torch.tensor([2 if any(assigned) else int(self._weights() != self._shown)], dtype=torch.uint8).to(
            device
        )

        def replace(part: Lane, mean: Tensor) -> None:
            part.live.copy_(mean)

        def agreed() -> Comm[None]:
            kind = int((yield world.all_reduce_max(changed, "consensus")))
            if kind == 2:  # in new memory: the callback keeps both the parameter's own and the one that it has assigned
                flags = yield world.all_reduce_max(torch.tensor(assigned, dtype=torch.uint8).to(device), "consensus")
                names = [name for name, flag in zip(self.engine.parameters, flags.tolist(), strict=True) if flag]
                for name in names:
                    self.engine.parameters[name].data = self.engine.parameters[name].data.clone()
                yield from self.engine.average(names)
            elif kind:
                self.known.forget()  # the kept memory holds the replica's own weights now
                yield from self.engine.consensus(take=replace)

        self.engine.run(agreed())

    def hide(self) -> bool:
        """Swap the replica's own weights back in, if the module holds the consensus model.

        Returns:
            Whether the user's code has replaced the consensus model; then its weights stay.
        """
        if self._swap is None:
            return False
        self.engine.flat.reclaim()  # the user's code may have replaced their memory
        self.engine.flat.hand_back()
        written = self._weights() != self._shown
        if written:
            self.known.forget()
        else:
            self._swap.toggle()
        self._swap = None
        return written

    def leave(self) -> None:
        """Leave the consensus model in the module after training, in separate memory. Collective.

        The replica's own weights stay in the buffers of the engine, for checkpoints that are saved later.
        """
        engine, own = self.engine, {}

        def settle(part: Lane, mean: Tensor) -> None:
            for field in part.fields:
                tensor = engine.flat.tensors[field.name]
                own[tensor], value = tensor.data, field.of(mean).to(part.live.dtype)
                # Memory of its own: a view would keep the whole part alive, and be saved with it.
                tensor.data = shaped(value.clone() if len(part.fields) > 1 else value, tensor)

        others = self._other_means()
        distance, means = self._average(settle)
        self.distance = float(distance)
        with torch.no_grad():
            for tensor, mean in others.items():
                own[tensor] = tensor.data
                tensor.data = shaped(mean, tensor)
            buffers = {buffer: buffer.clone() for buffer in engine.buffers.buffers.values()}
            if buffers:
                engine.buffers.lane.live.copy_(means[-1])
                engine.buffers.unpack()
        self._left = LeftWeights(own, buffers)
        self.known.forget()
        self._final = digests(engine.parameters.values()) if engine.world.size > 1 else None

    def unite(self) -> None:
        """Average the final model again if hooks have replaced it on every rank, as ``WeightAveraging`` does. Collective.

        Changes on only some ranks are not averaged, as with DDP.
        """
        if self._final is None:
            return
        engine, device = self.engine, self.engine.flat.lanes[0].live.device
        parameters = list(engine.parameters.values())
        untouched = any(p.device != device for p in parameters) or digests(parameters) == self._final

        def agreed() -> Comm[None]:
            flag = torch.tensor([untouched], dtype=torch.uint8, device=device)
            if bool((yield engine.world.all_reduce_max(flag, "consensus"))):
                return
            known = yield from KnownMeans(engine.world).find(dict(enumerate(parameters)), device)
            yield from engine.mean.average([p for k, p in enumerate(parameters) if k not in known])
            if engine.buffers.buffers:
                engine.buffers.pack()
                yield from engine.mean.mean(engine.buffers.lane.live, "consensus")
                engine.buffers.unpack()
            self._final = digests(parameters)

        engine.run(agreed())

    @property
    def swapped(self) -> list[Tensor]:
        """The tensors of the module that hold other values, in the same memory, within :meth:`own`."""
        swap = self._left or self._swap
        return [] if swap is None else swap.tensors

    @contextmanager
    def own(self) -> Iterator[None]:
        """Within the block, the module holds the replica's own weights. Blocks may be nested."""
        swap = None if self._own else self._left or self._swap
        with patched(self, _own=True), torch.no_grad(), swap or nullcontext():
            yield
