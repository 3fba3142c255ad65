"""Causal language models of ``transformers``: load one for fine-tuning, and describe it for ``dopt export``."""

from __future__ import annotations

import io
import os
import shutil
import sys
import tempfile
import zipfile
import zlib
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from lightning_dopt.errors import RefusalError

ADAPTER = "default"
"""The name that ``peft`` gives a model's only adapter."""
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
    quantize: int | None = None,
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
        quantize: 4 keeps the matrices of the blocks as NormalFloat of ``bitsandbytes``.
        lora_alpha: Adapters are scaled by ``lora_alpha / lora``; ``None`` means twice the rank.
        lora_dropout: Dropout on the input of the adapters.
        lora_targets: Only the linear layers with these names get adapters, such as ``q_proj``.
    """
    import transformers

    renamed = tuple(map(int, transformers.__version__.split(".")[:2])) >= (4, 56)
    with torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(0)
        options = {"dtype" if renamed else "torch_dtype": getattr(torch, dtype, dtype)}
        options |= {} if attention is None else {"attn_implementation": attention}
        if quantize:  # on the host: this rank has no device yet. Quantized scales would depend on the order of a sum.
            four_bits = {"load_in_4bit": True, "bnb_4bit_quant_type": "nf4", "bnb_4bit_compute_dtype": dtype}
            settings: Any = transformers.BitsAndBytesConfig
            options |= {"quantization_config": settings(**four_bits), "device_map": {"": "cpu"}}
        auto: Any = transformers.AutoModelForCausalLM
        model, report = auto.from_pretrained(name, trust_remote_code=False, output_loading_info=True, **options)
        if check is not None:
            check(report)
        for layer in model.modules():
            if hasattr(layer, "support_avx512bf16_for_cpu"):  # it would repack its weights in the first validation
                layer.support_avx512bf16_for_cpu = False
        if lora:
            _add_adapters(model, lora, absolute(name), lora_alpha, lora_dropout, lora_targets)
    return model


def absolute(name: str) -> str:
    """Return a name that finds a model from any working directory."""
    return os.path.abspath(name) if os.path.isdir(name) else name


def targeted(layers: Sequence[str], targets: Sequence[str]) -> list[str]:
    """Return the layers whose path ends in one of the targets.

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


def _add_adapters(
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
    total = 0
    for name, parameter in model.named_parameters():
        if ".lora_" not in name and name not in without:
            scales = [parameter.quant_state.absmax] if getattr(parameter, "quant_state", None) else []
            for tensor in (parameter.data, *scales):
                total = zlib.crc32(tensor.flatten().view(torch.uint8).numpy().data, total)
    return total


@contextmanager
def bars_on_terminals_only() -> Iterator[None]:
    """Keep the progress bars of ``transformers`` out of logs."""
    from transformers.utils import logging

    hides = logging.is_progress_bar_enabled() and not sys.stderr.isatty()
    if hides:
        logging.disable_progress_bar()  # type: ignore[no-untyped-call]
    try:
        yield
    finally:
        if hides:
            logging.enable_progress_bar()  # type: ignore[no-untyped-call]


def describe(
    model: Any, tokenizer: Any = None, *, prefix: str = "model.", files: Iterable[str] = (), merge: bool = False
) -> dict[str, Any]:
    """Return what ``dopt export`` needs besides the weights, for ``checkpoint["lightning_dopt.export"]``.

    Args:
        model: A model of ``transformers``, with or without one adapter of ``peft``.
        tokenizer: Is exported with it.
        prefix: Prefix of the model's entries in the state dict of the ``LightningModule``.
        files: Are exported with it, such as the settings of a processor of pictures.
        merge: Export a whole model, with its plain LoRA adapter added to the weights. Checkpoints must hold all of them.
    """
    adapter = getattr(model, "peft_config", {}).get(ADAPTER)
    lora = {}
    if merge and adapter is not None:
        turned = [name for name, part in model.named_modules() if getattr(part, "fan_in_fan_out", False)]
        lora, adapter = {"lora": {"scale": adapter.lora_alpha / adapter.r, "transposed": turned}}, None
    with tempfile.TemporaryDirectory() as folder:
        for file in files:
            shutil.copyfile(file, Path(folder, Path(file).name))
        if tokenizer is not None:
            tokenizer.save_pretrained(folder)
        (model.config if adapter is None else adapter).save_pretrained(folder)
        if adapter is None and model.can_generate():
            model.generation_config.to_json_file(Path(folder, "generation_config.json"))
        packed = _zipped(Path(folder))
    if adapter is not None:
        trained = (name for name, parameter in model.named_parameters() if parameter.requires_grad)
        others = [name for name in trained if ADAPTER not in name.split(".")]  # such as biases
        return {"kind": "peft", "prefix": prefix, "files": packed, "also_trained": others}
    kind = next(cls for cls in type(model).__mro__ if cls.__module__.startswith("transformers."))
    return {"kind": "transformers", "prefix": prefix, "files": packed, "class": kind.__name__, **lora}


def _zipped(folder: Path) -> Tensor:
    """Pack the files of a folder into a tensor, which every checkpoint format can hold."""
    packed = io.BytesIO()
    with zipfile.ZipFile(packed, "w") as archive:
        for file in sorted(file for file in folder.rglob("*") if file.is_file()):
            name = zipfile.ZipInfo(file.relative_to(folder).as_posix())  # without a time: all ranks get equal bytes
            archive.writestr(name, file.read_bytes(), zipfile.ZIP_DEFLATED)
    return torch.frombuffer(bytearray(packed.getvalue()), dtype=torch.uint8)


def unzip(files: Tensor, folder: Path) -> None:
    """Write the files that :func:`describe` has packed."""
    with zipfile.ZipFile(io.BytesIO(files.numpy().tobytes())) as archive:
        archive.extractall(folder)
