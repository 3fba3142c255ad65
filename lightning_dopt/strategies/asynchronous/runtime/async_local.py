"""Asynchronous local updates with a hub (parameter server) in real processes."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from lightning_dopt._utils.checks import check_int
from lightning_dopt.comm import limits
from lightning_dopt.comm.groups import new_group
from lightning_dopt.comm.ledger import Ledger
from lightning_dopt.comm.point_to_point import first_line
from lightning_dopt.comm.world import SyncError
from lightning_dopt.compress._precision import full_precision
from lightning_dopt.compress.base import Codec
from lightning_dopt.engine import equal
from lightning_dopt.flat.slots import FlatTensors, gathered
from lightning_dopt.sync.pace import LocalSteps

from .hub import Hub, Push, check_hub
from .hub_messages import PushCodec
from .hub_rules import HubRule
from .hub_wire import HUB, HubConnection, push_seed, serve
from .real_time_hub import Answer, RealTimeHub

_NO_TIMEOUT = timedelta(days=365)  # the hub waits for a worker's next push without a timeout


class AsyncLocal:
    """Asynchronous local SGD: workers take local steps at their own speed and push their changes to a hub::

        local = AsyncLocal(dict(model.named_parameters()), delayed_nesterov(n), LocalSteps(50, dynamic=True))
        local.start()
        for batch in batches:
            loss(model, batch).backward()
            optimizer.step()
            optimizer.zero_grad()
            local.local_step()
        local.stop()

    After a push, a worker continues from the hub's newest reference. Workers wait for slower ones only if ``rule`` requires it.
    They do not communicate between two pushes. Pushes are compressed by ``codec``, references are sent as floats.

    The hub is a :class:`Hub` on rank 0, which trains as well. It has a thread and a gloo group for each worker. Vectors are in
    CPU memory, in at least float32. The hub keeps the reference, the state of the outer optimizer, and one message for each
    worker that waits for an answer. A worker keeps its last reference and its message.

    Creating the object is collective.

    Args:
        parameters: Names and tensors, in the same order on all ranks, or such tensors already in flat buffers.
        rule: How the hub combines pushes.
        local_steps: Steps between two pushes; a number means ``LocalSteps(number)``.
        codec: Compresses pushes: a compressor, or ``ErrorFeedback`` around one; ``None`` sends floats.
        total_steps: Total optimizer steps of all workers after which :attr:`done` is set, at the next push; 0 never sets it.
        timeout: How long a worker waits for the hub's answer, and for the others at the end.
        ledger: Counts bytes and waiting time, under the label ``"hub"``; ``None`` creates a new one.

    Raises:
        ValueError: an argument outside its range, or a codec that cannot be used.
        RuntimeError: ``torch.distributed`` is not initialized.

    Source: Liu et al., "Asynchronous Local-SGD Training for Language Modeling", arXiv 2401.09135, and the sources of the rules.
    """

    def __init__(
        self,
        parameters: Mapping[str, Tensor] | FlatTensors,
        rule: HubRule,
        local_steps: LocalSteps | int,
        codec: Codec | None = None,
        total_steps: int = 0,
        timeout: timedelta = timedelta(minutes=30),
        ledger: Ledger | None = None,
    ) -> None:
        if not dist.is_initialized():
            raise RuntimeError("AsyncLocal: call torch.distributed.init_process_group first")
        self.rank, self.size = dist.get_rank(), dist.get_world_size()
        self.flat = parameters if isinstance(parameters, FlatTensors) else FlatTensors(parameters)
        self.pack = PushCodec(self.flat.lanes, codec, rule)
        self.rule, self.timeout = rule, timeout
        self.ledger = ledger if ledger is not None else Ledger()
        steps = LocalSteps(local_steps) if isinstance(local_steps, int) else local_steps
        check_hub(rule, self.size, steps)
        check_int("AsyncLocal", "total_steps", total_steps, 0)
        with self.flat.gathered():
            start = [lane.live.detach().to("cpu", lane.message_dtype, copy=True) for lane in self.flat.lanes]
        self.desk = RealTimeHub(Hub(rule, start, self.size, steps), total_steps) if self.rank == HUB else None
        self.steps = 0
        """Local steps taken."""
        self.pushes = 0
        """Pushes of this rank."""
        self.done = False
        """Whether all workers together have taken ``total_steps`` steps."""
        self.started = False
        """Whether the object has a state: after the first :meth:`start` or :meth:`load_state_dict`."""
        self.running = False
        """Whether training is running: between :meth:`start` and :meth:`stop`."""
        self._all = _member(new_group(None, timeout, "gloo"))
        others = [j for j in range(self.size) if j != HUB]
        pairs = {j: new_group([HUB, j], _NO_TIMEOUT, "gloo") for j in others}  # torch needs all ranks for each group
        self._pairs = {j: _member(g) for j, g in pairs.items() if self.rank in (HUB, j)}
        """Groups of the hub and one worker, by the worker's rank: all groups on the hub, one on a worker."""
        self._threads: list[threading.Thread] = []
        self._base = start
        self._version = self._quota = self._taken = 0
        self._since = 0.0
        self._written = self._overwrote = False

    # ------------------------------------------------------------------ the loop

    @torch.no_grad()
    @gathered
    def start(self) -> None:
        """Start a phase on all ranks from the hub's reference: rank 0's parameters at the first start. Collective.

        Raises:
            SyncError: a rank failed or timed out.
        """
        plan = torch.zeros(2 + self.size, dtype=torch.int64)
        if self.desk is not None:
            if self._written and self.started and self._differs(self.desk.hub.reference):
                self.desk.overwrite([lane.live for lane in self.flat.lanes])
            if not self.started:
                for own, lane in zip(self.desk.hub.reference, self.flat.lanes, strict=True):
                    own.copy_(lane.live)
            self.desk.open()
            answers = [self.desk.first(j) for j in range(self.size)]
            plan.copy_(torch.tensor([answers[0].version, answers[0].done, *(a.steps for a in answers)]))
            self._base = [t.clone() for t in answers[0].reference]
        else:  # mostly the reference already, which then need not be sent
            for vector, lane in zip(self._base, self.flat.lanes, strict=True):
                vector.copy_(lane.live)
        self._together(lambda: dist.broadcast(plan, HUB, group=self._all))
        self._together(lambda: equal.share(self._base, HUB, self._all))
        self.started = self.running = True
        self._written = self._overwrote = False
        self._continue_from(Answer(self._base, int(plan[0]), int(plan[2 + self.rank]), bool(plan[1])))
        if self.desk is not None:
            self._threads = [
                threading.Thread(
                    target=limits.run_unlimited,
                    args=(serve, self.desk, j, group, self.pack, self.ledger),
                    name=f"hub for rank {j}",
                    daemon=True,
                )
                for j, group in self._pairs.items()
            ]
            for thread in self._threads:
                thread.start()

    @torch.no_grad()
    def local_step(self) -> bool:
        """Count an optimizer step; at the end of a phase, push and continue from the hub's reference.

        Returns:
            Whether a new phase starts, with the hub's reference as parameters.

        Raises:
            RuntimeError: called before :meth:`start`.
            SyncError: a rank failed or timed out; the message names it.
        """
        if not self.running:
            raise RuntimeError("AsyncLocal.local_step: call start() first")
        if self.desk is not None:
            self.desk.check()
        self.steps += 1
        self._taken += 1
        if self._taken < self._quota:
            return False
        self._push(last=False)
        return True

    @property
    def pushes_next(self) -> bool:
        """Whether the next :meth:`local_step` ends the phase."""
        return self._taken + 1 >= self._quota

    def overwrite(self) -> bool:
        """Note that other code than the optimizer has written the parameters, which the hub would take for a huge step.

        At the end of this phase they replace the hub's reference. Between :meth:`stop` and :meth:`start`, those of rank 0 do.

        Returns:
            Whether they will. Not in two phases in a row: ranks that only replace each other's weights would average nothing.
        """
        self._written = not (self.running and self._overwrote)
        if self._written:
            self.pack.reset()  # the residual belongs to the replaced weights
        return self._written

    @torch.no_grad()
    def stop(self) -> None:
        """End the phase early and push its change. Afterwards all ranks have the hub's reference as parameters. Collective.

        Ranks may have taken different numbers of steps.

        Raises:
            RuntimeError: called before :meth:`start`.
            SyncError: a rank failed or timed out; the message names it.
        """
        if not self.running:
            raise RuntimeError("AsyncLocal.stop: call start() first")
        self._push(last=True)
        for thread in self._threads:
            thread.join()
        self._threads, self.running = [], False

    def abort(self) -> None:
        """Abort because of a failure elsewhere: workers that push get a :class:`SyncError`. Does not wait."""
        if self.desk is not None:
            self.desk.fail(f"rank {HUB}, the hub, aborted", HUB)

    def close(self) -> None:
        """Close the connections, unless threads still use them. Not collective; the object cannot be used afterwards."""
        if not self.running:
            for group in [*self._pairs.values(), self._all]:
                dist.destroy_process_group(group)
            self._pairs = {}

    # ------------------------------------------------------------------ a phase

    @gathered
    def _push(self, last: bool) -> None:
        with full_precision(self.flat.lanes[0].live.device):
            self._continue_from(self._exchange(last))

    def _continue_from(self, answer: Answer) -> None:
        for lane, base, reference in zip(self.flat.lanes, self._base, answer.reference, strict=True):
            lane.live.copy_(reference)
            if base is not reference:
                base.copy_(reference)
        self._version, self._quota, self.done = answer.version, answer.steps, answer.done
        self._taken, self._since = 0, time.perf_counter()

    def _exchange(self, last: bool) -> Answer:
        """Push this rank's change since the last reference, and wait for the hub's answer."""
        taken, seconds = self._taken, time.perf_counter() - self._since
        payloads: list[Tensor] = []
        seed = push_seed(self.rank, self.pushes)
        self._overwrote, self._written = self._written, False
        if self._overwrote:
            self._send_weights()
        if taken:
            payloads = self.pack.encode(self.pack.messages(self._base), seed)
            self.pushes += 1
        began = time.perf_counter()
        if self.desk is None:
            connection = self._connection()
            connection.send(payloads, self._version, taken, seconds, last)
            answer = connection.receive(self._base)
        else:
            push = Push(HUB, self.pack.decode(payloads, seed), self._version, taken, seconds) if taken else None
            answer = self._at_desk(push, last)
        self.ledger.stalled("hub", time.perf_counter() - began)
        return answer

    def _differs(self, reference: list[Tensor]) -> bool:
        """Whether the parameters differ by more than the rounding that ``eval()`` and ``train()`` of an optimizer leave."""
        pairs = zip(self.flat.lanes, reference, strict=True)
        return not all(equal.same_but_for_rounding(lane.live, vector.to(lane.live)) for lane, vector in pairs)

    def _connection(self) -> HubConnection:
        return HubConnection(self.rank, self.steps, self._pairs[self.rank], self.timeout, self.ledger)

    def _send_weights(self) -> None:
        """Replace the hub's reference. The push that follows has no change, and only counts the steps."""
        for base, lane in zip(self._base, self.flat.lanes, strict=True):
            base.copy_(lane.live)
        if self.desk is None:
            self._connection().overwrite(self._base)
        else:
            self.desk.overwrite(self._base)

    def _at_desk(self, push: Push | None, last: bool) -> Answer:
        """Push the change of the hub's own rank, without a message. If this can block, it runs in a thread with a timeout."""
        assert self.desk is not None
        desk, answers = self.desk, []
        has_returned = threading.Event()

        def hand_in() -> None:
            with suppress(SyncError):  # raised again by desk.check
                answers.append(desk.hand_in(HUB, push, last))
            has_returned.set()

        if not last and not self.rule.when.waits:
            return desk.hand_in(HUB, push, last)
        thread = threading.Thread(target=hand_in, name="hub for itself", daemon=True)
        thread.start()
        limits.wait(has_returned.wait, self.timeout)
        if not answers:
            desk.fail(f"rank {HUB}: not all ranks pushed to the hub within {self.timeout.total_seconds():g} s")
            desk.check()
        return answers[0]

    # ------------------------------------------------------------------ state

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's state, on rank 0 including that of the hub; only between :meth:`stop` and :meth:`start`.

        Raises:
            RuntimeError: called during a phase.
        """
        if self.running or not self.started:
            raise RuntimeError("AsyncLocal.state_dict: call stop() first (and start() before that)")
        hub = self.desk.hub.state_dict() if self.desk is not None else None
        return {"steps": self.steps, "pushes": self.pushes, "memory": self.pack.state_dict(), "hub": hub}

    @torch.no_grad()
    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore a state of :meth:`state_dict` on this rank; call it before :meth:`start`.

        Raises:
            RuntimeError: called during a phase.
            ValueError: the state was saved with another rule or codec, other local steps or another number of workers.
        """
        if self.running:
            raise RuntimeError("AsyncLocal.load_state_dict: call stop() first")
        self.steps, self.pushes = int(state["steps"]), int(state["pushes"])
        self.pack.load_state_dict(state["memory"])
        if self.desk is not None:
            self.desk.hub.load_state_dict(state["hub"])
        self.started = True

    def _together(self, call: Callable[[], Any]) -> None:
        try:
            call()
        except (RuntimeError, dist.DistError) as error:
            raise SyncError(f"rank {self.rank}: not all ranks joined the exchange ({first_line(error)})") from error


def _member(group: object) -> dist.ProcessGroup:
    assert isinstance(group, dist.ProcessGroup)
    return group
