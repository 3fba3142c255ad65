"""ElasticStrategy: separate runs that average at the end of each round with the workers that are alive."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from typing import Any, Literal

import torch
from typing_extensions import override

from lightning_dopt import plans
from lightning_dopt._utils.checks import check_choice, check_duration, check_int
from lightning_dopt.checkpoints import replica_files, whole_files
from lightning_dopt.checkpoints.copies import copied
from lightning_dopt.checkpoints.rank_store import warns_on_error
from lightning_dopt.checkpoints.rng import rng_state
from lightning_dopt.comm import ProcessGroupWorld, SyncError, single
from lightning_dopt.comm.reminder import FIRST, Reminder
from lightning_dopt.engine.equal import digests
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import (
    Accelerator,
    CheckpointIO,
    ClusterEnvironment,
    LightningModule,
    Precision,
    Trainer,
    TrainerFn,
    _private,
    rank_zero_info,
    rank_zero_warn,
)
from lightning_dopt.plan import Plan
from lightning_dopt.strategies.base.checks import refuse_hosted_run
from lightning_dopt.strategies.base.facts import refuse_unequal_facts, shared_facts
from lightning_dopt.strategies.base.written import OnWrite
from lightning_dopt.strategies.elastic.between_batches import BetweenBatches, ElasticReplica
from lightning_dopt.strategies.elastic.runtime import ElasticEngine, ElasticRounds, Missed
from lightning_dopt.strategies.elastic.runtime.world import ElasticWorld, Members, TorchftMembers
from lightning_dopt.strategies.replica import ReplicaStrategy
from lightning_dopt.strategies.replica.fit import Fit
from lightning_dopt.sync.elastic_checks import check_elastic

WORKER, WORKERS, LIGHTHOUSE, HOST = "DOPT_WORKER", "DOPT_WORKERS", "TORCHFT_LIGHTHOUSE", "DOPT_HOST"
"""The environment variables that ``dopt workers`` sets for each worker."""
NAP = 0.2
"""Seconds between two attempts to start with all workers."""


class ElasticStrategy(ReplicaStrategy):
    """Workers that may fail, miss rounds, leave and join during a run; needs ``torchft``.

    Every worker is a separate process with ``Trainer(devices=1)``, started by ``dopt workers`` or by hand with the same command.
    Workers do not communicate between rounds. At the end of a round the living workers agree on the members of this round
    (torchft's quorum) and average their changes. If this succeeds on all members, each updates its anchor. So:

    * If a worker fails, its own steps since the last round are lost. If it fails during communication, the others abandon the
      round and continue at once; they average their changes in the next round.
    * A worker that joins or is restarted gets the complete state from a member at the end of the next round (anchors, outer and
      inner optimizer, schedules, position in the data). It contributes nothing to that round.
    * A worker that was late for a round gets the anchors, and keeps its own change (``on_missed_round``).

    While no worker fails or joins, the run equals that of :class:`ReplicaStrategy` with the same plan. Evaluation and checkpoints
    use the anchors, which are equal on all members; the first member of the last round writes the checkpoints.

    Args:
        plan: A plan over ``Complete()`` with ``signal="delta"`` and one period for all syncs; ``None`` means ``plans.diloco()``.
        workers: The full number of workers; ``None`` reads ``DOPT_WORKERS``. The data has this number of shares, and the start
            waits for all workers.
        worker: Number of this worker, from 0; ``None`` reads ``DOPT_WORKER``. Chooses its share of the data.
        lighthouse: Address of torchft's lighthouse; ``None`` reads ``TORCHFT_LIGHTHOUSE``.
        min_workers: Members that a round needs to succeed.
        on_missed_round: The fate of a worker's change if a round fails or the worker is late: ``"keep"`` adds it to the next
            round, ``"restore"`` returns to the anchor, as torchft does.
        joiner_optimizer: Inner optimizer state of a worker that joins: a member's (``"peer"``), or none (``"fresh"``).
        start_timeout: How long the start waits for all ``workers``; then the present ones start.
        evaluate: The model that is validated: ``"consensus"``, the anchors, or ``"local"``, the worker's own weights.
        buffers: See :class:`ReplicaStrategy`.
        offload: See :class:`ReplicaStrategy`.
        clock: See :class:`ReplicaStrategy`.
        timeout: How long a worker waits for others each time; a worker that joins waits for the end of a round.
        accelerator: See ``DDPStrategy``.
        parallel_devices: See ``DDPStrategy``.
        cluster_environment: See ``DDPStrategy``.
        checkpoint_io: See ``DDPStrategy``.
        precision_plugin: See ``DDPStrategy``.
        log_metrics: Whether loggers, callbacks and the progress bar get the metrics ``comm/*`` and ``consensus/*``.

    Raises:
        ValueError: an option or a plan that cannot work, when the strategy or the Trainer is made.
        ImportError: torchft is not installed, when training starts.
    """

    _takes_within = False
    steps_alone = True
    _replica_class = ElasticReplica
    _engine_class = ElasticEngine
    _saves_when_stopped = False  # the others continue without this worker

    def __init__(
        self,
        plan: Plan | str | None = None,
        workers: int | None = None,
        worker: int | None = None,
        lighthouse: str | None = None,
        min_workers: int = 1,
        on_missed_round: Missed = "keep",
        joiner_optimizer: Literal["peer", "fresh"] = "peer",
        start_timeout: timedelta | float = timedelta(minutes=5),
        evaluate: Literal["consensus", "local"] = "consensus",
        buffers: Literal["average", "local"] = "average",
        offload: bool = False,
        clock: int = 0,
        timeout: timedelta | float = timedelta(minutes=30),
        accelerator: Accelerator | None = None,
        parallel_devices: list[torch.device] | None = None,
        cluster_environment: ClusterEnvironment | None = None,
        checkpoint_io: CheckpointIO | None = None,
        precision_plugin: Precision | None = None,
        *,
        log_metrics: bool = True,
    ) -> None:
        super().__init__(
            plan=plan if plan is not None else plans.diloco(),
            evaluate=evaluate,
            buffers=buffers,
            offload=offload,
            clock=clock,
            timeout=timeout,
            process_group_backend="gloo",
            accelerator=accelerator,
            parallel_devices=parallel_devices,
            cluster_environment=cluster_environment,
            checkpoint_io=checkpoint_io,
            precision_plugin=precision_plugin,
            log_metrics=log_metrics,
        )
        name = type(self).__name__
        check_elastic(self.plan, name)
        if workers is None and WORKERS not in os.environ:  # asking for their number would mislead
            refuse_hosted_run(name, f"{self._why_not_relayed()}; ")
        self.workers = check_int(name, "workers", _number(name, "workers", workers, WORKERS), 1)
        self.worker = check_int(name, "worker", _number(name, "worker", worker, WORKER), 0)
        if self.worker >= self.workers:
            raise RefusalError(f"{name}(worker={self.worker}, workers={self.workers}): workers are numbered from 0")
        address = lighthouse if lighthouse is not None else os.environ.get(LIGHTHOUSE, "")
        if not address:
            raise RefusalError(
                f"{name}(lighthouse=...): where is it? Give its address, set {LIGHTHOUSE}, or use `dopt workers`"
            )
        self.lighthouse = address
        self.min_workers = check_int(name, "min_workers", min_workers, 1)
        if self.min_workers > self.workers:
            raise RefusalError(f"{name}(min_workers={min_workers}): there are only {self.workers} workers")
        self.on_missed_round: Missed = check_choice(name, "on_missed_round", on_missed_round, ("keep", "restore"))  # type: ignore[assignment]
        self.joiner_optimizer = check_choice(name, "joiner_optimizer", joiner_optimizer, ("peer", "fresh"))
        self.start_timeout = check_duration(name, "start_timeout", start_timeout)
        self._anchored: list[int] | None = None
        """Digests of the weights that the workers started from; ``None`` for one that has joined later."""
        self._of_member: list[torch.Tensor] = []
        """At a worker that joins: the weights of the member that has sent its state."""
        self._received: dict[str, Any] | None = None
        self._restore: dict[str, Any] | None = None
        self._members: Members | None = None
        self._facts: dict[str, Any] = {}
        self._made: ElasticRounds | None = None
        self._between: BetweenBatches | None = None

    # ------------------------------------------------------------------ start

    @property
    @override
    def writes(self) -> bool:  # type: ignore[override]
        """Whether this worker writes checkpoints: the first member of the last round does."""
        return self.world is None or self.world.rank == 0

    @property
    @override
    def restore_checkpoint_after_setup(self) -> bool:
        """True: a worker that joins gets its checkpoint from a member in :meth:`setup`."""
        return True

    @property
    @override
    def distributed_sampler_kwargs(self) -> dict[str, Any]:
        """This worker's share of the data."""
        return {"num_replicas": self.workers, "rank": self.worker}

    @override
    def _why_not_relayed(self) -> str:
        return "its workers open ports of their own, and torchft unpickles what they send"

    @override
    def set_world_ranks(self) -> None:
        """Also refuse more than one process per Trainer."""
        size = self.num_nodes * self.num_processes
        if size != 1:
            raise RefusalError(
                f"Trainer(strategy={type(self).__name__}, ...): has {size} processes; every worker is a separate run, with "
                "devices=1 and num_nodes=1, started by `dopt workers`"
            )
        super().set_world_ranks()

    @override
    def setup_environment(self) -> None:
        """Give this single process a default group without a port. Lightning's would listen on all addresses."""
        single.connect(self.timeout)
        super().setup_environment()

    @override
    def _make_world(self) -> ProcessGroupWorld:
        return ElasticWorld()

    @property
    def _elastic(self) -> ElasticWorld:
        assert isinstance(self.world, ElasticWorld)
        return self.world

    @property
    def rounds(self) -> ElasticRounds:
        """The rounds of this worker, within ``fit``."""
        assert self._made is not None
        return self._made

    def make_members(self) -> Members:
        """Connect to the other workers."""
        try:
            return TorchftMembers(
                self.worker,
                self.lighthouse,
                self.min_workers,
                self.timeout,
                self._state,
                self._receive,
                os.environ.get(HOST),
            )
        except ImportError as error:
            raise ImportError(
                f"{type(self).__name__} needs torchft: pip install torchft 'opentelemetry-sdk<1.46' ({error})"
            ) from error

    @override
    def setup(self, trainer: Trainer) -> None:
        """Start together with the other workers, or join a run with the state of a member."""
        if trainer.state.fn != TrainerFn.FITTING:
            super().setup(trainer)
            return
        self._restore = self._received = None
        self._fit = None  # tells _state() that training has not begun
        self._facts = shared_facts(trainer)
        super().setup(trainer)
        assert isinstance(self.engine, ElasticEngine)
        self._made = ElasticRounds(self.engine, self._elastic, self.on_missed_round, self._take, self._warn)
        self._between = BetweenBatches(self._made, type(self).__name__, self._changing)
        self._trainer.callbacks.insert(0, self._between)
        self._anchored = digests(self.engine.parameters.values()) if self._restore is None else None
        if self._restore is not None:
            self._join(trainer, self._restore)

    @override
    def _begun_fit(self) -> Fit:
        """Return the fit for a step.

        Raises:
            ValueError: hooks have written the first weights, which the first round would take for this worker's change.
        """
        anchored = None if self.replica.has_begun or self._trainer.ckpt_path else self._anchored
        if anchored is not None and digests(self.replica.engine.parameters.values()) != anchored:
            raise RefusalError(
                f"{type(self).__name__}: a hook has written the weights after the workers agreed on their start; load them in "
                "__init__, setup or configure_model"
            )
        return super()._begun_fit()

    @override
    def _share_start(self, module: LightningModule) -> None:
        """Wait for all workers, and take the weights of one; or wait for the end of a round, to join a run."""
        self._members = self._elastic.members = self.make_members()
        stop, whom = threading.Event(), f"all {self.workers} workers, or for a round to join, at {self.lighthouse}"
        Reminder(lambda: whom, lambda _, s: f"worker {self.worker} has waited {s:.0f} s for {whom}", FIRST).start(stop)
        try:
            self._start_or_join(module)
        finally:
            stop.set()

    def _start_or_join(self, module: LightningModule) -> None:
        world = self._elastic
        deadline = time.monotonic() + self.start_timeout.total_seconds()
        while True:
            ok = world.form_quorum()
            received, self._received = self._received, None
            if received is not None:
                refuse_unequal_facts(
                    f"worker {self.worker} and the run", self._facts, received.get("facts", self._facts)
                )
            if received is not None and received["checkpoint"] is not None:
                self._restore = received["checkpoint"]
                rank_zero_info(f"worker {self.worker} joins at step {self._restore['global_step']}")
                return
            if received is not None:
                module.load_state_dict(received["weights"])
            if not ok:
                world.commit(False)
            elif self._all_here(time.monotonic() > deadline):
                return
            time.sleep(NAP)

    def _all_here(self, late: bool) -> bool:
        """Whether training starts with the present members; the same on all of them."""
        world = self._elastic
        try:
            late = any(row[0] for row in world.gather_numbers([int(late)]))  # deadlines differ, so members agree on it
        except SyncError:  # one has failed; the others try again
            return world.commit(False)
        return (world.size >= self.workers or late) and world.commit(True)

    def _join(self, trainer: Trainer, checkpoint: dict[str, Any]) -> None:
        """Take part in the current round without a change; Lightning restores the rest of the state afterwards."""
        module = self.lightning_module
        assert module is not None
        own = checkpoint.pop(replica_files.KEY)
        module.load_state_dict(checkpoint["state_dict"])
        self._of_member = [lane.live.detach().to("cpu", copy=True) for lane in self.rounds.engine.flat.lanes]
        self.rounds.join(own["engine"])
        checkpoint = _private.with_weights(checkpoint, copied(module.state_dict()))
        if self.joiner_optimizer == "fresh":
            checkpoint["optimizer_states"] = [{**s, "state": {}} for s in checkpoint["optimizer_states"]]
        own["resume"]["rng"] = rng_state()  # keeps this worker's random numbers, not the member's
        self._checkpoints.resume.load_state(own["resume"], checkpoint)
        self._restore = checkpoint
        _private.resume_from(trainer, checkpoint)

    @override
    def load_checkpoint(self, checkpoint_path: Any, **kwargs: Any) -> dict[str, Any]:  # type: ignore[override]
        """The state from a member for a worker that joins, also if a file was given; otherwise the file."""
        return self._restore if self._restore is not None else super().load_checkpoint(checkpoint_path, **kwargs)

    @override
    def on_train_start(self) -> None:
        super().on_train_start()
        self._restore = None
        self._move_copies()
        assert self._between is not None
        self._between.begin(self._trainer)

    def _move_copies(self) -> None:
        """Move the copies of the weights in a member's optimizer state to the weights of this worker, which has joined."""
        assert self.driver is not None
        flat, theirs, self._of_member = self.driver.engine.flat, self._of_member, []
        if not theirs:
            return
        own = [lane.live.clone() for lane in flat.lanes]

        def put(values: list[torch.Tensor]) -> None:
            with flat.gathered(), torch.no_grad():
                for lane, value in zip(flat.lanes, values, strict=True):
                    lane.live.copy_(value)

        put(theirs)
        with self.driver.copies.following():
            put(own)

    # ------------------------------------------------------------------ changes of the weights

    @property
    @override
    def _on_write(self) -> OnWrite:
        return "note"

    @contextmanager
    def _changing(self) -> Iterator[None]:
        """Within the block a round changes the weights; the copies that optimizers keep of them follow."""
        assert self.driver is not None
        self.replica.look_for_writes()
        with self.driver.copies.following(), self.driver.padding.kept():
            yield
        self.driver.writes.synced()

    @override
    def on_validation_end(self) -> None:
        super().on_validation_end()
        if self.fitting:
            self.replica.look_for_writes()

    @override
    def _warn_at_start(self) -> None:
        """Give no warning of a run with one rank: other workers may join at any time."""
        assert self.driver is not None
        self.driver.never_warn()

    # ------------------------------------------------------------------ state of members

    def _state(self) -> dict[str, Any]:
        """The state for a worker that joins, sent while this one waits for the quorum."""
        module = self.lightning_module
        assert module is not None
        if self.engine is None:
            return {"checkpoint": None, "weights": copied(module.state_dict(), "cpu"), "facts": self._facts}
        return {"checkpoint": self.own_checkpoint(), "facts": self._facts}

    def _receive(self, state: dict[str, Any]) -> None:
        self._received = state

    def _take(self) -> dict[str, Any] | None:
        state, self._received = self._received, None
        return state["checkpoint"][replica_files.KEY]["engine"] if state is not None else None

    def _warn(self, line: str) -> None:
        rank_zero_warn(f"worker {self.worker}, {line}")

    # ------------------------------------------------------------------ checkpoints and end

    @override
    def own_checkpoint(self) -> dict[str, Any]:
        self.rounds.wait()  # a failure must abandon the round, not the save
        return super().own_checkpoint()

    @override
    def finish_training(self) -> None:
        """Complete the current round, and leave the anchors in the module."""
        if self.driver is None or self.interrupted:
            super().finish_training()
            return
        self._checkpoints.hide()
        with self._changing():
            if not self.driver.engine.at_rest:
                self.rounds.end()
        self._own_states = self.driver.copies.set_aside(self.driver.copies.optimizers)
        for optimizer in self._own_states if self.workers > 1 else ():
            if hasattr(optimizer, "eval"):
                rank_zero_warn(
                    f"{type(self).__name__}: eval() of {type(optimizer).__name__} uses this worker's own state, so it gives each "
                    "worker another model; keep that of one, or use DiLoCoStrategy"
                )
        with self.driver.copies.following():  # eval() of a schedule-free optimizer computes the final model from them
            super().finish_training()

    @override
    def save_checkpoint(self, checkpoint: dict[str, Any], filepath: Any, storage_options: Any = None) -> None:
        """Write a checkpoint, on one worker only."""
        if self.writes:
            if self.fitting and not self.interrupted:
                self.rounds.wait()
            super().save_checkpoint(checkpoint, filepath, storage_options)

    @override
    def remove_checkpoint(self, filepath: Any) -> None:
        """Remove a checkpoint, on one worker only."""
        with warns_on_error(f"files of {filepath} cannot be removed"):
            if self.writes and whole_files.exists(filepath):
                super().remove_checkpoint(filepath)

    @override
    def teardown(self) -> None:
        """Leave the members."""
        if self._members is not None:
            self._members.close()
            self._members = None
        if self._between is not None:
            callbacks = self._trainer.callbacks
            if self._between in callbacks:
                callbacks.remove(self._between)
            self._between = None
        super().teardown()


def _number(owner: str, name: str, given: int | None, variable: str) -> int:
    if given is not None:
        return given
    text = os.environ.get(variable, "")
    if not text.isdigit():
        raise RefusalError(f"{owner}({name}=...): pass this argument, set {variable}, or use `dopt workers`")
    return int(text)
