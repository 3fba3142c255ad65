"""Describe a model of ``transformers`` in a checkpoint, for ``dopt export``. :mod:`lightning_dopt.pretrained` loads one."""

from __future__ import annotations

import io
import json
import shutil
import tempfile
import warnings
import zipfile
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from lightning_dopt.lowrank.convert import conversions
from lightning_dopt_command.system.files import in_order

ADAPTER = "default"
"""The name that ``peft`` gives a model's only adapter."""


def describe(
    model: Any, tokenizer: Any = None, *, prefix: str = "model.", files: Iterable[str] = (), merge: bool = False
) -> dict[str, Any]:
    """Return what ``dopt export`` needs besides the weights, for ``checkpoint["lightning_dopt.export"]``.

    Args:
        model: A model of ``transformers``, with or without one adapter of ``peft``.
        tokenizer: Is exported with it.
        prefix: Prefix of the model's entries in the state dict of the ``LightningModule``.
        files: Are exported with it, such as the settings of a processor of images.
        merge: Export a whole model, into which ``peft`` merges the adapter. Checkpoints must hold all of them.

    If no export would give the model's outputs, as with prompt tuning or with another active adapter, this warns, and the export
    is refused. The checkpoint is saved all the same.
    """
    if reason := obstacle(model):
        refusal = f"{reason} cannot be exported; load the checkpoint, and use the model's save_pretrained()"
        warnings.warn(f"describe: {refusal}", stacklevel=2)
        return {"kind": "refused", "reason": refusal}
    # Without its layers an adapter was merged and unloaded, which leaves its configuration behind.
    adapter: Any = getattr(model, "peft_config", {}).get(ADAPTER) if _adapted(model) else None
    loading = _loading(model) if adapter is not None else {}
    # Peft cannot merge into the quantized weights of a state dict, so the export loads that base again.
    is_whole = adapter is None or (merge and not loading)
    if is_whole and hasattr(model, "get_base_model"):
        model, prefix = model.get_base_model(), f"{prefix}base_model.model."
    with tempfile.TemporaryDirectory() as folder:
        for file in files:
            shutil.copyfile(file, Path(folder, Path(file).name))
        for part in (tokenizer, adapter):
            if part is not None:
                part.save_pretrained(folder)
        if is_whole:
            model.config.save_pretrained(folder)
            if model.can_generate():
                model.generation_config.to_json_file(Path(folder, "generation_config.json"))
        about: dict[str, Any] = {"prefix": prefix, "files": _zipped(Path(folder))}
    if not is_whole:
        trained = (name for name, parameter in model.named_parameters() if parameter.requires_grad)
        others = [name for name in trained if ADAPTER not in name.split(".")]  # such as biases
        about |= {"also_trained": others, "wants_merge": merge, **loading}
        return {"kind": "peft", **about, **_resized(model, adapter.base_model_name_or_path)}
    kind = next(cls for cls in type(model).__mro__ if cls.__module__.startswith("transformers."))
    about = {"kind": "transformers", **about, "class": kind.__name__}
    if adapter is not None:
        about["merges"] = True
        about["merged_layers"] = [name for name, layer in _adapted(model).items() if getattr(layer, "merged", False)]
    elif converted := conversions(model, prefix):
        about["low_rank"] = converted
    return about


def obstacle(model: Any) -> str:
    """Return what keeps the adapters of a model from being exported; it is empty if nothing does."""
    configs = getattr(model, "peft_config", None)
    if not configs:
        return ""
    active = {name for layer in _adapted(model).values() for name in layer.active_adapters} or set(configs)
    if active != {ADAPTER}:
        return f"the active adapters {sorted(active)}, unlike {[ADAPTER]},"
    return str(configs[ADAPTER].peft_type.value) if configs[ADAPTER].is_prompt_learning else ""


def _adapted(model: Any) -> dict[str, Any]:
    """Return the layers that hold adapters."""
    return {name: layer for name, layer in model.named_modules() if hasattr(layer, "adapter_layer_names")}


def _loading(model: Any) -> dict[str, Any]:
    """Return how to load the base of an adapter with the rounding that it was trained with; nothing if it has none."""
    config = model.config.to_dict()
    if not config.get("quantization_config"):
        return {}
    dtype = config.get("dtype") or config.get("torch_dtype") or "float32"
    # JSON leaves only plain values, which every checkpoint can hold.
    return {"loading": {"dtype": dtype, "quantize": json.loads(json.dumps(config["quantization_config"]))}}


def has_own_config(about: Mapping[str, Any]) -> bool:
    """Return whether a described model has a class of configuration that only the user's code knows."""
    if about.get("kind") != "transformers" or not {"class", "files"} <= about.keys():
        return False
    import transformers

    with zipfile.ZipFile(io.BytesIO(about["files"].numpy().tobytes())) as archive:
        is_known = json.loads(archive.read("config.json")).get("model_type") in transformers.CONFIG_MAPPING
    # If the class is unknown too, the model is from a newer transformers.
    return about["class"] == "PreTrainedModel" or (hasattr(transformers, about["class"]) and not is_known)


def _resized(model: Any, base: str | None) -> dict[str, Any]:
    """If the vocabulary was resized, return its size and the embeddings to export with the adapter, trained or not."""
    import transformers

    try:
        stored, _ = transformers.PretrainedConfig.get_config_dict(base or "", local_files_only=True)
    except OSError:  # the model was not loaded from files, so no export will load its base either
        return {}
    size = getattr(model.config.get_text_config(), "vocab_size", None)
    if stored.get("text_config", stored).get("vocab_size", size) == size:
        return {}
    tables = (model.get_input_embeddings(), model.get_output_embeddings())
    paths = tuple(f"{path}." for path, layer in model.named_modules() if layer in tables)
    names = (name for name, _ in model.named_parameters(remove_duplicate=False) if name.startswith(paths))
    return {"vocabulary": size, "tables": [name for name in names if ".original_module." not in name]}


def _zipped(folder: Path) -> Tensor:
    """Pack the files of a folder into a tensor, which every checkpoint format can hold."""
    packed = io.BytesIO()
    with zipfile.ZipFile(packed, "w") as archive:
        for file in in_order(file for file in folder.rglob("*") if file.is_file()):
            name = zipfile.ZipInfo(file.relative_to(folder).as_posix())  # without a time: all ranks get equal bytes
            archive.writestr(name, file.read_bytes(), zipfile.ZIP_DEFLATED)
    return torch.frombuffer(bytearray(packed.getvalue()), dtype=torch.uint8)


def unzip(files: Tensor, folder: Path) -> None:
    """Write the files that :func:`describe` has packed."""
    with zipfile.ZipFile(io.BytesIO(files.numpy().tobytes())) as archive:
        archive.extractall(folder)
