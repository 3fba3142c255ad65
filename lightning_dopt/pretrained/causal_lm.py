"""Load a causal language model and its tokenizer, whole or with LoRA or QLoRA."""

from __future__ import annotations

import os
import sys
import zlib
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from importlib import import_module
from typing import Any

import torch

from lightning_dopt.lowrank import saved
from lightning_dopt.pretrained.lora import add_adapters

_TOKENIZER_FILES = (
    "tokenizer.model",
    "spiece.model",
    "spm.model",
    "sentencepiece.model",
    "sentencepiece.bpe.model",
    "tekken.json",
    "vocab.json",
    "vocab.txt",
    "merges.txt",
    "added_tokens.json",
)


def load(
    name: str,
    lora: int = 0,
    dtype: str = "float32",
    *,
    attention: str | None = None,
    check: Callable[[Mapping[str, Any]], None] | None = None,
    quantize: int | Mapping[str, Any] | None = None,
    lora_alpha: float | None = None,
    lora_dropout: float | None = None,
    lora_targets: Sequence[str] | None = None,
) -> Any:
    """Load a pretrained model; equal arguments give equal weights in every process.

    Args:
        name: On the hub, or a folder.
        lora: Rank of LoRA adapters in all linear layers of the blocks; all other weights are then frozen. 0 adds none.
        dtype: Data type of the pretrained weights; ``"auto"`` keeps that of the files. Adapters are float32.
        attention: The ``attn_implementation`` of ``transformers``; ``None`` lets it choose.
        check: Gets the report of ``transformers`` with ``missing_keys`` and ``unexpected_keys``, and may raise.
        quantize: 4 keeps the matrices of the blocks as NormalFloat of ``bitsandbytes``. A mapping is the
            ``quantization_config`` of a loaded model.
        lora_alpha: Adapters are scaled by ``lora_alpha / lora``; ``None`` means twice the rank.
        lora_dropout: Dropout on the input of the adapters.
        lora_targets: Only the linear layers and stacks of experts with these names get adapters, such as ``q_proj``.
    """
    import transformers

    if lora:
        saved.refuse_adapters(name)
    version = tuple(map(int, transformers.__version__.split(".")[:2]))
    dtype_option = "dtype" if version >= (4, 56) else "torch_dtype"
    # Adapters start from random numbers, which must neither depend on the caller's seed nor use up its generator.
    with torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(0)
        options = {dtype_option: getattr(torch, dtype, dtype)}
        if attention is not None:
            options["attn_implementation"] = attention
        if quantize:
            # Weights are quantized on the CPU, since this rank has no device yet. The scales are not quantized as well:
            # they would then depend on the order of a sum.
            four_bits = {"load_in_4bit": True, "bnb_4bit_quant_type": "nf4", "bnb_4bit_compute_dtype": dtype}
            quantizers: Any = import_module("transformers.quantizers")
            settings = dict(quantize) if isinstance(quantize, Mapping) else four_bits
            options["quantization_config"] = quantizers.AutoQuantizationConfig.from_dict(settings)
            options["device_map"] = {"": "cpu"}
        auto: Any = transformers.AutoModelForCausalLM
        model, report = saved.from_pretrained(auto, name, **options)
        if check is not None:
            check(report)
        for layer in model.modules():
            if hasattr(layer, "support_avx512bf16_for_cpu"):  # it would repack its weights in the first validation
                layer.support_avx512bf16_for_cpu = False
        if lora:
            add_adapters(model, lora, absolute(name), lora_alpha, lora_dropout, lora_targets)
    return model


def absolute(name: str) -> str:
    """Return a name that finds a model from any working directory."""
    return os.path.abspath(name) if os.path.isdir(name) else name


def load_tokenizer(name: str) -> Any:
    """Load the tokenizer of a folder, or of a model on the hub."""
    import transformers

    return transformers.AutoTokenizer.from_pretrained(name, trust_remote_code=False)


def tokenizer_files(name: str) -> list[str]:
    """Return the original files of a loaded tokenizer. Converters need them, and ``transformers`` 5 does not write them."""
    from transformers.utils.hub import cached_file

    found = []
    for file in _TOKENIZER_FILES:
        # Loading has fetched the files of the tokenizer's class. Some classes no longer list SentencePiece's model.
        with suppress(OSError):
            found.append(cached_file(name, file, local_files_only=file != "tokenizer.model"))
    return [file for file in found if file is not None]


def stop_tokens(model: Any, tokenizer: Any) -> list[int]:
    """Return the tokens that end a generation: those of the model, and the end of a text."""
    own = model.generation_config.eos_token_id
    if not isinstance(own, list):
        own = [own]
    return [token for token in dict.fromkeys([*own, tokenizer.eos_token_id]) if token is not None]


def checksum(model: Any, without: Container[str] = ()) -> int:
    """Return a checksum of the pretrained weights. Quantized ones count with their scales, which are no parameters."""
    return checksum_of(p for name, p in model.named_parameters() if ".lora_" not in name and name not in without)


def checksum_of(parameters: Iterable[Any], total: int = 0) -> int:
    """Continue the :func:`checksum` ``total`` with further parameters."""
    for parameter in parameters:
        tensors = [parameter.data]
        if getattr(parameter, "quant_state", None):
            tensors.append(parameter.quant_state.absmax)
        for tensor in tensors:
            total = zlib.crc32(tensor.cpu().flatten().view(torch.uint8).numpy().data, total)
    return total


@contextmanager
def bars_on_terminals_only() -> Iterator[None]:
    """Keep the progress bars of ``transformers`` out of logs."""
    from transformers.utils import logging

    with ExitStack() as stack:
        if logging.is_progress_bar_enabled() and not sys.stderr.isatty():
            logging.disable_progress_bar()  # type: ignore[no-untyped-call]
            stack.callback(logging.enable_progress_bar)
        yield
