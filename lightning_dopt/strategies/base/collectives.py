"""Base of strategies that let ``DDPStrategy`` start their processes."""

from __future__ import annotations

import gc
import sys
from collections.abc import Collection
from typing import Any, Literal, TypeVar, cast

from torch import Tensor
from typing_extensions import override

from lightning_dopt._utils.checks import check_choice
from lightning_dopt.comm import ProcessGroupWorld
from lightning_dopt.comm.links import OnLostPeer
from lightning_dopt.engine import Engine
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import DDPStrategy
from lightning_dopt.processes.survivors import Survivors, warn_of_launcher
from lightning_dopt.strategies.base import ray_train
from lightning_dopt.strategies.base.strategy import BaseStrategy
from lightning_dopt_command import system

T = TypeVar("T")

StartMethod = Literal["popen", "spawn", "fork", "forkserver"]


class Collectives(BaseStrategy, DDPStrategy):
    """``DDPStrategy`` without DDP: it starts the processes and runs Lightning's collectives.

    With ``on_lost_peer="continue"`` collectives run over the surviving ranks, see
    :class:`~lightning_dopt.processes.survivors.Survivors`.

    Args:
        start_method: How Lightning starts the processes.
        **options: The options of :class:`BaseStrategy`.

    Raises:
        ValueError: an argument that cannot work.
    """

    on_lost_peer: OnLostPeer = "end"
    world: ProcessGroupWorld | None = None
    _has_awaited_save = False
    """Whether the last save has ended with an agreement of all ranks, so that it needs no barrier."""

    def __init__(self, *, start_method: StartMethod, **options: Any) -> None:
        check_choice(type(self).__name__, "start_method", start_method, ("popen", "spawn", "fork", "forkserver"))
        if start_method.startswith("fork") and not system.CAN_FORK:
            raise RefusalError(
                f"{type(self).__name__}(start_method={start_method!r}): {system.NAME} cannot fork; train from a script, "
                "with a name without '_notebook'"
            )
        super().__init__(start_method=start_method, **options)

    @property
    def engine(self) -> Engine | None:
        """The engine of the present or the last fit, if each rank has a whole replica."""
        return None

    @property
    @override
    def tolerant(self) -> bool:
        """Whether the run continues without lost ranks, so that Lightning's own communication must, too."""
        return self.on_lost_peer == "continue"

    @override
    def _lost_ranks(self) -> Collection[int]:
        return () if self.world is None else self.world.lost

    @property
    def _survivors(self) -> Survivors | None:
        """The collectives to use if the run continues without lost ranks; otherwise ``None``."""
        if self.tolerant and self.world is not None:
            return Survivors(self.world)
        return None

    # ------------------------------------------------------------------ start

    @override
    def set_world_ranks(self) -> None:
        """Refuse to start a notebook's processes as a script. Called when the Trainer is made, before any process starts."""
        if ray_train.in_worker(self):
            ray_train.adapt(self)
        super().set_world_ranks()
        # Lightning makes the same test later, but would advise one of its own strategies.
        is_interactive = hasattr(sys, "ps1")
        if self._start_method == "popen" and is_interactive:
            raise RefusalError(
                f"{type(self).__name__}(start_method='popen'): a notebook cannot be started again as a script; use "
                "start_method='fork', or a name with '_notebook' behind it, such as strategy='slow_link_notebook'"
            )

    @override
    def setup_environment(self) -> None:
        """Create the process groups: for each ``fit`` or ``validate``, but only once in a process."""
        if self._start_method == "fork":
            # Collecting the parent's process groups here would wait for threads that only the parent has.
            gc.freeze()
        super().setup_environment()
        if self.tolerant:
            environment = self.cluster_environment
            starts_processes = environment is not None and not environment.creates_processes_externally
            warn_of_launcher(starts_processes and self.num_processes > 1)

    @override
    def _waiting_step(self) -> int | None:
        if self.world is not None and self.world.waiting_step is not None:
            return self.world.waiting_step
        return super()._waiting_step()

    @override
    def save_checkpoint(self, checkpoint: dict[str, Any], filepath: Any, storage_options: Any = None) -> None:
        """Write a checkpoint. Under Ray each rank's file ends up in the folder that this rank has named."""
        commits = self.store.commits
        super().save_checkpoint(checkpoint, filepath, storage_options)
        self._has_awaited_save = self.store.commits > commits
        if ray_train.in_worker(self) and not self.interrupted:
            self._has_awaited_save = False
            ray_train.move_own_file(self, str(filepath))

    @override
    def configure_ddp(self) -> None:
        """Do nothing: the module is not wrapped."""

    @override
    def pre_backward(self, closure_loss: Tensor) -> None:
        """Do nothing: there is no wrapper to prepare."""

    @override
    def post_backward(self, closure_loss: Tensor) -> None:
        """Do nothing: there is no wrapper to notify."""

    # ------------------------------------------------------------------ collectives of survivors

    @override
    def barrier(self, *args: Any, **kwargs: Any) -> None:
        """Wait for all ranks that have not failed."""
        is_usual_save = type(self).save_checkpoint is Collectives.save_checkpoint
        if args == ("Trainer.save_checkpoint",) and self._has_awaited_save and is_usual_save:
            return
        if self._survivors is None or self.interrupted:
            super().barrier(*args, **kwargs)
        else:
            self._survivors.barrier()

    @override
    def broadcast(self, obj: T, src: int = 0) -> T:
        """Send plain data of rank ``src`` to all ranks that have not failed."""
        if self._survivors is not None:
            return cast(T, self._survivors.broadcast(obj, src))
        return super().broadcast(obj, src)

    @override
    def gather(self, value: T) -> dict[int, T]:
        """Return plain data of all ranks that have not failed, by rank. Collective."""
        if self._survivors is not None:
            return self._survivors.collect(value)
        return super().gather(value)

    @override
    def reduce(self, tensor: Any, group: Any = None, reduce_op: Any = "mean") -> Any:
        """Reduce a tensor over all ranks that have not failed, by default to the mean."""
        if self._survivors is None:
            return super().reduce(tensor, group, reduce_op)
        if isinstance(tensor, Tensor):
            return self._survivors.reduce(tensor, reduce_op)
        return tensor

    @override
    def reduce_boolean_decision(self, decision: bool, all: bool = True) -> bool:
        """Whether ``decision`` is true on all ranks, or with ``all=False`` on any."""
        if self._survivors is not None:
            return self._survivors.any_or_all(decision, all)
        return super().reduce_boolean_decision(decision, all)

    @override
    def all_gather(self, tensor: Tensor, group: Any = None, sync_grads: bool = False) -> Tensor:
        """Stack the tensors of all ranks.

        Raises:
            ValueError: ``sync_grads`` with ``on_lost_peer="continue"``.
        """
        if self._survivors is not None:
            if sync_grads:
                raise RefusalError("all_gather(sync_grads=True): no gradients with on_lost_peer='continue'; use False")
            return self._survivors.all_gather(tensor)
        return super().all_gather(tensor, group, sync_grads)
