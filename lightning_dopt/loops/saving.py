"""The contents and the files of a run's checkpoints. The main file has the mean model, and each rank has a file of its own."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

from lightning_dopt._utils.names import plain_name
from lightning_dopt._utils.patch import ignore
from lightning_dopt.checkpoints import replica_files, rng, whole_files
from lightning_dopt.checkpoints.replica_files import KEY
from lightning_dopt.comm import plain
from lightning_dopt.errors import RefusalError
from lightning_dopt.flat.layouts import conform_states
from lightning_dopt.loops import extras
from lightning_dopt.loops.state import RunState
from lightning_dopt.strategies.base.settle import Stored

State = dict[str, Any]

INTERRUPTED = "lightning_dopt.interrupted"
"""The entry with the step, in a file that one rank has saved alone."""


class LoadedCheckpoint(NamedTuple):
    """The part of a checkpoint that one rank has read."""

    contents: State
    """The entries that the loop has saved: those of this rank if it has a file, and else those of the mean model."""
    replica: State | None
    """This rank's ``run.state_dict()``, if it has a file."""
    pointer: State
    """The main file's entry about the run. It is empty if there is none, or if the run shall not continue."""
    same_runtime: bool
    """Whether the saved run and this one both have fixed ranks, or are both at a site."""
    interrupted_at: int | None
    """The step, if one rank has saved the file alone."""
    obstacle: str
    """Why the files of the ranks do not suit the run's plan, if they do not."""


# ---------------------------------------------------------------------- contents


def weights_and_optimizers(run: RunState) -> State:
    """Return views of the present weights and of the optimizers' states."""
    optimizers = [optimizer.state_dict() for optimizer in run.optimizers]
    left_out = run.left_out
    if left_out:
        # The loop may have thawed weights that it could leave out at first.
        trained = run.replica.ever_trained(run.weights.model)
        left_out = frozenset(name for name in left_out if plain_name(name) not in trained)
    return {**run.weights.state_dict(left_out), "optimizer_states": optimizers}


def _load_weights_and_optimizers(run: RunState, state: State) -> None:
    run.weights.load_state_dict(state, strict=not run.left_out)
    for optimizer, saved in zip(run.optimizers, state["optimizer_states"], strict=True):
        optimizer.load_state_dict(saved)
    conform_states(run.optimizers)


def contents(run: RunState, objects: State) -> State:
    """Return the entries that ``run.save`` writes for the present weights, with the user's objects and values."""
    return {**weights_and_optimizers(run), **extras.states(objects, run.values)}


def load_contents(run: RunState, path: Any, objects: State, state: State) -> None:
    """Load the result of :func:`contents`, which was read from a path."""
    if not {"state_dict", "optimizer_states", "more"} <= state.keys():
        raise RefusalError(
            f"run.resume: {path} was not written by run.save; load it into the model yourself, and resume from another path"
        )
    run.values |= extras.load(path, state, objects)
    _load_weights_and_optimizers(run, state)


def replica_state(run: RunState) -> State:
    """Return views of all that this rank needs to continue exactly."""
    scaler_state = None
    if run.driver.scaler:
        scaler_state = run.driver.scaler.state_dict()
    return {
        **run.replica.state_dict(),
        **weights_and_optimizers(run),
        "scaler": scaler_state,
        "rng": rng.rng_state(),
        "step": run.step,
    }


def load_replica_state(run: RunState, state: State) -> None:
    """Load the result of :func:`replica_state`."""
    _load_weights_and_optimizers(run, state)
    run.loop.step = state.get("step", state["engine"]["step"])
    run.replica.load_state_dict(state)
    if run.driver.scaler and state["scaler"]:
        run.driver.scaler.load_state_dict(state["scaler"])
    rng.set_rng_state(state["rng"])


# ---------------------------------------------------------------------- files


def exists(run: RunState, path: Any) -> bool:
    """Return whether a checkpoint was saved at a path, on any node. Collective."""
    found = run.gather([whole_files.exists(f"{path}"), whole_files.exists(f"{path}.replicas")])
    if any(has_main for has_main, _ in found.values()):
        return True
    # Files of ranks alone are the remains of a save that never ended, unless rank 0 has none: then its node has lost all.
    _, rank_0_has_replicas = found[0]
    return not rank_0_has_replicas and any(has_replicas for _, has_replicas in found.values())


def write(run: RunState, path: Any, state: Callable[[], State], own_state: Callable[[], State]) -> None:
    """Write a checkpoint while the mean model is shown. Collective.

    Args:
        run: The run of this rank.
        path: The main file.
        state: Returns the loop's entries for the weights that the module has at the time.
        own_state: Returns the further state of this rank.
    """
    mean = state()
    main = run.store.contents(mean, changing=run.replica.mean.swapped)
    # States are views of the module's weights, so this rank's file is written while its replica is swapped back in.
    with run.replica.mean.own():
        own = {**state(), KEY: own_state()}
        save = run.store.write(path, run.step, own, main=main, unfinished=True)

    # The main file comes last: it names the files of the ranks, and makes the checkpoint complete.
    about = {"schedules": run.engine.schedules(), "step": run.step, "at_site": run.at_site}
    mean[KEY] = replica_files.pointer(save.tag, run.world_size, repr(run.plan), None, **about)
    write_main = run.checkpoint_io.save_checkpoint if run.global_rank == 0 else ignore
    run.store.commit_state(save, mean, write_main, None)


def read(run: RunState, path: Any, exact: bool, options: State, obstacle: Callable[[Stored], str]) -> LoadedCheckpoint:
    """Read this rank's file if ``exact`` is set and the ranks and the plan are the same, or else the main file. Collective."""
    run.store.all_load = True
    with plain.allowed():
        main = run.store.find(path, partial(run.checkpoint_io.load_checkpoint, **options), KEY, "replicas")
        pointer: State = {}
        if exact and main.entry:
            pointer = main.entry
        same_runtime = pointer.get("at_site", False) == run.at_site
        own = None
        reason = ""
        with replica_files.same_format(path, pointer):
            if same_runtime and pointer.get("world_size") == run.world_size:
                own = run.store.read_own(main, pointer["replicas"])[0]
            if own is not None:
                # All ranks have the same plan, and so decide alike.
                reason = obstacle(Stored(own[KEY]["engine"]))
        if reason:
            own = None
            run.store.read_again(main)
        state = own or run.store.whole(main)

    # The loop gets only the entries that it has saved itself.
    entry = state.pop(KEY, None)
    interrupted_at = state.pop(INTERRUPTED, None)
    replica = entry if own is not None else None
    return LoadedCheckpoint(state, replica, pointer, same_runtime, interrupted_at, reason)
