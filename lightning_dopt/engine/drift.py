"""Notices and undoes the drift of tensors that all ranks compute alike, on accelerators.

Ranks that decode the same messages keep equal anchors, or equal parameters, without ever sending them. That needs equal bits from
QR, SVD and matrix products, which different models of GPUs do not give.

Ranks therefore compare a sample of their anchors in each round with a lossy codec or ``Isotropic``, and of their parameters
every 100 steps in gradient plans. Beyond a relative difference of 1e-6 they average them, with one warning. Plans with overlap
read the comparison a round later, so no step waits for it. There is no such comparison in elastic runs, with ``leave_out`` or
``on_lost_peer="continue"``, or where a correction changes the shared model.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor
from typing_extensions import override

from lightning_dopt._utils import user_code
from lightning_dopt.combine import Mixing
from lightning_dopt.comm.world import Comm, Pending, World
from lightning_dopt.engine.carried import Carried
from lightning_dopt.engine.mean import PART_BYTES, MeanReplica
from lightning_dopt.engine.storage import parts
from lightning_dopt.engine.sync_runner import SyncRunner
from lightning_dopt.flat.slots import FlatTensors, Lane
from lightning_dopt.plan import Plan

EVERY = 100
"""Steps between two comparisons of parameters that syncs of gradients keep equal."""
LIMIT = 1e-6
"""The relative distance beyond which ranks are averaged. That sends the tensors whole, so rounding alone should not cause it."""
_SAMPLE = 512
"""Elements of each lane that are compared."""
_LABEL = "drift"


class Drift(Carried):
    """Compares a sample of what must be equal on all ranks, and averages the whole if the samples differ.

    Args:
        plan: The plan.
        world: The ranks.
        flat: The parameters.
    """

    def __init__(self, plan: Plan, world: World, flat: FlatTensors) -> None:
        self.world = world
        self.flat = flat
        together = world.size > 1 and world.links is None and world.leave_out is None
        self._active = together and not any(lane.live.is_cpu or lane.live.is_meta for lane in flat.lanes)
        syncs = plan.syncs[1:] if plan.has_one_sender else plan.syncs
        only_mean_gradients = all(sync.what.slot == "gradients" and sync.topology.is_mean(world.size) for sync in syncs)
        codecs_agree = not any(sync.codec.codes_values for sync in plan)
        corrections_agree = all(correction.directs for correction in plan.corrections)
        replicas_stay_equal = only_mean_gradients and codecs_agree and corrections_agree
        self.in_parameters = self._active and replicas_stay_equal and not plan.compare_every
        """Whether parameters are watched. With ``compare_every`` the user has asked for an error instead."""
        self._warned = False
        self._extremes: dict[str, Pending | Tensor] = {}
        """For each delayed sync, the comparison that has left with its last message."""

    def in_anchors(self, runner: SyncRunner) -> bool:
        """Whether a sync has anchors that are equal on all ranks, and are moved by more than elementwise arithmetic."""
        sync = runner.sync
        size = self.world.size
        if not (self._active and runner.depends_on_anchor) or any(lane.corrections for lane in runner.lanes):
            return False
        favors_own_message = sync.codec.codes_values or (sync.apply.at_next_send and sync.apply.share(size) != 0)
        are_equal = sync.topology.is_mean(size) and isinstance(sync.combine, Mixing) and not favors_own_message
        is_elementwise = sync.codec.exact and (sync.outer is None or sync.outer.sharded)
        return are_equal and not is_elementwise

    def anchors(self, runner: SyncRunner, step: int) -> Comm[None]:
        """Average the anchors of a sync if they have drifted. It waits for the other ranks."""
        extremes = yield self._compare(_anchors(runner))
        yield from self._average_if_apart(runner, extremes, step)

    def anchors_later(self, runner: SyncRunner, step: int) -> Comm[None]:
        """Before a delayed send, act on the comparison of the round before, which has long arrived, and start the next."""
        extremes = self._extremes.pop(runner.label, None)
        if isinstance(extremes, Pending):
            extremes = yield extremes
        if isinstance(extremes, Tensor):
            yield from self._average_if_apart(runner, extremes, step)
        self._extremes[runner.label] = self._compare(_anchors(runner))

    @override
    def wait_pending(self) -> Comm[None]:
        """Wait for the comparisons in flight, without acting on them."""
        for label, extremes in self._extremes.items():
            if isinstance(extremes, Pending):
                self._extremes[label] = yield extremes

    @override
    def forget_together(self) -> Comm[None]:
        return self.wait_pending()

    def _average_if_apart(self, runner: SyncRunner, extremes: Tensor, step: int) -> Comm[None]:
        """Average anchors that are apart. Each replica keeps its change since its anchor."""
        if not self._apart(extremes, f"step {step}, sync '{runner.label}': anchors"):
            return
        for lane in runner.lanes:
            assert lane.anchor is not None
            for anchor, live in parts(lane.anchor, lane.lane.live):
                # The all-reduce works in place, and the old anchor is still needed.
                mean = yield from self._mean(anchor.to(live.device, copy=True))
                live.add_(mean - anchor.to(live.device))
                anchor.copy_(mean)

    def parameters(self, names: Sequence[str], step: int) -> Comm[None]:
        """Average parameters if they have drifted, in every :data:`EVERY` th step."""
        if step % EVERY or not names:
            return
        lanes: list[Lane] = self.flat.select(names)
        with self.flat.gathered():
            extremes = yield self._compare([lane.live for lane in lanes])
            if self._apart(extremes, f"step {step}: parameters"):
                for lane in lanes:
                    for part in torch.split(lane.live, PART_BYTES // lane.message_dtype.itemsize):
                        part.copy_((yield from self._mean(part.to(lane.message_dtype, copy=True))))

    def _compare(self, vectors: Sequence[Tensor]) -> Pending:
        """Start to find the extremes of a sample over all ranks."""
        device = self.flat.lanes[0].live.device
        # The stride is odd: a multiple of a matrix's width, usually an even number, would sample one column.
        sample = torch.cat([v[:: (len(v) // _SAMPLE) | 1].to(device, torch.float32) for v in vectors])
        # The maximum of the negated sample gives the minimum, in the same all-reduce.
        return self.world.all_reduce_max(torch.stack([sample, -sample]), _LABEL)

    def _apart(self, extremes: Tensor, what: str) -> bool:
        """Whether ranks differ by more than :data:`LIMIT`; the same on all ranks. Waits for the accelerator."""
        largest, negated_smallest = extremes.cpu().double()
        distance = float((largest + negated_smallest).norm())
        norm = float(largest.norm())
        # The negation also covers NaN, which averaging cannot mend.
        if not distance > LIMIT * norm:
            return False
        if self.world.rank == 0 and not self._warned:
            user_code.warn(
                f"{what} of the ranks have drifted apart, as on different models of GPUs; they are averaged whenever they differ "
                f"by more than {LIMIT:g} of their norm, which sends them uncompressed"
            )
        self._warned = True
        return True

    def _mean(self, value: Tensor) -> Comm[Tensor]:
        size = self.world.size
        return MeanReplica(self.world, [1.0 / size] * size).mean(value, _LABEL)


def _anchors(runner: SyncRunner) -> list[Tensor]:
    return [lane.anchor for lane in runner.lanes if lane.anchor is not None]
