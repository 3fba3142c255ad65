"""Load the export of a model that keeps its low-rank layers, such as a CR-Net."""

from __future__ import annotations

import json
import os
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from lightning_dopt.errors import RefusalError
from lightning_dopt.files import first_line, read_text
from lightning_dopt.lowrank.convert import convert_as
from lightning_dopt.lowrank.notes import CONVERSIONS, WEIGHTS


def load(folder: str | os.PathLike[str], module: nn.Module | None = None) -> Any:
    """Load a model that ``dopt export`` or ``save_pretrained`` has written after training with any low-rank method.

    Args:
        folder: The export.
        module: For a model that is neither from ``transformers`` nor from timm: a new module with the same arguments as
            the trained one. It is converted in place.

    Returns:
        The model, in evaluation mode.

    Raises:
        ValueError: the folder is not such an export, or its weights do not fit.
    """
    name = os.path.expanduser(folder)
    has_config = Path(name, "config.json").is_file()
    if not has_config and not is_low_rank(name):
        raise RefusalError(f"{folder}: has neither config.json nor {CONVERSIONS}; name a folder from `dopt export`")
    if has_config and module is not None:
        raise RefusalError(f"{folder}: describes its own model; leave out the argument `module`")
    if not has_config:
        return _load_module(name, module).eval()
    config = json.loads(read_text(Path(name, "config.json")))
    if "pretrained_cfg" in config:
        return create_timm(f"local-dir:{name}", pretrained=True).eval()

    import transformers

    model, report = from_pretrained(getattr(transformers, config["architectures"][0]), name)
    _refuse_unfit(name, [*report["missing_keys"], *report["unexpected_keys"]])
    return model


def is_low_rank(name: str) -> bool:
    """Check for a folder with a model that must be converted before its weights fit."""
    return os.path.isfile(os.path.join(name, CONVERSIONS))


def from_pretrained(kind: Any, name: str, **options: Any) -> tuple[Any, dict[str, Any]]:
    """Return the model and the report of ``kind.from_pretrained``, also for an export with low-rank layers."""
    if not is_low_rank(name):
        return kind.from_pretrained(name, trust_remote_code=False, output_loading_info=True, **options)

    import transformers

    config = options.pop("config", None) or transformers.AutoConfig.from_pretrained(name, trust_remote_code=False)
    may_differ = options.pop("ignore_mismatched_sizes", False)
    options = {key: value for key, value in options.items() if value != "auto"}  # the configuration has the data type
    model = kind.from_config(config, **options) if hasattr(kind, "from_config") else kind(config)
    report = _fill(model, name, _tensors(Path(name, WEIGHTS)))
    if not may_differ:
        _refuse_unfit(name, report["mismatched_keys"])
    with suppress(OSError):  # a classifier has none
        model.generation_config = transformers.GenerationConfig.from_pretrained(name)
    # Hosted runs would otherwise ask transformers for the weights of this name.
    model.name_or_path = ""
    return model.eval(), report


def create_timm(name: str, pretrained: bool = False, **options: Any) -> Any:
    """Return ``timm.create_model(...)``, also for an export with low-rank layers. Its head may get another size."""
    import timm

    folder = name.removeprefix("local-dir:")
    if folder == name or not is_low_rank(folder):
        return timm.create_model(name, pretrained, **options)
    model: Any = timm.create_model(name, False, **options)
    if not pretrained:
        _convert(model, folder)
        return model
    report = _fill(model, folder, _tensors(Path(folder, WEIGHTS)))
    head = model.pretrained_cfg.get("classifier") or ()
    heads = [head] if isinstance(head, str) else head
    _refuse_unfit(folder, [key for keys in report.values() for key in keys if key.rpartition(".")[0] not in heads])
    return model


def refuse_adapters(name: str) -> None:
    """Refuse LoRA on low-rank layers: adapters would reach only the few layers that are still dense."""
    if is_low_rank(name):
        raise RefusalError(f"--model.lora: {name} already has low-rank layers; train it whole, with --model.lora 0")


def _load_module(folder: str, module: nn.Module | None) -> nn.Module:
    if module is None:
        raise RefusalError(f"{folder}: holds a custom module; pass a new one, as in lowrank.load(folder, MyModule())")
    if configure := getattr(module, "configure_model", None):
        configure()
    state = _tensors(Path(folder, "model.safetensors"))
    if Path(folder, "extra_state.pt").exists():
        state |= torch.load(Path(folder, "extra_state.pt"), weights_only=True)
    report = _fill(module, folder, state)
    _refuse_unfit(folder, [key for keys in report.values() for key in keys])
    return module


def _convert(model: nn.Module, folder: str) -> None:
    file = Path(folder, CONVERSIONS)
    try:
        convert_as(model, json.loads(read_text(file)))
    except (json.JSONDecodeError, KeyError, TypeError) as error:
        raise RefusalError(f"{file}: is damaged ({first_line(error)}); export the model again") from error


def _tensors(file: Path) -> dict[str, Any]:
    from safetensors import SafetensorError
    from safetensors.torch import load_file

    try:
        return load_file(file)
    except SafetensorError as error:
        raise RefusalError(f"{file}: is damaged ({first_line(error)}); export the model again") from error


def _fill(model: nn.Module, folder: str, state: dict[str, Any]) -> dict[str, list[str]]:
    """Convert a model, load the weights that fit, and report the others as ``transformers`` does."""
    _convert(model, folder)
    shapes = {key: value.shape for key, value in model.state_dict().items() if isinstance(value, Tensor)}
    mismatched = [key for key in state if key in shapes and state[key].shape != shapes[key]]
    result = model.load_state_dict({key: state[key] for key in state if key not in mismatched}, strict=False)
    return {
        "missing_keys": [key for key in result.missing_keys if key not in mismatched],
        "unexpected_keys": result.unexpected_keys,
        "mismatched_keys": mismatched,
    }


def _refuse_unfit(folder: str, keys: list[str]) -> None:
    if keys:
        raise RefusalError(f"{folder}: {keys[0]!r} does not fit the model; keep the sizes that it was trained with")
