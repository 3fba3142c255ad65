"""The mean model: the mean of all replicas, in the module during validation and after ``fit``."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Hashable, Iterator
from contextlib import contextmanager, nullcontext
from enum import IntEnum
from itertools import compress

import torch
from torch import Tensor, nn

from lightning_dopt._utils.patch import patched
from lightning_dopt.comm.world import Comm
from lightning_dopt.engine import Engine
from lightning_dopt.engine.equal import KnownMeans, digests
from lightning_dopt.engine.mean_choice import Mean
from lightning_dopt.engine.shared_model import CompressedMean, anchors_of, applied_rounds
from lightning_dopt.flat.slots import STATISTICS, Lane, real, shaped
from lightning_dopt.lightning import rank_zero_info
from lightning_dopt.strategies.base import _private_ddp
from lightning_dopt.strategies.base.anchor_model import has_anchors
from lightning_dopt.strategies.base.start import COSTLY, NOTICEABLE
from lightning_dopt.strategies.base.weights import LeftWeights, WeightSwap
from lightning_dopt_command.units import as_bytes, as_seconds

_REMARKS = {
    Mean.COMPRESSED: " Validations and checkpoints had the mean of all replicas, sent in three bits.",
    Mean.SHARED: " Some validations or checkpoints during training had the model of the last rounds; the final one has every step.",
}


class _Change(IntEnum):
    """How callbacks have changed the mean model in the module. Ranks follow the largest value of any rank."""

    NONE = 0
    IN_PLACE = 1
    NEW_MEMORY = 2


class _Progress:
    """Tells how far the mean of ``total`` elements is, if it takes long."""

    def __init__(self, total: int) -> None:
        self._total = total
        self._done = 0
        self._began = self._told = time.perf_counter()

    def add(self, elements: int) -> None:
        self._done += elements
        now = time.perf_counter()
        if now - self._told > NOTICEABLE and 0 < self._done < self._total:
            self._told = now
            left = (now - self._began) * (self._total - self._done) / self._done
            rank_zero_info(f"averaging the model: {self._done / self._total:.0%}, about {as_seconds(round(left))} left")


class _LaneMeans:
    """Collects a model tensor by tensor, in one flat buffer for each lane of an engine.

    Args:
        engine: Has the lanes.
        known: Has the buffers that an earlier validation or checkpoint of this step has filled; ``None`` reuses none.
    """

    def __init__(self, engine: Engine, known: KnownMeans | None) -> None:
        self._engine = engine
        self._known = known
        self._lanes = engine.flat.lanes
        self._fields = {field.name: (index, field) for index, lane in enumerate(self._lanes) for field in lane.fields}
        self.means = [lane.live for lane in self._lanes]
        """A lane for which nothing is added stands for itself, and takes no memory."""

    def add(self, name: str, value: Tensor) -> None:
        index, field = self._fields[name]
        if self._known is not None and index in self._known.kept:
            _, self.means[index] = self._known.kept[index]
            return
        if self.means[index] is self._lanes[index].live:
            device = "cpu" if self._engine.placement.on_host else None
            self.means[index] = torch.empty_like(self.means[index], device=device)
        field.of(self.means[index]).copy_(value)

    def add_part(self, part: Lane, mean: Tensor) -> None:
        for field in part.fields:
            self.add(field.name, field.of(mean))


class MeanModel:
    """The mean of all replicas, which can be swapped into the module.

    Nothing is sent for weights that are equal on all ranks, and one mean serves all validations and checkpoints of a step.

    Args:
        engine: The engine of this replica.
        module: The module, if the mean shall include weights that no optimizer updates, such as those of a teacher or a momentum
            encoder that the user's code moves; ``None`` if there are none.
        evaluate: The option of the strategy. With ``"anchor"`` the shared model takes the place of the mean until training ends.
        is_last_step: Returns whether no step follows.
        is_result: Returns whether the mean is the result as it is, because the plan is complete or must not move it.
        is_stopping: Returns whether the ranks save because of a signal.
    """

    def __init__(
        self,
        engine: Engine,
        module: nn.Module | None = None,
        evaluate: str = "consensus",
        is_last_step: Callable[[], bool] = bool,
        is_result: Callable[[], bool] = bool,
        is_stopping: Callable[[], bool] = bool,
    ) -> None:
        self.engine = engine
        self.module = module
        self.distance: float | None = None
        """The distance of the replicas from their mean when it was last measured, as in :meth:`Engine.consensus`; ``None`` before
        the first step, when all are equal."""
        self.known = engine.mean.known = KnownMeans(engine.world)
        self.evaluate = evaluate
        self._is_last_step = is_last_step
        self._is_result = is_result
        self._is_stopping = is_stopping
        self._cheapest = Mean.EXACT
        """The cheapest model that has stood for the mean."""
        self._has_told_cost = False
        self._in_own_block = False

        # While the mean model is shown:
        self._swap: WeightSwap | None = None
        self._shown_hashes: list[int] = []
        self._shown_addresses: list[int] = []
        self._shown_buffers: dict[str, int] = {}

        # After training:
        self._final_swap: LeftWeights | WeightSwap | None = None
        self._final_hashes: list[int] | None = None

    @property
    def _device(self) -> torch.device:
        return self.engine.flat.lanes[0].live.device

    def _not_optimized(self) -> dict[str, Tensor]:
        """Weights that no optimizer updates."""
        if self.module is None:
            return {}
        trained = {id(p) for p in self.engine.parameters.values()}
        own = _private_ddp.ignored(self.module)
        every = [(n, p) for n, p in self.module.named_parameters() if n not in own]
        return {n: p for n, p in every if id(p) not in trained and (p.is_floating_point() or p.is_complex())}

    def _present_hashes(self) -> list[int]:
        """Return hashes of the trained weights that are swapped in."""
        assert self._swap is not None
        return digests(live for live, _ in self._swap.lanes)

    def _present_addresses(self) -> list[int]:
        return [p.data_ptr() for p in self.engine.parameters.values()]

    def _buffer_hashes(self) -> dict[str, int]:
        buffers = self.engine.buffers.buffers
        return dict(zip(buffers, digests(buffers.values()), strict=True))

    def _assigned_buffers(self) -> list[str]:
        """Return the names of the buffers that the user's code has changed in the mean model."""
        return [name for name, now in self._buffer_hashes().items() if now != self._shown_buffers[name]]

    @property
    def shown(self) -> bool:
        """Whether the module holds the mean model."""
        return self._swap is not None

    def _choose(self, validates: bool = False) -> Mean:
        """Return the model that ``evaluate="auto"`` takes after this step. The first call after a step is collective."""
        if self.evaluate != "auto":
            return Mean.EXACT
        engine = self.engine
        if engine.mean_choice.needs_times(engine.step):
            engine.run(engine.wait_pending())
            engine.run(engine.mean_choice.measure(engine.step, self._device))
        choice = engine.mean_choice.choose(
            engine.step, self._is_stopping(), applied_rounds(engine) if validates else None
        )
        self._cheapest = max(self._cheapest, choice)
        return choice

    @property
    def avoids_mean(self) -> bool:
        """Whether ``evaluate="auto"`` finds the exact mean too costly after this step."""
        return self._choose() != Mean.EXACT

    @property
    def remark(self) -> str:
        """A sentence for the last line of a fit, with a space before it; empty if the mean was never avoided."""
        return _REMARKS.get(self._cheapest, "")

    @property
    def compresses_final_mean(self) -> bool:
        """Whether training ends with a compressed mean of the replicas as they are, which also serves the last validation."""
        return self.avoids_mean and not self.engine.plan.last_round

    @property
    def anchored(self) -> bool:
        """Whether :meth:`model` is the shared model now. After the last step it is the final one, which has every step."""
        if self.evaluate == "anchor":
            return not self._is_result() and (not self._is_last_step() or self.engine.plan.acts_at_end)
        is_final = self._is_result() or self._is_last_step()
        return self._choose() == Mean.SHARED and not (is_final and self.compresses_final_mean)

    def measure(self) -> None:
        """Update :attr:`distance`. Collective."""
        distance, _ = self.engine.run(self.engine.consensus(take=lambda *_: None))
        self.distance = float(distance)

    def model(self, read_only: bool = False) -> WeightSwap:
        """The present mean of all replicas, to be swapped in. Collective; updates :attr:`distance`.

        Args:
            read_only: Whether the mean is only read, so that weights that are equal on all ranks need no copy to return to.
        """
        engine = self.engine
        began = time.perf_counter()
        sent_before = engine.world.ledger.overhead
        anchored = self.anchored
        collected = _LaneMeans(engine, known=None if anchored else self.known)

        from_anchors: list[int] = []
        if anchored and not engine.run(self._any_rank_has_written()):
            from_anchors = self._collect_anchors(collected)
        # The other lanes are averaged: they have no anchors, or the user's code has written their weights.
        distance, buffers = self._average(collected.add_part, skip_equal=read_only, without=from_anchors)
        means = [*collected.means, *buffers]
        if not anchored:
            self.distance = float(distance) if engine.step else None
        with torch.no_grad():
            swap = WeightSwap(engine, means, self._other_means())

        # No copy is needed: these tensors hold the means again whenever the swap is undone.
        kept: dict[Hashable, Tensor] = {
            index: mean for index, mean in enumerate(swap.away) if index not in from_anchors
        }
        self.known.keep(kept | {"buffers": means[-1]})
        self._tell_cost(engine.world.ledger.overhead - sent_before, time.perf_counter() - began)
        return swap

    def _collect_anchors(self, collected: _LaneMeans) -> list[int]:
        """Collect the lanes in which every tensor has an anchor, and return their indices. Collective."""
        engine = self.engine
        anchors = anchors_of(engine)
        indices = []
        for index, lane in enumerate(engine.flat.lanes):
            if all(field.name in anchors for field in lane.fields):
                indices.append(index)
                for field in lane.fields:
                    collected.add(field.name, anchors[field.name])
        if indices and not engine.has_shared_model:
            engine.run(self._equalize({index: collected.means[index] for index in indices}))
        return indices

    def _equalize(self, anchors: dict[Hashable, Tensor]) -> Comm[None]:
        """Average copies of anchors if they differ between ranks, as they do after eager updates."""
        equal = yield from KnownMeans(self.engine.world).find(anchors, self._device)
        for name, values in anchors.items():
            if name not in equal:
                wide = values.to(self._device, torch.promote_types(values.dtype, torch.float32), copy=True)
                values.copy_((yield from self.engine.mean.mean(wide, "consensus")))

    def _any_rank_has_written(self) -> Comm[bool]:
        """Whether a rank has written weights that the others do not know of yet, so that the anchors are out of date."""
        engine = self.engine
        has_written = any(lane.overwritten for runner in engine.runners for lane in runner.lanes)
        flag = torch.tensor([has_written], dtype=torch.uint8, device=self._device)
        return bool((yield engine.world.all_reduce_max(flag, "consensus")))

    def _average(
        self, take: Callable[[Lane, Tensor], None], skip_equal: bool = False, without: Collection[int] = ()
    ) -> tuple[Tensor, list[Tensor]]:
        """Average the lanes part by part, and return the distance of the replicas and the mean of the buffers. Collective.

        Args:
            take: Gets each part with its mean.
            skip_equal: Whether to leave out lanes that are equal on all ranks.
            without: Indices of further lanes to leave out.
        """
        engine = self.engine
        progress = _Progress(sum(lane.numel for lane in engine.flat.lanes))

        def take_and_tell(part: Lane, mean: Tensor) -> None:
            take(part, mean)
            progress.add(part.numel)

        average: CompressedMean | None = None
        # The compressed mean sends changes since the anchors, which a write has made stale.
        has_lanes = len(without) < len(engine.flat.lanes)
        if self.avoids_mean and has_lanes and not engine.run(self._any_rank_has_written()):
            average = CompressedMean(engine)
        engine.flat.reclaim()
        try:
            return engine.run(
                engine.mean.consensus(
                    engine.flat.lanes, engine.buffers, "consensus", take_and_tell, skip_equal, average, without
                )
            )
        finally:
            engine.flat.hand_back()

    def _tell_cost(self, sent: int, seconds: float) -> None:
        if self._has_told_cost or sent < COSTLY or seconds < NOTICEABLE:
            return
        self._has_told_cost = True
        advice = "validate and save less often"
        if self.module is not None and not self.anchored and has_anchors(self.engine.plan):
            advice += ", or set the strategy's option evaluate to anchor, which uses the model of the last round"
        rank_zero_info(
            f"Averaging the model for a validation or a checkpoint has taken {as_seconds(seconds)} and sent {as_bytes(sent)}. "
            f"To save this time, {advice}"
        )

    def _other_means(self) -> dict[Tensor, Tensor]:
        """The means of weights that no optimizer updates, as far as they differ between ranks. Collective."""
        world = self.engine.world
        own: dict[Hashable, Tensor] = {("other", name): tensor for name, tensor in self._not_optimized().items()}

        def means() -> Comm[dict[Hashable, Tensor]]:
            known = yield from self.known.find(own, self._device)
            # A tensor that is equal on all ranks is its own mean, and needs no swap.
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

    def show(self, read_only: bool = False, validates: bool = False) -> None:
        """Swap the consensus :meth:`model` into the module until :meth:`hide`. Collective."""
        self._choose(validates)
        self._swap = self.model(read_only)
        self._swap.toggle()
        # Hashes and addresses show later whether callbacks have written to the mean model.
        self._shown_hashes = self._present_hashes()
        self._shown_addresses = self._present_addresses()
        self._shown_buffers = self._buffer_hashes()

    def renew(self) -> None:
        """Average the weights over all ranks again, if callbacks have replaced the mean model. Collective."""
        if self._swap is None or self.engine.world.size == 1:
            return
        moved = [now != before for now, before in zip(self._present_addresses(), self._shown_addresses, strict=True)]
        change = _Change.NONE
        if any(moved):
            change = _Change.NEW_MEMORY
        elif self._present_hashes() != self._shown_hashes:
            change = _Change.IN_PLACE
        self.engine.run(self._average_changed(change, moved))

    def _average_changed(self, own_change: _Change, moved: list[bool]) -> Comm[None]:
        """Average what callbacks have changed on any rank. ``moved`` says which parameters have other memory on this one."""
        engine = self.engine

        def overwrite(part: Lane, mean: Tensor) -> None:
            part.live.copy_(mean)

        flag = torch.tensor([int(own_change)], dtype=torch.uint8).to(self._device)
        change = int((yield engine.world.all_reduce_max(flag, "consensus")))
        if change == _Change.NEW_MEMORY:
            flags = torch.tensor(moved, dtype=torch.uint8).to(self._device)
            flags = yield engine.world.all_reduce_max(flags, "consensus")
            names = [name for name, has_moved in zip(engine.parameters, flags.tolist(), strict=True) if has_moved]
            # The callback keeps the tensors that it has assigned, so the mean must not overwrite them.
            for name in names:
                engine.parameters[name].data = engine.parameters[name].data.clone()
            yield from engine.average(names)
        elif change == _Change.IN_PLACE:
            # During the swap, the memory of the cached means has the replica's own weights.
            self.known.forget()
            yield from engine.consensus(take=overwrite)

    def share_assigned(self) -> None:
        """Give all ranks what the user's code has assigned to buffers on the first one, as DDP does. Collective."""
        buffers = self.engine.buffers.buffers
        names = [name for name in buffers if not name.endswith(STATISTICS)]
        if self._swap is not None and names and self.engine.world.size > 1:
            self.engine.run(self._take_from_first({name: buffers[name] for name in names}))

    def _take_from_first(self, buffers: dict[str, Tensor]) -> Comm[None]:
        world = self.engine.world
        is_first = world.rank == min(world.present)
        assigned = self._assigned_buffers() if is_first else []
        flags = torch.tensor([name in assigned for name in buffers], dtype=torch.uint8).to(self._device)
        flags = yield world.all_reduce_max(flags, "consensus")
        for buffer in compress(buffers.values(), flags.tolist()):
            # The sum with zeros is exact.
            values = buffer.to(torch.promote_types(buffer.dtype, torch.float32), copy=True).contiguous()
            if not is_first:
                values.zero_()
            buffer.copy_((yield world.all_reduce(values, "consensus", overhead=True)))

    def hide(self) -> bool:
        """Swap the replica's own weights back in, if the module holds the mean model. Assigned buffers stay.

        Returns:
            Whether the user's code has replaced the mean model; then its weights stay.
        """
        if self._swap is None:
            return False
        # The user's code may have given the parameters other memory.
        self.engine.flat.reclaim()
        self.engine.flat.hand_back()
        written = self._present_hashes() != self._shown_hashes
        if written:
            self.known.forget()
        else:
            if assigned := self._assigned_buffers():
                self._swap.keep_buffers(assigned)
                self.known.forget()
            self._swap.toggle()
        self._swap = None
        return written

    def way_back(self) -> Callable[[], bool]:
        """Return a function that tries the present :meth:`hide` again later, and tells whether the weights are still replaced."""
        shown = {name: vars(self)[name] for name in ("_swap", "_shown_hashes", "_shown_buffers")}

        def hide() -> bool:
            with patched(self, **shown):
                return self.hide()

        return hide

    def leave(self, was_validated: bool = False) -> None:
        """Leave the mean model in the module after training, in separate memory. Collective.

        The replica's own weights stay in the buffers of the engine, for checkpoints that are saved later.

        Args:
            was_validated: Whether a validation has followed the last step. If that has measured the shared model, as before an
                early stop, the shared model stays.
        """
        engine = self.engine
        own: dict[Tensor, Tensor] = {}

        def put_into_module(part: Lane, mean: Tensor) -> None:
            for field in part.fields:
                tensor = engine.flat.tensors[field.name]
                own[tensor] = tensor.data
                value = field.of(mean).to(part.live)
                if len(part.fields) > 1:
                    # A view would keep the whole part alive, and be saved with it.
                    value = value.clone()
                tensor.data = shaped(value, tensor)

        others = self._other_means()
        # One rank without a sync, as at a site, has no weights besides the final ones.
        is_alone = engine.world.size == 1 and not engine.plan.syncs
        without = list(range(len(engine.flat.lanes))) if is_alone else []
        if was_validated and self.anchored and not is_alone and not engine.run(self._any_rank_has_written()):
            collected = _LaneMeans(engine, known=None)
            without = self._collect_anchors(collected)
            for index in without:
                put_into_module(engine.flat.lanes[index], collected.means[index])
        distance, means = self._average(put_into_module, without=without)
        self.distance = float(distance)
        with torch.no_grad():
            for tensor, mean in others.items():
                own[tensor] = tensor.data
                tensor.data = shaped(mean, tensor)
            buffers = {buffer: buffer.clone() for buffer in engine.buffers.buffers.values()}
            if buffers:
                engine.buffers.lane.live.copy_(means[-1])
                engine.buffers.unpack()
        self._final_swap = LeftWeights(own, buffers)
        self.known.forget()
        self._final_hashes = None
        if engine.world.size > 1:
            self._final_hashes = digests(engine.parameters.values())

    def unite(self) -> None:
        """Average the final model again if hooks have replaced it on every rank, as ``WeightAveraging`` does. Collective.

        Changes on only some ranks are not averaged, as with DDP.
        """
        if self._final_hashes is None:
            return
        parameters = list(self.engine.parameters.values())
        has_left_device = any(parameter.device != self._device for parameter in parameters)
        untouched = has_left_device or digests(parameters) == self._final_hashes
        self.engine.run(self._average_final(parameters, untouched))

    def _average_final(self, parameters: list[Tensor], untouched: bool) -> Comm[None]:
        engine = self.engine
        flag = torch.tensor([untouched], dtype=torch.uint8, device=self._device)
        untouched_on_any_rank = yield engine.world.all_reduce_max(flag, "consensus")
        if untouched_on_any_rank:
            return
        equal = yield from KnownMeans(engine.world).find(dict(enumerate(parameters)), self._device)
        yield from engine.mean.average([parameter for index, parameter in enumerate(parameters) if index not in equal])
        if engine.buffers.buffers:
            engine.buffers.pack()
            yield from engine.mean.mean(engine.buffers.lane.live, "consensus")
            engine.buffers.unpack()
        self._final_hashes = digests(parameters)

    @property
    def swapped(self) -> list[Tensor]:
        """The tensors of the module that hold other values, in the same memory, within :meth:`own`."""
        swap = self._final_swap or self._swap
        if swap is None:
            return []
        return swap.tensors

    @contextmanager
    def own(self) -> Iterator[None]:
        """Within the block, the module holds the replica's own weights. Blocks may be nested."""
        swap = self._final_swap or self._swap
        if self._in_own_block:
            # The enclosing block has swapped already.
            swap = None
        with patched(self, _in_own_block=True), torch.no_grad(), swap or nullcontext():
            yield
