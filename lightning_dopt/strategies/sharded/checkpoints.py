"""Checkpoints of a sharded run: Lightning's, and a small file for each rank with what an exact resume needs."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from typing import Any

import torch

from lightning_dopt._utils.tensors import live_state
from lightning_dopt.checkpoints import shard_folders
from lightning_dopt.checkpoints.copies import copied
from lightning_dopt.checkpoints.rank_store import Main
from lightning_dopt.checkpoints.resume import ExactResume, ordinary
from lightning_dopt.lightning import TrainerFn, _private, rank_zero_warn
from lightning_dopt.strategies.base.replicas import warn_of_other_plan
from lightning_dopt.strategies.sharded import _lightning, folders
from lightning_dopt.strategies.sharded.steps import ShardedSteps

State = dict[str, Any]
KEY = "lightning_dopt.sharded"
"""Entry of the checkpoint with the counters, the checksums of the shards, and the name of the ranks' files."""


class ShardedCheckpoints:
    """Saves and restores a sharded run.

    Args:
        strategy: The strategy; it calls these methods from its hooks with similar names.
    """

    def __init__(self, strategy: ShardedSteps) -> None:
        self.strategy = strategy
        self.resume = ExactResume()
        self.trained = False
        """Whether the module holds the weights of a fit, so that a checkpoint can resume it."""
        self.weights_only: bool | None = None
        """The option of the present load."""
        self._final_buffers: State | None = None
        self._own: tuple[State, bool] | None = None

    def begin(self) -> None:
        """Start training."""
        self.trained, self._final_buffers = True, None

    def end(self) -> None:
        """Keep this rank's state at the end of training for checkpoints that are saved later."""
        module = self.strategy._module
        self.resume.on_train_end(module.trainer)
        self._final_buffers = copied(_saved_buffers(module))

    def save(self, checkpoint: State, path: Any, write: Callable[[State, Any], None], storage_options: Any) -> None:
        """Write a small file for each rank, then the shards, then remove the files of the save before.

        Args:
            checkpoint: Lightning's checkpoint, with this rank's shards.
            path: Path of the folder or file.
            write: Writes to a local path. Collective.
            storage_options: Refused by ``write``.
        """
        s = self.strategy
        if s.interrupted:
            rank_zero_warn(f"{path} is not written: the run has failed, and shards of other ranks cannot be collected")
            return
        s.store.remove_more = partial(shard_folders.remove_own, rank=s.global_rank)
        entry: State = {"steps": s.steps, "ledger": s.ledger.state_dict(), "nodes": None}
        if s.experts is not None and s.experts.is_auto:
            entry["chunks"] = s.experts.chunks  # another number would round sums in another order
        if not self.trained or "optimizer_states" not in checkpoint:
            s.store.sweep()
            self._write(checkpoint | {KEY: entry}, s.store.agree_on_path(path), write)
            return
        between = None if s._nodes is None else s._nodes.rank_state()
        save = s.store.write(path, s.steps, (between or {}) | self._own_state(checkpoint))
        entry |= {"ranks": save.tag, "world_size": s.world_size}
        if s._nodes is not None and between is not None:
            entry["nodes"] = {"tag": save.tag, "ranks": s.world_size, "node_size": s._nodes.node_size}
        s.store.commit(save, lambda: self._write(ordinary(checkpoint) | {KEY: entry}, save.path, write))

    def _write(self, checkpoint: State, path: str, write: Callable[[State, Any], None]) -> None:
        s = self.strategy

        def write_here(part: str) -> None:
            with _private.own_paths(s):
                write(checkpoint, part)

        shard_folders.save(s.store.writers(), path, s.local_rank == 0, checkpoint, KEY, write_here)

    def _own_state(self, checkpoint: State) -> State:
        s = self.strategy
        return {
            "resume": self.resume.save_state(s._module.trainer),
            "loops": checkpoint["loops"],
            "ledger": s.ledger.state_dict(),
            "buffers": self._final_buffers or _saved_buffers(s._module),
        }

    def load(self, path: Any, read: Callable[[Any], State]) -> State:
        """Load the shards into module and optimizers and, to resume training, add this rank's state. Collective.

        Args:
            path: Path of the folder or file.
            read: Loads from a local path. Collective.
        """
        s = self.strategy
        module = s._module
        s.store.all_load = True  # shards are always loaded by all ranks
        self._own = None
        disks, leader = s.store.writers(), s.local_rank == 0

        def read_here(local: str) -> State:
            weights = self._other_weights(local, str(path))
            with _private.own_paths(s), nullcontext() if weights is None else _lightning.without_weights():
                checkpoint = read(local)
            return checkpoint | {"state_dict": module.state_dict() if weights is None else weights}

        with shard_folders.on_this_disk(disks, s.store.paths.existing(path), leader) as here:
            main = s.store.find(path, lambda _: shard_folders.read_head(here, self.weights_only), KEY, "ranks")
            entry = main.entry or {}
            checkpoint = shard_folders.load(disks, here, leader, main.state is not None, entry.get("files"), read_here)
        if entry:
            s.steps = int(entry["steps"])
            s.ledger.load_state_dict(entry["ledger"])
        if s.experts is not None and s.experts.is_auto:
            s.experts.chunks = entry.get("chunks")
        self.trained = False
        if s._trainer.state.fn == TrainerFn.FITTING:
            self._restore_own(replace(main, read=s.checkpoint_io.load_checkpoint), entry, checkpoint)
        return checkpoint

    def _other_weights(self, local: str, path: str) -> State | None:
        """The whole weights of a checkpoint with other keys than the module's, which its hooks will change back."""
        own = set(self.strategy._module.state_dict())
        if os.path.isdir(local):
            saved = folders.weight_names(local)
            # Entries that are dictionaries, such as extra state, are stored by their keys.
            same = all(name in saved or any(key.startswith(f"{name}.") for key in saved) for name in own)
            return None if same else folders.read_weights(local, path)
        weights: State = shard_folders.read_head(local, self.weights_only).get("state_dict", {})
        return None if own <= set(weights) else weights

    def load_weights(self, state: State, strict: bool) -> None:
        """Load the state dict that the module's hooks have seen, and then what this rank has of its own."""
        s = self.strategy
        mine, same_nodes = self._own or ({}, False)
        self._own = None
        s._module.load_state_dict(state, strict=strict)
        if s._nodes is not None and same_nodes:
            s._nodes.restore(mine, s.optimizers, s._module)
        for name, buffer in _saved_buffers(s._module).items():
            if name in mine.get("buffers", ()):
                buffer.copy_(mine["buffers"][name])

    def _restore_own(self, main: Main, entry: State, checkpoint: State) -> None:
        """Add this rank's file. It may hold only the state of ``between``."""
        s, nodes = self.strategy, entry.get("nodes") or {}
        tag, size = entry.get("ranks", nodes.get("tag")), entry.get("world_size", nodes.get("ranks"))
        mine, absent = s.store.read_own(main, str(tag)) if size == s.world_size else (None, [])
        same_nodes = s._nodes is not None and (size, nodes.get("node_size")) == (s.world_size, s._nodes.node_size)
        if absent:
            rank_zero_warn(
                f"{main.path}: files of rank(s) {', '.join(map(str, absent))} are missing; all start with its weights, and "
                "without momentum between nodes; random numbers and the position within the epoch start again"
            )
        elif s._nodes is not None and not same_nodes:
            rank_zero_warn(
                f"{main.path} was written without these nodes: all start with its weights, and without momentum"
            )
        if mine is None:
            return
        if s._nodes is not None and same_nodes and (reason := s._nodes.obstacle_to_resume(mine)):
            warn_of_other_plan(main.path, reason)
            same_nodes = False
        self._own = mine, same_nodes
        if "resume" in mine:
            checkpoint["loops"] = mine["loops"]
            s.ledger.load_state_dict(mine["ledger"])
            self.resume.load_state(mine["resume"], checkpoint)


def _saved_buffers(module: torch.nn.Module) -> dict[str, torch.Tensor]:
    """The buffers that belong to a checkpoint. Each rank has its own, and a sharded checkpoint keeps those of one."""
    saved = {id(tensor) for tensor in live_state(module).values()}
    return {name: b.detach() for name, b in module.named_buffers() if id(b) in saved and not hasattr(b, "to_local")}
