"""Sends and applies the rounds of one lane: with its anchor, outer optimizer, and messages in flight."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from lightning_dopt._utils.profiling import phase
from lightning_dopt.comm.world import Comm, World
from lightning_dopt.corrections.base import BoundCorrection
from lightning_dopt.engine import own_steps
from lightning_dopt.engine.channel import Channel
from lightning_dopt.engine.flight import Flight
from lightning_dopt.engine.gossip_pull import GossipPull
from lightning_dopt.engine.outer_step import OuterStep
from lightning_dopt.engine.rounded import RoundedChannel
from lightning_dopt.engine.storage import Storage, parts
from lightning_dopt.engine.two_levels import TwoLevelChannel
from lightning_dopt.flat import stacks
from lightning_dopt.flat.slots import Lane
from lightning_dopt.outer import pooled
from lightning_dopt.outer.bounded import Peaks
from lightning_dopt.outer.shaping import Sender
from lightning_dopt.plan import Sync
from lightning_dopt.sync.apply import Blocking
from lightning_dopt.sync.transport import is_plain

if TYPE_CHECKING:
    from lightning_dopt.engine.variates.ranks import LaneVariates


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
    variates: LaneVariates | None = None
    pulls: GossipPull | None = None
    treated: Tensor | None = None
    """The part of the unsent change that own outer steps have made; see :func:`~.own_steps.take`."""
    treated_at = 0
    """The step of the last own outer step or send."""

    def __init__(
        self,
        sync: Sync,
        lane: Lane,
        channel: Channel,
        corrections: Sequence[BoundCorrection],
        lr: Callable[[str], float] | None = None,
        storage: Storage = Storage(),  # noqa: B008
        site: World | None = None,
    ) -> None:
        self.sync = sync
        self.lane = lane
        self.channel = channel
        self.offload = storage.offload
        self.storage = storage
        channel.set_storage(storage)
        self.corrections = [c for c in corrections if sync.what.slot in c.slots]
        self.lr = lr if sync.codec.lr_inside else None
        self.peaks: Peaks = {}
        self.anchor: Tensor | None = None
        self.outer: OuterStep | None = None
        self.flights: list[Flight] = []
        self.late: Tensor | None = None
        """Change of this rank that came too late for a round; it is added to the next message."""
        self.overwritten = False
        """Whether the weights were overwritten, so that no change is sent and no result merged until all ranks start again."""
        self.last_step = 0
        self._live_is_message = False
        """Whether the live tensors contain a message at the moment, and not weights."""
        self._blocking = sync.apply in (Blocking(), Blocking(order="cta"))
        """Whether the result replaces the live tensors before training uses them again."""
        self.pull = 1.0
        if sync.outer is not None and sync.signal == "value":
            self.pull = sync.outer.pull
        if sync.signal == "delta" or sync.outer is not None:
            self.anchor = _new_anchor(lane, storage)
        if sync.outer is not None:
            assert self.anchor is not None
            self.outer = OuterStep(sync.outer, lane, self.anchor, storage, site, channel.label)

    def move(self, storage: Storage) -> None:
        """Move offloaded state to another storage of the same type. No message may be travelling."""
        self.storage = storage
        self.offload = storage.offload
        self.channel.state.move(storage)
        if self.anchor is None:
            return
        self.anchor = storage.placed(self.anchor, self.lane.live.device)
        if self.treated is not None:
            self.treated = self.treated.to(self.anchor.device)
        old = self.outer
        if old is not None:
            self.outer = OuterStep(old.outer, self.lane, self.anchor, storage, old.site, old.label)
            self.outer.load_state_dict(old.optimizer.state_dict())

    def replace_sync(self, sync: Sync, channel: Channel) -> None:
        """Continue with another schedule, delay or compressor. Nothing may be in flight."""
        self.channel.join()
        channel.state.memory = self.channel.state.memory
        channel.state.codec = self.channel.state.codec
        channel.state.working_dtypes = self.channel.state.working_dtypes
        self.sync = sync
        self.channel = channel

    @property
    def optimizer(self) -> torch.optim.Optimizer | None:
        """The outer optimizer, if the sync has one."""
        if self.outer is None:
            return None
        return self.outer.optimizer

    @property
    def copies_live(self) -> bool:
        """Whether the live tensors are needed as they were when a message was sent."""
        if self.sync.apply.merge.needs_sent and not self._only_adds:
            return True
        return bool(self.corrections) and any(correction.reads_sent for correction in self.corrections)

    @property
    def _only_adds(self) -> bool:
        """Whether a round reads the live tensors at its send, and adds to them at its apply."""
        return isinstance(self.channel, RoundedChannel) and not self.corrections

    @property
    def owns_results(self) -> bool:
        """Whether a result may be overwritten. A custom component may return a tensor of its own state."""
        if self.corrections:
            return False
        if self.channel.memory is None:
            return is_plain(self.sync.combine)
        return self.channel.overwrites

    @property
    def in_place(self) -> bool:
        """Whether an exact message is formed in the live buffer, which training does not touch during the round.

        If a round of changes fails, :meth:`recover` returns to the anchor.
        """
        sync = self.sync
        if self.corrections or not self._blocking or self.lane.live.dtype != self.lane.message_dtype:
            return False
        if not (sync.codec.exact and sync.combine.in_place):
            return False
        # A sum that fails its check must not have replaced the live tensors.
        if self.channel.checksum and self.channel.sums:
            return False
        if sync.signal == "delta":
            return not self._may_miss_round
        return self.anchor is None

    @property
    def uses_live_buffer(self) -> bool:
        """Whether the message is formed in the live buffer. Beyond :attr:`in_place`, that covers lossy gradients and changes."""
        if self.in_place or self._only_adds:
            return True
        if not self._blocking or self.lane.live.dtype != self.lane.message_dtype:
            return False
        if not self.channel.overwrites or self.copies_live or self.channel.checksum:
            return False
        if self.sync.signal == "delta":
            return not (self.corrections or self._may_miss_round)
        return self.sync.what.slot == "gradients" and self.anchor is None

    @property
    def _may_miss_round(self) -> bool:
        """Whether training continues after a round that has failed, or has ended without this rank."""
        world = self.channel.world
        return world.continues or world.leave_out is not None

    # ------------------------------------------------------------------ send

    def own_step(self, step: int, leaves: bool) -> None:
        """Take an outer step with this replica's change alone, if one is due. ``leaves``: whether the lane is sent next."""
        if self.anchor is None or self.flights or self.overwritten:
            return
        if not own_steps.is_due(self.sync, self.sender, step - self.treated_at, leaves):
            return
        if self.treated is None:
            self.treated = own_steps.no_change(self.anchor)
        fields, live = self.lane.fields, self.lane.live
        tensors = (self.anchor, {field.name: field.of(live) for field in fields}, self.treated)
        at_once = stacks.at_once(live.device, self.offload)
        own_steps.take(self.sync, self.sender, fields, *tensors, self.peaks, step, live.device, leaves, at_once)
        self.treated_at = step

    def send(self, step: int, round_: int) -> None:
        """Form the message, encode it, and start the transfer."""
        channel = self.channel
        buffers: list[Tensor] = []
        self.treated = None
        self.treated_at = step
        message = self._form_message(buffers)
        if self.pulls is not None:
            self.pulls.before_send(message, step)
        if self.sync.shapes_changes:
            with phase("shape"):
                self._shape(message)
        if channel.world.leave_out is not None and self.sync.signal == "delta":
            self._add_late(message)
        sent = None
        if self.copies_live:
            sent = self._copy_live(buffers)

        need_own = self.sync.apply.needs_own
        if self.variates is not None:
            need_own = channel.balances_own = self.variates.before_send(message, round_)
        for correction in self.corrections:
            self._publish(correction, message, round_)
            if correction.needs_own:
                need_own = True
        if self.lr is not None:
            # This codec's memory is in units of steps. _correct_result divides by the rates again.
            self._scale(message, [self.lr(field.name) for field in self.lane.fields])
        if channel.checksum:
            # Encoding changes the memory, which has to be undone if a message arrives damaged.
            channel.keep()

        flight = channel.launch(message, step, round_, need_own)
        flight.sent = sent
        flight.buffers += buffers
        self.flights.append(flight)
        if self.variates is not None:
            self.variates.after_send()

    def _form_message(self, buffers: list[Tensor]) -> Tensor:
        """Return the live tensor, or its change since the anchor. Memory taken from the pool is appended to ``buffers``."""
        live = self.lane.live
        self._live_is_message = self.uses_live_buffer and not self.overwritten
        message = live if self._live_is_message else self.channel.buffers.take(buffers)
        if self.sync.signal == "value":
            if message is not live:
                message.copy_(live)
            if self.pull != 1.0 and self.anchor is not None:
                message.add_(self._on_device(self.anchor), alpha=self.pull - 1.0)
            return message
        if self.sender.gradients is not None:
            pooled.prepare(
                self.optimizer, self.sender.gradients.send(self.lane.fields, message, self.sync.when.period or 1)
            )
            return message
        if self.overwritten:
            return message.zero_()
        assert self.anchor is not None
        if self.anchor.device == live.device:
            return torch.sub(self.anchor, live, out=message)
        # An offloaded anchor passes through the device in parts, so that it never needs room there as a whole.
        for part, anchor, weights in parts(message, self.anchor, live):
            torch.sub(anchor.to(live.device, non_blocking=True), weights, out=part)
        return message

    def _copy_live(self, buffers: list[Tensor]) -> Tensor:
        """Return a copy of the live tensors as they are at the send."""
        live = self.lane.live
        if self.offload and self._merges_in_parts and not live.is_cpu:
            return self.storage.kept(live)
        # The pool has only tensors with the dtype of messages.
        if live.dtype == self.lane.message_dtype:
            return self.channel.buffers.take(buffers).copy_(live)
        return live.clone()

    def _publish(self, correction: BoundCorrection, message: Tensor, round_: int) -> None:
        """Tell a correction about the round, and let it change the message."""
        topology = self.channel.sync.topology
        world = self.channel.world
        contributes = topology.contributes(world.size, world.rank, round_)
        share = topology.share(world.size, round_)
        if correction.looks_ahead:
            correction.contributes_next = topology.contributes(world.size, world.rank, round_ + 1)
        correction.on_round(self.sync.what.slot, self.lane, contributes, share)
        correction.publish(self.sync.what.slot, self.lane, message)
        if correction.phase is not None:
            self.channel.phase = correction.phase

    def _shape(self, message: Tensor) -> None:
        """Shape the changes in a message. Ranks of a site that have equal changes divide the tensors among them."""
        changes = {field.name: field.of(message) for field in self.lane.fields}
        if not (self.equal_in_site and isinstance(self.channel, TwoLevelChannel)):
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
    def _has_variates(self) -> bool:
        return self.variates is not None and self.variates.variates.is_on

    @property
    def _replicas(self) -> int:
        """The argument ``replicas`` of :meth:`Outer.begin_step`."""
        world = self.channel.world
        if world.continues:
            return 1
        site_size = 1 if self.sync.topology.one_sender else self.sync.topology.site_size or 1
        return self.sender.for_momentum(world.size // site_size)

    def _add_late(self, message: Tensor) -> None:
        """Add the change that was kept to a message, or keep both if the round has ended without this rank."""
        if self.late is not None:
            message.add_(self.late)
        if self.channel.world.contributes:
            self.late = None
        else:
            self.late = message.clone()

    # ------------------------------------------------------------------ apply

    def apply(self, step: int) -> Comm[None]:
        """Wait for the oldest message, step the anchor with its result, and merge that into the live tensors."""
        at_next_send = self.sync.apply.at_next_send
        if at_next_send:
            flight = self.flights[-1]
            result = yield from self._estimate_mean()
        else:
            flight = self.flights.pop(0)
            result = yield from flight.finish()
            if flight.terms:
                yield from self._add_terms(flight, step)
                return
            self._correct_result(result, flight)
            if self.pulls is not None:
                self.pulls.received(result)
            if self.variates is not None:
                yield from self.variates.received(flight.own, result, self.sync.when.period or 1)

        new = result
        if self.anchor is not None:
            new = yield from self._step_anchor(self.anchor, result)
        if self.sender.gradients is not None and self.anchor is not None:
            self.sender.gradients.count_round(self.lane.fields, self.overwritten)
        if not self.overwritten:
            with phase("merge"):
                self._merge(new, flight.sent)
            for correction in self.corrections:
                # There is no copy from the send if no correction reads it.
                sent = new if flight.sent is None else flight.sent
                correction.on_applied(self.sync.what.slot, self.lane, sent, new, step - self.last_step)

        self.last_step = step
        self._live_is_message = False
        # With at_next_send, `flight` is the newest message, which still uses its buffers.
        if not at_next_send:
            self.channel.buffers.give_back(flight)

    def _add_terms(self, flight: Flight, step: int) -> Comm[None]:
        """Apply a round of a :class:`RoundedChannel`."""
        channel, live = self.channel, self.lane.live
        assert isinstance(channel, RoundedChannel)
        if self.pulls is not None:
            # The steps since the send are no part of the pull.
            self.pulls.before_send(live, flight.step)
        if not self.overwritten:
            channel.add(flight.terms, live)
        yield from channel.gather(live)
        if self.pulls is not None:
            self.pulls.received(live)
        self.last_step = step
        channel.buffers.give_back(flight)

    @property
    def _merges_in_parts(self) -> bool:
        """Whether the merge is elementwise, and would otherwise need another copy of the lane on the device."""
        needs_copy = self.offload or self.lane.live.dtype != self.lane.message_dtype
        return needs_copy and self.sync.apply.merge.elementwise and self.copies_live and not self.corrections

    def _merge(self, new: Tensor, sent: Tensor | None) -> None:
        """Merge the new values into the live tensors; ``sent`` is their copy from the send."""
        merge = self.sync.apply.merge
        if sent is None:
            merge(self.lane.live, new, None)
        elif self._merges_in_parts:
            for live_part, new_part, sent_part in parts(self.lane.live, new, sent):
                merge(live_part, new_part, sent_part.to(live_part.device, non_blocking=True))
        elif merge.needs_sent and self.corrections:
            # The merge may overwrite `sent`, and the corrections read it afterwards.
            merge(self.lane.live, new, sent.clone())
        else:
            merge(self.lane.live, new, sent)

    def _correct_result(self, result: Tensor, flight: Flight) -> None:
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

    def _estimate_mean(self) -> Comm[Tensor]:
        """Return what ``OneRound`` applies while the newest message is still in flight.

        That is ``previous result - share * previous own message + share * newest own message``.
        """
        share = self.sync.apply.share(self.channel.world.size)
        newest = self.flights[-1]
        if share:
            # The side stream computes `newest.own`, which is read below without finishing that flight.
            self.channel.join()
        if len(self.flights) == 2:
            old = self.flights.pop(0)
            result = yield from old.finish()
            if not self.owns_results:
                result = result.clone()
            if share:
                assert old.own is not None
                result.sub_(old.own, alpha=share)
        else:
            result = torch.zeros(self.lane.numel, dtype=self.lane.message_dtype, device=self.lane.live.device)
        if share:
            assert newest.own is not None
            result.add_(newest.own, alpha=share)
        return result

    def _on_device(self, anchor: Tensor) -> Tensor:
        """Return the anchor on the device of the live tensors."""
        if self.offload:
            return anchor.to(self.lane.live.device, non_blocking=True)
        return anchor

    def _step_anchor(self, anchor: Tensor, result: Tensor) -> Comm[Tensor]:
        """Take the outer step, and return the new anchor on the device of the live tensors. It may overwrite ``result``."""
        outer = self.outer
        is_offloaded = anchor.device != result.device
        can_step_on_device = is_offloaded and self.sync.signal == "delta" and self.owns_results
        if can_step_on_device and outer is not None and outer.streams:
            outer.begin(self.sender, self._replicas, self._has_variates)
            outer.step_in_parts(result)
            return result

        direction = self._pseudo_gradient(anchor, result)
        if outer is None:
            with phase("outer_step"):
                anchor.sub_(direction)
        else:
            outer.begin(self.sender, self._replicas, self._has_variates)
            yield from outer.step(direction, spare=direction is not result or self.owns_results)

        if not is_offloaded:
            return anchor
        if self.owns_results:
            return result.copy_(anchor, non_blocking=True)
        return self._on_device(anchor)

    def _pseudo_gradient(self, anchor: Tensor, result: Tensor) -> Tensor:
        """Return the gradient of the outer step, on the anchor's device: the mean change, or ``pull * anchor - result``."""
        direction = result.to(anchor.device)
        if self.sync.signal == "delta":
            return direction
        if direction is result and not self.owns_results:
            direction = direction.clone()
        for part, anchor_part in parts(direction, anchor):
            if self.pull == 1.0:
                torch.sub(anchor_part, part, out=part)
            else:
                torch.sub(self.pull * anchor_part, part, out=part)
        return direction

    def drain(self) -> Comm[None]:
        """After the last step, apply all messages in flight. The progress since their send is kept."""
        while self.flights:
            if self.sync.apply.at_next_send:
                yield from self._apply_remainder(self.flights.pop(0))
            else:
                yield from self.apply(self.last_step)
        yield from self.wait_pending()

    def _apply_remainder(self, flight: Flight) -> Comm[None]:
        """Apply the last result of ``OneRound``, without the share of the own message that was applied at its send."""
        assert self.anchor is not None
        result = (yield from flight.finish()).clone()
        share = self.sync.apply.share(self.channel.world.size)
        if share:
            assert flight.own is not None
            result.sub_(flight.own, alpha=share)
        before = self._on_device(self.anchor).clone()
        change = (yield from self._step_anchor(self.anchor, result)) - before
        self.lane.live.add_(change.to(self.lane.live.dtype))

    # ------------------------------------------------------------------ messages in flight

    def due(self, step: int) -> bool:
        """Whether the oldest message in flight must be applied at ``step``, apart from any new send."""
        if self.sync.apply.at_next_send:
            return False
        return bool(self.flights) and step >= self.flights[0].step + self.sync.apply.delay

    def _hops_by(self, flight: Flight, step: int) -> int:
        """Return how many hops of a message must be complete at ``step``. Slow hops are spread evenly over the delay.

        The steps follow from the plan alone, so all ranks start all transfers in the same order.
        """
        delay = self.sync.apply.delay
        if self.sync.apply.at_next_send:
            delay = self.sync.when.period or 0
        if delay == 0:
            return 0
        fast_hops = self.channel.fast_hops
        slow_hops = flight.hops - 2 * fast_hops
        slow_hops_due = (step - flight.step) * slow_hops // delay
        # The last slow hop is left to the apply.
        return fast_hops + min(slow_hops_due, slow_hops - 1)

    def hop_due(self, step: int) -> bool:
        """Return whether :meth:`advance` waits for a hop at ``step``."""
        return any(flight.done < self._hops_by(flight, step) for flight in self.flights if not flight.is_complete)

    def leave_site(self) -> Comm[None]:
        """If the newest message is being averaged inside its site, wait for that, so that it begins to cross the link."""
        for flight in self.flights[-1:]:
            while flight.pending is not None and not flight.is_complete and self.channel.is_inside(flight.done):
                yield from flight.advance()

    def advance(self, step: int) -> Comm[None]:
        """Wait for the hops that are due, and start the next ones, so that they travel while training continues."""
        for flight in self.flights:
            while not flight.is_complete and flight.done < self._hops_by(flight, step):
                yield from flight.advance()

    def wait_pending(self) -> Comm[None]:
        """Wait for everything in flight, without applying it."""
        for flight in self.flights:
            yield from flight.finish()
        if self.variates is not None:
            yield from self.variates.wait_pending()

    def recover(self) -> None:
        """After a failed round, restore the weights from the anchor if the message has overwritten them."""
        if self._live_is_message and self.anchor is not None:
            self.lane.live.copy_(self.anchor)
        self._live_is_message = False

    def abandon(self) -> None:
        """Drop results that are complete and not applied; the codec's memory is as before their messages were sent."""
        if not self.flights:
            return
        for flight in self.flights:
            self.channel.buffers.give_back(flight)
        self.flights = []
        self.channel.undo()

    @property
    def awaited(self) -> list[Flight]:
        """The messages that the next :meth:`apply` waits for."""
        if self.sync.apply.at_next_send and len(self.flights) != 2:
            return []
        return self.flights[:1]

    # ------------------------------------------------------------------ state

    @property
    def can_renew_alone(self) -> bool:
        """Whether :meth:`renew` needs no other rank: weights are sent, nothing is in flight, and no rank has copies of them."""
        return self.sync.signal == "value" and not self.sync.apply.overlaps and not self.channel.state.memory

    def renew(self) -> None:
        """Take the live tensors as the anchor, and reset the outer optimizer and the memories. See :attr:`can_renew_alone`."""
        for _, memory in self.channel.memories():
            memory.zero_()
        self.channel.state.reset()
        self.late = None
        self.treated = None
        self.peaks = {}
        if self.variates is not None:
            self.variates.clear()
        if self.sender.gradients is not None:
            self.sender.gradients.count_round(self.lane.fields, was_written=True)
            self.sender.gradients.clear(field.name for field in self.lane.fields)
        if self.anchor is not None:
            self.anchor.copy_(self.lane.live)
        if self.outer is not None:
            self.outer.reset()

    def state_dict(self) -> dict[str, Any]:
        """Everything of this lane that outlives a step (call :meth:`wait_pending` first).

        Gradients sent during a backward pass before its optimizer step are no part of it: that step is taken again.
        """
        state: dict[str, Any] = {
            "anchor": self.anchor,
            "optimizer": None,
            "channel": self.channel.tensors(),
            "flights": [flight.state_dict() for flight in self.flights if flight.is_complete],
            "last_step": self.last_step,
            "late": self.late,
        }
        if self.optimizer is not None:
            state["optimizer"] = self.optimizer.state_dict()
        if self.overwritten:
            state["holds"] = True
        if self.sender.gradients is not None:
            state["gradients"] = self.sender.gradients.state_of(field.name for field in self.lane.fields)
        if self.sender.may_step:
            state |= {"treated": self.treated, "treated_at": self.treated_at, "peaks": dict(self.peaks)}
        if self.variates is not None:
            state["variates"] = self.variates.state_dict()
        return state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continue from saved state."""
        if self.anchor is not None:
            self.anchor.copy_(state["anchor"])
        if self.outer is not None:
            self.outer.load_state_dict(state["optimizer"])
        self.channel.load(state["channel"])
        self.flights = [Flight.from_state_dict(f, self.lane.live.device) for f in state["flights"]]
        self.last_step = int(state["last_step"])
        self.overwritten = bool(state.get("holds"))
        self.treated = None
        self.treated_at = state.get("treated_at", 0)
        self.peaks = dict(state.get("peaks", {}))
        if self.anchor is not None and state.get("treated") is not None:
            self.treated = state["treated"].to(self.anchor.device, copy=True)
        if self.variates is not None and "variates" in state:
            self.variates.load_state_dict(state["variates"])
        if self.sender.gradients is not None:
            self.sender.gradients.load(state["gradients"], self.lane.live.device)
        self.late = state.get("late")
        if self.late is not None:
            self.late = self.late.to(self.lane.live.device, copy=True)


def _new_anchor(lane: Lane, storage: Storage) -> Tensor:
    """Return a copy of a lane in the dtype of its messages, in the place that ``storage`` chooses."""
    live = lane.live.detach()
    if live.dtype == lane.message_dtype:
        # Offloading makes a copy by itself, so the device needs no room for one.
        offloaded = storage.kept(live)
        if offloaded.device != live.device:
            return offloaded
    return storage.kept(live.to(lane.message_dtype, copy=True))
