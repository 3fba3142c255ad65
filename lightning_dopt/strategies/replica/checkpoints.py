"""Checkpoints of replicas: the consensus model in the main file, and each replica's own state in a separate file."""

from __future__ import annotations

import os
from collections.abc import Callable, Hashable, Iterator
from contextlib import nullcontext
from itertools import chain
from typing import TYPE_CHECKING, Any

from torch import Tensor

from lightning_dopt._earlier.defaults import is_text_of
from lightning_dopt._utils.patch import patched
from lightning_dopt.checkpoints import replica_files, tensors, whole_files
from lightning_dopt.checkpoints.copies import copied
from lightning_dopt.checkpoints.rank_files import mark_unfinished
from lightning_dopt.checkpoints.rank_store import Main, warns_on_error
from lightning_dopt.checkpoints.resume import ExactResume, ordinary
from lightning_dopt.comm.reminder import say
from lightning_dopt.engine.equal import digests
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import TrainerFn, _private, rank_zero_warn
from lightning_dopt.processes.failure import may_spoil_weights

if TYPE_CHECKING:
    from lightning_dopt.strategies.replica.strategy import ReplicaStrategy

State = dict[str, Any]


class ReplicaCheckpoints:
    """Saves and restores the replicas of a strategy. :mod:`lightning_dopt.checkpoints.replica_files` names the files.

    Checkpoints saved after ``fit`` hold the state of each replica before :meth:`Engine.finish` and the consensus model changed
    it, so that training can be resumed exactly.

    Args:
        strategy: The strategy; it calls these methods from its hooks with similar names.
    """

    def __init__(self, strategy: ReplicaStrategy) -> None:
        self.strategy = strategy
        self.resume = ExactResume()
        self._restored: State | None = None
        self._restored_from = ""
        self._final: State | None = None
        self._consensus: State | None = None
        self._running = False
        self._alone = False
        self._ended = False
        self._showing = False
        self._given: State = {}
        self._schedules: State | None = None
        self.first_step = 0
        """The step with which the present fit has begun."""

    survives_fit = True
    """Whether the state of a replica's file still exists after training, so that it need not be copied."""

    @property
    def ended(self) -> bool:
        """Whether training has ended without an error."""
        return self._ended

    @property
    def restored(self) -> bool:
        """Whether a replica's state has been read, and not yet restored by :meth:`restore_engine`."""
        return self._restored is not None

    @property
    def restored_plan(self) -> str | None:
        """The text of the plan in the replica's state that has been read."""
        return None if self._restored is None else self._restored.get("engine", {}).get("plan")

    # ------------------------------------------------------------------ while training

    def begin(self) -> None:
        """Start a fit, once there is an engine."""
        self._final = self._consensus = None
        self._ended = False
        self._running = True
        self.restore_engine()

    def end(self) -> None:
        """Keep the state at the end of training for checkpoints that are saved later."""
        self.resume.on_train_end(self.strategy.lightning_module.trainer)  # type: ignore[union-attr]
        self._ended = True
        s = self.strategy
        settled = s.engine is not None and s.engine.at_rest and not any(sync.when.at_end for sync in s.plan)
        settled = settled or (s.consensus is not None and s.consensus.compresses_final_mean)
        if self.survives_fit and settled and not s.plan.last_round and s.evaluate != "local":
            return  # nothing changes any more
        assert s.consensus is not None
        with s.consensus.own():
            self._final = copied(self._own_state(), "cpu")
        if any(sync.what.slot == "optimizer" and sync.when.at_end for sync in self.strategy.plan):
            self._final["optimizer_states"] = copied(
                [self.strategy.optimizer_state(o) for o in self.strategy.optimizers], "cpu"
            )

    def keep_consensus(self) -> None:
        """Keep the weights in the module for main files that are saved later."""
        self._consensus = copied(self._state_dict())

    def teardown(self) -> None:
        """End a fit, also after an error; the state that :meth:`end` keeps stays."""
        self._running = False
        self.resume.teardown()

    # ------------------------------------------------------------------ save

    def state_dict(self) -> State:
        """The state dict of the consensus model; after ``fit``, that of its end. Collective during ``fit``."""
        if self._alone:
            return self._state_dict()
        self.hide()
        state = self._consensus_state()
        self._given = dict(state)
        return state

    def _consensus_state(self) -> State:
        s = self.strategy
        if self._consensus is not None:
            return dict(self._consensus)
        done = s.interrupted or self._ended
        if not (done or not s.fitting or s.consensus is None or s.consensus.shown):
            s.look_for_writes()
            if s.driver is not None:
                s.driver.writes.protect()
            s.consensus.show(read_only=True)
            self._showing = True  # until the checkpoint is written
        lends = s.store.accepts_live_views or s.consensus is None or not s.consensus.shown
        return self._state_dict() if lends else copied(self._state_dict())

    def hide(self) -> None:
        """Swap the replica's own weights back in. A state dict that has not been saved keeps the consensus model."""
        given, self._given = self._given, {}
        if self._showing and self.strategy.consensus is not None:
            if self.strategy.store.accepts_live_views:
                for (_, view), (_, copy) in zip(tensors.found(given), tensors.found(copied(given)), strict=True):
                    view.data = copy  # its views would show the replica's own weights after the swap
            self.strategy.consensus.hide()
        self._showing = False

    def save(self, checkpoint: State, path: Any, write: Callable[[State, Any], None], storage_options: Any) -> None:
        """Write a file for each replica, then the main file, then remove the replicas' files of the save before.

        Nothing is copied: each file is written while the module holds its weights.

        Args:
            checkpoint: Lightning's checkpoint, with the consensus model.
            path: Path of the main file.
            write: Writes the main file.
            storage_options: For ``CheckpointIO``.
        """
        s = self.strategy
        given, self._given = self._given, {}
        try:
            if (s.fitting or self._ended) and "optimizer_states" in checkpoint:
                self._save_all(checkpoint, given, path, write, storage_options)
            else:
                whole_files.finish(s.checkpoint_io)
                # Rank 0's path: names may hold metrics that differ between ranks.
                s.store.write_alone(checkpoint, path if s.interrupted else s.broadcast(path), write)
        finally:
            self.hide()

    def _save_all(
        self, checkpoint: State, given: State, path: Any, write: Callable[[State, Any], None], options: Any
    ) -> None:
        s = self.strategy
        assert s.consensus is not None
        main = ordinary(checkpoint)
        in_main = s.store.contents(main, changing=s.consensus.swapped)
        origins = _origins(checkpoint, given or self._state_dict())
        with s.consensus.own() if self._final is None else nullcontext():
            own = dict(self._final if self._final is not None else self._own_state())
            own = own if s.store.accepts_live_views else copied(own)
            mine = _with_own(checkpoint, origins, own.pop("state_dict"))
            if "optimizer_states" in own:
                mine["optimizer_states"] = own.pop("optimizer_states")
            mine[replica_files.KEY] = own
            step = int(checkpoint["global_step"])
            save = s.store.write(path, step, mine, options, main=in_main, cuts=self.cuts(), unfinished=True)
        schedules = s.engine.schedules() if s.engine is not None else None
        main[replica_files.KEY] = replica_files.pointer(
            save.tag, s.world_size, repr(s.plan), schedules=schedules, complete=save.complete
        )
        s.store.commit_state(save, main, write, options)

    def rescue(self) -> str | None:
        """Save this replica alone after a failure, as an ordinary checkpoint that replaces no complete one. Not collective.

        Returns:
            Its path; ``None`` if there is no folder for it, nothing new, or nothing that is known to be sound.
        """
        s = self.strategy
        trainer = s.lightning_module.trainer  # type: ignore[union-attr]
        folder = _private.folder_of_stale_last(trainer)
        if folder is None or trainer.local_rank or s.engine is None or trainer.global_step <= self.first_step:
            return None
        if type(self.resume) is not ExactResume:  # a site continues from the store of its run
            return None
        if may_spoil_weights(s.plan):
            return None
        path = s.store.paths.here(os.path.join(folder, f"interrupted-rank{s.global_rank}.ckpt"))
        with warns_on_error(f"{path} cannot be written"):
            self.hide()
            with patched(self, _alone=True):
                checkpoint = ordinary(_private.dump_checkpoint(trainer))
            mark_unfinished(checkpoint, trainer.lightning_module)
            whole_files.direct(s.checkpoint_io).save_checkpoint(tensors.separated(checkpoint), path)
            say(f"[rank {s.global_rank}] has saved its replica of step {trainer.global_step} as {path}")
            return path
        return None

    def cuts(self) -> dict[int, list[int]]:
        """The layouts of the anchors, which equal the weights at the end of a round."""
        engine = self.strategy.engine
        runners = engine.runners if engine is not None else []
        lanes = [lane.lane for runner in runners for lane in runner.lanes if lane.anchor is not None]
        return {lane.numel: [field.numel for field in lane.fields] for lane in lanes}

    def own_checkpoint(self) -> State:
        """A complete checkpoint of this replica in main memory. Not collective."""
        s = self.strategy
        assert s.consensus is not None
        with patched(self, _alone=True), s.consensus.own():
            own = self._own_state()
            mine = _private.dump_checkpoint(s.lightning_module.trainer)  # type: ignore[union-attr]
            mine = _private.with_weights(mine, own.pop("state_dict"))
            return copied({**mine, replica_files.KEY: own}, "cpu")

    def _own_state(self) -> State:
        """The present state of this replica that an ordinary checkpoint lacks, as views. Call it within ``consensus.own()``."""
        s, engine = self.strategy, self.strategy.engine
        assert engine is not None
        engine.run(engine.wait_pending())  # a message in flight is saved as its result
        return {
            "state_dict": self._state_dict(),
            "engine": engine.state_dict(),
            "averages_buffers": engine.buffer_runner is not None,
            "pace": s.pacer.state_dict() if s.pacer is not None else None,
            "resume": self.resume.save_state(s.lightning_module.trainer),  # type: ignore[union-attr]
        }

    def _state_dict(self) -> State:
        """The state dict of the weights in the module."""
        assert self.strategy.lightning_module is not None
        return self.strategy.lightning_module.state_dict()

    # ------------------------------------------------------------------ restore

    def load(self, path: Any, read: Callable[[Any], State]) -> State:
        """Read this replica's own checkpoint to resume training, the consensus model otherwise.

        Args:
            path: Path of the main file.
            read: Reads a file.

        Raises:
            ValueError: a file cannot be read, in one line.
        """
        s = self.strategy
        main = s.store.find(path, read, replica_files.KEY, "replicas")
        pointer = main.entry
        if s.lightning_module is None or s.lightning_module.trainer.state.fn != TrainerFn.FITTING:
            self._final = self._consensus = None
            self._ended = False  # the module will no longer hold what training ended with
            return self._mean(main)
        if pointer is None:
            return self._mean(main)
        with replica_files.same_format(path, pointer):
            tag, size = str(pointer["replicas"]), int(pointer["world_size"])
        if size != s.world_size:
            rank_zero_warn(
                f"{path} was written by {size} ranks, this run has {s.world_size}: all start from the consensus model with rank "
                "0's optimizer state; schedules continue; anchors, memories, corrections, random states and data position are reset"
            )
            self._schedules = pointer.get("schedules")
            return self._mean(main)
        mine, absent = s.store.read_own(main, tag, pointer.get("complete", True))
        if mine is None:
            mean = self._mean(main)
            rank_zero_warn(
                f"{path}: replicas of rank(s) {', '.join(map(str, absent))} are missing (saved by a failing run?); all "
                "start from the consensus model with rank 0's optimizer state, the plan's state starts again"
            )
            return mean
        self._restored_from = replica_files.file(path, tag, s.global_rank, size)
        with replica_files.same_format(self._restored_from, pointer):
            self._restored = own = mine.pop(replica_files.KEY)
            self.resume.load_state(own["resume"], mine)
        if self._running:  # tuners save and restore in the middle of a fit
            self.restore_engine()
            if s.driver is not None:
                s.driver.writes.begin_again()
        return mine

    def _mean(self, main: Main) -> State:
        """The checkpoint of the consensus model: the main file or, if this holds no model, the mean of the replicas' files."""
        store, pointer = self.strategy.store, main.entry
        if pointer is None or "means" not in pointer:
            return {name: value for name, value in store.whole(main).items() if name != replica_files.KEY}

        def mean(states: Iterator[State]) -> State:
            first = next(states)
            first.pop(replica_files.KEY)
            weights = (state["state_dict"] for state in chain([first], states))
            return ordinary({**first, "state_dict": replica_files.mean(weights, pointer["means"])})

        return store.read_all(main, str(pointer["replicas"]), int(pointer["world_size"]), mean)

    def restore_engine(self) -> None:
        """Restore the engine's state that :meth:`load` has read, if any.

        Raises:
            ValueError: it was saved with another plan, or another value of ``buffers``.
        """
        state, self._restored = self._restored, None
        schedules, self._schedules = self._schedules, None
        engine = self.strategy.engine
        if schedules is not None and engine is not None:
            engine.load_schedules(schedules)
        if state is None:
            return
        assert engine is not None
        with replica_files.same_format(self._restored_from, {}):
            if is_text_of(state["engine"]["plan"], self.strategy.plan):  # otherwise the engine raises a better error
                self._check_buffers(state["averages_buffers"], engine.buffer_runner is not None)
            engine.load_state_dict(state["engine"])
            if self.strategy.pacer is not None and state.get("pace") is not None:
                self.strategy.pacer.load_state_dict(state["pace"])

    def _check_buffers(self, then: bool, now: bool) -> None:
        if then != now:
            before, after = ("average", "local") if then else ("local", "average")
            raise RefusalError(
                f"{type(self.strategy).__name__}(buffers={after!r}): the checkpoint was written with buffers={before!r}; "
                f"resume with buffers={before!r}"
            )


def _origins(checkpoint: State, given: State) -> dict[Hashable, str]:
    """Return for each weight in a checkpoint, by its place, its name in the module: the user's hooks may have renamed it.

    A weight is known by its memory, else by its name, else, if it was renamed and copied, by its value.

    Args:
        checkpoint: As the hooks have left it. ``WeightAveraging`` (since Lightning 2.6) moves the model to another key.
        given: The state dict that they were given.
    """
    weights = {name: value for name, value in given.items() if isinstance(value, Tensor)}
    origins = {tensors.place(value): name for name, value in weights.items()}
    model: Any = checkpoint.get("current_model_state", checkpoint["state_dict"])
    others = {n: v for n, v in model.items() if isinstance(v, Tensor) and tensors.place(v) not in origins}
    origins |= {tensors.place(value): name for name, value in others.items() if name in weights}
    new = [value for name, value in others.items() if name not in weights]
    kept = {origins.get(tensors.place(value)) for _, value in tensors.found(model)}
    gone = {name: value for name, value in weights.items() if name not in kept} if new else {}
    if gone:
        by_value: dict[int, list[str]] = {}
        for name, key in zip(gone, digests(gone.values()), strict=True):
            by_value.setdefault(key, []).append(name)
        for value, key in zip(new, digests(new), strict=True):
            if by_value.get(key):
                origins[tensors.place(value)] = by_value[key].pop(0)
    return origins


def _with_own(checkpoint: State, origins: dict[Hashable, str], own: State) -> State:
    """Return a copy of a checkpoint with a replica's own weights; what hooks have added or converted stays as it is."""

    def replica(_: tensors.Path, value: Tensor) -> Any:
        mine = own.get(origins.get(tensors.place(value), ""))
        return mine if isinstance(mine, Tensor) and (mine.shape, mine.dtype) == (value.shape, value.dtype) else value

    return dict(tensors.replaced(checkpoint, replica))
