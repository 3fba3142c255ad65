"""AsyncLocalStrategy: local steps at each rank's own speed, with changes sent to a hub."""

from __future__ import annotations

from datetime import timedelta
from typing import Literal

import torch
from typing_extensions import override

from lightning_dopt._utils.checks import check_choice, check_int
from lightning_dopt._utils.part import as_part
from lightning_dopt.comm.ledger import Ledger
from lightning_dopt.compress.base import Codec
from lightning_dopt.flat.slots import FlatTensors
from lightning_dopt.lightning import Accelerator, CheckpointIO, ClusterEnvironment, Precision, rank_zero_warn
from lightning_dopt.strategies.asynchronous.base import AsyncStrategy
from lightning_dopt.strategies.asynchronous.runtime.async_local import AsyncLocal
from lightning_dopt.strategies.asynchronous.runtime.hub import check_hub
from lightning_dopt.strategies.asynchronous.runtime.hub_messages import check_codec
from lightning_dopt.strategies.asynchronous.runtime.hub_methods import delayed_nesterov
from lightning_dopt.strategies.asynchronous.runtime.hub_rules import HubRule
from lightning_dopt.strategies.base.collectives import StartMethod
from lightning_dopt.strategies.base.outer_momentum import rounds_needed
from lightning_dopt.sync.pace import LocalSteps

_MOMENTUM = 0.9
"""The outer momentum of the default rule."""


class AsyncLocalStrategy(AsyncStrategy):
    """Asynchronous DiLoCo, FedAsync, FedBuff or FedFix with a Trainer. See :class:`AsyncLocal`.

    Every rank takes local steps at its own speed, sends its change to the hub in rank 0, and continues from the hub's newest
    reference. Ranks synchronize only for validation and checkpoints, which end their phases early. So these should be
    infrequent, and their number must be equal on all ranks. With ``Trainer(max_epochs=-1)`` and ``total_steps`` all ranks stop
    when their steps add up to this number.

    Args:
        rule: How the hub combines changes; ``None`` means ``delayed_nesterov(n)`` for ``n`` ranks.
        local_steps: Optimizer steps between two messages to the hub. A number, short for ``LocalSteps(number, dynamic=True)``, is
            that of the fastest rank; others take steps in proportion to their speed.
        codec: Compresses these messages: a compressor, or ``ErrorFeedback`` around one; ``None`` sends floats.
        total_steps: Optimizer steps of all ranks together after which training ends; 0: the Trainer decides.
        inner_state: Whether to ``"keep"`` or ``"reset"`` the optimizer's state when a rank gets a new reference.
        evaluate: See :class:`ReplicaStrategy`, as for all that follow. The consensus is the hub's reference.
        measure_every: See :class:`ReplicaStrategy`; all ranks synchronize for each measurement.
        timeout: See :class:`ReplicaStrategy`.
        process_group_backend: See :class:`ReplicaStrategy`; messages to and from the hub always use gloo.
        start_method: See :class:`ReplicaStrategy`.
        accelerator: See ``DDPStrategy``.
        parallel_devices: See ``DDPStrategy``.
        cluster_environment: See ``DDPStrategy``.
        checkpoint_io: See ``DDPStrategy``.
        precision_plugin: See ``DDPStrategy``.
        log_metrics: Whether loggers, callbacks and the progress bar get the metrics ``comm/*`` and ``consensus/*``.

    Raises:
        ValueError: an argument outside its range, or a codec that a hub cannot use; shares or speeds for another number of ranks,
            when the Trainer is made.
    """

    def __init__(
        self,
        rule: HubRule | None = None,
        local_steps: LocalSteps | int = 50,
        codec: Codec | None = None,
        total_steps: int = 0,
        inner_state: Literal["keep", "reset"] = "keep",
        evaluate: Literal["consensus", "local"] = "consensus",
        measure_every: int = 0,
        timeout: timedelta | float = timedelta(minutes=30),
        process_group_backend: str | None = None,
        start_method: StartMethod = "popen",
        *,
        accelerator: Accelerator | None = None,
        parallel_devices: list[torch.device] | None = None,
        cluster_environment: ClusterEnvironment | None = None,
        checkpoint_io: CheckpointIO | None = None,
        precision_plugin: Precision | None = None,
        log_metrics: bool = True,
    ) -> None:
        name = type(self).__name__
        super().__init__(
            evaluate=evaluate,
            measure_every=measure_every,
            timeout=timeout,
            process_group_backend=process_group_backend,
            start_method=start_method,
            accelerator=accelerator,
            parallel_devices=parallel_devices,
            cluster_environment=cluster_environment,
            checkpoint_io=checkpoint_io,
            precision_plugin=precision_plugin,
            log_metrics=log_metrics,
        )
        self.rule = rule
        if isinstance(local_steps, int):
            local_steps = LocalSteps(check_int(name, "local_steps", local_steps, 1), dynamic=True)
        self.local_steps = local_steps
        self.codec = None if codec is None else as_part(name, "codec", codec, Codec)
        check_codec(name, self.codec, rule if rule is not None else delayed_nesterov(1))
        self.total_steps = check_int(name, "total_steps", total_steps, 0)
        self.inner_state = check_choice(name, "inner_state", inner_state, ("keep", "reset"))

    def _rule(self, n: int) -> HubRule:
        return self.rule if self.rule is not None else delayed_nesterov(n, momentum=_MOMENTUM)

    @override
    def set_world_ranks(self) -> None:
        """Also refuse shares and speeds of another number of ranks."""
        super().set_world_ranks()
        n = self.num_nodes * self.num_processes
        check_hub(self._rule(n), n, self.local_steps)

    @override
    def _warn_at_start(self) -> None:
        """Also warn of a run with too few rounds for the momentum of the default rule."""
        super()._warn_at_start()
        if self.rule is not None or self.world_size == 1 or not self._trainer.lightning_module.automatic_optimization:
            return
        steps = self.total_steps / self.world_size or self._trainer.estimated_stepping_batches
        needed = rounds_needed(_MOMENTUM)
        if 0 < steps < needed * self.local_steps.steps:
            shorter = max(1, int(steps // needed))
            rank_zero_warn(
                f"async_local: {steps:.0f} steps are too few for rounds of {self.local_steps.steps} with outer momentum "
                f"{_MOMENTUM}, and may end worse than on one machine; use local_steps={shorter}, or strategy='async_gossip'"
            )

    @override
    def make_exchange(self, flat: FlatTensors, ledger: Ledger) -> AsyncLocal:
        rule = self._rule(self.world_size)
        return AsyncLocal(flat, rule, self.local_steps, self.codec, self.total_steps, self.timeout, ledger)

    @override
    def follow_writes(self, in_step: bool) -> None:
        """Let written weights replace the hub's reference. A device is waited for only at the end of a phase."""
        assert isinstance(self.exchange, AsyncLocal)
        if in_step and not self.exchange.pushes_next:
            return
        if self._writes.was_written() and not self.exchange.overwrite():
            self._writes.refuse("the hub, after two such phases in a row,", "write less often, or use DiLoCoStrategy")
        self._writes.forget()

    @override
    def after_local_step(self, result: object) -> None:
        """After a new reference, reset the inner state if wanted, and stop training after ``total_steps``."""
        if not result:
            return
        if self.inner_state == "reset":
            for optimizer in self.optimizers:
                optimizer.state.clear()
        self._stop_if_done()

    @override
    def settle(self) -> None:
        super().settle()
        self._stop_if_done()

    def _stop_if_done(self) -> None:
        if isinstance(self.exchange, AsyncLocal) and self.exchange.done:
            self._trainer.should_stop = True
