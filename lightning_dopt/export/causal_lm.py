"""Describe a model of ``transformers`` in a checkpoint, for ``dopt export``. :mod:`lightning_dopt.pretrained` loads one."""

from __future__ import annotations

import io
import shutil
import tempfile
import zipfile
from collections.abc import Iterable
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
        merge: Export a whole model, with its plain LoRA adapter added to the weights. Checkpoints must hold all of them.
    """
    adapter = getattr(model, "peft_config", {}).get(ADAPTER)
    lora = {}
    if merge and adapter is not None:
        transposed = [name for name, part in model.named_modules() if getattr(part, "fan_in_fan_out", False)]
        lora = {"lora": {"scale": adapter.lora_alpha / adapter.r, "transposed": transposed}}
        adapter = None
    with tempfile.TemporaryDirectory() as folder:
        for file in files:
            shutil.copyfile(file, Path(folder, Path(file).name))
        if tokenizer is not None:
            tokenizer.save_pretrained(folder)
        config = model.config if adapter is None else adapter
        config.save_pretrained(folder)
        if adapter is None and model.can_generate():
            model.generation_config.to_json_file(Path(folder, "generation_config.json"))
        packed = _zipped(Path(folder))
    if adapter is not None:
        trained = (name for name, parameter in model.named_parameters() if parameter.requires_grad)
        others = [name for name in trained if ADAPTER not in name.split(".")]  # such as biases
        return {"kind": "peft", "prefix": prefix, "files": packed, "also_trained": others}
    kind = next(cls for cls in type(model).__mro__ if cls.__module__.startswith("transformers."))
    about = {"kind": "transformers", "prefix": prefix, "files": packed, "class": kind.__name__, **lora}
    if not lora and (converted := conversions(model, prefix)):
        about["low_rank"] = converted
    return about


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
