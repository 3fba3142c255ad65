"""The one check that decides whether a recipe continues the run of a checkpoint.

Modules and data modules pass what they have stored and what they have now to :func:`compare`.
"""

from __future__ import annotations

import json
import os
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

import torch
from torch.optim.lr_scheduler import LambdaLR

from lightning_dopt import export
from lightning_dopt.callbacks import LowRank
from lightning_dopt.checkpoints.format import FORMAT
from lightning_dopt.export.division import RECIPE, migrate_checkpoint
from lightning_dopt.lightning import rank_zero_warn
from lightning_dopt.lowrank import in_checkpoints
from lightning_dopt.lowrank.convert import conversions
from lightning_dopt.processes import launcher
from lightning_dopt.strategies.link import has_other_machines

from .data_sharing import can_compare, gather
from .errors import InputError

_STRATEGY = "--trainer.strategy"
_LIMIT = "--trainer.limit_train_batches"
_LONGEST = 60
"""Characters of a value in a message."""


def compare(trainer: Any, before: Mapping[str, Any], now: Mapping[str, Any], may_change: Collection[str] = ()) -> None:
    """Refuse to resume with other options, unless the user has allowed changes and the run can take them.

    Args:
        trainer: It is about to resume a fit of a :class:`WholeRun`.
        before: The stored values by their options. One that is missing was at its default.
        now: The present ones. ``None`` stands for a default.
        may_change: The options with which the stored weights and the state of the optimizer still fit.

    Raises:
        InputError: with the first difference, and the ways to proceed.
    """
    changed = [option for option in now if _plain(before.get(option)) != _plain(now[option])]
    module = trainer.lightning_module
    for option in sorted(changed, key=may_change.__contains__):
        difference = f"{option} {_shown(before.get(option))}, not {_shown(now[option])}"
        if option not in may_change:
            raise another_run(trainer, difference)
        if not allows_changes(trainer):
            raise another_run(trainer, difference, can_continue=True)
        module.resume.changes[option] = _shown(before.get(option)), _shown(now[option])


def allows_changes(trainer: Any) -> bool:
    """Check whether the user lets this fit differ from the run that it resumes."""
    return bool(trainer.lightning_module.allow_changes or os.environ.get(launcher.ALLOW_CHANGES))


def another_run(trainer: Any, difference: str, *, can_continue: bool = False) -> InputError:
    """Return the error for a checkpoint of a run with this difference."""
    to_restart = trainer.lightning_module.resume.new_run
    folder = os.environ.get("DOPT_DIR")
    path = str(trainer.ckpt_path or trainer.lightning_module.resume.expected)
    if folder and Path(path).is_relative_to(folder):
        to_restart = "use a different --name, and a new --dir on all machines"
    if not can_continue:
        onward = f"also pass the folder that `dopt export --merge` writes as {trainer.lightning_module.start_options}"
    elif folder:
        onward = "add --allow_changes before the --"
    elif trainer.lightning_module.command_options is None:
        onward = "set module.allow_changes = True"
    else:
        onward = "add --allow_changes"
    path = path.removeprefix(os.getcwd() + os.sep)
    return InputError(
        f"{path} comes from a run with {difference}: to start a new run, {to_restart}; to continue from its model, {onward}"
    )


def _plain(value: Any) -> Any:
    return json.loads(json.dumps(value, default=str))


def _shown(value: Any) -> str:
    if value is None:
        return "at its default"
    text = str(value)
    return text if len(text) <= _LONGEST else f"{text[: _LONGEST // 2]}...{text[-_LONGEST // 2 :]}"


class Resume:
    """Compares what all recipes have in common, lets allowed changes take effect, and remembers them for the model card."""

    def __init__(self) -> None:
        self.changes: dict[str, tuple[str, str]] = {}
        """The old and the new value of each option that this fit changes."""
        self.earlier: dict[str, str] = {}
        """The options that the run has had before, under a title with their last step."""
        self.new_run = "use a different --name or --trainer.callbacks.dirpath"
        """How to start a new run. ``dopt fit`` knows that more exactly."""
        self.expected: str | None = None
        """Under ``dopt fit``: the value of ``--ckpt_path``, and then the checkpoint that it means."""
        self.is_finished = False
        """Whether the checkpoint has all the steps or epochs that this fit asks for."""
        self._groups: list[list[dict[str, Any]]] = []

    def look_ahead(self, module: Any, last: str) -> None:
        """Do the comparisons of :meth:`load` before the strategy reads the checkpoint, which a sharded one could not. Collective.

        Args:
            module: Of this fit.
            last: The checkpoint that ``last`` means.
        """
        trainer = module.trainer
        # A launcher may choose another checkpoint.
        if (
            self.expected is None
            or os.environ.get("DOPT_DIR")
            or has_other_machines(trainer)
            or not can_compare(trainer)
        ):
            return
        if self.expected == "last":
            self.expected = last
        found = gather(trainer, _summary(self.expected) if trainer.is_global_zero else None)[0]
        if found is not None:
            self.load(
                module, found, keeps_format=found["is_sharded"] == trainer.strategy.restore_checkpoint_after_setup
            )

    def load(self, module: Any, checkpoint: Mapping[str, Any], keeps_format: bool = True) -> None:
        """Compare the conversion to low rank, the length of an epoch, and the options that only the command line knows."""
        stored = checkpoint.get(RECIPE, {})
        self.earlier = dict(stored.get("earlier", {}))
        _compare_conversion(module, checkpoint)
        if "loops" in checkpoint:
            self.is_finished = _is_finished(module.trainer, checkpoint)
            self._compare_epochs(module.trainer, stored)
        now = _of_command(module)
        if now is None:
            return
        before = stored.get("command")
        if before is None:  # as in the checkpoint of a script
            before, now = _of_card(module.trainer, checkpoint)
        if _STRATEGY not in before or _STRATEGY not in now:
            before = {option: value for option, value in before.items() if not option.startswith(_STRATEGY)}
            now = {option: value for option, value in now.items() if not option.startswith(_STRATEGY)}
        options = [*now, *before]
        of_trainer = [option for option in options if option.startswith("--trainer.")]
        if not keeps_format:
            of_trainer = [option for option in of_trainer if option != _STRATEGY]
        compare(module.trainer, before, {option: now.get(option) for option in options}, of_trainer)
        if _STRATEGY in self.changes and "loops" in checkpoint:  # the loader may be of another kind
            checkpoint["loops"]["fit_loop"]["state_dict"].pop("combined_loader", None)

    def _compare_epochs(self, trainer: Any, stored: Mapping[str, Any]) -> None:
        """Refuse to take the short epochs of a trial for whole ones."""
        limits = stored.get("limit", _limit_of(trainer)), _limit_of(trainer)
        are_idle = all(each is None or (isinstance(each, int) and each > stored.get("batches", 0)) for each in limits)
        if not are_idle or has_other_machines(trainer):  # there a machine has only a part of the batches
            compare(trainer, {_LIMIT: limits[0]}, {_LIMIT: limits[1]}, [] if self.is_finished else [_LIMIT])

    def save(self, module: Any, checkpoint: dict[str, Any]) -> None:
        """Add what :meth:`load` needs."""
        checkpoint[RECIPE] = {"format": FORMAT, "command": _of_command(module), "earlier": dict(self.earlier)}
        if (trainer := module._trainer) is not None:
            checkpoint[RECIPE] |= {"limit": _limit_of(trainer), "batches": trainer.num_training_batches}

    def card_options(self, module: Any) -> dict[str, Any]:
        """Return the rows of the model card for the command, the conversion, and the options that have changed."""
        rows = dict(_of_command(module) or {})
        for callback in module.trainer.callbacks:
            if isinstance(callback, LowRank):
                rows |= _flat(callback.state_dict()["options"])
        return {name: value for name, value in rows.items() if value is not None} | self.earlier

    def note_optimizers(self, trainer: Any) -> None:
        """Keep the settings of the new optimizers, which Lightning is about to replace by the stored ones."""
        self._groups = [
            [{name: value for name, value in group.items() if name != "params"} for group in optimizer.param_groups]
            for optimizer in trainer.optimizers
        ]

    def apply_changes(self, trainer: Any) -> None:
        """Give the restored optimizers their new settings, and say what has changed."""
        changes, self.changes = self.changes, {}
        if not changes:
            return
        if any(option.startswith("--model.") for option in changes):
            for optimizer, groups in zip(trainer.optimizers, self._groups, strict=True):
                schedulers = [each.scheduler for each in trainer.lr_scheduler_configs]
                _renew(optimizer, groups, schedulers, changes)
        step = trainer.global_step
        self.earlier[f"until step {step}"] = ", ".join(f"{option} {old}" for option, (old, _) in changes.items())
        listed = "; ".join(f"{option} {new}, not {old}" for option, (old, new) in changes.items())
        rank_zero_warn(f"from step {step} on, the run continues with {listed}")


def _limit_of(trainer: Any) -> float | None:
    limit: float = trainer.limit_train_batches
    return None if isinstance(limit, float) and limit == 1 else limit


def _is_finished(trainer: Any, checkpoint: Mapping[str, Any]) -> bool:
    epochs = checkpoint["loops"]["fit_loop"]["epoch_progress"]["current"]["processed"]
    return bool(0 < trainer.max_steps <= checkpoint["global_step"] or 0 < (trainer.max_epochs or 0) <= epochs)


def peek(path: str) -> dict[str, Any] | None:
    """Return a local checkpoint in the present format, without reading its tensors; ``None`` if that is not possible."""
    file = os.path.join(path, "meta.pt") if os.path.isdir(path) else path
    try:
        checkpoint: dict[str, Any] = torch.load(file, map_location="cpu", mmap=True, weights_only=True)
        migrate_checkpoint(checkpoint)
    except Exception:  # it is missing, remote or damaged; the strategy deals with that, and the hooks compare later
        return None
    return checkpoint


def _summary(path: str) -> dict[str, Any] | None:
    """Return the entries of a local checkpoint that :meth:`Resume.load` compares."""
    checkpoint = peek(path)
    if checkpoint is None:
        return None
    about = checkpoint.get(export.KEY, {})
    entries = {
        RECIPE: checkpoint.get(RECIPE, {}),
        export.KEY: {name: about[name] for name in ("card", "low_rank") if name in about},
        "callbacks": {"LowRank": in_checkpoints.callback_state(checkpoint)},
    }
    return {**_plain(entries), "is_sharded": os.path.isdir(path)}


def _renew(optimizer: Any, groups: list[dict[str, Any]], schedulers: list[Any], changes: Collection[str]) -> None:
    """Set the constants of an optimizer, and move its learning rates to the same point of the new schedule."""
    for group, new in zip(optimizer.param_groups, groups, strict=False):
        peak = group.get("initial_lr")
        group["lr"] = group["lr"] * new["initial_lr"] / peak if peak else new["lr"]
        group.update({name: new[name] for name in new.keys() - {"lr"} if _is_constant(name, changes)})
    for scheduler in schedulers:
        if hasattr(scheduler, "base_lrs"):
            scheduler.base_lrs = [group["initial_lr"] for group in optimizer.param_groups]
        if isinstance(scheduler, LambdaLR):
            for group, factor in zip(optimizer.param_groups, scheduler.lr_lambdas, strict=True):
                group["lr"] = group["initial_lr"] * factor(scheduler.last_epoch)


def _is_constant(name: str, changes: Collection[str]) -> bool:
    """Some optimizers also keep counters in their groups, and these must stay."""
    return name in ("initial_lr", "weight_decay") or f"--model.{name}" in changes


def _of_command(module: Any) -> dict[str, Any] | None:
    """Return the options of the command line. A hosted run compares the plans of its machines by itself."""
    options = module.command_options
    if options is None or module._trainer is None:
        return None
    if has_other_machines(module.trainer):
        return {option: value for option, value in options.items() if not option.startswith("--trainer.")}
    return dict(options)


def _of_card(trainer: Any, checkpoint: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the stored and the present options for a checkpoint that has them only in its card."""
    card = checkpoint.get(export.KEY, {}).get("card", {}).get("options", {})
    now = {
        _STRATEGY: type(trainer.strategy).__name__,
        "--trainer.accumulate_grad_batches": trainer.accumulate_grad_batches,
    }
    shared = [] if has_other_machines(trainer) else [option for option in now if option in card]
    return {option: card[option] for option in shared}, {option: now[option] for option in shared}


def _compare_conversion(module: Any, checkpoint: Mapping[str, Any]) -> None:
    trainer = module.trainer
    callback = next((each for each in trainer.callbacks if isinstance(each, LowRank)), None)
    was_converted = bool(in_checkpoints.conversions_in(checkpoint, checkpoint.get(export.KEY)))
    before = in_checkpoints.callback_state(checkpoint).get("options")
    if callback is None:
        # A script may leave the conversion to the checkpoint. A command without the callback asks for a dense model.
        if before and module.command_options is not None and not conversions(module):
            raise another_run(trainer, "the callback LowRank, not without it")
    elif not was_converted:
        raise another_run(trainer, "dense layers, not those of the callback LowRank")
    elif before:
        stored, now = _flat(before), _flat(callback.state_dict()["options"])
        compare(trainer, stored, {option: value for option, value in now.items() if option in stored})


def _flat(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options of ``LowRank`` by their names. The stored ``blocks`` need not be those that were given."""
    method = options["method"]
    given = {**options, **method["arguments"], "method": method["name"]}
    return {f"LowRank's {name}": value for name, value in given.items() if name != "blocks"}
