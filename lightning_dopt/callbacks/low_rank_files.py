"""What ``LowRank`` adds to checkpoints, and reads from them, outside the hooks of a callback.

Those are not called with ``save_weights_only``, a later one may replace the weights, and they load after the module.

The user's hooks and the strategies get a checkpoint with factors. If the model merges, the main file then gets dense weights.
"""

from __future__ import annotations

import copy
import os
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import nn

from lightning_dopt._utils.patch import patch, patched, wrap_once
from lightning_dopt.callbacks.low_rank_checks import has_shards, is_split
from lightning_dopt.checkpoints import replica_files, tensors
from lightning_dopt.checkpoints.format import EXPORT_KEY, migrated
from lightning_dopt.checkpoints.resume import ordinary
from lightning_dopt.checkpoints.whole_files import WholeFiles
from lightning_dopt.comm import plain
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import _private
from lightning_dopt.lowrank import after_hooks, in_checkpoints, merged, notes, report
from lightning_dopt.lowrank.convert import Conversion, conversions
from lightning_dopt.lowrank.forms import State
from lightning_dopt.lowrank.matrices import joined
from lightning_dopt.strategies.base.whole import WholeModel
from lightning_dopt.strategies.replica import ReplicaStrategy


def adapt(trainer: Any, callback: Any) -> None:
    """Let a Trainer save notes with the weights, and save and load the factors of a merged model."""
    strategy = trainer.strategy
    patch(strategy, as_main_file=partial(_as_main_file, strategy, callback))
    if getattr(strategy.load_checkpoint, "func", None) is not _load:
        patch(strategy, load_checkpoint=partial(_load, strategy, strategy.load_checkpoint))
        if not isinstance(strategy, ReplicaStrategy):  # which keeps the files of its ranks small
            patch(strategy, save_checkpoint=partial(_save, strategy, strategy.save_checkpoint))
    if getattr(trainer.save_checkpoint, "func", None) is not _save_merged:
        patch(trainer, save_checkpoint=partial(_save_merged, trainer, callback, trainer.save_checkpoint))
        _private.around_dump(trainer, partial(_dump, trainer, callback))


def _save_merged(trainer: Any, callback: Any, save: Callable[..., None], *args: Any, **options: Any) -> None:
    with ExitStack() as stack:
        merged.show_factors(stack, trainer.lightning_module)
        save(*args, **options)
    # During the training, the end of the batch raises it.
    if callback._refusal and not _private.is_training(trainer.lightning_module):
        reason, callback._refusal = callback._refusal, ""
        raise RefusalError(reason)


def _dump(trainer: Any, callback: Any, dump: Callable[..., State], *args: Any, **options: Any) -> State:
    """Make a checkpoint that has the factors of each network that the hooks have left in it."""
    given: State = {}

    def note(state_dict: Callable[[], State]) -> State:
        state = state_dict()
        given.update(state)
        return state

    with ExitStack() as stack:
        stack.callback(wrap_once(trainer.strategy, "lightning_module_state_dict", note))
        checkpoint = dump(*args, **options)
    merges = _can_merge(trainer.strategy, callback, given)
    if reason := after_hooks.complete(trainer.lightning_module, checkpoint, given, merges):
        callback._refusal = reason
    return checkpoint


def save_before_refusal(trainer: Any) -> str:
    """Save a run that must end, and return the path. Unless the model is split, other ranks need not take part."""
    strategy = trainer.strategy
    if is_split(trainer):
        path = os.path.join(trainer.default_root_dir, "refused.ckpt")
        trainer.save_checkpoint(path)
        return path
    if isinstance(strategy, ReplicaStrategy) and strategy.fitting:
        checkpoint = strategy.own_checkpoint()
        del checkpoint[replica_files.KEY]
    else:
        checkpoint = _private.dump_checkpoint(trainer)
    path = os.path.join(trainer.default_root_dir, f"refused-rank{trainer.global_rank}.ckpt")
    WholeFiles().save_checkpoint(tensors.separated(strategy.as_main_file(ordinary(checkpoint))), path)
    return path


def _can_merge(strategy: Any, callback: Any, state: Any) -> bool:
    module = strategy.lightning_module
    if not callback._merges or not isinstance(state, dict) or has_shards(module.trainer):
        return False
    if isinstance(strategy, WholeModel):
        # A rank of a pipeline may have saved only its own stages.
        return bool(strategy.is_global_zero and report.in_place_of_weights(module).keys() <= state.keys())
    drops_weights = getattr(strategy, "save", None) == "updates" or hasattr(strategy, "deepspeed_engine")
    return not drops_weights


def _save(strategy: Any, save: Callable[..., None], checkpoint: State, *args: Any, **options: Any) -> None:
    save(strategy.as_main_file(checkpoint) if strategy.is_global_zero else checkpoint, *args, **options)


def _as_main_file(strategy: Any, callback: Any, checkpoint: State) -> State:
    module = strategy.lightning_module
    checkpoint = dict(checkpoint)
    saved = callback._conversions
    if merged.is_merged(module):  # its factors are out of date
        in_checkpoints.make_ordinary(checkpoint)
        return checkpoint
    if saved and not in_checkpoints.callback_state(checkpoint):
        checkpoint[EXPORT_KEY] = {**checkpoint.get(EXPORT_KEY, {}), "low_rank": saved}
    if merged.KEY not in checkpoint and _can_merge(strategy, callback, checkpoint.get("state_dict")):
        merged.merge_checkpoint(module, checkpoint)
    if merged.KEY in checkpoint and "hyper_parameters" in checkpoint:
        checkpoint["hyper_parameters"] = merged.with_dense_networks(checkpoint["hyper_parameters"], module)
    # Loaders of split models compare the names in their own ways.
    if merged.KEY not in checkpoint and "state_dict" in checkpoint and not is_split(module.trainer):
        state = checkpoint["state_dict"] = copy.copy(checkpoint["state_dict"])
        for each in [
            each for each in saved if each["layers"] and any(name.startswith(each["blocks"]) for name in state)
        ][:1]:
            state[joined(each["blocks"], notes.ADVICE)] = torch.zeros(0, dtype=torch.uint8)
    return checkpoint


def _load(strategy: Any, load: Callable[..., State], *args: Any, **options: Any) -> State:
    module = strategy.lightning_module
    read = strategy.checkpoint_io.load_checkpoint
    resumes = module.trainer.state.fn == "fit"

    def read_unedited(*args: Any, **options: Any) -> State:
        found: State = read(*args, **options)
        if resumes and merged.is_edited(found) and merged.BY_HOOK not in found[merged.KEY]:
            raise RefusalError(
                "LowRank: the checkpoint's dense weights were edited, so its factors and their optimizer state are out of "
                "date; load it with load_from_checkpoint, and fit without ckpt_path"
            )
        return found

    # Replicas resume from their own files, and would not show an edit of the main file.
    with patched(strategy.checkpoint_io, load_checkpoint=read_unedited):
        checkpoint = load(*args, **options)
    if resumes:
        unmerge_after_hooks(strategy, checkpoint)
    if not merged.unmerge_checkpoint(checkpoint) and conversions(module) and not has_shards(module.trainer):
        merged.merge(module)
    return checkpoint


def unmerge_after_hooks(strategy: Any, checkpoint: Any) -> None:
    """If a hook has written the dense weights of a checkpoint, put in its factors only after ``on_load_checkpoint``."""

    def load_factors(load: Callable[..., None], loaded: State, **options: Any) -> None:
        loaded[merged.KEY] = {"factors": kept["factors"], "products": kept["products"]}
        merged.unmerge_checkpoint(loaded)
        load(loaded, **options)

    if merged.BY_HOOK in checkpoint.get(merged.KEY, {}):
        kept = checkpoint.pop(merged.KEY)
        wrap_once(strategy, "load_model_state_dict", load_factors)


def conversions_at(path: Any, module: nn.Module, are_own: Callable[[dict[str, Any]], bool]) -> list[Conversion]:
    """Return the conversions in a local folder of shards, if the callback that has written it had these options."""
    file = Path(path, "meta.pt")
    if not file.is_file():
        return []
    try:
        with plain.allowed():
            checkpoint = torch.load(file, map_location="cpu", weights_only=True)
    except Exception:  # the strategy reads the same file next, with the user's trust, and reports its faults
        return []
    state = in_checkpoints.callback_state(checkpoint)
    found = in_checkpoints.conversions_in(checkpoint, None) if state and are_own(state["options"]) else []
    return [migrated("low-rank conversion", each, module) for each in found]
