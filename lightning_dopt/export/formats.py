"""Write a state dict in the format of the library that its model is from."""

from __future__ import annotations

import io
import json
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from lightning_dopt import lowrank
from lightning_dopt._utils.products import matmul
from lightning_dopt.checkpoints.format import EXPORT_KEY, FORMAT
from lightning_dopt.errors import RefusalError
from lightning_dopt.export import adapters, division
from lightning_dopt.export.causal_lm import ADAPTER, unzip
from lightning_dopt.lowrank import in_checkpoints, notes
from lightning_dopt.lowrank.convert import Conversion, convert_as
from lightning_dopt.pretrained.causal_lm import bars_on_terminals_only

KEY = EXPORT_KEY
"""Entry of a checkpoint that describes its model: ``kind``, ``prefix``, and what the writer of this kind needs."""

State = dict[str, Any]


def write(state: State, about: Mapping[str, Any] | None, folder: Path) -> str:
    """Write a model into an empty folder.

    Args:
        state: The state dict of a ``LightningModule``.
        about: The entry :data:`KEY` of its checkpoint; ``None`` writes the state dict as it is.
        folder: Where to write.

    Returns:
        The code that loads the model, with ``FOLDER`` for the folder.

    Raises:
        ValueError: the description does not fit the weights.
    """
    if about is None:
        return _plain(state, folder)
    if "kind" not in about and "low_rank" in about:
        _plain(state, folder)
        notes.write_conversions(about["low_rank"], folder)
        return "lightning_dopt.lowrank.load(FOLDER, module)"
    kind, prefix = about.get("kind"), about.get("prefix", "")
    if kind == "refused":
        raise RefusalError(about["reason"])
    if kind not in _WRITERS:
        raise RefusalError(f"checkpoint[{KEY!r}] has the kind {kind!r}; known are {', '.join(_WRITERS)}")
    names = {name: name.replace("_orig_mod.", "") for name in state}  # torch.compile wraps modules
    own = {new.removeprefix(prefix): state[old] for old, new in names.items() if new.startswith(prefix)}
    if not own:
        raise RefusalError(f"checkpoint[{KEY!r}] has the prefix {prefix!r}, with which no weight begins")
    division.write(about, folder)
    try:
        return _WRITERS[kind](own, about, folder)
    except KeyError as error:
        raise RefusalError(f"checkpoint[{KEY!r}] of the kind {kind!r} lacks {error}") from error


def _transformers(state: State, about: Mapping[str, Any], folder: Path) -> str:
    """Save through the model's class, which knows the names of its weights in files, and which of them are tied."""
    import transformers

    unzip(about["files"], folder)
    config = transformers.AutoConfig.from_pretrained(folder, trust_remote_code=False)
    kind = getattr(transformers, about["class"], None)
    if not (isinstance(kind, type) and issubclass(kind, transformers.PreTrainedModel)):
        raise RefusalError(f"transformers {transformers.__version__} has no model {about['class']}: update it")
    if "merges" in about:
        with torch.device("meta"):
            skeleton = kind(config)
        state = adapters.merged_state(skeleton, state, folder, about.get("merged_layers", ()))
    elif "lora" in about:
        state = _merged(state, **about["lora"])
    converted = in_checkpoints.of_network(about)
    if converted and in_checkpoints.can_merge(converted):
        with torch.device("meta"):
            skeleton = kind(config)
        state = lowrank.merge(_assign(skeleton, state, converted)).state_dict()
        converted = []
    model = _tied(kind, config, state, converted)
    if not all(
        torch.equal(value, state[name]) for name, value in model.state_dict().items() if _replaced(value, state[name])
    ):
        # The configuration ties the head to the embeddings, but the model was loaded and trained with its own.
        config.tie_word_embeddings = config.get_text_config().tie_word_embeddings = False
        model = _tied(kind, config, state, converted)
    if converted:
        config.architectures = [about["class"]]
        config.save_pretrained(folder)
        notes.refuse_from_pretrained(folder)  # so that the error of transformers says how to load it
        return _with_factors(state, converted, folder)
    generation = folder / "generation_config.json"
    settings = generation.read_bytes() if generation.exists() else None
    with bars_on_terminals_only():
        model.save_pretrained(folder)
    if settings is not None:  # as they are: save_pretrained refuses some that from_pretrained takes
        generation.write_bytes(settings)
    return f"transformers.{about['class']}.from_pretrained(FOLDER)"


def _merged(state: State, scale: float, transposed: list[str]) -> State:
    """Merge plain LoRA, for a stored description that has its scale and no configuration of ``peft``."""
    others = (name for name in state if ".lora_A." not in name and ".lora_B." not in name)
    merged = {name.replace(".base_layer.", "."): state[name] for name in others}
    for layer in (name.partition(".lora_A.")[0] for name in state if ".lora_A." in name):
        change = matmul(scale * state[f"{layer}.lora_B.{ADAPTER}.weight"], state[f"{layer}.lora_A.{ADAPTER}.weight"])
        merged[f"{layer}.weight"] = merged[f"{layer}.weight"] + (change.T if layer in transposed else change)
    return merged


def _with_factors(state: State, converted: list[Conversion], folder: Path) -> str:
    """Write the weights of a model with layers that equal no matrix."""
    _save(state, folder / notes.WEIGHTS)
    notes.write_conversions(converted, folder)
    return "lightning_dopt.lowrank.load(FOLDER)"


def _tied(kind: Any, config: Any, state: State, converted: list[Conversion]) -> Any:
    with torch.device("meta"):
        model = kind(config)
    _assign(model, state, converted)
    model.tie_weights()
    return model


def _replaced(value: Any, stored: Any) -> bool:
    return isinstance(value, Tensor) and value.data_ptr() != stored.data_ptr()


def _peft(state: State, about: Mapping[str, Any], folder: Path) -> str:
    unzip(about["files"], folder)
    config = json.loads((folder / adapters.CONFIG).read_text(encoding="utf-8"))
    if "num_virtual_tokens" in config:
        raise RefusalError(f"{config['peft_type']} cannot be exported: load the checkpoint, and call save_pretrained()")
    others = {*about.get("also_trained", ()), *about.get("tables", ())}
    adapter = {
        "base_model.model." + name.removeprefix("base_model.model.").replace(f".modules_to_save.{ADAPTER}", ""): value
        for name, value in state.items()
        if ADAPTER in name.split(".") or name in others
    }
    if not adapter:
        raise RefusalError(f"the checkpoint has no weights of the adapter {ADAPTER!r}")
    _save(
        {name.replace(f".{ADAPTER}", ""): value for name, value in adapter.items()},
        folder / "adapter_model.safetensors",
    )
    adapters.write_training(about, folder)
    if "vocabulary" in about and config["task_type"] == "CAUSAL_LM":  # this class resizes the base
        return "peft.AutoPeftModelForCausalLM.from_pretrained(FOLDER)"
    base = f"transformers.AutoModelForCausalLM.from_pretrained({config['base_model_name_or_path']!r})"
    return f"peft.PeftModel.from_pretrained({base if config['task_type'] == 'CAUSAL_LM' else 'base_model'}, FOLDER)"


def _timm(state: State, about: Mapping[str, Any], folder: Path) -> str:
    import timm

    arguments = {**about.get("source_args", {}), "in_chans": about["in_chans"], **about.get("model_args", {})}
    name = about["name"].partition(".")[0] if ":" not in about["name"] else about["pretrained_cfg"]["architecture"]
    with torch.device("meta"):
        model = timm.create_model(name, num_classes=about["num_classes"], **arguments)
    converted = in_checkpoints.of_network(about)
    _assign(model, state, converted)
    sources = ("url", "file", "state_dict", "hf_hub_id", "hf_hub_filename", "source", "architecture", "custom_load")
    of_old_labels = ("label_offset", "label_names", "label_descriptions")
    settings = {key: value for key, value in about["pretrained_cfg"].items() if key not in (*sources, *of_old_labels)}
    # Without first_conv timm does not adapt the first layer to the channels again.
    settings |= {"num_classes": about["num_classes"], "first_conv": None}
    config = {
        "architecture": name,
        "num_classes": about["num_classes"],
        "label_names": list(about["label_names"]),
        "model_args": arguments,
        "pretrained_cfg": settings,
        # timm refuses other keys in pretrained_cfg.
        **({"bits": about["bits"]} if "bits" in about else {}),
        division.FORMAT_OF_TIMM: FORMAT,
        division.BY_COUNT: about.get("card", {}).get(division.BY_COUNT, True),
    }
    (folder / "config.json").write_text(json.dumps(config, indent=2) + "\n", encoding="utf-8")
    if not in_checkpoints.can_merge(converted):
        return _with_factors(state, converted, folder)
    if converted:
        state = lowrank.merge(model).state_dict()
    _save(state, folder / "model.safetensors")
    return 'timm.create_model("local-dir:" + FOLDER, pretrained=True)'


def _plain(state: State, folder: Path) -> str:
    """Write every tensor under each of its names, so that ``load_state_dict`` takes the result as it is."""
    tensors = {name: v for name, v in state.items() if isinstance(v, Tensor) and v.layout == torch.strided}
    others = {name: value for name, value in state.items() if name not in tensors}
    _save(tensors, folder / "model.safetensors")
    code = 'safetensors.torch.load_file(FOLDER + "/model.safetensors")'
    if others:
        packed = io.BytesIO()
        torch.save(others, packed)  # torch hides the cause if it fails to write a file
        (folder / "extra_state.pt").write_bytes(packed.getbuffer())
        code += ' | torch.load(FOLDER + "/extra_state.pt")'
    return f"module.load_state_dict({code})"


def _assign(model: torch.nn.Module, state: State, converted: list[Conversion]) -> torch.nn.Module:
    convert_as(model, converted)
    try:
        model.load_state_dict(state, assign=True)
    except RuntimeError as error:
        raise RefusalError(f"the weights do not fit the model: {' '.join(str(error).split())[:300]}") from error
    return model


def _save(tensors: Mapping[str, Tensor], file: Path) -> None:
    """Write safetensors, which takes neither views nor tensors that share memory."""
    from safetensors.torch import save_file

    seen, separate = set(), {}
    for name, tensor in tensors.items():
        memory = tensor.untyped_storage().data_ptr()
        separate[name] = (tensor.clone() if memory in seen else tensor).contiguous()
        seen.add(memory)
    save_file(separate, str(file), metadata={"format": "pt"})


_WRITERS: dict[Any, Callable[[State, Mapping[str, Any], Path], str]] = {
    "transformers": _transformers,
    "peft": _peft,
    "timm": _timm,
}
