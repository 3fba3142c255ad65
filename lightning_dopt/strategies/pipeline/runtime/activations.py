"""Measure the memory that a block keeps for its backward pass, on a model without weights."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, ExitStack
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from lightning_dopt._utils.patch import patched
from lightning_dopt._utils.random import forked_random

from .found import FoundFamily, find_family
from .found_stage import found_stages
from .registered import Family, is_of_transformers, registered_stages
from .stage import Stage

_LENGTHS = (32, 64, 96)
"""The bytes follow a parabola, since attention may keep a number for each pair of tokens. Three short rows determine it."""


class Activations:
    """Runs one block of each kind with the kernels of a device. Zeros stand for its weights.

    Args:
        model: A causal language model of ``transformers``.
        family: Its family.
        device: The device that will train.
        precision: Returns the context of a forward pass.
    """

    def __init__(
        self, model: Any, family: Family, device: torch.device, precision: Callable[[], AbstractContextManager[Any]]
    ) -> None:
        self._model = model
        self._family = family
        self._device = device
        self._precision = precision
        self._parabolas: dict[object, list[float]] = {}

    def of_block(self, number: int, rows: int, length: int) -> float:
        """Return the bytes that a block keeps for so many rows of a length, without activation checkpointing."""
        unit = len(self._family.before) + number
        block = self._model.get_submodule(self._family.blocks)[number]
        kind = type(block), tuple(parameter.shape for parameter in block.parameters())
        if kind not in self._parabolas:
            stage = _block_stages(self._model, self._family, [unit, unit + 1])[1]
            measured = [self._measure(stage, each) for each in _LENGTHS]
            self._parabolas[kind] = np.polyfit(_LENGTHS, measured, 2).clip(min=0).tolist()
        of_pair, of_token, fixed = self._parabolas[kind]
        return fixed + rows * length * (of_token + of_pair * length)

    def _measure(self, stage: nn.Module, length: int) -> int:
        storages: dict[int, Tensor] = {}

        def keep(tensor: Tensor) -> Tensor:
            storages[tensor.untyped_storage().data_ptr()] = tensor
            return tensor.detach()

        tensors: dict[str, Tensor] = {name: buffer.to(self._device) for name, buffer in stage.named_buffers()}
        for name, parameter in stage.named_parameters():
            # The kernels for a stack of experts need a real matrix.
            shape = parameter.shape[1:] if parameter.dim() > 2 else ()
            zero = torch.zeros(shape, dtype=parameter.dtype, device=self._device)
            tensors[name] = zero.expand(parameter.shape).requires_grad_(parameter.requires_grad)
        embeddings = self._model.get_input_embeddings().weight
        hidden = torch.zeros(1, length, embeddings.shape[1], dtype=embeddings.dtype, device=self._device)
        with ExitStack() as stack:
            for part in stage.modules():
                if getattr(part, "gradient_checkpointing", False):
                    stack.enter_context(patched(part, gradient_checkpointing=False))
            stack.enter_context(forked_random(self._device, 0))
            stack.enter_context(torch.inference_mode(False))
            stack.enter_context(torch.enable_grad())
            stack.enter_context(self._precision())
            stack.enter_context(torch.autograd.graph.saved_tensors_hooks(keep, lambda tensor: tensor))
            torch.func.functional_call(stage, tensors, hidden.clone().requires_grad_())
        for tensor in tensors.values():
            storages.pop(tensor.untyped_storage().data_ptr(), None)
        return sum(tensor.untyped_storage().nbytes() for tensor in storages.values())


def _block_stages(model: nn.Module, family: Family, starts: Sequence[int]) -> list[Stage]:
    """Cut a model before the units with these indices."""
    if isinstance(family, FoundFamily):
        return [*found_stages(family, starts)]
    if is_of_transformers(model):
        return [*found_stages(find_family(model), starts)]
    return [*registered_stages(model, family, starts)]
