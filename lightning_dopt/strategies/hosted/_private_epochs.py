"""The private names of Lightning's loops by which epochs follow the calendar of a run, in one place.

Checked with Lightning 2.4 to 2.6. Lightning ends an epoch where the loader ends, and has no public way to do otherwise.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack
from typing import Any

from lightning_dopt._utils.patch import patched, wrap
from lightning_dopt.checkpoints import _private_loops as loops
from lightning_dopt.checkpoints.resumable_loader import SeededLoader
from lightning_dopt.lightning import CombinedLoader, pytorch, sized_len  # type: ignore[attr-defined]


def batches_of_a_pass(trainer: Any) -> float:
    """Return the batches of one pass over the loaders, within ``limit_train_batches``; infinite for a stream."""
    return sized_len(trainer.fit_loop._combined_loader) or math.inf


def batches_without_limit(trainer: Any) -> float:
    """Return the same number without ``limit_train_batches``."""
    combined = trainer.fit_loop._combined_loader
    lengths = [range(length) for length in map(sized_len, combined.flattened) if length]
    if len(lengths) < len(combined.flattened):
        return math.inf
    return len(iter(CombinedLoader(lengths, combined._mode)))


def begin_pass(trainer: Any, repeats: bool) -> None:
    """Start a new pass over the training loaders. One that ``repeats`` them within an epoch draws new random numbers."""
    for loader in loops.training_loaders(trainer) or ():
        if repeats and issubclass(type(loader), SeededLoader):
            loader._ended = True
        loops.set_sampler_epoch(loader, trainer.current_epoch)
    iter(trainer.fit_loop._data_fetcher)


def is_within_pass(trainer: Any) -> bool:
    """Return whether training has received some batches of the present pass over the loaders, but not all."""
    return (loops.fetched(trainer) or 0) > loops.ahead(trainer) and not loops.exhausted(trainer)


def keeping_the_pass(trainer: Any) -> AbstractContextManager[None]:
    """Within the block, Lightning begins an epoch without a new pass, as it does after a checkpoint."""
    return patched(trainer.fit_loop.epoch_loop, _restarting=True)


def is_within_epoch(trainer: Any) -> bool:
    """Return whether the present epoch has begun, as it has after a checkpoint from its middle."""
    counts = trainer.fit_loop.epoch_progress.current
    return bool(counts.started > counts.processed)


def call_hook(trainer: Any, owner: Any, name: str) -> None:
    """Call a hook of the module or of one callback as Lightning does, so that it may log."""
    if owner is trainer.lightning_module:
        pytorch.trainer.call._call_lightning_module_hook(trainer, name)
        return
    with patched(trainer, callbacks=[owner]):
        pytorch.trainer.call._call_callback_hooks(trainer, name)


def wrap_module_hook(stack: ExitStack, module: Any, name: str, wrapper: Callable[..., Any]) -> None:
    """Until the stack is closed, Lightning's call of this hook goes through ``wrapper(original, ...)``, which may catch errors."""

    def call(original: Callable[..., Any], trainer: Any, hook_name: str, *args: Any, **kwargs: Any) -> Any:
        if hook_name != name or trainer.lightning_module is not module:
            return original(trainer, hook_name, *args, **kwargs)
        with patched(module, _current_fx_name=module._current_fx_name):  # Lightning restores it only after a success
            return wrapper(original, trainer, hook_name, *args, **kwargs)

    wrap(stack, pytorch.trainer.call, "_call_lightning_module_hook", call)


def start_at_epoch(trainer: Any, epoch: int) -> None:
    """Let the loops begin this epoch next, and drop what has been logged in the one before."""
    loops.forget_restart(trainer)
    progress = trainer.fit_loop.epoch_progress
    for counts in (progress.current, progress.total):
        counts.ready = counts.started = counts.processed = counts.completed = epoch
    batches = trainer.fit_loop.epoch_loop.batch_progress
    batches.total.completed = batches.total.processed
    batches.reset_on_run()
    trainer._logger_connector.reset_results()


def validating_if(trainer: Any, is_due: bool) -> AbstractContextManager[None]:
    """Within the block, this answer replaces Lightning's decision whether to validate after a batch."""
    return patched(trainer.fit_loop.epoch_loop, _should_check_val_fx=lambda *_: is_due)


def validate(trainer: Any) -> None:
    """Run a validation after the last epoch."""
    loop = trainer.fit_loop.epoch_loop
    trainer.validating = True
    # Loggers count the last batch as the present one, as in a validation right after it.
    with patched(loop, _batches_that_stepped=max(loop._batches_that_stepped - 1, 0)):
        loop.val_loop.run()
    trainer.training = True


def is_stopping(trainer: Any) -> bool:
    """Return whether the Trainer was told to stop, and ``min_epochs`` and ``min_steps`` allow it."""
    return bool(trainer.should_stop and trainer.fit_loop._can_stop_early)


def seconds_of(timer: Any) -> float | None:
    """Return the ``max_time`` of a ``Timer``."""
    return timer._duration
