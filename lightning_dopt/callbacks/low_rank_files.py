"""What ``LowRank`` adds to checkpoints, and reads from them, outside the hooks of a callback.

Those are not called with ``save_weights_only``, a later one may replace the weights, and they load after the module.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import partial
from pathlib import Path
from pickle import UnpicklingError
from typing import Any

import torch

from lightning_dopt._utils.patch import patch
from lightning_dopt.callbacks.low_rank_checks import has_shards
from lightning_dopt.checkpoints import whole_files
from lightning_dopt.checkpoints.format import EXPORT_KEY
from lightning_dopt.checkpoints.rank_store import warns_on_error
from lightning_dopt.comm import plain
from lightning_dopt.lightning import ModelCheckpoint
from lightning_dopt.lowrank import in_checkpoints, merged, notes
from lightning_dopt.lowrank.convert import Conversion
from lightning_dopt.lowrank.matrices import joined
from lightning_dopt.strategies.base.whole import WholeModel

ConversionsOf = Callable[[Any], list[Conversion]]
"""Returns the conversions of a Trainer's callback."""
_SAVED = "_low_rank_saved"
"""The attribute of a strategy with the names of the files that it has saved."""


def adapt(trainer: Any, conversions_of: ConversionsOf) -> None:
    """Let a Trainer save notes with the weights, and save and load the factors of a merged model."""
    strategy = trainer.strategy
    if getattr(strategy.save_checkpoint, "func", None) is not _save:
        save = partial(_save, strategy, strategy.save_checkpoint, conversions_of)
        patch(strategy, save_checkpoint=save, load_checkpoint=partial(_load, strategy.load_checkpoint))


def adapt_to_merged(trainer: Any) -> None:
    """Let a Trainer save a module that was merged after its fit."""
    if getattr(trainer.save_checkpoint, "func", None) is not _save_merged:
        patch(trainer, save_checkpoint=partial(_save_merged, trainer, trainer.save_checkpoint))


def merge_kept(trainer: Any) -> None:
    """Give the best and the last checkpoint dense weights, since libraries load one of them after the fit. Collective."""
    savers = [saver for saver in trainer.callbacks if isinstance(saver, ModelCheckpoint)]
    io = trainer.strategy.checkpoint_io
    if not savers or not whole_files.keeps_everything(io):
        return
    whole_files.finish(io)
    saved_names = vars(trainer.strategy).get(_SAVED, ())
    if trainer.local_rank == 0 and merged.is_whole(trainer.lightning_module):
        for file in {file for saver in savers for file in _own_files(saver, trainer.node_rank)}:
            with warns_on_error(f"{file} cannot get dense weights"):
                _merge_file(trainer.lightning_module, file, is_trusted=file.name in saved_names)
    trainer.strategy.barrier()


def _own_files(saver: ModelCheckpoint, node: int) -> list[Path]:
    if saver.dirpath is None or not whole_files.is_local(saver.dirpath):
        return []
    # Nodes may share a disk, and a resumed run may name the best checkpoint of another folder.
    folder = Path(saver.dirpath, f"machine{node}" if node else "").resolve()
    files = [Path(path).resolve() for path in (saver.best_model_path, saver.last_model_path) if path]
    return [file for file in files if file.is_file() and folder in file.parents]


def _merge_file(module: Any, file: Path, is_trusted: bool) -> None:
    before = file.stat()
    if is_trusted:
        checkpoint = torch.load(file, map_location="cpu", weights_only=False)  # this run has written it
    else:
        # The folder of a resumed run may come from anyone.
        try:
            with plain.allowed():
                checkpoint = torch.load(file, map_location="cpu", weights_only=True)
        except UnpicklingError:
            raise OSError("an earlier fit has saved it with objects of other classes; use LowRank.load") from None
    if merged.merge_saved(module, checkpoint):
        whole_files.WholeFiles().save_checkpoint(checkpoint, file)
        # A resume chooses among checkpoints by their times.
        os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))


def _save_merged(trainer: Any, save: Callable[..., None], *args: Any, **options: Any) -> None:
    with merged.saving(trainer.lightning_module):
        save(*args, **options)


def _save(
    strategy: Any,
    save: Callable[..., None],
    conversions_of: ConversionsOf,
    checkpoint: dict[str, Any],
    filepath: str | Path,
    *args: Any,
    **options: Any,
) -> None:
    module = strategy.lightning_module
    saved = conversions_of(module.trainer)
    if saved and "callbacks" not in checkpoint:
        checkpoint[EXPORT_KEY] = {**checkpoint.get(EXPORT_KEY, {}), "low_rank": saved}
    # Loaders of shards compare the names in their own ways.
    takes_advice = not (isinstance(strategy, WholeModel) or has_shards(module.trainer))
    if merged.is_merged(module):  # its factors are out of date
        _make_ordinary(checkpoint)
    elif not merged.merge_checkpoint(module, checkpoint) and takes_advice:
        for each in [each for each in saved if each["layers"]][:1]:
            checkpoint.get("state_dict", {})[joined(each["blocks"], notes.ADVICE)] = torch.zeros(0, dtype=torch.uint8)
    save(checkpoint, filepath, *args, **options)
    vars(strategy).setdefault(_SAVED, set()).add(Path(filepath).name)


def _make_ordinary(checkpoint: dict[str, Any]) -> None:
    """Remove the conversions from the checkpoint of a model that is dense for good."""
    state = in_checkpoints.callback_state(checkpoint)
    if state:
        checkpoint["callbacks"] = {key: each for key, each in checkpoint["callbacks"].items() if each is not state}
    about = {key: value for key, value in checkpoint.pop(EXPORT_KEY, {}).items() if key != "low_rank"}
    if about:
        checkpoint[EXPORT_KEY] = about


def _load(load: Callable[..., dict[str, Any]], *args: Any, **options: Any) -> dict[str, Any]:
    checkpoint = load(*args, **options)
    merged.unmerge_checkpoint(checkpoint)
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
