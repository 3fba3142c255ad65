"""Add LoRA adapters of ``peft`` to a pretrained causal language model."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch

from lightning_dopt.errors import RefusalError


def targeted(layers: Sequence[str], targets: Sequence[str]) -> list[str]:
    """Return the layers with a path that ends in one of the targets.

    Raises:
        ValueError: a target matches no layer. ``peft`` is silent if another one does.
    """
    for target in targets:
        if not any(f".{layer}".endswith(f".{target}") for layer in layers):
            known = ", ".join(dict.fromkeys(layer.rpartition(".")[2] for layer in layers))
            raise RefusalError(
                f"--model.lora_targets: no linear layer of the blocks is named {target!r}; choose from {known}"
            )
    endings = tuple(f".{target}" for target in targets)
    return [layer for layer in layers if f".{layer}".endswith(endings)]


def add_adapters(
    model: Any, rank: int, base: str, alpha: float | None, dropout: float | None, targets: Sequence[str] | None
) -> None:
    """Add adapters in place: without the wrapper ``PeftModel`` the model keeps its class, by which a pipeline cuts it."""
    import peft
    from transformers.pytorch_utils import Conv1D

    modules: str | list[str] = "all-linear"
    if targets:
        head = model.get_output_embeddings()
        linear = {name: part for name, part in model.named_modules() if isinstance(part, torch.nn.Linear | Conv1D)}
        modules = targeted([name for name, part in linear.items() if part is not head], targets)
    scale: Any = alpha or 2 * rank  # peft declares an integer, and takes any number
    config = peft.LoraConfig(
        r=rank,
        lora_alpha=scale,
        lora_dropout=dropout or 0.0,
        target_modules=modules,
        fan_in_fan_out=any(isinstance(part, Conv1D) for part in model.modules()),
        task_type="CAUSAL_LM",
        base_model_name_or_path=base,
    )
    peft.inject_adapter_in_model(config, model)
    for parameter in model.parameters():
        if parameter.requires_grad:
            parameter.data = parameter.data.float()
