"""Add LoRA adapters of ``peft`` to a pretrained causal language model."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch

from lightning_dopt.errors import RefusalError

ALL_LINEAR = "all-linear"


def _named(paths: Sequence[str], target: str) -> list[str]:
    return [path for path in paths if f".{path}".endswith(f".{target}")]


def _refuse_unknown(unknown: Sequence[str], paths: Sequence[str]) -> None:
    """``peft`` is silent about a target that matches nothing if another one matches."""
    if unknown:
        known = ", ".join(dict.fromkeys(path.rpartition(".")[2] for path in paths))
        raise RefusalError(
            f"--model.lora_targets: no linear layer of the blocks is named {unknown[0]!r}; choose from {known}"
        )


def targeted(layers: Sequence[str], targets: Sequence[str]) -> list[str]:
    """Return the layers with a path that ends in one of the targets.

    Raises:
        ValueError: a target matches no layer.
    """
    _refuse_unknown([target for target in targets if not _named(layers, target)], layers)
    return [layer for layer in layers if any(_named([layer], target) for target in targets)]


def experts_of(model: Any) -> dict[str, Any]:
    """Return the weights in which a mixture stacks the matrices of its experts. They belong to no linear layer."""
    stacks = ((name, weight) for name, weight in model.named_parameters() if weight.dim() == 3)
    return {name: weight for name, weight in stacks if "experts" in name.split(".")}


def _in_experts(stacks: Sequence[str], target: str, targets: Sequence[str]) -> list[str]:
    """Return the stacks that a target names."""
    if target == "experts":
        return list(stacks)
    halves = {"gate_proj", "up_proj"}
    return _named(stacks, "gate_up_proj" if target in halves and halves <= set(targets) else target)


def add_adapters(
    model: Any, rank: int, base: str, alpha: float | None, dropout: float | None, targets: Sequence[str] | None
) -> None:
    """Add adapters in place: without the wrapper ``PeftModel`` the model keeps its class, by which a pipeline cuts it.

    Raises:
        ValueError: a target matches no layer and no expert.
    """
    import peft
    from transformers.pytorch_utils import Conv1D

    head = model.get_output_embeddings()
    kinds = torch.nn.Linear | Conv1D
    layers = [name for name, part in model.named_modules() if isinstance(part, kinds) and part is not head]
    stacks = list(experts_of(model))
    names = [name for target in targets or () for name in (layers if target == ALL_LINEAR else [target])]
    found = {name: _named(layers, name) for name in names}
    reached = {name: _in_experts(stacks, name, names) for name in names if not found[name]}
    # Peft knows the names that the experts of some models had before they were stacked.
    modules = [path for name in names if name != "experts" for path in found[name] or [name]]
    parameters = sorted({stack for each in reached.values() for stack in each})
    unknown = [name for name, each in reached.items() if not each]
    choices = [*layers, *stacks, *["experts"] * bool(stacks)]
    if not stacks:
        _refuse_unknown(unknown, choices)
    scale: Any = alpha or 2 * rank  # peft declares an integer, and takes any number
    config = peft.LoraConfig(
        r=rank,
        lora_alpha=scale,
        lora_dropout=dropout or 0.0,
        target_modules=modules if targets else ALL_LINEAR,
        fan_in_fan_out=any(isinstance(part, Conv1D) for part in model.modules()),
        task_type="CAUSAL_LM",
        base_model_name_or_path=base,
    )
    if parameters:
        config.target_parameters = parameters
    peft.inject_adapter_in_model(config, model)
    _refuse_unknown([name for name in unknown if name in (config.target_modules or ())], choices)
    for parameter in model.parameters():
        if parameter.requires_grad:
            parameter.data = parameter.data.float()
