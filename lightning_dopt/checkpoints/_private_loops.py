"""The private names of Lightning's loops and loaders that exact resume needs, each with its reason, in one place.

Checked with Lightning 2.4 to 2.6. Lightning has no public way to read the position of training within an epoch, nor to set
it. If a name disappears, resuming raises an error instead of continuing with other data, and its tests fail.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from lightning_dopt.lightning import CombinedLoader, Trainer
from lightning_dopt.lightning import set_sampler_epoch as _set_sampler_epoch

# ---------------------------------------------------------------------- loaders


def set_sampler_epoch(loader: object, epoch: int) -> None:
    """Set the epoch of a loader's samplers; on resume Lightning does this only after the first fetch."""
    _set_sampler_epoch(loader, epoch)


def training_loaders(trainer: Trainer) -> list[Any] | None:
    """The training loaders in order; ``None`` before they are created (a tuner saves then) and after ``fit``."""
    combined: CombinedLoader | None = trainer.fit_loop._combined_loader
    if combined is None:
        return None
    return combined.flattened


def replace_loaders(trainer: Trainer, replacement: Callable[[Any], Any]) -> None:
    """Replace each loader that a fit has for training and validation."""
    for loop in (trainer.fit_loop, trainer.fit_loop.epoch_loop.val_loop):
        if loop._combined_loader is not None:
            loop._combined_loader.flattened = list(map(replacement, loop._combined_loader.flattened))


def new_training_loaders(trainer: Trainer) -> list[Any]:
    """The training loaders as the user's code returns them, before any loader of the Trainer exists."""
    loaders = trainer.fit_loop._data_source.dataloader()
    if not isinstance(loaders, CombinedLoader):
        loaders = CombinedLoader(loaders)
    return loaders.flattened


def first_batch(trainer: Trainer, device: Any) -> Any:
    """The first training batch on a device, from a loader of its own, before any loader of the Trainer exists."""
    loaders = trainer.fit_loop._data_source.dataloader()
    batch, _, _ = next(iter(CombinedLoader(loaders, "max_size_cycle")))
    return on_device(trainer, batch, device)


def fresh_loaders(trainer: Any) -> Any:
    """Ask for the loaders of the present fit, validation, test or prediction, before the Trainer does."""
    return getattr(trainer, f"{trainer.state.fn.value}_loop")._data_source.dataloader()


def on_device(trainer: Trainer, batch: Any, device: Any) -> Any:
    """Move a batch to a device, with the module's hooks."""
    batch = trainer.lightning_module._on_before_batch_transfer(batch)
    return trainer.strategy.batch_to_device(batch, device)


def validation_seconds(trainer: Trainer) -> float | None:
    """The seconds between two validations, if ``val_check_interval`` is a time."""
    return getattr(trainer, "_val_check_time_interval", None)


def begin_pass(trainer: Trainer) -> None:
    """Start a pass over the training loaders."""
    iter(_combined(trainer))


def next_batch(trainer: Trainer) -> Any:
    """Fetch the next combined batch, as Lightning's fetcher does."""
    return next(_combined(trainer))


def next_of_passes(trainer: Trainer) -> None:
    """Fetch the next combined batch without counting it.

    Raises:
        StopIteration: the data has ended.
    """
    next(_mode(trainer))


def passes(trainer: Trainer) -> list[Any]:
    """The iterators of the current pass, one for each loader; cycled loaders replace theirs."""
    return list(_mode(trainer).iterators)


def set_passes(trainer: Trainer, iterators: list[Any]) -> None:
    """Replace the iterators of the current pass."""
    _mode(trainer).iterators = iterators


def _combined(trainer: Trainer) -> Any:
    combined = trainer.fit_loop._combined_loader
    assert combined is not None
    return combined


def _mode(trainer: Trainer) -> Any:
    """The iterator that combines the loaders: up to the shortest, cycling the short ones, ..."""
    mode = _combined(trainer)._iterator
    assert mode is not None
    return mode


# ---------------------------------------------------------------------- fetching


def fetched(trainer: Trainer) -> int | None:
    """The number of combined batches fetched in this epoch; ``None`` outside a pass."""
    combined = trainer.fit_loop._combined_loader
    if combined is None or combined._iterator is None:
        return None
    return combined._iterator._idx


def ahead(trainer: Trainer) -> int:
    """The number of fetched batches that training has not received yet."""
    return len(getattr(trainer.fit_loop._data_fetcher, "batches", ()))


def replace_ahead(trainer: Trainer, batches: list[Any]) -> None:
    """Replace the fetched batches that training has not received yet."""
    trainer.fit_loop._data_fetcher.batches = batches  # type: ignore[union-attr]


def step_fetches(trainer: Trainer) -> bool:
    """Whether ``training_step(dataloader_iter)`` fetches batches itself; Lightning then counts a batch before it is fetched."""
    return not hasattr(trainer.fit_loop._data_fetcher, "batches")


def exhausted(trainer: Trainer) -> bool:
    """Whether training has received the last batch of the epoch."""
    fetcher = trainer.fit_loop._data_fetcher
    return fetcher is not None and fetcher.done


# ---------------------------------------------------------------------- loops


def accumulates(trainer: Trainer) -> bool:
    """Whether gradients accumulate over the next batch, with automatic optimization."""
    return trainer.fit_loop.epoch_loop._should_accumulate()


def validates_next(trainer: Trainer) -> bool:
    """Whether validation follows the current batch."""
    fetcher = trainer.fit_loop._data_fetcher
    return fetcher is not None and trainer.fit_loop.epoch_loop._should_check_val_fx(fetcher)


def has_stages(trainer: Trainer) -> bool:
    """Whether Lightning (since 2.5) stores where in an epoch it restarts; older versions repeat part of a finished epoch."""
    return hasattr(trainer.fit_loop, "_restart_stage")


@contextmanager
def validation_due(trainer: Trainer) -> Iterator[None]:
    """Within the block, checkpoints count as saved during the next validation, so that a resumed run repeats it."""
    counts: Any = trainer.fit_loop.epoch_loop.val_loop.batch_progress.total
    counts.ready += 1
    counts.started += 1
    try:
        yield
    finally:
        counts.ready -= 1
        counts.started -= 1


def validation_unfinished(trainer: Trainer) -> bool:
    """Whether the restored checkpoint was saved during a validation, or within :func:`validation_due`."""
    counts: Any = trainer.fit_loop.epoch_loop.val_loop.batch_progress.total
    return bool(counts.ready > counts.completed)


def forget_restart(trainer: Trainer) -> None:
    """Start the next epoch as if nothing had been restored."""
    loop: Any = trainer.fit_loop
    loop._restarting = loop.epoch_loop.restarting = False
    if hasattr(loop, "reset_restart_stage"):
        loop.reset_restart_stage()
        loop.epoch_loop.reset_restart_stage()


def forget_restart_of_epochs(trainer: Trainer) -> None:
    """Continue the current epoch without a restart of the loop over epochs, which would repeat or omit steps of schedulers."""
    loop: Any = trainer.fit_loop
    loop._restarting = False  # the property would also tell the loop over batches


def count_one_more_step(trainer: Trainer) -> None:
    """Add one to the batches that define the steps of loggers."""
    trainer.fit_loop.epoch_loop._batches_that_stepped += 1


def checkpoint_connector(trainer: Trainer) -> Any:
    """The object that restores the schedulers. No hook runs between their creation and that under all strategies."""
    return trainer._checkpoint_connector


def keep_share_of_epoch(trainer: Trainer, batches_before: int) -> None:
    """Let a resumed epoch of another length continue at the same share of it, at the start of a step."""
    counts: Any = trainer.fit_loop.epoch_loop.batch_progress.current
    batches = int(trainer.num_training_batches)
    done = counts.ready * batches // batches_before
    if 0 < counts.ready < batches_before:
        per_step = trainer.accumulate_grad_batches
        done = max(done // per_step, 1) * per_step
    shift = min(done, batches) - counts.ready
    for name in ("ready", "started", "processed", "completed"):
        setattr(counts, name, getattr(counts, name) + shift)
