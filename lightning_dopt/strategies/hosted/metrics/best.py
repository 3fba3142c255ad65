"""Gives ``ModelCheckpoint.best_model_path`` the same weights and score on all machines, at the end of a fit."""

from __future__ import annotations

import asyncio
import hashlib
import math
import os
import time
from collections.abc import Mapping
from itertools import count
from pathlib import Path
from typing import Any, TypeAlias

import torch
from torch import Tensor

from lightning_dopt._utils.patch import patched
from lightning_dopt.checkpoints import replica_files
from lightning_dopt.checkpoints.rank_store import warns_on_error
from lightning_dopt.checkpoints.tensors import separated
from lightning_dopt.checkpoints.whole_files import WholeFiles
from lightning_dopt.lightning import ModelCheckpoint, rank_zero_warn
from lightning_dopt.lowrank.merged import unmerge_checkpoint
from lightning_dopt.sites import snapshots, trees
from lightning_dopt.sites.features.metrics.best import BestExchange, Candidate, Choice, Claim, is_same, quality
from lightning_dopt.strategies.base.loop import TrainerLoop
from lightning_dopt.strategies.hosted.metrics.monitors import KeptScores
from lightning_dopt.strategies.machine.tensors import is_sharded

_OF_THE_MACHINE = (
    "callbacks",
    "datamodule_hyper_parameters",
    "hyper_parameters",
    "loops",
    "lr_schedulers",
    "optimizer_states",
    "state_dict",
    replica_files.KEY,
)
"""The entries of a checkpoint that are not sent. The others may belong to the model, as averaged weights do."""
Adopted: TypeAlias = tuple[str, float | None]
"""The path and the score of a best checkpoint."""
NO_BEST: Adopted = ("", None)


class BestCheckpoints:
    """The callbacks of this machine that rank checkpoints.

    Args:
        trainer: The Trainer.
    """

    def __init__(self, trainer: Any) -> None:
        self.trainer = trainer
        self.savers: dict[str, ModelCheckpoint] = {}
        """The callbacks, by a name that is the same on all machines."""
        for callback in trainer.callbacks:
            if isinstance(callback, ModelCheckpoint) and callback.monitor and callback.save_top_k:
                self.savers[hashlib.sha256(callback.state_key.encode()).hexdigest()[:16]] = callback
        self.kept = KeptScores()
        self.on_own_data: dict[float, float] = {}
        """For each merged score, that on this machine's data."""
        self._began = time.time()
        self._scores: list[Tensor | None] = [None] * len(self.savers)
        self._received: dict[str, dict[str, Any]] = {}

    # ------------------------------------------------------------------ on rank 0

    def have_changed(self) -> bool:
        """Return whether a callback has a new best score since the last call, without waiting for the device."""
        before = self._scores
        self._scores = [saver.best_model_score for saver in self.savers.values()]
        return any(old is not new for old, new in zip(before, self._scores, strict=True))

    def candidates(self, machine: int, datasets: int) -> dict[str, Candidate | None]:
        """Describe the best checkpoint of each callback, without its hashes. The last validation has covered ``datasets``."""
        found: dict[str, Candidate | None] = {}
        for key, saver in self.savers.items():
            by_path = {}
            for covered, state in [*self.kept.of(saver).items(), (datasets, vars(saver))]:
                score = math.nan if state["best_model_score"] is None else float(state["best_model_score"])
                path = state["best_model_path"]
                if math.isfinite(score):
                    # Data that have left with their machine must not decide for the checkpoints of their time.
                    if covered > datasets == 1:
                        score = self.on_own_data.get(score, score)
                    cost = score if saver.mode == "min" else -score
                    by_path[path] = Candidate(
                        machine=machine, path=path, score=score, cost=cost, datasets=min(covered, datasets), hashes={}
                    )
            found[key] = min(by_path.values(), key=quality, default=None)
        return found

    def module_state(self) -> dict[str, Any]:
        """Return the tensors that a received checkpoint may take from the module; none if that is sharded."""
        module = self.trainer.lightning_module
        if any(map(is_sharded, module.parameters())):
            return {}
        return module.state_dict()

    def claim(self, machine: int, datasets: int, step: int) -> Claim:
        """Describe this machine's checkpoints and module with their hashes."""
        candidates = self.candidates(machine, datasets)
        for candidate in filter(None, candidates.values()):
            candidate["hashes"] = _hashes(_read(candidate["path"]).get("state_dict", {}))
        return Claim(step=step, candidates=candidates, hashes=_hashes(self.module_state()))

    async def agree(self, exchange: BestExchange, claim: Claim, has_ended: bool) -> dict[str, Adopted]:
        """Choose with the other machines, and send or receive. Return the arguments for :meth:`adopt` by callback.

        A machine that leaves before the run ``has_ended`` only compares its checkpoints with the published scores.
        """
        if has_ended:
            await exchange.claim(claim)
        adopted = {}
        for key, own in claim["candidates"].items():
            choice = await exchange.choose(key) if has_ended else None
            best = own if choice is None else choice["best"]
            if absent := await exchange.better_of_absent(key, best):
                adopted[key] = self._give_up(exchange, key, absent, own)
            elif own is not None and best is not None and is_same(own, best):
                adopted[key] = own["path"], best["score"]
                # A host stores it in any case, for the machines that come after the end.
                is_sent = choice is not None and (choice["is_wanted"] or exchange.roster.entry.hosts)
                if choice and is_sent and best["hashes"] and best["machine"] == exchange.roster.number:
                    content = await asyncio.to_thread(_content, self.trainer, own["path"], choice["names"])
                    await exchange.send(key, content)
            elif choice is not None and await self._receive(exchange, key, choice, claim):
                adopted[key] = _free_path(self.savers[key], choice["best"]["path"]), choice["best"]["score"]
            elif best is not None:
                adopted[key] = self._give_up(exchange, key, best, own)
        return adopted

    async def _receive(self, exchange: BestExchange, key: str, choice: Choice, claim: Claim) -> bool:
        best = choice["best"]
        lacking = {name for name, value in best["hashes"].items() if claim["hashes"].get(name) != value}
        can_take = best["hashes"] and claim["hashes"] and lacking <= set(choice["names"])
        content = await exchange.receive(key, choice) if can_take else None
        if content is None:
            return False
        tensors = self.module_state() | content["state_dict"]
        self._received[key] = content | {"state_dict": {name: tensors[name] for name in best["hashes"]}}
        holder = exchange.roster.name_of(best["machine"])
        exchange.client.say(f"copied the weights of the run's best checkpoint from machine {holder}")
        return True

    def _give_up(self, exchange: BestExchange, key: str, best: Candidate, own: Candidate | None) -> Adopted:
        exchange.client.warn(
            f"the run's best checkpoint ({self.savers[key].monitor} {best['score']:.4g}) could not be copied, so "
            f"best_model_path is empty; machine {exchange.roster.name_of(best['machine'])} has it at {best['path']}"
            + (f", and this machine's best is {own['path']}" if own else "")
        )
        return NO_BEST

    # ------------------------------------------------------------------ on all ranks

    def adopt(self, key: str, path: str, score: float | None) -> None:
        """Make a checkpoint the best of a callback, and save it first if it was received. No file is deleted. Collective."""
        saver = self.savers[key]
        if self.trainer.strategy.broadcast(key in self._received):
            self._save(path, self._received.pop(key, {}))
        saver.best_model_path = path
        if score is None:
            saver.best_model_score = None
            return
        if saver.best_model_score is None or float(saver.best_model_score) != score:
            saver.best_model_score = torch.tensor(score)
        saver.best_k_models[path] = saver.best_model_score
        if not saver.kth_best_model_path:
            saver.kth_best_model_path = path
            saver.kth_value = saver.best_model_score

    def _save(self, path: str, content: dict[str, Any]) -> None:
        strategy = self.trainer.strategy
        save = strategy.save_checkpoint

        def save_received(checkpoint: dict[str, Any], *args: Any, **kwargs: Any) -> None:
            save(checkpoint | content, *args, **kwargs)

        with patched(strategy, save_checkpoint=save_received):
            self.trainer.save_checkpoint(path, weights_only=True)
        # It has no optimizer state, so a resume must not take it for the newest checkpoint.
        if strategy.is_global_zero and os.path.isfile(path):
            os.utime(path, (self._began, self._began))


def copy_to_machines(trainer: Any) -> None:
    """Give each machine with fixed ranks the weights of the best checkpoints, of which only rank 0 has files. Collective."""
    strategy = trainer.strategy
    strategy.store.wait()
    state = trainer.lightning_module.state_dict()
    of_ranks = strategy.gather(_hashes(state)).values()
    for saver in trainer.checkpoint_callbacks:
        path = getattr(saver, "best_model_path", "")
        hashes = _hashes(_read(path).get("state_dict", {})) if trainer.is_global_zero and path else {}
        lacking = [name for name in hashes if any(own.get(name) != hashes[name] for own in of_ranks)]
        path, names, content = strategy.broadcast((path, list(hashes), hashes and _content(trainer, path, lacking)))
        if not names:
            if path:
                rank_zero_warn(f"the best checkpoint could not be copied to the other machines; it is at {path}")
            continue
        tensors = state | content.pop("state_dict")
        checkpoint = TrainerLoop(trainer).checkpoint_of(state) | content
        checkpoint["state_dict"] = {name: tensors[name] for name in names}
        if trainer.node_rank == 0:
            continue
        # With the same name, it would replace the original on a shared disk, or be taken for it by a resume.
        own = Path(strategy.store.paths.here(path))
        saver.best_model_path = str(own.parent / f"machine{trainer.node_rank}" / own.name)
        if trainer.local_rank == 0:
            with warns_on_error(f"{saver.best_model_path} cannot be written"):
                WholeFiles().save_checkpoint(separated(strategy.as_main_file(checkpoint)), saver.best_model_path)
    strategy.barrier()


def _read(own_path: str) -> dict[str, Any]:
    """Map a checkpoint that this machine has saved into memory; empty unless it is a local file of ``torch.save``."""
    try:
        checkpoint: dict[str, Any] = torch.load(own_path, map_location="cpu", mmap=True, weights_only=False)
    except (OSError, RuntimeError):
        return {}
    unmerge_checkpoint(checkpoint)  # of a low-rank model, only the factors travel
    return checkpoint


def _hashes(state: Mapping[str, Any]) -> dict[str, str]:
    """Return the hash of each entry of a state dict; none if one cannot be sent."""
    if not all(map(trees.can_be_sent, state.values())):
        return {}
    return {name: snapshots.digest_of(trees.stream(value))[:16] for name, value in state.items()}


def _content(trainer: Any, path: str, names: list[str]) -> dict[str, Any]:
    """Return the part of a checkpoint that other machines need."""
    checkpoint = _read(path)
    content = {
        key: value for key, value in checkpoint.items() if key not in _OF_THE_MACHINE and trees.can_be_sent(value)
    }
    content.pop(type(trainer.datamodule).__qualname__, None)
    if "callbacks" in checkpoint:
        # The user's callbacks may hold averaged weights. The states of ours and of savers describe this machine.
        keys = {callback.state_key for callback in trainer.callbacks if _may_hold_weights(callback)}
        states = checkpoint["callbacks"].items()
        content["callbacks"] = {key: state for key, state in states if key in keys and trees.can_be_sent(state)}
    return content | {"state_dict": {name: checkpoint["state_dict"][name] for name in names}}


def _may_hold_weights(callback: Any) -> bool:
    is_ours = any(kind.__module__.startswith("lightning_dopt.") for kind in type(callback).__mro__)
    return not is_ours and not isinstance(callback, ModelCheckpoint)


def _free_path(saver: ModelCheckpoint, theirs: str) -> str:
    """Return an unused path in the callback's folder, named after another machine's file."""
    stem = os.path.join(saver.dirpath or "", Path(theirs).stem)
    path = stem + saver.FILE_EXTENSION
    versions = count(1)
    while os.path.exists(path) or path in saver.best_k_models:
        path = f"{stem}-v{next(versions)}{saver.FILE_EXTENSION}"
    return path
