"""Let ranks use different parts of a sharded model in one step."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn

from lightning_dopt._utils.patch import patch, patched
from lightning_dopt._utils.tensors import synchronize
from lightning_dopt.comm import outside, plain
from lightning_dopt.errors import RefusalError

from . import _private

GATHER, REDUCE, DONE, FINISHED, ROUTE, OPTIONAL_ROUTE = range(6)
"""Kinds of needs. A rank is done at the end of a step, and finished after its last batch; routes send tokens to experts."""
_DTYPES = (torch.float32, torch.bfloat16, torch.float16, torch.float64)


class Need(NamedTuple):
    """The collective that a rank has come to."""

    kind: int
    unit: int
    details: tuple[int, ...]
    """Ranks and dtype of a gather; the parameters with a gradient in a reduction; the tag at the end of a step."""


class UnitAgreement:
    """Compares what the ranks need before each collective of ``fully_shard``.

    ``fully_shard`` pairs the next collective of each rank, whichever unit it is for. Ranks that use different task heads, experts
    or layers would gather halves of different weights, or wait for ever. Here, if they need different collectives, all ranks
    take part in each: with their shard, or with a gradient of zero. So gradients are those of DDP with ``find_unused_parameters``,
    and parameters that no rank has used have none.

    Args:
        module: A module with the collectives of :meth:`ShardCodecs.attach`.
        group: The ranks that share the module, over gloo; ``None`` compares nothing.
        device: This rank's device.
        outside_step: Called with the process group before weights are gathered outside of :meth:`step`.
    """

    def __init__(
        self,
        module: nn.Module,
        group: dist.ProcessGroup | None,
        device: torch.device,
        outside_step: Callable[[dist.ProcessGroup], None],
    ) -> None:
        self.group, self.device, self.outside_step = group, device, outside_step
        self.in_step = False
        self.join_route: Callable[[nn.Module, tuple[int, ...]], None] | None = None
        """Takes part in an optional route that only other ranks need, given its arguments."""
        self._parts: list[nn.Module] = []
        self._names: list[str] = []
        self._units: list[Any] = []
        self._gathers: list[Any] = []
        self._undo: list[Callable[[], None]] = []
        self._received: list[tuple[Any, Tensor]] = []
        names = {id(part): name for name, part in module.named_modules()}
        for part in _private.shard_modules(module):
            unit, index = _private.group_of(part), len(self._units)
            if unit is None:
                continue
            self._names.append(names[id(part)] or type(module).__name__)
            self._parts.append(part)
            self._units.append(unit)
            self._gathers.append(_private.collectives_of(unit)[0])
            part.set_custom_all_gather(_AgreedGather(self._gathers[index], partial(self._gather, index)))
            if group is not None:
                self._undo.append(patch(unit, post_backward=partial(self._reduce, index, unit.post_backward)))

    def close(self) -> None:
        """Stop comparing."""
        self.group = None
        while self._undo:
            self._undo.pop()()

    @contextmanager
    def step(self) -> Iterator[None]:
        """Within the block, ranks may use different units. It must be left with :meth:`settle`."""
        with patched(self, in_step=True):
            yield
        with torch.no_grad():
            while self._received:
                parameter, gradient = self._received.pop(0)
                if parameter.grad is None:
                    parameter.grad = torch.zeros_like(parameter)
                local = parameter.grad.to_local()
                local.add_(gradient.to(local))

    def settle(self, tag: int = 0) -> bool:
        """Take part in the collectives of other ranks until all have come here. Collective; nothing outside of a step.

        Returns:
            Whether all ranks have given the same tag.
        """
        while self.in_step and (needs := self._differing(Need(DONE, 0, (tag,)))) is not None:
            if all(need.kind in (DONE, FINISHED) for need in needs):
                return len({need for need in needs if need.kind == DONE}) == 1
            self._serve(needs, None)
        return True

    def finish(self, last: bool) -> None:
        """After this rank's last batch of an evaluation's loader, take part in the steps of ranks that have more. Collective.

        Args:
            last: Whether the whole evaluation ends. A rank passes over a loader in which it has no batch.
        """
        while (needs := self._differing(Need(FINISHED, 0, (last,)))) is not None:
            if not last and all(need.kind == FINISHED for need in needs):
                return
            if any(need.kind not in (DONE, FINISHED) for need in needs):
                self._serve(needs, None)

    def route(self, part: nn.Module, details: tuple[int, ...], optional: bool) -> None:
        """Wait until all ranks take part in the messages of a unit that is never gathered.

        Args:
            part: The unit.
            details: Equal on ranks that make the same call.
            optional: Whether ranks that do not make the call can take part by :attr:`join_route`.

        Raises:
            ValueError: on all ranks, if it is not optional and some do not make it.
        """
        index = self._parts.index(part)
        if not self.in_step:
            self.outside_step(_private.process_groups_of(self._units[index])[0])
            return
        need = Need(OPTIONAL_ROUTE if optional else ROUTE, index, details)
        while (needs := self._differing(need)) is not None:
            if self._serve(needs, need):
                return

    # ------------------------------------------------------------------ what fully_shard calls

    def _gather(self, index: int, run: Callable[[], None], shard: Tensor, group: dist.ProcessGroup) -> None:
        if not self.in_step:
            self.outside_step(group)
            run()
            return
        need = Need(GATHER, index, (group.size(), _DTYPES.index(shard.dtype) if shard.dtype in _DTYPES else -1))
        needs = self._differing(need)
        if needs is None:
            run()
        else:
            self._run_all(needs, need, run)

    def _reduce(self, index: int, usual: Callable[..., None], *args: Any) -> None:
        unit = self._units[index]
        need = Need(REDUCE, index, tuple(k for k, sent in enumerate(_private.to_reduce(unit)) if sent))
        needs = self._differing(need) if self.in_step and need.details else None
        if needs is None:
            usual(*args)
            return
        self._run_all(needs, need, None)
        with patched(unit, reduce_scatter_unused_params=False):
            usual(*args)  # finds no gradients, and only frees the weights

    # ------------------------------------------------------------------ ranks with different needs

    def _differing(self, need: Need) -> list[Need] | None:
        """The needs of all ranks; ``None`` if they are equal, which one all-reduce of 16 bytes shows."""
        if self.group is None or self.group.size() == 1:
            return None
        code = hash(need)  # hashes of integers, unlike those of texts, are equal in all processes
        extremes = torch.tensor([code, ~code], dtype=torch.int64, device="cpu")
        dist.all_reduce(extremes, dist.ReduceOp.MAX, self.group)
        outside.count_all_reduce(extremes.nbytes, self.group)
        high, low = extremes.tolist()
        own: tuple[Any, ...] = tuple(need)  # a NamedTuple is no plain data
        return None if high == ~low else [Need(*theirs) for theirs in plain.all_gather(own, self.group)]

    def _serve(self, needs: list[Need], own: Need | None) -> bool:
        """Run the collectives of ``fully_shard`` that other ranks need, or else one route. Returns whether that is ``own``."""
        if any(need.kind in (GATHER, REDUCE) for need in needs):
            self._run_all(needs, None, None)
            return False
        chosen = min((need for need in needs if need.kind == OPTIONAL_ROUTE), default=None)
        if chosen is None:
            name = self._names[min(need.unit for need in needs if need.kind == ROUTE)]
            raise RefusalError(
                f"ShardedStrategy(split='experts'): ranks differ in their use of {name!r} with gradients; let all ranks run "
                "the same layers in a training step, or leave split out"
            )
        if chosen != own:
            assert self.join_route is not None
            self.join_route(self._parts[chosen.unit], chosen.details)
        return chosen == own

    def _run_all(self, needs: list[Need], own: Need | None, gather: Callable[[], None] | None) -> None:
        """Run every gather and reduction that a rank needs, in the same order on all ranks."""
        wanted = [need for need in needs if need.kind in (GATHER, REDUCE)]
        if not all(map(self._can_join, wanted)):
            names = " and ".join(sorted({repr(self._names[need.unit]) for need in wanted}))
            raise RefusalError(
                f"ShardedStrategy: ranks differ in their use of {names} in one step, which needs shards of one dtype over all "
                "ranks and after_forward='free' or 'keep'; or leave such parts out of wrap"
            )
        synchronize(self.device)  # orders these collectives with those of fully_shard, on streams of their own
        for need in sorted({need for need in wanted if need.kind == GATHER}):
            if need == own and gather is not None:
                gather()
            else:
                self._send_shard(need)
        for index in sorted({need.unit for need in wanted if need.kind == REDUCE}):
            used = sorted({k for need in wanted if need[:2] == (REDUCE, index) for k in need.details})
            self._reduce_together(index, used, own is not None and own[:2] == (REDUCE, index))
        synchronize(self.device)

    def _can_join(self, need: Need) -> bool:
        """Whether a rank that does not use a unit can take part in its collective."""
        assert self.group is not None
        size = self.group.size()
        parameters = _private.parameters_of(self._units[need.unit])
        by_rows = all(p.device_mesh.shape == (size,) and p.placements[0].is_shard(0) for p in parameters)
        return by_rows and (need.kind == REDUCE or (need.details[0] == size and need.details[1] >= 0))

    @torch.no_grad()
    def _send_shard(self, need: Need) -> None:
        unit = self._units[need.unit]
        group = _private.process_groups_of(unit)[0]
        shard = torch.cat([part.to(self.device, _DTYPES[need.details[1]]) for part in _private.padded_shards(unit)])
        self._gathers[need.unit](shard.new_empty(group.size() * len(shard)), shard, group)

    @torch.no_grad()
    def _reduce_together(self, index: int, used: Sequence[int], has_gradients: bool) -> None:
        """Average the gradients of the parameters that any rank has used. They are added at the end of the step."""
        unit = self._units[index]
        parameters = _private.parameters_of(unit)
        gradients = _private.take_gradients(unit) if has_gradients else [None] * len(parameters)
        group = _private.process_groups_of(unit)[1]
        size, dtype = group.size(), torch.promote_types(parameters[used[0]].dtype, torch.float32)
        columns = []
        for k in used:
            rows, *rest = parameters[k].shape
            padded = torch.zeros(-(-rows // size) * size, *rest, dtype=dtype, device=self.device)
            if (gradient := gradients[k]) is not None:
                padded[:rows] = gradient
            columns.append(padded.view(size, -1))
        message = torch.cat(columns, 1)
        total = message.new_empty(message.shape[1])
        _private.collectives_of(unit)[1](total, message.view(-1), group, dist.ReduceOp.SUM)
        for k, mean in zip(used, torch.split(total.div_(size), [c.shape[1] for c in columns]), strict=True):
            local = parameters[k].to_local()
            self._received.append((parameters[k], mean[: local.numel()].view(local.shape)))


class _AgreedGather:
    """An all-gather of ``fully_shard`` that first asks ``agree``, which runs it."""

    def __init__(self, gather: Any, agree: Callable[[Callable[[], None], Tensor, dist.ProcessGroup], None]) -> None:
        self.gather, self.agree, self.allocate = gather, agree, gather.allocate

    def __call__(
        self, output_tensor: Tensor, input_tensor: Tensor, group: dist.ProcessGroup, async_op: bool = False
    ) -> None:
        """See :class:`PackedAllGather`."""
        self.agree(partial(self.gather, output_tensor, input_tensor, group), input_tensor, group)
