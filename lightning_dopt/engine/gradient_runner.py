"""Sends gradients in buckets, while backward still computes the gradients of earlier layers.

That needs the Trainer's automatic optimization. It also holds for the mean within a machine under ``gossip``, ``slow_link`` and
``pooled``.

* any model: From the second step on, buckets leave in the order in which the first backward pass completed them.
* two phases, or PowerSGD's two sums: The second begins once further buckets of half the size have left. Sizes decide this,
  since NCCL needs one order of launches on all ranks. If the first has not ended by then, the backward pass waits for it.
  Over gloo, ``adaptive_ddp`` also lets a round trip pass.
* unused parameters: They are found in the graph of the loss, and hold no bucket back. A custom autograd function, a reentrant
  checkpoint or your own ``backward`` may hide parameters. Buckets with unused ones then leave last.
* ``16-mixed``: An overflow may show after some buckets have left, so each rank keeps a second copy of its error memory to
  return to. Codecs with a budget wait for the end of the backward pass.
* ``torch.compile``: Graphs are cut at the size of a bucket, as under DDP. ``torch._dynamo.config.optimize_ddp = False`` turns
  that off. With torch 2.4, and in other loops, compile each block instead.
* several syncs of gradients: The largest one overlaps, and the others follow it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from itertools import accumulate

import torch
from torch import Tensor
from torch.utils.hooks import RemovableHandle

from lightning_dopt.comm.world import Comm, World
from lightning_dopt.compress._precision import full_precision
from lightning_dopt.engine import hops
from lightning_dopt.engine.alarm import Alarm
from lightning_dopt.engine.bucket_order import BucketOrder
from lightning_dopt.engine.convoy import Convoy
from lightning_dopt.engine.nonfinite import FINITE, silence, silence_bucket
from lightning_dopt.engine.sync_runner import SyncRunner
from lightning_dopt.engine.unreached import unreached
from lightning_dopt.flat.slots import Field, FlatGradients, Handover, scale_each


def call_on_gradient(parameter: Tensor, hook: Callable[[Tensor], None]) -> RemovableHandle:
    """Call a hook whenever a backward pass has added to the gradient of a parameter."""
    # The user's code may have frozen it for this step, and only a trainable tensor takes a hook.
    is_trainable = parameter.requires_grad
    handle = parameter.requires_grad_().register_post_accumulate_grad_hook(hook)  # type: ignore[no-untyped-call]
    parameter.requires_grad_(is_trainable)
    return handle


class GradientRunner:
    """Runs a sync of gradients for the parameters of one optimizer.

    A bucket is sent when it has all its gradients, and those before it in the :class:`BucketOrder` have been sent. The rest are
    sent when backward ends.

    Args:
        runner: The sync; one lane per bucket.
        copies: The gradients of each bucket, in the order of the lanes.
        parameters: All parameters by name, in the order of the module.
        guarded: Whether a bucket that is not finite is sent as zeros and noted, if it is sent before all gradients are known.
        undo: Whether memories are to be as before if the step is given up; costs a second copy of them.
        adopts: Whether no other sync reads the gradients, so that they may move into their bucket once it has them.
    """

    def __init__(
        self,
        runner: SyncRunner,
        copies: list[FlatGradients],
        parameters: Mapping[str, Tensor],
        guarded: bool = False,
        undo: bool = False,
        adopts: bool = False,
    ) -> None:
        self.guarded = guarded
        self.undo = undo
        self._may_adopt = adopts and len(copies) > 1
        self.handover = Handover.NEW
        self._copied: list[int] = []
        """The buckets with gradients that have been copied, and not yet freed."""
        self._collecting: list[dict[str, int]] | None = None
        """After :meth:`collect`, the names of the gradients that each bucket still lacks."""
        self.nonfinite = FINITE
        """Whether a bucket of this step was not finite."""
        self.runner = runner
        self.names = {field.name for copy in copies for field in copy.lane.fields}
        self.copies = copies
        self._order = BucketOrder([copy.lane for copy in copies], parameters)
        self.convoy = Convoy(copies[0].lane.live.device)
        self._hops = hops.Hops(self.convoy)
        self.lag = 0.0
        """See :class:`~.hops.Hops`. Only ``adaptive_ddp`` measures it."""
        self.scale: float | None = None
        """The loss scale of a watched step. Messages and memories are free of it, since it changes between steps."""
        self._has_lacked_gradients = False
        self.parameters = parameters
        self._starts = list(accumulate((len(copy.parameters) for copy in copies), initial=0))
        """Where the parameters of each bucket begin in :attr:`present`."""
        self._handles: list[RemovableHandle] = []
        self._arrivals = [{field.name: 1 for field in copy.lane.fields} for copy in copies]
        """How often a backward pass adds to each gradient of each bucket. Each reentrant checkpoint does so once."""
        self._missing: list[dict[str, int]] | None = None
        """After :meth:`watch`, the arrivals that each bucket still lacks."""
        self._has_seen_graph = False
        self._only_counts = False
        """Whether the present pass sends nothing, because its arrivals are not known."""
        self._sent = 0
        self._flags_changed: Callable[[], bool] | None = None
        self.alarm = Alarm()
        """Travels in the last bucket of a step, if :meth:`watch` asks for it."""
        self.before_send: Callable[[], None] | None = None
        """Is called before the first bucket of a step leaves. The engine sets it if the memories may be forgotten."""

    @property
    def adopts(self) -> bool:
        """Whether gradients become views of their bucket during backward, which frees their own memory."""
        return self._may_adopt and self.handover is Handover.VIEWS

    @property
    def order(self) -> list[int]:
        """The buckets, in the order in which they are sent."""
        return self._order.buckets

    @property
    def nbytes(self) -> int:
        """The size of all buckets."""
        return sum(copy.lane.live.nbytes for copy in self.copies)

    @property
    def in_place(self) -> bool:
        """Whether the buckets themselves are summed over all ranks, so that all see a number that is not finite."""
        if self.runner.sync.topology.one_sender:
            return False
        return all(
            lane.in_place and lane.anchor is None and lane.channel.sums and lane.lane.numel
            for lane in self.runner.lanes
        )

    @property
    def fields(self) -> list[Field]:
        """The tensors of all buckets."""
        return [field for copy in self.copies for field in copy.lane.fields]

    @property
    def step(self) -> int:
        """The coming step: this optimizer's own, counted by the rounds sent."""
        return self.runner.rounds + 1

    @property
    def watching(self) -> bool:
        """Whether buckets are sent by themselves, before those of other ranks are known to be finite."""
        return self._missing is not None

    def watch(
        self, flags_changed: Callable[[], bool] | None = None, scale: float | None = None, early: bool = True
    ) -> None:
        """Before the last backward of a step: from now on, send each bucket as soon as it is complete.

        A single bucket is complete when backward ends. It needs no hooks on the parameters, which cost 2 us each.

        Args:
            flags_changed: Whether this rank raises the :attr:`alarm` in this step, asked before the last bucket is sent.
                ``None``: the step has no alarm.
            scale: The loss scale, if there is one. An overflow may show after buckets have left, so memories are copied.
            early: With ``False``, all buckets wait for :meth:`send_rest`.
        """
        self._flags_changed = flags_changed
        self.scale = scale
        self._missing = self._install_hooks() if early else []
        self._sent = 0
        self._only_counts = False
        self._order.begin_pass()
        self._hops = hops.Hops(self.convoy, self.lag)
        self.nonfinite = FINITE

    def expect_only(self, loss: Tensor | None) -> None:
        """Let no bucket wait for a parameter that this loss does not use. ``None`` stands for passes of the user's own."""
        # The search takes time on the host, which a model that uses all its parameters spends only once.
        if not self._missing or (self._has_seen_graph and not self._has_lacked_gradients):
            return
        unused = None if loss is None else unreached(loss, self.parameters)
        self._only_counts = unused is None and not self._has_seen_graph
        self._has_seen_graph = True
        for names in self._missing:
            for name in names.keys() & (unused or ()):
                self._has_lacked_gradients = True
                del names[name]

    def agree_on_order(self, world: World) -> Comm[None]:
        """After the first watched step, take the order of its backward pass, and measure the link. Collective."""
        if self._order.is_open:
            yield from self._order.agree(world, self.copies[0].lane.live.device, self.runner.label)
            yield from self.convoy.measure([lane.channel for lane in self.runner.lanes], world)

    def collect(self) -> None:
        """Before the last backward of a step that is not watched: move each bucket's gradients there, and send nothing."""
        if self.adopts:
            self._collecting = self._install_hooks()

    def _install_hooks(self) -> list[dict[str, int]]:
        """Put hooks on the parameters, if there are several buckets, and return the arrivals of each bucket."""
        if not self._handles and len(self.copies) > 1:
            for k, copy in enumerate(self.copies):
                for field in copy.lane.fields:
                    self._handles.append(self._hook(k, field.name))
        if self._handles:
            return [dict(arrivals) for arrivals in self._arrivals]
        return []

    def _gather(self, bucket: int) -> None:
        self.copies[bucket].gather()
        if self.adopts:
            self._copied.append(bucket)

    def _adopt(self) -> None:
        """Free the gradients that have been copied. Not in the hook that copies them: later hooks read the rank's own."""
        while self._copied:
            self.copies[self._copied.pop()].adopt()

    def _hook(self, bucket: int, name: str) -> RemovableHandle:
        def arrived(_: Tensor) -> None:
            if self._missing is not None:
                self._on_gradient(bucket, name)
            elif self._collecting is not None and name in self._collecting[bucket]:
                del self._collecting[bucket][name]
                # Nothing is sent, so that the buffer holds this rank's own gradients.
                if not self._collecting[bucket]:
                    self.copies[bucket].gather()
                    self.copies[bucket].adopt()

        return call_on_gradient(self.parameters[name], arrived)

    def _on_gradient(self, bucket: int, name: str) -> None:
        assert self._missing is not None
        if bucket in self.order[: self._sent]:
            raise RuntimeError(
                f"the gradient of {name!r} changed after it had been sent: backward ran twice for one step; checkpoint "
                "with use_reentrant=False, use manual optimization, or give a plan what=Gradients(bucket_mb=0)"
            )
        self._adopt()
        missing = self._missing[bucket]
        awaited = missing.pop(name, 0)
        if awaited > 1:
            missing[name] = awaited - 1
        elif not awaited and self._only_counts:
            self._arrivals[bucket][name] += 1
        if missing:
            return
        self._order.completed(bucket)
        if self._only_counts:
            return
        while self._sent < len(self.order) and not self._missing[self.order[self._sent]]:
            self._send_next()

    def _send_next(self) -> None:
        if self._sent == 0 and self.before_send is not None:
            self.before_send()
        k = self.order[self._sent]
        self._sent += 1
        live = self.copies[k].lane.live
        lane = self.runner.lanes[k]
        # A hook of backward calls this outside Engine.run, which otherwise sets both contexts.
        with torch.no_grad(), full_precision(live.device):
            self._gather(k)
            if self.watching and (self.guarded or self.scale is not None):
                self._scan(k)
            is_last = self._sent == len(self.order)
            if is_last and self._flags_changed is not None:
                self.alarm.write(live, raised=self._flags_changed())
            world = lane.channel.world.whole or lane.channel.world
            # This also holds after backward, since another rank may have sent the same bucket from a hook.
            takes_hops = self._missing and world.can_block
            if takes_hops:
                world.run(self._hops.before_send(lane))
            self.convoy.admit(lane.channel)
            lane.send(self.step, self.runner.rounds)
            self.convoy.depart_if_full()
            if takes_hops:
                world.run(self._hops.after_send(lane))

    def _scan(self, bucket: int) -> None:
        """Prepare a bucket that leaves before all gradients of the step are known to be finite."""
        live = self.copies[bucket].lane.live
        if self.scale is not None:
            live.mul_(1.0 / self.scale)
        bad = silence_bucket(live)
        if self.nonfinite is FINITE:
            self.nonfinite = bad
        else:
            self.nonfinite = bad | self.nonfinite.to(live.device)
        if self.undo or self.scale is not None:
            self.runner.lanes[bucket].channel.keep()

    def send_rest(self) -> None:
        """After backward: send what has not been sent yet."""
        if self._missing is None:
            self._sent = 0
            self.scale = None
        elif any(self._missing):
            self._has_lacked_gradients = True
        self._adopt()
        while self._sent < len(self.order):
            self._send_next()
            self._adopt()
        self.convoy.depart()
        self._missing = self._collecting = None
        # A step that is not watched does not look for the alarm.
        self._flags_changed = None

    def wait_pending(self) -> Comm[None]:
        """Wait for all buckets."""
        yield from hops.complete([self.runner.lanes[k] for k in self.order], self.convoy)
        yield from self.runner.wait_pending()

    @property
    def present(self) -> list[bool]:
        """Which parameters have a gradient on this rank, bucket by bucket."""
        return [has_gradient for copy in self.copies for has_gradient in copy.present]

    def apply(self, used: Sequence[bool] | None = None, is_void: Tensor | None = None) -> Comm[None]:
        """Apply all buckets and hand the gradients back.

        Args:
            used: Which parameters have a gradient on some rank, in the order of :attr:`present`; ``None``: all.
            is_void: A flag on the device. If it is set, the gradients are zeros.
        """
        step = self.step
        self.runner.rounds += 1
        for k in self.order:
            yield from self.runner.lanes[k].apply(step)
            if is_void is not None:
                silence([self.copies[k].lane.live], is_void)
            if self.scale is not None:
                # The scaler divides by it again.
                self.copies[k].lane.live.mul_(self.scale)
            of_bucket = None if used is None else used[self._starts[k] : self._starts[k + 1]]
            self.copies[k].scatter(of_bucket, self.handover)

    def abandon(self) -> None:
        """Drop this round, once its results are complete: memories are as before it."""
        self._collecting = None
        for lane in self.runner.lanes:
            lane.abandon()

    def forget(self, names: Collection[str]) -> None:
        """Clear the memories of these parameters. Warm starts stay, since they only choose directions."""
        if self.before_send is not None:
            self.scale_memories([float(field.name not in names) for field in self.fields])

    def scale_memories(self, factors: Sequence[float]) -> None:
        """Multiply the memory of each of the :attr:`fields` by a factor."""
        views, scalars = [], []
        for copy, lane, first in zip(self.copies, self.runner.lanes, self._starts, strict=False):
            for start, memory in lane.channel.memories():
                for field, factor in zip(copy.lane.fields, factors[first:], strict=False):
                    if factor < 1.0 and field.offset + field.numel > start:
                        views.append(memory[max(0, field.offset - start) : field.offset + field.numel - start])
                        scalars.append(factor)
        if views:
            scale_each(views, scalars)

    def close(self) -> None:
        """Take the hooks off the parameters."""
        for handle in self._handles:
            handle.remove()
        self._handles = []
