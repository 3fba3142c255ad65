"""Exact resume: the data position and the random state, which Lightning's checkpoints lack."""

from __future__ import annotations

from itertools import chain, islice, repeat
from typing import Any

import torch

from lightning_dopt._utils.tensors import local
from lightning_dopt.checkpoints import _private_loops as loops
from lightning_dopt.checkpoints._private_loops import has_stages as has_stages
from lightning_dopt.checkpoints.resumable_loader import (
    ResumableLoader,
    SeededLoader,
    Start,
    as_given,
    draw,
    is_stateful,
    warn_if_inexact,
)
from lightning_dopt.checkpoints.rng import rng_state, set_rng_state
from lightning_dopt.errors import as_refusal
from lightning_dopt.lightning import Trainer, TrainerFn, rank_zero_info

SECRET = "secret"
"""Entry of a callback's state that only the checkpoint of its own rank holds."""


class ExactResume:
    """The state that a strategy adds to its checkpoints, so that a resumed run equals the uninterrupted one bit for bit.

    The state holds the global random generators, the generators at the start of the epoch's loading, the number of
    batches used in the epoch, and, while gradients accumulate, these gradients. On resume the batches of the epoch are
    loaded again and dropped, which takes as long as loading them took. That needs a loader that is known to begin the
    epoch again: by its sampler, or by the same first batch. Any other is left alone, as under DDP, since the user's code may
    have restored its position. So are loaders with a ``state_dict`` (torchdata's ``StatefulDataLoader``).

    Validation within ``fit`` does not change the random generators: a checkpoint written in ``on_train_batch_end`` comes
    before the validation after this batch, which Lightning does not repeat.

    A checkpoint of the last batch or of the end of an epoch resumes with the start of the next epoch. If ``max_steps`` or
    an early stop ended the epoch, it resumes with the rest of this epoch.

    Not covered: generators inside data sets, samplers or modules; numbers drawn by hooks between the save and the next
    batch; data sets that draw on an accelerator; a batch interrupted by an exception, which is repeated with other
    numbers; a scheduler that follows a metric, if the rest of the epoch has no validation, because Lightning saves no metrics.

    A strategy calls these methods from its hooks of the same name, `wrap` from ``process_dataloader``, `save_state` from
    ``save_checkpoint`` and `load_state` from ``load_checkpoint``.
    """

    def __init__(self) -> None:
        self._trainer: Trainer | None = None
        self._epoch: int | None = None
        self._starts: dict[int, torch.Tensor] = {}
        """The state of torch's generator with which each training loader has begun ``_epoch``, by the loader's index."""
        self._pending: dict[str, Any] | None = None
        """The state that was loaded, until training starts."""
        self._rng_before_validation: dict[str, Any] | None = None
        self._final: dict[str, Any] | None = None

    def wrap(self, loader: object, trainer: Trainer) -> object:
        """Wrap a loader in ``fit`` so that its passes can be repeated, unless it is stateful."""
        if trainer.state.fn != TrainerFn.FITTING or is_stateful(loader):
            return loader
        self._trainer = trainer
        if not trainer.training:
            return SeededLoader(loader, _untracked_start)
        self._final = None
        return ResumableLoader(loader, self._start)

    def save_state(self, trainer: Trainer) -> dict[str, Any]:
        """The present state; after ``fit``, that of its end.

        Returns:
            Tensors, numbers, lists and dictionaries only, as ``torch.load(weights_only=True)`` requires. About 20 kB,
            plus the gradients while they accumulate (with manual optimization: all that exist).
        """
        if self._final is not None:
            return self._final
        epoch = _last_epoch(trainer)
        batches = _batches_used(trainer)
        ended = _epoch_has_ended(trainer)
        if epoch and self._epoch == epoch - 1 and not batches:
            # No loader has started the new epoch, so this counts as the end of the previous one.
            epoch -= 1
            ended = True
        return {
            "rng": self._rng_before_validation or rng_state(),
            "epoch": epoch,
            "starts": dict(self._starts),
            "batches": batches,
            "beginnings": _beginnings(trainer),
            "ended": ended,
            "loaders": [loader.state_dict() for loader in _stateful(trainer)],
            "gradients": _accumulated_gradients(trainer),
        }

    def load_state(self, state: dict[str, Any], checkpoint: dict[str, Any]) -> None:
        """Keep a state of `save_state` for `on_train_start`, and correct the counters in ``checkpoint["loops"]``.

        Call it before Lightning restores ``checkpoint``, which must be the one that ``state`` was saved with.
        """
        self._pending = state
        self._final = None
        _correct_counters(checkpoint["loops"]["fit_loop"], state)

    def restart_epoch(self) -> None:
        """Let the epoch of `load_state` begin again, as after the end of the one before. Call it before `on_train_start`."""
        state = self._pending
        if state is not None and state["epoch"] is not None and not state["ended"]:
            self._pending = state | {"epoch": state["epoch"] - 1, "ended": True, "gradients": {}}

    def on_train_start(self, trainer: Trainer) -> None:
        """Restore the state of `load_state`, if any.

        Raises:
            RuntimeError: the training data has changed: other loaders, or fewer batches.
        """
        self._final = None
        state, self._pending = self._pending, None
        if state is None:
            return
        set_rng_state(state["rng"])
        _correct_loops(trainer, state)
        self._restore_loading(trainer, state)
        parameters = dict(trainer.lightning_module.named_parameters())
        for name, gradient in state["gradients"].items():
            _set_gradient(parameters[name], gradient)

    def on_train_end(self, trainer: Trainer) -> None:
        """Keep the state for checkpoints saved after ``fit``, when there are no loaders."""
        self._final = self.save_state(trainer)

    def on_validation_start(self, trainer: Trainer) -> None:
        """Keep the state of the random generators, within ``fit``."""
        if trainer.state.fn == TrainerFn.FITTING:
            self._trainer = trainer
            self._rng_before_validation = rng_state()

    def on_validation_end(self) -> None:
        """Restore the random generators to their state at `on_validation_start`."""
        if self._rng_before_validation is not None:
            set_rng_state(self._rng_before_validation)
            self._rng_before_validation = None
            assert self._trainer is not None
            _allow_plateau_step(self._trainer)

    def teardown(self) -> None:
        """Give the trainer its own loaders back, and drop the state of an interrupted validation."""
        trainer = self._trainer
        self._trainer = self._rng_before_validation = None
        # A checkpoint that is saved later reads the wrappers if the fit was interrupted, or if Lightning saves other loaders.
        if trainer is None or self._final is None:
            return
        if all(type(loader) is ResumableLoader for loader in _stateful(trainer)):
            loops.replace_loaders(trainer, as_given)

    def _start(self, loader: SeededLoader) -> Start:
        """Return the epoch and the random state with which a training loader begins a pass."""
        if self._trainer is None:
            # The user reads the data after training.
            return _untracked_start(loader)
        loaders = loops.training_loaders(self._trainer) or []
        place = next((index for index, other in enumerate(loaders) if other is loader), None)
        if place is None:
            # Lightning may set up validation in the stage "training", so this need not be a training loader.
            return _untracked_start(loader)
        epoch = _coming_epoch(self._trainer)
        if epoch != self._epoch:
            self._epoch = epoch
            self._starts = {}
        if place not in self._starts:
            self._starts[place] = torch.get_rng_state()
            draw()  # one number per loader and epoch, as an ordinary DataLoader takes
        loops.set_sampler_epoch(loader, epoch)
        return epoch, self._starts[place]

    def _restore_loading(self, trainer: Trainer, state: dict[str, Any]) -> None:
        same_epoch = state["epoch"] == _coming_epoch(trainer)
        mid_epoch = same_epoch and not state["ended"]
        self._epoch = None
        self._starts = {}
        if same_epoch:
            self._epoch = state["epoch"]
            self._starts = dict(state["starts"])
        loaders = _stateful(trainer)
        if mid_epoch and len(loaders) != len(state["loaders"]):
            message = f"{len(loaders)} training loaders can be resumed, but the checkpoint was saved with {len(state['loaders'])}"
            raise as_refusal(RuntimeError(message))
        # A tuner saves before there are any loaders, so the lengths may differ.
        for loader, saved in zip(loaders, state["loaders"], strict=False):
            if type(loader) is ResumableLoader:
                warn_if_inexact(as_given(loader))
                loader.restart()
                loader.load_state_dict(saved, repeat_epoch=mid_epoch)
            elif mid_epoch:
                # Lightning misses this if configure_optimizers has asked for the number of batches.
                loader.load_state_dict(saved)
        prefetched = _beginnings(trainer)
        loops.begin_pass(trainer)
        skips = mid_epoch and state["batches"] > 0
        repeating = _known_to_repeat(trainer, state) if skips else []
        # All ranks run one script, but random augmentations may hide the repetition from some. They would then end apart.
        gather = getattr(trainer.strategy, "gather", lambda own: {0: own})
        repeating = list(chain.from_iterable(gather(repeating).values()))
        left_alone = _skip_batches(trainer, state, repeating) if skips else {}
        # A stream that advances its own position has given the next batch to Lightning already.
        has_advanced = any(beginning != prefetched[place] for place, beginning in left_alone.items())
        if loops.ahead(trainer) and not has_advanced:
            # Loaders of unknown length are fetched one batch ahead, and that batch is from the wrong position.
            loops.replace_ahead(trainer, [loops.next_batch(trainer)])
        if same_epoch:
            # Stateful loaders may draw numbers when they begin. The saved state already includes those of this epoch.
            set_rng_state(state["rng"])


def restart_epoch(trainer: Trainer) -> None:
    """Let a resumed epoch begin again under a strategy without :class:`ExactResume`. Call it in ``on_train_start``."""
    if not trainer.fit_loop.epoch_loop.batch_progress.is_last_batch:
        _start_at_epoch(trainer, _coming_epoch(trainer))


def ordinary(checkpoint: dict[str, Any]) -> dict[str, Any]:
    """Return a copy of a checkpoint that any Trainer can load: without the states of `ResumableLoader`, and without secrets.

    Lightning refuses a checkpoint with more loader states than there are stateful loaders.
    """
    fit = checkpoint["loops"]["fit_loop"]
    states = [s for s in fit["state_dict"].get("combined_loader", ()) if not ResumableLoader.wrote(s)]
    kept = {name: value for name, value in fit["state_dict"].items() if name != "combined_loader"}
    if states:
        kept["combined_loader"] = states
    loops = {**checkpoint["loops"], "fit_loop": {**fit, "state_dict": kept}}
    callbacks = {name: _without_secret(state) for name, state in checkpoint.get("callbacks", {}).items()}
    return {**checkpoint, "loops": loops, "callbacks": callbacks}


def _without_secret(state: Any) -> Any:
    if isinstance(state, dict) and SECRET in state:
        return {name: value for name, value in state.items() if name != SECRET}
    return state


def _beginnings(trainer: Trainer) -> dict[int, int | None]:
    """Return how each wrapped training loader has begun its epoch, by its index."""
    loaders = enumerate(loops.training_loaders(trainer) or ())
    return {place: loader.beginning for place, loader in loaders if type(loader) is ResumableLoader}


def _known_to_repeat(trainer: Trainer, state: dict[str, Any]) -> list[int]:
    """Look at the first batch of each wrapped loader, and return the indices of those that have begun the epoch again."""
    passes = loops.passes(trainer)
    for place in _beginnings(trainer):
        passes[place] = chain(list(islice(passes[place], 1)), passes[place])
    loops.set_passes(trainer, passes)
    found = _beginnings(trainer)
    if "beginnings" not in state:  # checkpoints of 0.9.0 and before count on that
        return list(found)
    return [place for place, now in found.items() if now != -1 and now == state["beginnings"].get(place, now)]


def _skip_batches(trainer: Trainer, state: dict[str, Any], repeating: list[int]) -> dict[int, int | None]:
    """Drop the used batches of the ``repeating`` loaders. Return how the other wrapped ones have begun."""
    batches = state["batches"]
    passes = loops.passes(trainer)
    found = _beginnings(trainer)
    left_alone = {place: now for place, now in found.items() if place not in repeating}
    for place in left_alone:
        # A later checkpoint also counts its batches from the epoch's start.
        _stateful(trainer)[place].beginning = state["beginnings"].get(place)
        rank_zero_info("A training loader has not begun its epoch again, so the resumed run skips none of its batches")
    # These and stateful loaders are at their position already, and must not advance.
    resting = {place: one for place, one in enumerate(passes) if place in left_alone or place not in found}
    loops.set_passes(trainer, [repeat(None) if place in resting else one for place, one in enumerate(passes)])
    for done in range(batches):
        try:
            loops.next_of_passes(trainer)
        except StopIteration:
            message = (
                f"the training data ended after {done} batches, but the checkpoint was saved after {batches} of its epoch:"
                " resume with the same data, batch size and number of processes"
            )
            raise as_refusal(RuntimeError(message)) from None
    # The iterators are read again, because cycled loaders may have replaced theirs.
    loops.set_passes(trainer, [resting.get(place, one) for place, one in enumerate(loops.passes(trainer))])
    return left_alone


def _last_epoch(trainer: Trainer) -> int | None:
    """The epoch of the last batch, counted from 0; None before the first."""
    begun: int = trainer.fit_loop.epoch_progress.current.started  # type: ignore[attr-defined]
    if not begun:
        return None
    return begun - 1


def _coming_epoch(trainer: Trainer) -> int:
    """The current or next epoch, counted from 0."""
    return trainer.fit_loop.epoch_progress.current.processed  # type: ignore[attr-defined]


def _batches_used(trainer: Trainer) -> int:
    """The number of combined batches used in this epoch: those fetched, except waiting and current ones."""
    fetched = loops.fetched(trainer)
    if fetched is None:
        return 0
    return fetched - loops.ahead(trainer) - _batches_in_progress(trainer)


def _batches_in_progress(trainer: Trainer) -> int:
    if loops.step_fetches(trainer):
        return 0
    progress: Any = trainer.fit_loop.epoch_loop.batch_progress.current
    return int(progress.ready - progress.processed)


def _epoch_has_ended(trainer: Trainer) -> bool:
    """Whether training has used all batches that it needs of the epoch."""
    progress = trainer.fit_loop.epoch_loop.batch_progress
    counts: Any = progress.current
    skipped = counts.started < counts.processed  # on_train_batch_start returned -1
    return (loops.exhausted(trainer) or progress.is_last_batch or skipped) and not _batches_in_progress(trainer)


def _stateful(trainer: Trainer) -> list[Any]:
    return [loader for loader in loops.training_loaders(trainer) or () if is_stateful(loader)]


def _accumulated_gradients(trainer: Trainer) -> dict[str, torch.Tensor]:
    """Gradients that the next batch is added to; with manual optimization all, because only the user knows."""
    module = trainer.lightning_module
    if module.automatic_optimization and not loops.accumulates(trainer):
        return {}
    if not module.automatic_optimization and trainer.training and loops.validates_next(trainer):
        return {}  # Lightning clears them for the next validation, which a resumed run skips
    return {name: local(p.grad.detach()) for name, p in module.named_parameters() if p.grad is not None}


def _set_gradient(parameter: torch.Tensor, gradient: torch.Tensor) -> None:
    if hasattr(parameter, "to_local"):
        parameter.grad = torch.zeros_like(parameter)
        local(parameter.grad).copy_(gradient)
    else:
        parameter.grad = gradient.to(parameter.device)


def _untracked_start(loader: SeededLoader) -> Start:
    """Return the start of a pass that is not saved. A new object equals no epoch, so each such pass is a first one."""
    return object(), torch.get_rng_state()


def _correct_counters(saved: dict[str, Any], state: dict[str, Any]) -> None:
    """Count the current batch as not started, a skipped one as done, and an epoch that was stopped early as unfinished."""
    epochs = saved["epoch_progress"]
    current = saved["epoch_loop.batch_progress"]["current"]
    total = saved["epoch_loop.batch_progress"]["total"]
    if current["processed"] < current["ready"]:
        total["ready"] -= current["ready"] - current["completed"]
        current["ready"] = current["started"] = current["processed"] = current["completed"]
    for name in ("started", "processed", "completed"):  # Lightning compares the totals to find where it stopped
        total[name] = total["ready"] - (current["ready"] - current[name])
    mid_epoch = state["epoch"] is not None and not state["ended"]
    if mid_epoch and epochs["current"]["processed"] > state["epoch"]:
        for counts in (epochs["current"], epochs["total"]):
            counts["processed"] = counts["completed"] = state["epoch"]


def _correct_loops(trainer: Trainer, state: dict[str, Any]) -> None:
    """Let the loops continue where the checkpoint was taken, in cases where Lightning's own counters do not."""
    is_staged = has_stages(trainer)
    if state["epoch"] is None:
        return
    begins_next = _coming_epoch(trainer) > state["epoch"] or not (is_staged or loops.validation_unfinished(trainer))
    if state["ended"] and begins_next:
        _start_at_epoch(trainer, state["epoch"] + 1)
    elif not is_staged:
        loops.forget_restart_of_epochs(trainer)
        trainer.fit_loop.epoch_progress.total.reset_on_restart()
        batches: Any = trainer.fit_loop.epoch_loop.batch_progress
        for counts in (batches.current, batches.total):
            counts.completed = counts.processed


def _allow_plateau_step(trainer: Trainer) -> None:
    """Let ``ReduceLROnPlateau`` step after a resumed epoch if its metric is there again. Lightning would never do that."""
    monitors = {config.monitor for config in trainer.lr_scheduler_configs if config.reduce_on_plateau}
    if trainer.fit_loop.restarting and monitors and monitors <= trainer.callback_metrics.keys():
        loops.forget_restart_of_epochs(trainer)


def _start_at_epoch(trainer: Trainer, epoch: int) -> None:
    """Let the loops start with a new epoch, ``epoch``, counted from 0.

    With ``max_steps`` Lightning would continue the finished epoch. After a checkpoint of its last ``on_train_batch_end`` it
    would count one epoch less as started than as finished, which breaks the next resume.
    """
    loops.forget_restart(trainer)
    progress: Any = trainer.fit_loop.epoch_progress
    for epochs in (progress.current, progress.total):
        epochs.ready = epochs.started = epochs.processed = epochs.completed = epoch
    batches: Any = trainer.fit_loop.epoch_loop.batch_progress
    if batches.total.completed < batches.total.processed:
        batches.total.completed = batches.total.processed
        loops.count_one_more_step(trainer)
