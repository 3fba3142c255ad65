"""Export a checkpoint into a folder, without losing what the folder holds."""

from __future__ import annotations

import os
import re
import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from torch import nn

from lightning_dopt.checkpoints import addresses, shard_folders
from lightning_dopt.checkpoints.rank_files import UNFINISHED
from lightning_dopt.errors import RefusalError
from lightning_dopt.export import adapters, card, division, formats
from lightning_dopt.export.causal_lm import has_own_config
from lightning_dopt.export.mean_model import mean_checkpoint
from lightning_dopt.export.run_losses import last_losses
from lightning_dopt.files import first_line
from lightning_dopt.lowrank import in_checkpoints, merged
from lightning_dopt.lowrank.notes import without_advice
from lightning_dopt.pretrained import causal_lm
from lightning_dopt.sites.model import may_be_run, read_model
from lightning_dopt_command.relay import layout
from lightning_dopt_command.store import series
from lightning_dopt_command.store.places import own_copy
from lightning_dopt_command.store.status import NoRunError
from lightning_dopt_command.system import held

_BEHIND = "lightning_dopt.behind"

_OF_A_MODEL = re.compile(
    r"(adapter_|pytorch_)?model(-\d+-of-\d+)?\.(safetensors|bin)(\.index\.json)?|(adapter_|generation_)?config\.json"
    r"|low_rank\.(json|safetensors)"
    r"|extra_state\.pt|chat_template\.jinja|tokenizer\.(json|model)|(added_tokens|special_tokens_map|adapter_training)\.json"
    r"|other_division\.json|additional_chat_templates|chat_template\.json|(tokenizer|(video_)?(pre)?processor)_config\.json"
)
"""Files of an earlier model, which loaders would mix with those of the new one."""


def export_checkpoint(
    checkpoint: str | os.PathLike[str],
    folder: str | os.PathLike[str],
    *,
    overwrite: bool = False,
    trust: bool = False,
    start: Callable[[], nn.Module] | None = None,
    store_options: Mapping[str, Any] | None = None,
    merge: bool = False,
    base: str | None = None,
    step: int | None = None,
) -> str:
    """Write the mean model of a checkpoint, as ``dopt export`` does.

    Args:
        checkpoint: Checkpoint of any strategy: a file, the folder of a sharded checkpoint, or an address of fsspec. Or
            the address of a run of sites.
        folder: A local folder; it is created.
        overwrite: Replace a model in the folder. Other files always stay.
        trust: Also load a checkpoint with objects that may run code.
        start: Creates the module with the weights that the run began with: for ``ZerothOrderStrategy(save="updates")``, and
            for a run of sites whose store lacks the pretrained weights.
        store_options: For a run of sites, as in :class:`~lightning_dopt.SiteStrategy`.
        merge: Write a whole model in place of a LoRA adapter. ``checkpoint`` may then also be the folder of an adapter.
        base: With ``merge``: the adapter's base model, if it has moved since training.
        step: For a hosted run: write its newest stored model up to this step.

    Returns:
        A line that says what was written and how to load it.

    Raises:
        ValueError: the checkpoint cannot be exported.
        OSError: a file is missing, or the folder holds a model already or cannot be written.
    """
    if "://" in str(folder):
        raise RefusalError(f"{folder}: must be a local folder; upload it afterwards")
    if base is not None and not merge:
        raise RefusalError("--base: names the model that an adapter is merged into; add --merge")
    target = Path(folder).expanduser()
    if target.exists() and not target.is_dir():
        raise NotADirectoryError(f"{folder} is a file; the order is: dopt export CHECKPOINT FOLDER")
    old = {file.name for file in target.glob("*") if _OF_A_MODEL.fullmatch(file.name)}
    _refuse_files(target, old, overwrite)
    source = os.path.expanduser(checkpoint)
    if step is not None and not may_be_run(series.split(layout.checkpoint_of(source))[0]):
        raise RefusalError(
            f"--step {step}: only applies to hosted runs of slow_link, and {checkpoint} is not one; remove it"
        )
    if os.path.isfile(os.path.join(source, adapters.CONFIG)):
        if not merge or target.resolve() == Path(source).resolve():
            raise RefusalError(f"{checkpoint} is an exported adapter; --merge writes a whole model into another folder")
        saved = _merged(Path(source), base)
    else:
        saved = _read(source, trust, start, store_options, step)
        division.migrate_checkpoint(saved)
        merged.unmerge_checkpoint(saved)
        if has_own_config(saved.get(formats.KEY) or {}):
            saved[formats.KEY] = {key: value for key, value in saved[formats.KEY].items() if key == "low_rank"} or None
        about = saved.get(formats.KEY) or {}
        if converted := in_checkpoints.conversions_in(saved, about):
            saved[formats.KEY] = {**about, "low_rank": converted}
            saved["state_dict"] = without_advice(saved["state_dict"])
        if merge or about.get("wants_merge"):
            saved |= _without_adapter(saved, base)
    if not saved["state_dict"]:
        raise RefusalError(f"{checkpoint} holds no weights")
    target.mkdir(parents=True, exist_ok=True)
    with _writing(folder), tempfile.TemporaryDirectory(dir=target, prefix=".export") as part:
        code = formats.write(saved["state_dict"], saved.get(formats.KEY), Path(part))
        old |= {file.name for file in Path(part).iterdir() if os.path.lexists(target / file.name)}
        _refuse_files(target, old, overwrite)
        _swap(target, old, Path(part))
    when = f" of step {saved['global_step']}" if "global_step" in saved else ""
    if UNFINISHED in saved:
        when += f" (its run had not finished: saved at {saved[UNFINISHED]})"
    with _writing(folder):
        card.write(target, saved.get(formats.KEY) or {}, code, when)
    when += saved.get(_BEHIND, "")
    return f"{folder} has the model{when}; load it with {card.with_folder(code, str(target))}"


@contextmanager
def _writing(folder: str | os.PathLike[str]) -> Iterator[None]:
    """Name the folder if a write fails, as on a full disk."""
    from safetensors import SafetensorError

    try:
        yield
    except FileExistsError:
        raise
    except (OSError, SafetensorError) as error:
        raise OSError(f"cannot write {folder}: {first_line(error)}") from error


def _swap(folder: Path, old: set[str], part: Path) -> None:
    """Move the old model into ``part``, and the new one out of it. An error moves all back.

    The old weights leave first and the new ones come last, so a killed process leaves no mixture that loads.
    """
    new = sorted(part.iterdir(), key=lambda file: _is_of_weights(file.name))
    for file in filter(Path.is_file, new):  # safetensors lets only the owner read its files
        file.chmod(folder.stat().st_mode & 0o666)
    aside = part / ".earlier"
    aside.mkdir()
    moves = [(folder / name, aside / name) for name in sorted(old, key=_is_of_weights, reverse=True)]
    with ExitStack() as undo:
        for source, target in (*moves, *((file, folder / file.name) for file in new)):
            held.replace(source, target)
            undo.callback(held.replace, target, source)
        undo.pop_all()


def _is_of_weights(name: str) -> bool:
    return name.endswith((".safetensors", ".bin"))


def _merged(adapter: Path, base: str | None) -> dict[str, Any]:
    with causal_lm.bars_on_terminals_only():
        state, about = adapters.merged(adapter, base)
    return {"state_dict": state, formats.KEY: about}


def _without_adapter(saved: Mapping[str, Any], base: str | None) -> dict[str, Any]:
    """Return the entries of a checkpoint that change when its adapter is merged; none if its model is whole."""
    about = saved.get(formats.KEY)
    if "kind" not in (about or {}) and any(".lora_" in name for name in saved["state_dict"]):
        raise RefusalError("--merge: the checkpoint does not describe its adapter; see lightning_dopt.export.describe")
    if about is None or about.get("kind") != "peft":
        return {}
    with tempfile.TemporaryDirectory() as adapter:
        with _writing(adapter):
            formats.write(saved["state_dict"], about, Path(adapter))
        return _merged(Path(adapter), base)


def _read(
    path: str, trust: bool, start: Callable[[], nn.Module] | None, options: Mapping[str, Any] | None, step: int | None
) -> dict[str, Any]:
    """Read a checkpoint, or the model of a run of sites in the same form."""
    path = layout.checkpoint_of(path)
    address, number = series.split(path)
    if not may_be_run(address):
        if number is not None:
            raise RefusalError(
                f"--run {number}: only applies to hosted runs and buckets, and {address} is not one; remove it"
            )
        if "://" in path and not path.startswith(("http://", "https://")):  # a save may have failed halfway
            path = addresses.surviving(shard_folders.surviving(path))
        return mean_checkpoint(path, trust, start)
    try:
        model = read_model(path, options, start, step=step)
    except (NoRunError, ImportError, TimeoutError) as error:  # in a bucket it may be a checkpoint, which fsspec reads
        if step is not None:
            raise
        try:
            return mean_checkpoint(path, trust, start)
        except (ImportError, OSError):
            raise error from None
    about = {} if model["about"] is None else {formats.KEY: model["about"]}
    if model["about"] is not None:
        mark = division.of_hosted_model(model["facts"], model["about"])
        if mark is not None:
            model["about"].setdefault("card", {})[division.MARK] = mark
    facts = (model["about"] or {}).get("card", {})
    # The card of a private run has no data, and gets no losses. Nor are the last ones those of an earlier model.
    if "data" in facts and step is None:
        source = str(own_copy(path)) if model["away"] else path
        facts["metrics"] = facts.get("metrics", {}) | last_losses(source, options)
    if model["end"] is not None and model["run_step"] < model["end"]:
        about[UNFINISHED] = f"step {model['step']} of {model['end']}"
    if model["run_step"] > model["step"]:
        about[_BEHIND] = f", although the run is at step {model['run_step']} ({model['problem']})"
    if model["away"]:
        about[_BEHIND] = f", from this machine's own copy ({model['away']})"
    return {"state_dict": model["state_dict"], "global_step": model["step"], **about}


def _refuse_files(folder: Path, names: set[str], overwrite: bool) -> None:
    if names and not overwrite:
        raise FileExistsError(
            f"{folder / min(names)} exists: use a different folder, or replace its model with --overwrite"
        )
