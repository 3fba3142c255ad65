"""Load an exported LoRA adapter into its base model, and merge the two."""

from __future__ import annotations

import json
import warnings
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
from torch import nn

from lightning_dopt.errors import RefusalError
from lightning_dopt.export.causal_lm import ADAPTER, describe
from lightning_dopt.files import first_line
from lightning_dopt.pretrained import causal_lm

CONFIG = "adapter_config.json"
TRAINING = "adapter_training.json"
"""What ``peft`` does not record: the base's type, quantization and checksum, stop tokens, vocabulary, and the card's facts."""


def write_training(about: Mapping[str, Any], folder: Path) -> None:
    """Write :data:`TRAINING` from the description in a checkpoint."""
    facts = {key: about[key] for key in ("start", "loading", "checksum", "stops", "vocabulary", "card") if key in about}
    if facts:
        (folder / TRAINING).write_text(json.dumps(facts, indent=2) + "\n", encoding="utf-8")


def read_training(folder: Path) -> dict[str, Any]:
    """Read :data:`TRAINING`. Adapters of other programs have none."""
    if not (folder / TRAINING).is_file():
        return {}
    return dict(json.loads((folder / TRAINING).read_bytes()))


def base_name(folder: Path) -> str:
    """Return the name or the folder of an adapter's base model."""
    return str(json.loads((folder / CONFIG).read_bytes()).get("base_model_name_or_path"))


def load(folder: Path, base: str | None = None, *, dequantize: bool = False) -> Any:
    """Load an adapter into its base model, which gets the type and the quantization that it had in training.

    Args:
        folder: Has the adapter.
        base: The base model, if it is not where the adapter says.
        dequantize: Expand 4-bit matrices. They keep their rounding errors, which the adapter was trained with.

    Raises:
        ValueError: the base model is no causal language model, cannot be loaded, or is another one.
    """
    import peft

    task = json.loads((folder / CONFIG).read_bytes()).get("task_type")
    if task != "CAUSAL_LM":
        raise RefusalError(
            f"the adapter has the task_type {task}, not CAUSAL_LM: load it with peft, whose merge_and_unload() merges it"
        )
    name = base or base_name(folder)
    training = read_training(folder)
    start = training.get("start", training.get("loading", {}))
    try:
        model = causal_lm.load(name, dtype=start.get("dtype", "float32"), quantize=start.get("quantize"))
    except (OSError, ValueError) as error:
        raise RefusalError(f"cannot load the base model {name}; name it with --base: {first_line(error)}") from error
    if "checksum" in training and training["checksum"] != causal_lm.checksum(model):
        raise RefusalError(
            f"{name} does not have the weights that the adapter was trained on; pass that model with --base"
        )
    if "vocabulary" in training:
        model.resize_token_embeddings(training["vocabulary"], mean_resizing=False)
    if training.get("stops"):
        model.generation_config.eos_token_id = training["stops"]
    if dequantize and getattr(model.config, "quantization_config", None):
        _dequantize(model, name)
    try:
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "fan_in_fan_out is set to")  # peft adapts it to each layer
            warnings.filterwarnings("ignore", "`is_gradient_checkpointing` is deprecated")  # in the code of peft
            return peft.PeftModel.from_pretrained(model, str(folder), torch_device="cpu")
    except RuntimeError as error:
        raise RefusalError(f"the adapter does not fit {name}: name its own base model with --base") from error


def merged(folder: Path, base: str | None = None) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the state dict and the description of a whole model, for an adapter as in :func:`load`."""
    model = _merge(load(folder, base, dequantize=True))
    source = tokenizer_source(folder, base)
    files = causal_lm.tokenizer_files(source) + [str(file) for file in folder.glob("*processor_config.json")]
    about = describe(model, causal_lm.load_tokenizer(source), prefix="", files=files)
    about["card"] = {"base": base or base_name(folder), **read_training(folder).get("card", {}), "merged": True}
    return model.state_dict(), about


def merged_state(skeleton: Any, state: dict[str, Any], folder: Path, merged_layers: Sequence[str]) -> dict[str, Any]:
    """Merge the adapter in a state dict, but for the layers that hold it already, and delete its configuration from the folder."""
    import peft

    config = peft.PeftConfig.from_pretrained(str(folder))
    (folder / CONFIG).unlink()
    if config.is_prompt_learning:
        raise RefusalError(f"{config.peft_type.value} has no weights to merge: describe the model without merge=True")
    config.task_type = None  # some tasks add a copy of the head, which the trained model has only if it is listed
    config.init_lora_weights = True  # other ways would read the weights, which are not there yet
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # peft has said this when the model was trained
        model = peft.get_peft_model(skeleton, config, autocast_adapter_dtype=False, low_cpu_mem_usage=True)
    try:
        skeleton.load_state_dict(state, assign=True)
    except RuntimeError as error:
        raise RefusalError(f"the weights do not fit the model: {' '.join(str(error).split())[:300]}") from error
    for name in merged_layers:
        skeleton.get_submodule(name).merged_adapters = [ADAPTER]
    return dict(_merge(model).state_dict())


def _merge(model: Any) -> Any:
    """Let ``peft`` merge an adapter. Tied layers get parameters of their own first, since it may adapt only one of them."""
    model.load_state_dict(model.state_dict(), assign=True)
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", ".*(tie_word_embeddings|tied|[Aa]lready)")
        whole = model.merge_and_unload(safe_merge=True)  # otherwise it writes into the memory that they still share
    vars(whole).pop("peft_config", None)
    return whole


def tokenizer_source(folder: Path, base: str | None) -> str:
    """Return the adapter's folder if it has a tokenizer, and else the base model."""
    if (folder / "tokenizer_config.json").is_file():
        return str(folder)
    return base or base_name(folder)


def _dequantize(model: Any, name: str) -> None:
    """Put plain layers back. ``model.dequantize()`` would leave the matrices of GPT-2 transposed."""
    if not getattr(model, "is_loaded_in_4bit", False):
        raise RefusalError(f"--merge: cannot undo the quantization of {name}; export the adapter without it")
    from bitsandbytes.functional import dequantize_4bit
    from transformers.pytorch_utils import Conv1D

    for path, layer in list(model.named_modules()):
        scales = getattr(getattr(layer, "weight", None), "quant_state", None)
        if scales is None:
            continue
        weight = dequantize_4bit(layer.weight.data, scales).to(model.dtype)
        plain: Any
        with torch.device("meta"):
            if getattr(layer, "source_cls", None) is Conv1D:
                plain = Conv1D(layer.out_features, layer.in_features)  # type: ignore[no-untyped-call]
                weight = weight.T.contiguous()
            else:
                plain = nn.Linear(layer.in_features, layer.out_features)
        plain.weight = nn.Parameter(weight)
        plain.bias = layer.bias
        parent, _, child = path.rpartition(".")
        setattr(model.get_submodule(parent), child, plain)
    for key in ("quantization_config", "_pre_quantization_dtype"):
        vars(model.config).pop(key, None)
