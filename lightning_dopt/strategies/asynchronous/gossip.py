"""AsyncGossipStrategy: pairs of ranks average in the background while each trains at its own speed."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any, Literal

import torch
from torch.optim import Optimizer
from typing_extensions import override

from lightning_dopt._utils.checks import check_choice, check_float, check_int
from lightning_dopt._utils.part import as_part
from lightning_dopt.comm.ledger import Ledger
from lightning_dopt.errors import RefusalError
from lightning_dopt.flat.slots import FlatTensors
from lightning_dopt.lightning import Accelerator, CheckpointIO, ClusterEnvironment, Precision, rank_zero_warn
from lightning_dopt.strategies.asynchronous.base import AsyncStrategy
from lightning_dopt.strategies.asynchronous.runtime.a2cid2 import Acid
from lightning_dopt.strategies.asynchronous.runtime.async_gossip import AsyncGossip
from lightning_dopt.strategies.asynchronous.runtime.dadao import Dadao
from lightning_dopt.strategies.asynchronous.runtime.edges import Matchings
from lightning_dopt.strategies.base.collectives import StartMethod
from lightning_dopt.topology import Ring
from lightning_dopt.topology.base import Topology

Momentum = Literal["none", "acid", "dadao"]


class AsyncGossipStrategy(AsyncStrategy):
    """AD-PSGD, A2CiD2 or DADAO with a Trainer. See :class:`AsyncGossip`.

    Between validations and checkpoints no rank waits for another one's gradients. At these, and at the end of training, all
    ranks synchronize: they complete pending averages, then validate the mean model or save every replica. A resumed run
    starts from this state, but does not repeat the uninterrupted one bit by bit.

    ``Trainer(strategy="a2cid2")`` and ``Trainer(strategy="dadao")`` set ``momentum``.

    **DADAO** is for convex losses, such as a linear model on fixed features; there it reaches the minimum of the mean loss on
    non-IID data and with ranks of different speeds. It needs one ``torch.optim.SGD(lr, weight_decay)`` without momentum and with
    constant arguments: ``lr`` is ``1 / (4 L)`` for gradients with Lipschitz constant ``L``, and ``weight_decay`` makes the loss
    strongly convex.

    Args:
        topology: Pairs of ranks that may average: undirected, connected and constant. ``None`` means a ring.
        rate: Averages per optimizer step, in the mean over the ranks. ``None`` means 1, and with DADAO what its constants need.
        momentum: ``"none"`` is AD-PSGD, ``"acid"`` A2CiD2, ``"dadao"`` DADAO.
        max_ahead: Number of pending averages at which training waits.
        seed: Seed of the order of pairs.
        evaluate: See :class:`ReplicaStrategy`, as for all that follow.
        measure_every: See :class:`ReplicaStrategy`; all ranks synchronize for each measurement.
        timeout: See :class:`ReplicaStrategy`.
        process_group_backend: See :class:`ReplicaStrategy`; pairs always use gloo.
        start_method: See :class:`ReplicaStrategy`.
        accelerator: See ``DDPStrategy``.
        parallel_devices: See ``DDPStrategy``.
        cluster_environment: See ``DDPStrategy``.
        checkpoint_io: See ``DDPStrategy``.
        precision_plugin: See ``DDPStrategy``.
        log_metrics: Whether loggers, callbacks and the progress bar get the metrics ``comm/*`` and ``consensus/*``.

    Raises:
        ValueError: an argument outside its range; a graph that pairs cannot use, when the Trainer is made.
    """

    def __init__(
        self,
        topology: Topology | None = None,
        rate: float | None = None,
        momentum: Momentum = "none",
        max_ahead: int = 8,
        seed: int = 0,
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
        self.topology = as_part(name, "topology", topology if topology is not None else Ring(), Topology)
        self.momentum: Momentum = momentum
        check_choice(name, "momentum", momentum, ("none", "acid", "dadao"))
        self.rate = rate if rate is None else check_float(name, "rate", rate, 0.0, open_low=True)
        if rate is not None and momentum == "dadao":
            raise RefusalError(f"{name}(rate={rate!r}): DADAO computes it from the topology; leave it out")
        self.max_ahead = check_int(name, "max_ahead", max_ahead, 1)
        self.seed = check_int(name, "seed", seed, 0)
        self._constants = (0.0, 0.0)

    @override
    def set_world_ranks(self) -> None:
        """Also refuse graphs that pairs cannot use."""
        super().set_world_ranks()
        n = self.num_nodes * self.num_processes
        Matchings(self.topology, n)  # made only to refuse the graph now, like the two below
        if self.momentum == "acid" and n > 1:
            Acid.of(self.topology, n)
        if self.momentum == "dadao" and n > 1:
            Dadao.rate(self.topology, n)

    @override
    def make_exchange(self, flat: FlatTensors, ledger: Ledger) -> AsyncGossip:
        """Create the exchange between pairs of ranks. Collective.

        Raises:
            ValueError: an optimizer that DADAO cannot use.
        """
        rate = 1.0 if self.rate is None else self.rate
        momentum: Literal["none", "acid"] | Dadao = "acid" if self.momentum == "acid" else "none"
        if self.momentum == "dadao":
            lr, decay = self._constants = _constants(self.optimizers)
            if self.world_size > 1:
                rate = Dadao.rate(self.topology, self.world_size)
                momentum = Dadao.of(self.topology, self.world_size, decay, 0.25 / lr)
        return AsyncGossip(flat, self.topology, rate, self.seed, self.timeout, momentum, self.max_ahead, ledger)

    @override
    def follow_writes(self, in_step: bool) -> None:
        """Refuse a write between two steps; one while all ranks wait becomes their start."""
        assert self.exchange is not None
        if self.exchange.running and self.world_size > 1:
            advice = "write them in on_validation_end, where all ranks wait, or use GossipStrategy"
            self._writes.refuse(f"{type(self).__name__}, in which ranks write at different moments,", advice)
        self._writes.forget()

    @override
    def optimizer_step(self, optimizer: Optimizer, closure: Callable[[], Any], model: Any = None, **kwargs: Any) -> Any:
        """Step an optimizer. With DADAO the learning rate must be that of the start."""
        if self.momentum == "dadao" and (found := _constants(self.optimizers)) != self._constants:
            raise RefusalError(
                f"AsyncGossipStrategy(momentum='dadao'): (lr, weight_decay) changed from {self._constants} to {found}; "
                "DADAO needs constant ones, so remove the learning rate schedule"
            )
        out = super().optimizer_step(optimizer, closure, model, **kwargs)
        if self.momentum == "dadao" and self.engine is not None and self.engine.step == 1:
            for name in [name for name, p in self.engine.parameters.items() if p.grad is None][:1]:
                rank_zero_warn(
                    f"AsyncGossipStrategy(momentum='dadao'): {name!r} has no gradient, but the method moves all weights; freeze "
                    "parameters that no rank uses"
                )
        return out


def _constants(optimizers: Sequence[Optimizer]) -> tuple[float, float]:
    """The learning rate and weight decay of the optimizer, from which DADAO computes its constants."""
    groups = [group for optimizer in optimizers for group in optimizer.param_groups]
    plain = len(optimizers) == 1 and type(optimizers[0]) is torch.optim.SGD
    values = {(float(g["lr"]), float(g.get("weight_decay", 0.0))) for g in groups}
    if not plain or len(values) > 1 or any(g["momentum"] or g["maximize"] for g in groups):
        raise RefusalError(
            "AsyncGossipStrategy(momentum='dadao'): needs one torch.optim.SGD(lr=..., weight_decay=...) without momentum, the same "
            "for all parameters; 'a2cid2' takes any optimizer"
        )
    ((lr, decay),) = values
    if not 0 < decay <= 0.25 / lr:
        raise RefusalError(
            f"AsyncGossipStrategy(momentum='dadao'): SGD(lr={lr:g}, weight_decay={decay:g}) must have a weight_decay above 0 and "
            "at most 1 / (4 lr); it makes a convex loss strongly convex, and DADAO trains no others ('a2cid2' does)"
        )
    return lr, decay
