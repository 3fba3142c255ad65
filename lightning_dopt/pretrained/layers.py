"""Create a pretrained causal language model without its weights, and load some of its layers."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from typing import Any

import torch
from torch import Tensor, nn

from lightning_dopt.errors import RefusalError
from lightning_dopt.pretrained import _private_transformers
from lightning_dopt.pretrained.causal_lm import absolute
from lightning_dopt.pretrained.lora import add_adapters
from lightning_dopt.pretrained.weight_files import WeightFiles


def skeleton(name: str, lora: int, dtype: str, attention: str | None = None, **adapters: Any) -> Any:
    """Create the model that ``causal_lm.load`` returns, with its adapters. Pretrained weights are NaN, and take no memory."""
    import transformers

    config = transformers.AutoConfig.from_pretrained(name, trust_remote_code=False)
    auto: Any = transformers.AutoModelForCausalLM
    with torch.random.fork_rng(devices=[]):
        with torch.device("meta"):
            model = auto.from_config(config, dtype=getattr(torch, dtype), attn_implementation=attention)
        # Buffers, such as rotary tables, are not in the files. They are computed as from_pretrained does it.
        for module in model.modules():
            for leaf, buffer in list(module.named_buffers(recurse=False)):
                setattr(module, leaf, torch.zeros_like(buffer, device="cpu"))
        model.initialize_weights()
        for module in model.modules():
            for leaf, parameter in list(module.named_parameters(recurse=False)):
                nothing = torch.full((), torch.nan, dtype=getattr(torch, dtype)).expand(parameter.shape)
                setattr(module, leaf, nn.Parameter(nothing, parameter.requires_grad))
        model.tie_weights()
        if lora:
            torch.default_generator.manual_seed(0)
            options = [adapters.get(option) for option in ("lora_alpha", "lora_dropout", "lora_targets")]
            add_adapters(model, lora, absolute(name), *options)
    with suppress(OSError):  # the model has no generation_config.json
        model.generation_config = transformers.GenerationConfig.from_pretrained(name)
    return model


def matrices(model: Any) -> dict[str, nn.Module]:
    """Return the linear layers that QLoRA quantizes: all but the head and the adapters."""
    from transformers.pytorch_utils import Conv1D

    head = model.get_output_embeddings()
    linear = {name: part for name, part in model.named_modules() if isinstance(part, nn.Linear | Conv1D)}
    return {name: part for name, part in linear.items() if part is not head and ".lora_" not in name}


def _without_adapters(name: str) -> str:
    return name.replace(".base_layer", "")


class LayerReader:
    """Loads weights into a :func:`skeleton`, one tensor at a time, with the conversions of ``from_pretrained``.

    Args:
        model: The skeleton.
        files: Its files.
        quantize: Keep matrices in four bits. Those that are stored so always stay so.
    """

    def __init__(self, model: Any, files: WeightFiles, quantize: bool) -> None:
        self._model = model
        self._files = files
        self._quantize = quantize
        self._matrices = matrices(model)
        self._tensors = {name: t for name, t in model.state_dict(keep_vars=True).items() if ".lora_" not in name}
        weights = {_without_adapters(name): tensor for name, tensor in self._tensors.items()}
        sources = _private_transformers.sources(model, weights, files.file_of)
        self._used = {key for source in sources.values() for key in source.keys}
        # Tied weights may be stored under one of their names only.
        stored_name = {id(weights[name]): name for name in sources if name in weights}
        self._sources = {}
        for name, tensor in self._tensors.items():
            plain = _without_adapters(name)
            found = plain if plain in sources else stored_name.get(id(tensor))
            if found is not None:
                self._sources[name] = found, sources[found]

    def _key(self, name: str) -> str:
        """Return the first name in the files from which a weight is made."""
        _, source = self._sources[name]
        return next(iter(source.keys))

    def missing(self) -> list[str]:
        """Return the weights of the model that the files lack."""
        return [name for name in self._tensors if name not in self._sources]

    def unexpected(self) -> list[str]:
        """Return the weights of the files that the model lacks. Scales lie below the name of their weight."""
        return [key for key in self._files.file_of if key not in self._used and ".weight." not in key]

    def load(self, names: Collection[str], device: torch.device) -> None:
        """Load the pretrained tensors among these names.

        Raises:
            ValueError: a tensor has another shape than the configuration says.
        """
        chosen = {id(tensor): name for name, tensor in self._tensors.items() if name in names}
        for name in chosen.values():
            layer = name.removesuffix(".weight")
            is_stored_quantized = f"{self._key(name)}.absmax" in self._files.file_of
            if layer in self._matrices and (self._quantize or is_stored_quantized):
                self._load_quantized(layer, device)
            else:
                self._tensors[name].data = self._read(name).to(device)

    def _read(self, name: str) -> Tensor:
        wanted = self._tensors[name]
        stored_name, source = self._sources[name]
        values = source.read(self._model, stored_name, lambda key: self._files.read(key, wanted.dtype))
        if values.shape != wanted.shape:
            raise RefusalError(
                f"{self._key(name)} has the shape {tuple(values.shape)}, but config.json needs {tuple(wanted.shape)}"
            )
        return values

    def _load_quantized(self, path: str, device: torch.device) -> None:
        """Replace a layer as ``transformers`` does. It is quantized on the CPU, so that all devices give equal weights."""
        import bitsandbytes

        bnb: Any = bitsandbytes.nn
        plain: Any = self._matrices[path]
        is_transposed = not isinstance(plain, nn.Linear)
        inputs, outputs = plain.weight.shape if is_transposed else reversed(plain.weight.shape)
        options = {"compress_statistics": False, "quant_type": "nf4"}
        layer = bnb.Linear4bit(inputs, outputs, False, plain.weight.dtype, device="meta", **options)
        layer.support_avx512bf16_for_cpu = False  # it would repack its weights in the first validation
        key = self._key(f"{path}.weight")
        scales = {other: self._files.read(other) for other in self._files.file_of if other.startswith(f"{key}.")}
        if scales:
            layer.weight = bnb.Params4bit.from_prequantized(self._files.read(key), scales, device="cpu", module=layer)
        else:
            values = self._read(f"{path}.weight")
            layer.weight = bnb.Params4bit(values.T if is_transposed else values, module=layer, **options).to("cpu")
        layer.to(device)
        layer.bias = plain.bias
        parent, _, child = path.rpartition(".")
        setattr(self._model.get_submodule(parent), child, layer)
