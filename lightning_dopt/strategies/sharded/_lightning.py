"""The private names of Lightning that a sharded run needs. Checked with Lightning 2.4 to 2.6."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack
from importlib import import_module
from typing import Any

from lightning_dopt._patch import patched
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


def around_loops(
    trainer: Any, after_evaluation: Callable[[], None], around: Callable[[], AbstractContextManager[None]]
) -> ExitStack:
    """Let ``after_evaluation`` run before the hooks ``on_validation_end`` and ``on_test_end``, and all loops within ``around``.

    Returns:
        What undoes this when it is closed.
    """

    def first(usual: Callable[..., None]) -> Callable[..., None]:
        def call(*args: Any, **kwargs: Any) -> None:
            after_evaluation()
            usual(*args, **kwargs)

        return call

    stack, run = ExitStack(), trainer._run_stage

    def run_stage() -> Any:
        with around():
            return run()

    stack.enter_context(patched(trainer, _run_stage=run_stage))
    for loop in (trainer.fit_loop.epoch_loop.val_loop, trainer.validate_loop, trainer.test_loop):
        stack.enter_context(patched(loop, _on_evaluation_end=first(loop._on_evaluation_end)))
    return stack
