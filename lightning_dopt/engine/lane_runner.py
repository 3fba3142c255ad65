"""Sends and applies the rounds of one lane: with its anchor, outer optimizer, and messages in flight."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from lightning_dopt.comm.world import Comm, World
from lightning_dopt.corrections.base import BoundCorrection
from lightning_dopt.engine.channel import Channel
from lightning_dopt.engine.flight import Flight
from lightning_dopt.engine.outer_step import OuterStep
from lightning_dopt.engine.sites import SiteChannel
from lightning_dopt.engine.storage import Storage, parts
from lightning_dopt.flat.slots import Lane
from lightning_dopt.outer.shaping import Sender
from lightning_dopt.plan import Sync
from lightning_dopt.sync.apply import Blocking
from lightning_dopt.sync.transport import is_plain


class LaneRunner:
    """Runs one lane of one sync.

    With ``offload`` the anchor, the outer optimizer and the codec's memory are kept in the memory of the host, pinned if the lane
    is on a CUDA device. They pass through the device in parts. Outer optimizers other than SGD step on the host.

    Args:
        sync: What to do.
        lane: The tensors.
        channel: Carries the messages.
        corrections: Those of the plan.
        lr: The learning rate of a parameter by name, for memories in units of steps.
        storage: How anchor, outer optimizer and the codec's memory are kept.
        site: The ranks that divide the state of the outer optimizer among them, if any.
    """

    sender = Sender()
    """The facts about this replica that the sync needs to shape its changes; the engine sets them."""
    equal_in_site = False
    """Whether the ranks of a site have equal changes, because they average their gradients in every step."""

    def __init__(
        self,
        sync: Sync,
        lane: Lane,
        channel: Channel,
        corrections: list[BoundCorrection],
        lr: Callable[[str], float] | None = None,
        storage: Storage = Storage(),  # noqa: B008
        site: World | None = None,
    ) -> None:
        self.sync, self.lane, self.channel, self.offload = sync, lane, channel, storage.offload
        self.storage = storage
        channel.stow(storage)
        self.corrections = [c for c in corrections if sync.what.slot in c.slots]
        self.lr = lr if sync.codec.lr_inside else None
        self.anchor: Tensor | None = None
        self.outer: OuterStep | None = None
        self.flights: list[Flight] = []
        self.late: Tensor | None = None
        """Change of this rank that came too late for a round; it is added to the next message."""
        self.holds = False
        """Whether the weights were overwritten, so that no change is sent and no result merged until all ranks start again."""
        self.last_step = 0
        self._lent = False  # whether the live tensors hold a message instead of weights
        self._at_rest = sync.apply == Blocking() or sync.apply == Blocking(order="cta")
        self.pull = sync.outer.pull if sync.outer is not None and sync.signal == "value" else 1.0
        if sync.signal == "delta" or sync.outer is not None:
            kept = storage.kept(lane.live.detach()) if lane.live.dtype == lane.message_dtype else None
            if kept is None or kept.device == lane.live.device:
                kept = storage.kept(lane.live.detach().to(lane.message_dtype, copy=True))
            self.anchor = kept
        if sync.outer is not None:
            assert self.anchor is not None
            self.outer = OuterStep(sync.outer, lane, self.anchor, storage, site, channel.label)

    def move(self, storage: Storage) -> None:
        """Move offloaded state to another storage of the same type. No message may be travelling."""
        self.storage, self.offload = storage, storage.offload
        self.channel.state.move(storage)
        if self.anchor is None:
            return
        self.anchor = storage.placed(self.anchor, self.lane.live.device)
        if (old := self.outer) is not None:
            self.outer = OuterStep(old.outer, self.lane, self.anchor, storage, old.site, old.label)
            self.outer.load_state_dict(old.optimizer.state_dict())

    def replace_sync(self, sync: Sync, channel: Channel) -> None:
        """Continue with another schedule, delay or compressor. Nothing may be in flight."""
        self.channel.join()
        channel.state.memory, channel.state.works_in = self.channel.state.memory, self.channel.state.works_in
        self.sync, self.channel = sync, channel

    @property
    def optimizer(self) -> torch.optim.Optimizer | None:
        """The outer optimizer, if the sync has one."""
        return None if self.outer is None else self.outer.optimizer

    @property
    def copies_live(self) -> bool:
        """Whether the live tensors are needed as they were when a message was sent."""
        return self.sync.apply.merge.needs_sent or any(correction.reads_sent for correction in self.corrections)

    @property
    def owns_results(self) -> bool:
        """Whether a result may be overwritten; that of a custom component may be its state."""
        plain = is_plain(self.sync.combine) if self.channel.memory is None else self.channel.overwrites
        return plain and not self.corrections

    @property
    def in_place(self) -> bool:
        """Whether the message may be formed in the live buffer: it does not change meanwhile, and its old value is not needed.

        If a round of changes fails, :meth:`recover` returns to the anchor.
        """
        sync, world = self.sync, self.channel.world
        same_dtype = self.lane.live.dtype == self.lane.message_dtype
        plain = sync.codec.exact and sync.combine.in_place and self._at_rest and same_dtype and not self.corrections
        if self.channel.checksum and self.channel.sums:  # a sum that is refused must not have replaced it
            return False
        if sync.signal == "delta":
            return plain and not (world.continues or world.leave_out is not None)
        return plain and self.anchor is None

    @property
    def lends(self) -> bool:
        """Whether the live buffer holds the message during a round. A lossy result may replace gradients and changes, too."""
        sync, channel, world = self.sync, self.channel, self.channel.world
        if self.in_place:
            return True
        same_dtype = self.lane.live.dtype == self.lane.message_dtype
        if not (channel.overwrites and self._at_rest and same_dtype) or self.copies_live or channel.checksum:
            return False
        if sync.signal == "delta":
            return not (self.corrections or world.continues or world.leave_out is not None)
        return sync.what.slot == "gradients" and self.anchor is None

    def _message(self, buffers: list[Tensor]) -> Tensor:
        """Return the message: the live tensor, or its change since the anchor."""
        live = self.lane.live
        self._lent = self.lends and not self.holds
        message = live if self._lent else self.channel.buffers.take(buffers)
        if self.sync.signal == "value":
            if message is not live:
                message.copy_(live)
            if self.pull != 1.0 and self.anchor is not None:
                message.add_(self._reference(self.anchor), alpha=self.pull - 1.0)
            return message
        if self.holds:
            return message.zero_()
        assert self.anchor is not None
        if self.anchor.device == live.device:
            return torch.sub(self.anchor, live, out=message)
        for part, anchor, weights in parts(message, self.anchor, live):
            torch.sub(anchor.to(live.device, non_blocking=True), weights, out=part)
        return message

    def send(self, step: int, round_: int) -> None:
        """The send half: form the message, encode it, start the transfer."""
        live, channel = self.lane.live, self.channel
        buffers: list[Tensor] = []
        message, sent = self._message(buffers), None
        if self.sync.shapes_changes:
            self._shape(message)
        if channel.world.leave_out is not None and self.sync.signal == "delta":
            self._add_late(message)
        if self.copies_live and self.offload and self._merges_in_parts and not live.is_cpu:
            sent = self.storage.kept(live)
        elif self.copies_live:
            same = live.dtype == self.lane.message_dtype
            sent = channel.buffers.take(buffers).copy_(live) if same else live.clone()
        topology, world = self.sync.topology, channel.world
        for correction in self.corrections:
            contributes, share = (
                topology.contributes(world.size, world.rank, round_),
                topology.share(world.size, round_),
            )
            if correction.looks_ahead:
                correction.contributes_next = topology.contributes(world.size, world.rank, round_ + 1)
            correction.on_round(self.sync.what.slot, self.lane, contributes, share)
            correction.publish(self.sync.what.slot, self.lane, message)
            if correction.phase is not None:
                channel.phase = correction.phase
        if self.lr is not None:
            self._scale(message, [self.lr(field.name) for field in self.lane.fields])
        if channel.checksum:
            channel.keep()
        need_own = self.sync.apply.needs_own or any(correction.needs_own for correction in self.corrections)
        flight = channel.launch(message, step, round_, need_own)
        flight.sent = sent
        flight.buffers += buffers
        self.flights.append(flight)

    def _shape(self, message: Tensor) -> None:
        """Shape the changes in a message. Ranks of a site that have equal changes divide the tensors among them."""
        changes = {field.name: field.of(message) for field in self.lane.fields}
        if not (self.equal_in_site and isinstance(self.channel, SiteChannel)):
            self.sync.shape(changes, self.sender, self.optimizer)
            return
        # The channel begins with an exact mean inside the site, which puts the parts together at no further cost.
        site = self.channel.inside
        by_size = sorted(changes, key=lambda name: -changes[name].numel())
        own = {name: changes.pop(name) for name in by_size[site.rank :: site.size]}
        self.sync.shape(own, self.sender, self.optimizer)
        for others in changes.values():
            others.zero_()
        message.mul_(site.size)

    @property
    def _replicas(self) -> int:
        """The argument ``replicas`` of :meth:`Outer.begin_step`."""
        world = self.channel.world
        if self.sender.inner == "sgd" or world.continues:
            return 1
        return world.size // (self.sync.topology.site_size or 1)

    def _add_late(self, message: Tensor) -> None:
        """Add the change that was kept to a message, or keep both if the round has ended without this rank."""
        if self.late is not None:
            message.add_(self.late)
        self.late = None if self.channel.world.contributes else message.clone()

    def apply(self, step: int) -> Comm[None]:
        """The apply half: wait, move the reference, merge into the live tensor."""
        if self.sync.apply.at_next_send:
            flight, result = self.flights[-1], (yield from self._corrected())
        else:
            flight = self.flights.pop(0)
            result = yield from flight.finish()
            self._prepare(result, flight)
        new = yield from self._move_reference(result)
        merge = self.sync.apply.merge
        keep = flight.sent is not None and merge.needs_sent and bool(self.corrections)  # they read it, too
        if not self.holds and self._merges_in_parts:
            self._merge_in_parts(new, flight.sent)
        elif not self.holds:
            merge(self.lane.live, new, flight.sent.clone() if keep and flight.sent is not None else flight.sent)
        for correction in self.corrections:
            sent = new if flight.sent is None else flight.sent  # there is none if no correction reads it
            correction.on_applied(self.sync.what.slot, self.lane, sent, new, step - self.last_step)
        self.last_step, self._lent = step, False
        if not self.sync.apply.at_next_send:  # else it is still in flight
            self.channel.buffers.give_back(flight)

    @property
    def _merges_in_parts(self) -> bool:
        """Whether the merge is elementwise, and would otherwise need another copy of the lane on the device."""
        needs_copy = self.offload or self.lane.live.dtype != self.lane.message_dtype
        return needs_copy and self.sync.apply.merge.elementwise and self.copies_live and not self.corrections

    def _merge_in_parts(self, new: Tensor, sent: Tensor | None) -> None:
        assert sent is not None
        for live, result, before in parts(self.lane.live, new, sent):
            self.sync.apply.merge(live, result, before.to(live.device, non_blocking=True))

    def _prepare(self, result: Tensor, flight: Flight) -> None:
        """Let corrections change a result, and turn steps into gradients again."""
        for correction in self.corrections:
            if correction.needs_own:
                correction.on_received(self.sync.what.slot, self.lane, flight.own, result)
        if self.lr is not None:
            rates = [self.lr(field.name) for field in self.lane.fields]
            self._scale(result, [1.0 / rate if rate > 0 else 0.0 for rate in rates])

    def _scale(self, flat: Tensor, factors: list[float]) -> None:
        """Multiply each tensor of a message by its factor."""
        if len(set(factors)) == 1:
            flat.mul_(factors[0])
            return
        for view, factor in zip(self.lane.views(flat), factors, strict=True):
            view.mul_(factor)

    def _corrected(self) -> Comm[Tensor]:
        """The in-flight share of the own new message, plus the result of the round before without the share used then."""
        share = self.sync.apply.share(self.channel.world.size)
        fresh = self.flights[-1]
        if share:
            self.channel.join()  # its own part is looked at before it has arrived
        if len(self.flights) == 2:
            old = self.flights.pop(0)
            result = yield from old.finish()
            result = result if self.owns_results else result.clone()
            if share:
                assert old.own is not None
                result.sub_(old.own, alpha=share)
        else:
            result = torch.zeros(self.lane.numel, dtype=self.lane.message_dtype, device=self.lane.live.device)
        if share:
            assert fresh.own is not None
            result.add_(fresh.own, alpha=share)
        return result

    def _reference(self, anchor: Tensor) -> Tensor:
        """Return the anchor on the device of the live tensors."""
        return anchor.to(self.lane.live.device, non_blocking=True) if self.offload else anchor

    def _move_reference(self, result: Tensor) -> Comm[Tensor]:
        """Return the new reference where the live tensors are; ``result`` may be overwritten."""
        anchor = self.anchor
        if anchor is None:
            return result
        is_away = anchor.device != result.device and self.sync.signal == "delta"
        if is_away and self.outer is not None and self.outer.streams and self.owns_results:
            self.outer.outer.begin_step(self.outer.optimizer, self._replicas)
            self.outer.step_in_parts(result)
            return result
        direction = result.to(anchor.device)
        if self.sync.signal != "delta":
            if direction is result and not self.owns_results:
                direction = direction.clone()
            for part, reference in parts(direction, anchor):
                torch.sub(reference if self.pull == 1.0 else self.pull * reference, part, out=part)
        if self.outer is None:
            anchor.sub_(direction)
        else:
            self.outer.outer.begin_step(self.outer.optimizer, self._replicas)
            yield from self.outer.step(direction, spare=direction is not result or self.owns_results)
        if anchor.device == result.device:
            return anchor
        return result.copy_(anchor, non_blocking=True) if self.owns_results else self._reference(anchor)

    def drain(self) -> Comm[None]:
        """After the last step: apply what is still in flight; local progress made since then is kept on top."""
        while self.flights:
            if not self.sync.apply.at_next_send:
                yield from self.apply(self.last_step)
                continue
            flight = self.flights.pop(0)
            result = (yield from flight.finish()).clone()
            share = self.sync.apply.share(self.channel.world.size)
            if share:
                assert flight.own is not None
                result.sub_(flight.own, alpha=share)
            assert self.anchor is not None
            before = self._reference(self.anchor).clone()
            moved = (yield from self._move_reference(result)) - before
            self.lane.live.add_(moved.to(self.lane.live.dtype))

    def due(self, step: int) -> bool:
        """Whether the oldest message in flight must be applied at ``step``, apart from any new send."""
        if self.sync.apply.at_next_send:
            return False
        return bool(self.flights) and step >= self.flights[0].step + self.sync.apply.delay

    def _hops_by(self, flight: Flight, step: int) -> int:
        """How many waits of a message are to be over at ``step``: those for slow links are spread evenly over its time.

        The steps are known from the plan alone, so that all ranks start all messages in the same order.
        """
        apply = self.sync.apply
        span = (self.sync.when.period or 0) if apply.at_next_send else apply.delay
        fast = self.channel.fast_hops
        slow = flight.hops - 2 * fast
        return fast + min(slow - 1, (step - flight.step) * slow // span) if span else 0

    def hop_due(self, step: int) -> bool:
        """Whether a message in flight has more than one wait, and one before its last belongs to ``step``."""
        return any(flight.done < self._hops_by(flight, step) for flight in self.flights if not flight.landed)

    def advance(self, step: int) -> Comm[None]:
        """Send what follows from messages that should have arrived by now, so that it travels while training continues."""
        for flight in self.flights:
            while not flight.landed and flight.done < self._hops_by(flight, step):
                yield from flight.advance()

    def wait_pending(self) -> Comm[None]:
        """Wait for everything in flight, without applying it."""
        for flight in self.flights:
            yield from flight.finish()

    def recover(self) -> None:
        """After communication has failed: return to the last agreement, if the live tensors hold a message."""
        if self._lent and self.anchor is not None:
            self.lane.live.copy_(self.anchor)
        self._lent = False

    def abandon(self) -> None:
        """Drop results that are complete and not applied; the codec's memory is as before their messages were sent."""
        if not self.flights:
            return
        for flight in self.flights:
            self.channel.buffers.give_back(flight)
        self.flights = []
        self.channel.undo()

    @property
    def coming(self) -> list[Flight]:
        """The messages that the next :meth:`apply` waits for."""
        return self.flights[:1] if not self.sync.apply.at_next_send or len(self.flights) == 2 else []

    def renew(self) -> None:
        """Reset anchor, outer optimizer and memories to what the lane holds now; all ranks do so at once."""
        self.channel.join()
        self.channel.state.reset()
        self.late = None
        if self.anchor is not None:
            self.anchor.copy_(self.lane.live)
        if self.outer is not None:
            self.outer.reset()

    def state_dict(self) -> dict[str, Any]:
        """Everything of this lane that outlives a step (call :meth:`wait_pending` first).

        Gradients sent during a backward pass before its optimizer step are no part of it: that step is taken again.
        """
        return {
            "anchor": self.anchor,
            "optimizer": self.optimizer.state_dict() if self.optimizer is not None else None,
            "channel": self.channel.tensors(),
            "flights": [f.state_dict() for f in self.flights if f.landed],
            "last_step": self.last_step,
            "late": self.late,
            **({"holds": True} if self.holds else {}),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continue from saved state."""
        if self.anchor is not None:
            self.anchor.copy_(state["anchor"])
        if self.outer is not None:
            self.outer.load_state_dict(state["optimizer"])
        self.channel.load(state["channel"])
        self.flights = [Flight.from_state_dict(f, self.lane.live.device) for f in state["flights"]]
        self.last_step = int(state["last_step"])
        self.holds = bool(state.get("holds"))
        late = state.get("late")
        self.late = None if late is None else late.to(self.lane.live.device, copy=True)
