"""A copy of a LightningModule, with which a callback computes losses and gradients without changing the training."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from copy import deepcopy
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.attention import SDPBackend, sdpa_kernel

from lightning_dopt._utils.patch import ignore
from lightning_dopt._utils.tensors import at_least_float32
from lightning_dopt.checkpoints.rng import same_random_numbers
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import DummyLogger, LightningModule, Trainer, _private

_DROPOUT = (nn.Dropout, nn.Dropout1d, nn.Dropout2d, nn.Dropout3d, nn.AlphaDropout)


@contextmanager
def copied(
    owner: str, trainer: Trainer, module: LightningModule
) -> Iterator[tuple[nn.Module, Callable[[Any], Tensor]]]:
    """Yield a copy of the module, in at least float32 and without dropout, and its loss of a batch.

    Logs and changes of ``training_step`` are lost, and the random generators do not advance.

    Raises:
        ValueError: the module cannot be copied.
    """
    compiled = _private.is_compiled(module)
    shared: list[object] = [trainer]
    if compiled:
        shared.append(module._compiler_ctx)
    try:
        copy: Any = deepcopy(module, {id(each): each for each in shared})  # the memo keeps these from being copied
    except Exception as error:
        reason = (str(error).splitlines() or [type(error).__name__])[0]
        raise RefusalError(f"{owner}: cannot copy {type(module).__name__} ({reason})") from error
    if compiled:  # compiled functions have no second derivative
        _private.uncompile_copy(copy)
    for part in copy.modules():
        if isinstance(part, _DROPOUT):
            part.eval()  # the loss must be a function of weights and batch alone
    for tensor in (*copy.parameters(), *copy.buffers()):
        tensor.data = at_least_float32(tensor.data)
    copy.log = copy.log_dict = ignore
    positions = len(inspect.signature(module.training_step).parameters)

    def loss(batch: Any) -> Tensor:
        # The step may or may not take the index of the batch.
        arguments = (batch, 0)[:positions]
        out = copy.training_step(*arguments)
        if isinstance(out, dict):
            return out["loss"]
        return out

    loggers = trainer.loggers
    trainer.loggers = [DummyLogger() for _ in loggers]  # the step may also use self.logger directly
    copy.trainer = trainer
    try:
        with same_random_numbers(), torch.enable_grad(), _second_derivatives():
            yield copy, loss
    finally:
        trainer.loggers = loggers


@contextmanager
def _second_derivatives() -> Iterator[None]:
    """Within the block, no operation runs in a fused form without a second derivative."""
    with torch.backends.cudnn.flags(enabled=False), sdpa_kernel(SDPBackend.MATH):
        yield
