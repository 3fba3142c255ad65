"""The private names of Lightning that a sharded run needs. Checked with Lightning 2.4 to 2.6."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack
from functools import partial
from importlib import import_module
from typing import Any

from lightning_dopt._utils.patch import patched, wrap
from lightning_dopt.lightning import LightningModule, ModelParallelStrategy


def saving() -> Any:
    """The module in which ``load_from_checkpoint`` reads its file with ``pl_load``."""
    return import_module(f"{LightningModule.__module__.rpartition('.')[0]}.saving")


def without_weights() -> AbstractContextManager[None]:
    """Within the block, ``ModelParallelStrategy.load_checkpoint`` loads everything but the module's weights."""
    reader = import_module(ModelParallelStrategy.__module__)._load_checkpoint
    fabric = import_module(reader.__module__)
    usual = fabric._distributed_checkpoint_load

    def load_shards(state: dict[str, Any], path: Any) -> None:
        if "state_dict" not in state:
            usual(state, path)

    return patched(fabric, _distributed_checkpoint_load=load_shards, _load_raw_module_state=lambda *_, **__: None)


def after_evaluation(trainer: Any, call: Callable[[], None]) -> ExitStack:
    """Let ``call`` run before the hooks ``on_validation_end`` and ``on_test_end``, until the returned stack is closed."""

    def first(usual: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        call()
        usual(*args, **kwargs)

    stack = ExitStack()
    for loop in (trainer.fit_loop.epoch_loop.val_loop, trainer.validate_loop, trainer.test_loop):
        wrap(stack, loop, "_on_evaluation_end", first)
    return stack


def after_last_batch(trainer: Any, call: Callable[[bool], None]) -> ExitStack:
    """Let ``call`` run after the last batch of each loader in an evaluation, and with ``True`` after those of all loaders.

    That is before logged values are reduced. It ends when the returned stack is closed.
    """

    def first(last: bool, usual: Callable[[], Any]) -> Any:
        call(last)
        return usual()

    stack, loops = ExitStack(), (trainer.fit_loop.epoch_loop.val_loop, trainer.validate_loop, trainer.test_loop)
    for loop in loops:
        wrap(stack, loop, "_store_dataloader_outputs", partial(first, False))
    for loop in (*loops, trainer.predict_loop):
        wrap(stack, loop, "on_run_end", partial(first, True))
    return stack


def is_accumulating(trainer: Any) -> bool:
    """Whether Lightning runs further batches before it steps the optimizer."""
    return bool(trainer.lightning_module.automatic_optimization and trainer.fit_loop._should_accumulate())


def save_whole_files(strategy: Any) -> None:
    """Give a ``ModelParallelStrategy`` the option ``save_distributed_checkpoint=False``."""
    strategy._save_distributed_checkpoint = False


def split_over(strategy: Any, groups: int, size: int) -> None:
    """Let a ``ModelParallelStrategy`` make a mesh with ``size`` ranks along its axis ``"tensor_parallel"``."""
    strategy._data_parallel_size, strategy._tensor_parallel_size = groups, size
