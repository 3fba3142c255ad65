"""Deterministic simulation of a hub and workers of different speeds, in virtual time."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Literal

import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_dopt._utils.checks import check_choice, check_float, check_int
from lightning_dopt.sync.pace import LocalSteps

from .clock import EventClock
from .hub import Hub, Push
from .hub_rules import HubRule
from .virtual import Backward, Replica, VirtualNode, seconds_of


class HubSimulation:
    """Simulates ``n`` workers that take local steps at their own speed, push to a hub, and continue from its reference.

    All workers start from the parameters of rank 0. Pushes that arrive at the same time are applied in the order in which their
    phases began, and by rank in the first phase.

    Args:
        rule: How the hub combines pushes.
        n: Number of workers.
        init: Called with a rank; returns its parameters, ``{name: tensor}``, with the same dtype and device.
        backward: Called with (rank, parameters, index of the rank's gradient from 1 on); sets ``grad`` of the parameters.
        optimizer: Called with a list of parameters; returns the inner optimizer.
        local_steps: Steps of a phase; a number means ``LocalSteps(number)``.
        seconds: Virtual seconds per step, one number or one per worker; :attr:`seconds` may be changed between runs.
        link_seconds: Virtual seconds that a message takes, in either direction.
        inner_state: Whether workers keep the state of their optimizer (``"keep"``), or reset it in each phase (``"reset"``).

    Raises:
        ValueError: an argument outside its range.

    Source: Liu et al., arXiv 2401.09135; Fraboni et al., arXiv 2206.10189.
    """

    def __init__(
        self,
        rule: HubRule,
        n: int,
        init: Callable[[int], Mapping[str, Tensor]],
        backward: Backward,
        optimizer: Callable[[list[Tensor]], Optimizer],
        local_steps: LocalSteps | int,
        seconds: float | Sequence[float] = 1.0,
        link_seconds: float = 0.0,
        inner_state: Literal["keep", "reset"] = "keep",
    ) -> None:
        self.n = check_int("HubSimulation", "n", n, 1)
        self.seconds = seconds_of("HubSimulation", seconds, n)
        self.link_seconds = check_float("HubSimulation", "link_seconds", link_seconds, 0.0)
        self.inner_state = check_choice("HubSimulation", "inner_state", inner_state, ("keep", "reset"))
        self.backward, self.rule = backward, rule
        self.nodes = [VirtualNode(rank, init(rank), optimizer) for rank in range(n)]
        steps = LocalSteps(local_steps) if isinstance(local_steps, int) else local_steps
        self.hub = Hub(rule, [self.nodes[0].x], n, steps)
        self.clock = EventClock()
        self.bytes = [0] * n
        """Payload bytes between the hub and each worker, both directions."""
        self._stepped = 0
        self._kills = [0] * n
        for rank in range(n):
            self._start_phase(rank)
        if rule.when.period is not None:  # pushes that arrive at the time of an update are included in it
            self.clock.every(rule.when.period, lambda: self.clock.after(0.0, self._step), rule.when.period)

    def run(self, seconds: float) -> HubSimulation:
        """Run the simulation for ``seconds`` of virtual time."""
        self.clock.run(seconds)
        return self

    def kill(self, rank: int) -> HubSimulation:
        """Remove ``rank`` until :meth:`join`. Its earlier pushes still count, but the current phase is lost."""
        self._plan_step(self.hub.leave(check_int("HubSimulation.kill", "rank", rank, 0)))
        self._kills[rank] += 1
        return self

    def join(self, rank: int) -> HubSimulation:
        """Add ``rank`` again after :meth:`kill`. It starts a phase from the hub's reference, with a new inner optimizer."""
        self.hub.join(check_int("HubSimulation.join", "rank", rank, 0))
        self.nodes[rank].optimizer.state.clear()
        self._start_phase(rank)
        return self

    @property
    def reference(self) -> Replica:
        """The hub's parameters by name, as views that change with each update."""
        return {f.name: f.of(self.hub.reference[0]) for f in self.nodes[0].fields}

    # ------------------------------------------------------------------ a phase of a worker

    def _start_phase(self, rank: int) -> None:
        if rank not in self.hub.alive:
            return
        reference, version = self.hub.reference[0].clone(), self.hub.version
        steps = self.hub.begin(rank, self.clock.now)
        if version:  # the first reference is not sent
            self.bytes[rank] += reference.nbytes
        down = self.link_seconds if version else 0.0
        duration = steps * self.seconds[rank]
        kills = self._kills[rank]

        def end() -> None:
            if kills == self._kills[rank]:  # the clock cannot cancel the event of a killed worker
                self._finish_phase(rank, reference, version, steps, duration)

        self.clock.after(down + duration, end)

    def _finish_phase(self, rank: int, base: Tensor, version: int, steps: int, seconds: float) -> None:
        """Compute all steps of a phase at once, at its end, and push the result."""
        node = self.nodes[rank]
        node.x.copy_(base)
        if self.inner_state == "reset":
            node.optimizer.state.clear()
        for _ in range(steps):
            node.optimizer.zero_grad()
            self.backward(rank, node.parameters, node.gradients + 1)
            node.optimizer.step()
            node.gradients += 1
        with torch.no_grad():
            message = base.sub_(node.x) if self.rule.signal == "delta" else node.x.clone()
        self.bytes[rank] += message.nbytes
        push = Push(rank, [message], version, steps, seconds)
        if self.link_seconds:
            self.clock.after(self.link_seconds, lambda: self._arrive(push))
        else:
            self._arrive(push)

    # ------------------------------------------------------------------ the hub

    def _arrive(self, push: Push) -> None:
        self._plan_step(self.hub.receive(push))
        if not self.rule.when.waits:
            self._start_phase(push.worker)

    def _plan_step(self, delay: float | None) -> None:
        if delay == 0.0:
            self._step()
        elif delay is not None:
            stepped = self._stepped
            # Void if the hub steps earlier.
            self.clock.after(delay, lambda: self._step() if self._stepped == stepped else None)

    def _step(self) -> None:
        self._stepped += 1
        workers = self.hub.step()
        if self.rule.when.waits:
            for rank in workers:
                self._start_phase(rank)

    @property
    def gradients(self) -> list[int]:
        """Number of gradients of each worker."""
        return [node.gradients for node in self.nodes]
