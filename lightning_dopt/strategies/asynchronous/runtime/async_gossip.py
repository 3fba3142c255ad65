"""Asynchronous pairwise gossip (AD-PSGD, A2CiD2, DADAO) in the background of a training loop."""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable, Mapping
from datetime import timedelta
from typing import Any, Literal

import torch
import torch.distributed as dist
from torch import Tensor

from lightning_dopt._utils.checks import check_choice, check_float
from lightning_dopt.checkpoints.format import FORMAT, migrated
from lightning_dopt.comm import limits, outside
from lightning_dopt.comm.ledger import Ledger
from lightning_dopt.comm.point_to_point import first_line
from lightning_dopt.comm.world import SyncError
from lightning_dopt.engine import equal
from lightning_dopt.errors import RefusalError
from lightning_dopt.flat.slots import FlatTensors, Lane, gathered
from lightning_dopt.topology.base import Topology

from .a2cid2 import Acid
from .edges import Matchings
from .pair_exchange import PairExchange
from .pairwise import Averaging, PairRule, PairState


class AsyncGossip:
    """Asynchronous gossip for any optimizer and training loop: AD-PSGD, or A2CiD2 with ``momentum="acid"``::

        gossip.start()
        for batch in batches:
            loss(model, batch).backward()
            optimizer.step()
            optimizer.zero_grad()
            gossip.local_step()
        gossip.stop()

    Use it if ranks have different speeds: no rank waits for another's gradients.

    A background thread exchanges vectors with one neighbor after another. Both ranks of a pair move by half of the difference
    between the vectors that they sent. Optimizer steps are added in the same way. So the sum over the ranks changes by
    optimizer steps only (up to rounding), for any order of events. Parameters change in :meth:`local_step` only: the forward
    and backward pass use one consistent model, which may be a few exchanges old.

    Vectors are kept on the CPU, in at least float32. Parameters on another device are copied there and back in every step. In
    addition to the parameters this needs four times their size (the vector, a copy of the current parameters, one message in
    each direction), or five times with ``"acid"``.

    The fastest rank sets the pace: the number of exchanges is its number of gradients times ``rate``, and slower ranks answer
    from the background. Ranks that compute more gradients have more influence on the result (speed bias). With ``"acid"``, time
    is measured in exchanges, not by the wall clock, so breaks for validation do not count. On a regular graph with perfect
    matchings, one index is ``1 / rate`` units of time.

    Creating the object is collective.

    Args:
        parameters: Names and tensors, in the same order on all ranks, or such tensors already in flat buffers.
        topology: Communication graph: undirected, connected and fixed.
        rate: Exchanges per gradient, averaged over the ranks.
        seed: Seed of the order of exchanges, the same on all ranks.
        timeout: How long a rank waits for progress before it aborts.
        momentum: ``"none"`` is AD-PSGD. ``"acid"`` is A2CiD2, which adds a second vector and is faster on poorly connected
            graphs (not for ``Complete()``, where there is no gain). Or a rule, such as ``Dadao.of(...)`` with the ``rate`` of
            :meth:`Dadao.rate <lightning_dopt.asynchronous.Dadao.rate>`.
        max_ahead: How many exchanges the training loop may be ahead of the background thread before it waits.
        ledger: Counts bytes and waiting time, under the label ``"pairs"``; ``None`` creates a new one.

    Raises:
        ValueError: an argument outside its range, or a graph that is directed, not connected or time-varying.
        RuntimeError: ``torch.distributed`` is not initialized.

    Source: see :class:`~.Averaging` and :class:`~.Acid`.
    """

    def __init__(
        self,
        parameters: Mapping[str, Tensor] | FlatTensors,
        topology: Topology,
        rate: float = 1.0,
        seed: int = 0,
        timeout: timedelta = timedelta(minutes=30),
        momentum: Literal["none", "acid"] | PairRule = "none",
        max_ahead: int = 8,
        ledger: Ledger | None = None,
    ) -> None:
        if not dist.is_initialized():
            raise RuntimeError("AsyncGossip: call torch.distributed.init_process_group first")
        check_float("AsyncGossip", "rate", rate, 0.0, open_low=True)
        if not isinstance(momentum, PairRule):
            check_choice("AsyncGossip", "momentum", momentum, ("none", "acid"))
        self.momentum = momentum if isinstance(momentum, str) else repr(momentum)
        n = dist.get_world_size()
        matchings = Matchings(topology, n, seed)
        self.rule: PairRule = Averaging()
        if isinstance(momentum, PairRule):
            self.rule = momentum
        elif momentum == "acid" and n > 1:
            self.rule = Acid.of(topology, n, rate)
        self._per_gradient = matchings.indexes_per_gradient(rate)
        self._exchange = PairExchange(matchings, self._message, self._receive, timeout, max_ahead, ledger)
        self.timeout = timeout
        self.flat = parameters if isinstance(parameters, FlatTensors) else FlatTensors(parameters)
        self.steps = 0
        """Local steps taken."""
        self.staleness: Counter[int] = Counter()
        """Histogram: for each number of exchanges since the previous local step, how many local steps had it."""
        self._lock = threading.Lock()  # for _states, which training and the background thread both change
        self._index = 0
        self._steps_at_start = 0
        self.started = False
        """Whether the object has a state: after the first :meth:`start` or :meth:`load_state_dict`."""
        self._since_step = 0
        self._states: list[PairState] = []
        self._bases: list[Tensor] = []
        self._messages: list[Tensor] = []

    # ------------------------------------------------------------------ the loop

    def start(self) -> None:
        """Start exchanges. The first start uses rank 0's parameters on all ranks, later ones each rank's own. Collective.

        If the parameters of a rank have changed since :meth:`stop`, its momentum is reset.

        Raises:
            ValueError: only some ranks have loaded a state, or ranks have different numbers of parameters.
            SyncError: a rank failed or timed out.
        """
        size = sum(lane.numel for lane in self.flat.lanes)
        # The maximum of a negated number gives the minimum.
        mine = torch.tensor([self._index, int(self.started), -int(self.started), size, -size])
        self._collective(lambda: dist.all_reduce(mine, dist.ReduceOp.MAX, group=self._exchange.group))
        index, any_started, all_started, largest, smallest = mine.tolist()
        if largest != -smallest:
            raise RefusalError(f"AsyncGossip.start: ranks have between {-smallest} and {largest} parameters")
        if any_started != -all_started:
            raise RefusalError("AsyncGossip.start: some ranks have loaded a state and others have not")
        self._prepare(index / self._per_gradient)
        self._index, self._steps_at_start, self._since_step = index, self.steps, 0
        self._exchange.start(index)

    @torch.no_grad()
    @gathered
    def _prepare(self, time: float) -> None:
        if not self.started:
            for lane in self.flat.lanes:
                start = lane.live.to("cpu", copy=True)
                self._collective(lambda start=start: equal.share([start], 0, self._exchange.group))  # type: ignore[misc]
                lane.live.copy_(start)
            self._states = [self.rule.begin(_vector(lane), time) for lane in self.flat.lanes]
        self.started = True
        for k, lane in enumerate(self.flat.lanes):
            if self._bases and not torch.equal(self._bases[k], lane.live):
                self._states[k] = self.rule.replace(self._states[k], _vector(lane))
            self._states[k].time = time  # ranks stop at different indexes and continue at a common one
        self._bases = [lane.live.clone() for lane in self.flat.lanes]
        self._messages = [torch.empty_like(state.x) for state in self._states]

    @torch.no_grad()
    @gathered
    def local_step(self) -> None:
        """Add the optimizer's step since the last call to this rank's vector, and copy the result to the parameters.

        Waits only if the background thread is more than ``max_ahead`` exchanges behind.

        Raises:
            RuntimeError: called before :meth:`start`.
            SyncError: a rank failed or timed out; the message names it.
        """
        self._check_running("local_step")
        self._exchange.check()
        with self._lock:
            for lane, state, base in zip(self.flat.lanes, self._states, self._bases, strict=True):
                self.rule.displace(state, (lane.live.to(state.x.dtype) - base).to("cpu"))
                lane.live.copy_(state.x)
                base.copy_(lane.live)  # from the parameters, so that their rounding does not count as a step
            self.staleness[self._since_step] += 1
            self._since_step = 0
        self.steps += 1
        self._exchange.allow(self._index + int((self.steps - self._steps_at_start) * self._per_gradient))

    @torch.no_grad()
    @gathered
    def stop(self) -> None:
        """Finish the exchanges that are due on all ranks, and copy this rank's vector to the parameters. Collective.

        Ranks may have taken different numbers of steps. Replicas still differ afterwards, see :meth:`average`.

        Raises:
            RuntimeError: called before :meth:`start`.
            SyncError: a rank failed or timed out; the message names it.
        """
        self._check_running("stop")
        self._index = self._exchange.stop()
        for lane, state, base in zip(self.flat.lanes, self._states, self._bases, strict=True):
            self.rule.drift(state, self._index / self._per_gradient)
            lane.live.copy_(state.x)
            base.copy_(lane.live)

    @torch.no_grad()
    @gathered
    def average(self) -> float:
        """Set the parameters of all ranks to their mean, and return the previous distance ``sqrt(mean_i ||x_i - mean||^2)``.

        Collective, between :meth:`stop` and :meth:`start`. Resets the momentum of ``"acid"``.

        Raises:
            RuntimeError: called while exchanges are running, or before the first start.
            SyncError: a rank failed or timed out.
        """
        self._check_stopped("average")
        spread = torch.zeros(1, dtype=torch.float64)
        for k, (lane, state) in enumerate(zip(self.flat.lanes, self._states, strict=True)):
            mean = state.x.clone()
            self._collective(lambda mean=mean: dist.all_reduce(mean, group=self._exchange.group))  # type: ignore[misc]
            outside.count_all_reduce(mean.nbytes)
            mean /= dist.get_world_size()
            spread += (state.x - mean).square().sum(dtype=torch.float64)
            self._states[k] = self.rule.replace(state, mean)
            lane.live.copy_(mean)
            self._bases[k].copy_(lane.live)
        self._collective(lambda: dist.all_reduce(spread, group=self._exchange.group))
        return float((spread / dist.get_world_size()).sqrt())

    def abort(self) -> None:
        """Abort because of a failure elsewhere: other ranks get a :class:`SyncError`. Does not wait."""
        self._exchange.abort()

    def close(self) -> None:
        """Close the connections, unless exchanges are running. Not collective; the object cannot be used afterwards."""
        self._exchange.close()

    # ------------------------------------------------------------------ called by the background thread

    @torch.no_grad()
    def _message(self, index: int) -> list[Tensor]:
        with self._lock:
            for state, message in zip(self._states, self._messages, strict=True):
                self.rule.drift(state, index / self._per_gradient)
                message.copy_(self.rule.message(state))  # a copy: training moves the state while the message travels
        return self._messages

    @torch.no_grad()
    def _receive(self, received: list[Tensor]) -> None:
        with self._lock:
            for state, sent, other in zip(self._states, self._messages, received, strict=True):
                self.rule.meet(state, sent.sub_(other))  # by what was sent, so that both ranks move by opposite amounts
            self._since_step += 1

    # ------------------------------------------------------------------ state

    @property
    def running(self) -> bool:
        """Whether exchanges are running: between :meth:`start` and :meth:`stop`."""
        return self._exchange.running

    @property
    def meetings(self) -> int:
        """Number of exchanges of this rank."""
        return self._exchange.meetings

    @property
    def ledger(self) -> Ledger:
        """Counts bytes sent and seconds waited, under the label ``"pairs"``."""
        return self._exchange.ledger

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's vectors, counters and position in the list of exchanges; only between :meth:`stop` and :meth:`start`.

        No message is in flight then, so the saved states of all ranks are consistent. The timing of exchanges is not
        deterministic: a resumed run differs from an uninterrupted one.

        Raises:
            RuntimeError: called while exchanges are running, or before the first start.
        """
        self._check_stopped("state_dict")
        out: dict[str, Any] = {"format": FORMAT, "steps": self.steps, "index": self._index, "momentum": self.momentum}
        out["x"] = self._by_name([s.x for s in self._states])
        out["xt"] = self._by_name([s.xt for s in self._states if s.xt is not None])
        duals = [s.duals for s in self._states if s.duals is not None]
        out["duals"] = [self._by_name([d[k] for d in duals]) for k in range(len(duals[0]) if duals else 0)]
        return out

    @torch.no_grad()
    @gathered
    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore a state of :meth:`state_dict` on this rank, and set the parameters to it; call it before :meth:`start`.

        Raises:
            RuntimeError: called while exchanges are running.
            ValueError: the state was saved with another ``momentum`` or other parameters.
        """
        if self.running:
            raise RuntimeError("AsyncGossip.load_state_dict: call stop() first")
        state = migrated("asynchronous gossip", state)
        if state["momentum"] != self.momentum:
            raise RefusalError(
                f"AsyncGossip(momentum={self.momentum!r}): the state was saved with {state['momentum']!r}"
            )
        if set(state["x"]) != set(self.flat.tensors):
            raise RefusalError("AsyncGossip.load_state_dict: the state holds other parameters")
        self.steps, self._index = int(state["steps"]), int(state["index"])
        time = self._index / self._per_gradient
        self._states = [self.rule.begin(_flattened(lane, state["x"]), time) for lane in self.flat.lanes]
        for lane, own in zip(self.flat.lanes, self._states, strict=True):
            if own.xt is not None:
                own.xt.copy_(_flattened(lane, state["xt"]))
            if own.duals is not None:
                own.duals.copy_(torch.stack([_flattened(lane, dual) for dual in state["duals"]]))
            lane.live.copy_(own.x)
        self._bases = [lane.live.clone() for lane in self.flat.lanes]
        self.started = True

    def _by_name(self, vectors: list[Tensor]) -> dict[str, Tensor]:
        pairs = zip(self.flat.lanes, vectors, strict=False)  # an empty list gives an empty dictionary
        return {f.name: f.of(vector).clone() for lane, vector in pairs for f in lane.fields}

    def _check_running(self, name: str) -> None:
        if not self.running:
            raise RuntimeError(f"AsyncGossip.{name}: call start() first")

    def _check_stopped(self, name: str) -> None:
        if self.running or not self.started:
            raise RuntimeError(f"AsyncGossip.{name}: call stop() first (and start() before that)")

    def _collective(self, call: Callable[[], Any]) -> None:
        """Run a collective with this object's timeout. The group's own timeout must not expire, as this closes all connections."""
        self._exchange.check()
        errors: list[Exception] = []
        done = threading.Event()

        def run() -> None:
            try:
                call()
            except (RuntimeError, dist.DistError) as error:
                errors.append(error)
            done.set()

        threading.Thread(target=run, name="collective", daemon=True).start()
        seconds = self.timeout.total_seconds()
        if not limits.wait(done.wait, self.timeout):
            raise SyncError(f"rank {self._exchange.rank}: not all ranks joined within {seconds:g} s")
        if errors:
            raise SyncError(f"rank {self._exchange.rank}: lost a rank ({first_line(errors[0])})") from errors[0]


def _vector(lane: Lane) -> Tensor:
    return lane.live.to("cpu", lane.message_dtype, copy=True)


def _flattened(lane: Lane, tensors: Mapping[str, Tensor]) -> Tensor:
    return torch.cat([tensors[f.name].to("cpu", lane.message_dtype).flatten() for f in lane.fields])
