"""Collectives of processes that may fail."""

from __future__ import annotations

import gc
import sys
import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from datetime import timedelta
from typing import Any, Literal, TypeVar, cast

import torch
import torch.distributed as dist
from torch import Tensor

from lightning_dopt._checks import check_choice, check_duration
from lightning_dopt.comm import ProcessGroupWorld, groups, outside, plain
from lightning_dopt.comm.host import upload
from lightning_dopt.comm.links import OnLostPeer
from lightning_dopt.comm.waits import Waiting
from lightning_dopt.engine import Engine
from lightning_dopt.lightning import DDPStrategy
from lightning_dopt.strategies.processes import failure
from lightning_dopt.strategies.processes.hangs import Hangs
from lightning_dopt.strategies.processes.survivors import Survivors, warn_of_launcher
from lightning_dopt.strategies.processes.watched import WatchedRanks
from lightning_dopt.strategies.resume.whole_files import WritesWholeFiles

T = TypeVar("T")

StartMethod = Literal["popen", "spawn", "fork", "forkserver"]


class Collectives(WatchedRanks, WritesWholeFiles, DDPStrategy):
    """``DDPStrategy`` without DDP: it starts the processes and runs Lightning's collectives.

    A collective that fails raises a :class:`SyncError` with the missing rank in one line. With ``on_lost_peer="continue"``
    collectives run over the surviving ranks, see :class:`~lightning_dopt.strategies.processes.survivors.Survivors`.

    Args:
        timeout: How long a rank waits for others before it gives up.
        start_method: How Lightning starts the processes.
        process_group_backend: ``"gloo"``, ``"nccl"``, or others that torch has, also one per device (``"cpu:gloo,cuda:nccl"``);
            ``None`` picks by device.
        **options: Those of ``DDPStrategy``.

    Raises:
        ValueError: an argument that cannot work.
    """

    on_lost_peer: OnLostPeer = "end"
    engine: Engine | None = None
    world: ProcessGroupWorld | None = None

    def __init__(
        self,
        *,
        timeout: timedelta | float,
        start_method: StartMethod,
        process_group_backend: str | None,
        **options: Any,
    ) -> None:
        name = type(self).__name__
        check_choice(name, "start_method", start_method, ("popen", "spawn", "fork", "forkserver"))
        timeout = check_duration(name, "timeout", timeout)
        for backend in process_group_backend.split(",") if process_group_backend is not None else ():
            if not dist.is_backend_available(backend.rpartition(":")[2]):
                known = [b for b in dist.Backend.backend_list if b not in ("undefined", "fake")]
                here = ", ".join(b for b in known if dist.is_backend_available(b))
                raise ValueError(
                    f"{name}(process_group_backend={process_group_backend!r}): must be None or of what this torch has: {here}"
                )
        super().__init__(
            timeout=timeout, start_method=start_method, process_group_backend=process_group_backend, **options
        )
        self.timeout = timeout

    @property
    def tolerant(self) -> bool:
        """Whether the run continues without lost ranks, so that Lightning's own communication must, too."""
        return self.on_lost_peer == "continue"

    @property
    def _survivors(self) -> Survivors | None:
        return Survivors(self.world) if self.tolerant and self.world is not None else None

    # ------------------------------------------------------------------ start

    def set_world_ranks(self) -> None:
        """Refuse to start a notebook's processes as a script. Called when the Trainer is made, before any process starts."""
        super().set_world_ranks()
        if self._start_method == "popen" and hasattr(sys, "ps1"):  # as Lightning asks, which would advise another one
            raise ValueError(
                f"{type(self).__name__}(start_method='popen'): a notebook cannot be started again as a script; use "
                "start_method='fork', or a name with '_notebook' behind it, such as strategy='diloco_notebook'"
            )

    def setup_environment(self) -> None:
        """Create the process groups: for each ``fit`` or ``validate``, but only once in a process.

        Raises:
            SyncError: not all processes came within ``timeout``.
        """
        if self._start_method == "fork":
            gc.freeze()  # deleting process groups of the parent here would wait for threads that only the parent has
        failure.warn_of_stale_addresses()
        with failure.rendezvous(self, self.timeout):
            super().setup_environment()
            self._make_groups()
        if self.tolerant:
            environment = self.cluster_environment
            starts = environment is not None and not environment.creates_processes_externally
            warn_of_launcher(starts and self.num_processes > 1)
        self._start_watch(tolerant=self.tolerant, waiting_step=self._waiting_step)
        if self.root_device.type != "cpu" and groups.device_backend() is not None:
            self.report_hangs(groups.patience(self.timeout))  # at the timeout NCCL ends the process, and names no rank

    def _waiting(self) -> Waiting | None:
        """The message of the plan that this rank or its device waits for."""
        return self.world.ledger.waits.oldest() if self.world is not None else None

    def _waiting_step(self) -> int | None:
        """The optimizer step of that message."""
        if self.world is not None and self.world.waiting_step is not None:
            return self.world.waiting_step
        waiting = self._waiting()
        return waiting.step if waiting is not None else None

    def _make_groups(self) -> None:
        """Create further process groups, unless they exist."""

    def configure_ddp(self) -> None:
        """Do nothing: the module is not wrapped."""

    def pre_backward(self, closure_loss: Tensor) -> None:
        """Do nothing: there is no wrapper to prepare."""

    def post_backward(self, closure_loss: Tensor) -> None:
        """Do nothing: there is no wrapper to notify."""

    @property
    def _trainer(self) -> Any:
        assert self.lightning_module is not None
        return self.lightning_module.trainer

    # ------------------------------------------------------------------ collectives

    def barrier(self, *args: Any, **kwargs: Any) -> None:
        """Wait for all ranks, except in a failed run, where some may have ended."""
        if self.interrupted:
            return
        if self._survivors is not None:
            self._survivors.barrier()
            return
        with self._answers(f"barrier {args[0]!r}" if args else "barrier"):
            super().barrier(*args, **kwargs)

    def broadcast(self, obj: T, src: int = 0) -> T:
        """Send an object of rank ``src`` to all ranks.

        Raises:
            TypeError: it is not plain data, see :mod:`lightning_dopt.comm.plain`.
        """
        if self._survivors is not None:
            return cast(T, self._survivors.broadcast(obj, src))
        with self._answers("broadcast"):
            return plain.broadcast(obj, src) if dist.is_initialized() else obj

    def gather(self, value: T) -> dict[int, T]:
        """Return plain data of all ranks that have not failed, by rank. Collective."""
        if self._survivors is not None:
            return self._survivors.collect(value)
        with self._answers("agreement on a checkpoint"):
            return super().gather(value)

    def reduce(self, tensor: Any, group: Any = None, reduce_op: Any = "mean") -> Any:
        """Reduce a tensor over all ranks, by default to the mean, as for ``self.log(..., sync_dist=True)``."""
        if self._survivors is not None:
            return self._survivors.reduce(tensor, reduce_op) if isinstance(tensor, Tensor) else tensor
        if isinstance(tensor, Tensor) and dist.is_initialized():
            outside.count_all_reduce(tensor.nbytes, group)
        with self._answers("reduction of a metric"):
            return super().reduce(tensor, group, reduce_op)

    def reduce_boolean_decision(self, decision: bool, all: bool = True) -> bool:
        """Whether ``decision`` is true on all ranks, or with ``all=False`` on any."""
        if self._survivors is not None:
            return self._survivors.any_or_all(decision, all)
        return super().reduce_boolean_decision(decision, all)

    def all_gather(self, tensor: Tensor, group: Any = None, sync_grads: bool = False) -> Tensor:
        """Stack the tensors of all ranks.

        Raises:
            ValueError: ``sync_grads`` with ``on_lost_peer="continue"``.
        """
        if self._survivors is not None:
            if sync_grads:
                raise ValueError("all_gather(sync_grads=True): no gradients with on_lost_peer='continue'; use False")
            return self._survivors.all_gather(tensor)
        if dist.is_initialized():
            outside.count_all_gather(tensor.nbytes, group)
        with self._answers("all_gather"):
            return super().all_gather(tensor, group, sync_grads)

    def _broadcast_stop(self, stop: bool) -> Callable[[], bool]:
        """Start to broadcast whether rank 0 stops, or was warned of the time limit.

        Returns:
            A function that waits for the broadcast, saves after a warning, and returns whether to stop. The ledger counts the
            wait under ``"stop"``.
        """
        flags = [int(stop), int(self._signal is not None and self._signal.requeues)]
        received: Callable[[], list[int]]
        if self._survivors is not None:
            flags = self._survivors.broadcast(flags, 0)
            received = lambda: flags  # noqa: E731
        else:
            pending = self._start(
                upload(flags, torch.int64, self.root_device), lambda v: dist.broadcast(v, 0, async_op=True)
            )
            outside.count_broadcast(8 * len(flags), 0)
            received = lambda: cast("list[int]", pending().tolist())  # noqa: E731
        return self._acting_on(received)

    def _reduce_stop(self, stop: bool) -> Callable[[], bool]:
        """The same for a signal on any rank, where all ranks take the same steps."""
        flags = [int(stop), int(self._signal is not None and self._signal.requeues)]
        pending = self._reduce_max(torch.tensor(flags, device=self.root_device))
        return self._acting_on(lambda: cast("list[int]", pending().tolist()))

    def _acting_on(self, received: Callable[[], list[int]]) -> Callable[[], bool]:
        def wait() -> bool:
            stops, save = received()
            if save and self._signal is not None:
                self._signal.requeue()
            return bool(stops)

        return wait

    def _reduce_max(self, values: Tensor) -> Callable[[], Tensor]:
        """Start an all-reduce of the maximum, in place. Returns a function that waits for it and returns the values."""
        outside.count_all_reduce(values.nbytes)
        return self._start(values, lambda v: dist.all_reduce(v, dist.ReduceOp.MAX, async_op=True))

    def _start(self, values: Tensor, collective: Callable[[Tensor], Any]) -> Callable[[], Tensor]:
        with self._answers("agreement between steps"):
            work = collective(values)

        def wait() -> Tensor:
            began = time.perf_counter()
            with self._answers("agreement between steps"):
                if values.is_cpu:
                    work.wait()
                else:  # the values are read next, which would block without a timeout
                    groups.complete(work, self.timeout)
            if self.world is not None:
                self.world.ledger.stalled("stop", time.perf_counter() - began)
            return values

        return wait

    def _answers(self, where: str) -> AbstractContextManager[None]:
        """Within the block, errors of communication outside the plan name the missing rank."""
        return failure.answers(where, self.global_rank, self._step, self._watch)

    def report_hangs(self, after: float) -> None:
        """Print which rank the others wait for, once they have waited ``after`` seconds. Ends with ``fit``."""
        if self._watch is not None and self._watch.store is not None:
            self._watch.on_poll = Hangs(self._watch, self._waiting, after).check

    def _diagnose(self, label: str, step: int) -> str:
        """Say who is missing after communication has failed, or nothing if that is not known."""
        return self._watch.diagnose(label, step) if self._watch is not None else ""

    @property
    def _step(self) -> int:
        return self.engine.step + 1 if self.engine is not None else 0
