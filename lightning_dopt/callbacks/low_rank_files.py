"""What ``LowRank`` adds to checkpoints, and reads from them, outside the hooks of a callback.

Those are not called with ``save_weights_only``, a later one may replace the weights, and they load after the module.
"""

from __future__ import annotations

import copy
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import torch

from lightning_dopt._utils.patch import patch, patched
from lightning_dopt.callbacks.low_rank_checks import has_shards
from lightning_dopt.checkpoints.format import EXPORT_KEY
from lightning_dopt.comm import plain
from lightning_dopt.errors import RefusalError
from lightning_dopt.lowrank import in_checkpoints, merged, notes
from lightning_dopt.lowrank.convert import Conversion, conversions
from lightning_dopt.lowrank.matrices import joined
from lightning_dopt.strategies.base.whole import WholeModel
from lightning_dopt.strategies.replica import ReplicaStrategy

State = dict[str, Any]


def adapt(trainer: Any, callback: Any) -> None:
    """Let a Trainer save notes with the weights, and save and load the factors of a merged model."""
    strategy = trainer.strategy
    patch(strategy, as_main_file=partial(_as_main_file, strategy, callback))
    if getattr(strategy.load_checkpoint, "func", None) is not _load:
        patch(strategy, load_checkpoint=partial(_load, strategy, strategy.load_checkpoint))
        if not isinstance(strategy, ReplicaStrategy):  # which keeps the files of its ranks small
            patch(strategy, save_checkpoint=partial(_save, strategy, strategy.save_checkpoint))


def adapt_to_merged(trainer: Any) -> None:
    """Let a Trainer save a module that was merged after its fit."""
    if getattr(trainer.save_checkpoint, "func", None) is not _save_merged:
        patch(trainer, save_checkpoint=partial(_save_merged, trainer, trainer.save_checkpoint))


def _save_merged(trainer: Any, save: Callable[..., None], *args: Any, **options: Any) -> None:
    with merged.saving(trainer.lightning_module):
        save(*args, **options)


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
    if "state_dict" not in checkpoint or has_shards(module.trainer):
        return checkpoint
    is_split = isinstance(strategy, WholeModel)
    lacks_stages = is_split and len(checkpoint["state_dict"]) < len(module.state_dict())
    drops_weights = getattr(strategy, "save", None) == "updates" or hasattr(strategy, "deepspeed_engine")
    if callback._merges and not (lacks_stages or drops_weights):
        merged.merge_checkpoint(module, checkpoint)
    # Loaders of split models compare the names in their own ways.
    if merged.KEY not in checkpoint and not is_split:
        state = checkpoint["state_dict"] = copy.copy(checkpoint["state_dict"])
        for each in [each for each in saved if each["layers"]][:1]:
            state[joined(each["blocks"], notes.ADVICE)] = torch.zeros(0, dtype=torch.uint8)
    return checkpoint


def _load(strategy: Any, load: Callable[..., State], *args: Any, **options: Any) -> State:
    module = strategy.lightning_module
    read = strategy.checkpoint_io.load_checkpoint

    def read_unedited(*args: Any, **options: Any) -> State:
        found: State = read(*args, **options)
        if module.trainer.state.fn == "fit" and merged.is_edited(found):
            raise RefusalError(
                "LowRank: the checkpoint's dense weights were edited, so its factors and their optimizer state are out of "
                "date; load it with load_from_checkpoint, and fit without ckpt_path"
            )
        return found

    # Replicas resume from their own files, and would not show an edit of the main file.
    with patched(strategy.checkpoint_io, load_checkpoint=read_unedited):
        checkpoint = load(*args, **options)
    if not merged.unmerge_checkpoint(checkpoint) and conversions(module) and not has_shards(module.trainer):
        merged.merge(module)
    return checkpoint


def conversions_at(path: Any, are_own: Callable[[dict[str, Any]], bool]) -> list[Conversion]:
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
    found = state.get("conversions", []) if state and are_own(state["options"]) else []
    return [each for each in found if "layers" in each]
