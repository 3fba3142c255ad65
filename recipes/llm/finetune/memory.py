"""The memory that a device has, an estimate of what training needs, and advice if a model does not fit."""

from __future__ import annotations

import math
import sys
import warnings
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import psutil
import torch
from torch import nn
from typing_extensions import override

from lightning_dopt.engine.host_memory import is_out_of_memory
from lightning_dopt.engine.placement import device_memory
from lightning_dopt.lightning import Callback, ModelParallelStrategy, pytorch  # type: ignore[attr-defined]
from lightning_dopt.pretrained.layers import matrices
from lightning_dopt.strategies import PipelineStrategy, ZerothOrderStrategy
from lightning_dopt_command.system import limits
from lightning_dopt_command.units import as_bytes

from ..._common.errors import InputError

ADVICE = (
    "try --model.lora 8 --model.quantize 4 --model.dtype bfloat16, or split the model over several machines with "
    "`dopt host --machines 2 -- dopt fit -c llm/finetune_split`"
)
LOGIT_ROWS = 512
"""The most positions for which the logits of a split model exist at once."""
_CGROUPS = Path("/sys/fs/cgroup")
_OWN_CGROUPS = Path("/proc/self/cgroup")
_FLOAT = 4
_QUANTIZED = 0.5 + _FLOAT / 64
"""Bytes of a weight in four bits, with its share of a scale."""
_TRAINED = 4 * _FLOAT
"""Bytes of a weight with its gradient and the two moments of AdamW."""


def free_bytes(device: torch.device, ranks: int = 1, swap: int = 0) -> float:
    """Return the memory that this process can still take, if ``ranks`` processes share the host and may use ``swap``."""
    accelerator = device_memory(device)
    if accelerator is not None:
        return accelerator.capacity
    shared = min([psutil.virtual_memory().available, *_room_in_cgroups()]) + swap
    return max(0, min([shared / ranks, *_room_in_ulimits()]))


def _room_in_cgroups() -> Iterator[int]:
    """Yield what the limits of a container, of SLURM or of systemd leave. Cached files do not count as used."""
    lines = _OWN_CGROUPS.read_text(encoding="utf-8").splitlines() if _OWN_CGROUPS.exists() else []
    files = {"": ("memory.max", "anon"), "memory": ("memory.limit_in_bytes", "total_rss")}  # versions 2 and 1
    for _, controller, path in (line.split(":", 2) for line in lines):
        if controller not in files:
            continue
        limit, used = files[controller]
        own = Path(path.lstrip("/"))
        for folder in (_CGROUPS / controller / group for group in (own, *own.parents)):
            with suppress(OSError, ValueError, KeyError):  # the file may be missing, or say "max"
                counts = dict(
                    line.split() for line in (folder / "memory.stat").read_text(encoding="utf-8").splitlines()
                )
                yield int((folder / limit).read_text(encoding="utf-8")) - int(counts[used])


def _room_in_ulimits() -> Iterator[int]:
    if sys.platform == "linux":
        process = psutil.Process()
        info = process.memory_info()
        for kind, used in ((psutil.RLIMIT_DATA, info.data), (psutil.RLIMIT_AS, info.vms)):
            limit, _ = process.rlimit(kind)
            if limit != psutil.RLIM_INFINITY:
                yield limit - used


def _free_with_swap(device: torch.device) -> float:
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", RuntimeWarning)  # sandboxes lack statistics that are not needed here
            return free_bytes(device, swap=limits.swap()[0])
    except OSError:
        return math.inf


class Needs:
    """Estimates the bytes that the parts of a model need in training. The model needs no weights.

    Args:
        model: A causal language model of ``transformers``.
        quantize: Whether its matrices will be quantized.
    """

    def __init__(self, model: Any, quantize: bool) -> None:
        self._model = model
        self._matrices = {id(layer.weight) for layer in matrices(model).values()}
        self._quantize = quantize or bool(getattr(model.config, "quantization_config", None))

    def weights(self, parameters: Iterable[nn.Parameter]) -> float:
        """Return the bytes of parameters, with gradients and optimizer states for those that are trained."""
        total = 0.0
        for parameter in parameters:
            if parameter.requires_grad:
                total += parameter.numel() * _TRAINED
            elif self._quantize and id(parameter) in self._matrices:
                total += parameter.numel() * _QUANTIZED
            else:
                total += parameter.numel() * parameter.element_size()
        return total

    def hidden_state(self, tokens: int) -> float:
        """Return the bytes of a block's input. With activation checkpointing it keeps only these while others compute."""
        return self._model.get_input_embeddings().weight.shape[1] * _FLOAT * tokens

    def logits(self, tokens: int) -> float:
        """Return the bytes of the logits that exist at once, with their softmax and their gradient."""
        weight = self._model.get_output_embeddings().weight
        return 3 * _FLOAT * len(weight) * min(tokens, LOGIT_ROWS)


def recomputes(module: nn.Module) -> bool:
    """Check for activation checkpointing."""
    return any(getattr(part, "gradient_checkpointing", False) for part in module.modules())


@contextmanager
def loading_whole(name: str, dtype: str, quantize: bool) -> Iterator[None]:
    """Refuse a model with weights that exceed this machine's memory: before the block, or else when it fails."""
    model = on_meta(name, dtype)
    needed = 0 if model is None else Needs(model, quantize).weights(model.parameters())
    free = _free_with_swap(torch.device("cpu"))
    if needed > free:
        line = f"--model.name={name}: its weights need {as_bytes(needed)}, and {as_bytes(free)} of memory are free; {ADVICE}"
        if not torch.cuda.device_count():
            raise InputError(line)
        warnings.warn(line, stacklevel=1)  # mapped files can still pass through to a larger GPU
    try:
        yield
    except InputError as error:
        if is_out_of_memory(error):
            raise InputError(f"--model.name={name}: does not fit into {as_bytes(free)} of memory; {ADVICE}") from error
        raise


def on_meta(name: str, dtype: str) -> Any:
    """Return a model without its weights, or ``None`` if it cannot be made."""
    import transformers

    try:
        config = transformers.AutoConfig.from_pretrained(name, trust_remote_code=False)
        auto: Any = transformers.AutoModelForCausalLM
        with torch.device("meta"), torch.random.fork_rng(devices=[]):
            model = auto.from_config(config, trust_remote_code=False)
        return model.to(getattr(torch, dtype)).requires_grad_(False)
    except Exception:  # loading the model will say what is wrong with it
        return None


class MemoryAdvice(Callback):
    """Names the ways to train a model that does not fit."""

    @override
    def setup(self, trainer: Any, pl_module: Any, stage: str) -> None:
        """Warn ahead of training, since a system without memory may end the process without any error."""
        others = (PipelineStrategy, ModelParallelStrategy, ZerothOrderStrategy, pytorch.strategies.FSDPStrategy)
        if stage != "fit" or isinstance(trainer.strategy, others):
            return
        device = trainer.strategy.root_device
        needed = sum(3 * p.nbytes for p in pl_module.parameters() if p.requires_grad)
        needed += sum(p.nbytes for p in pl_module.parameters() if p.device != device)
        free = _free_with_swap(device)
        if needed > free:
            warnings.warn(
                f"training needs at least {as_bytes(needed)} more on {device}, and {as_bytes(free)} are free; {ADVICE}",
                stacklevel=1,
            )

    @override
    def on_exception(self, trainer: Any, pl_module: Any, exception: BaseException) -> None:
        if not is_out_of_memory(exception):
            return
        advice = ADVICE
        if pl_module.stage_loader is not None:
            advice = "give this machine fewer layers with --model.memory_gb, or add a machine"
        remedies = "lower --data.batch_size or --data.context, add --model.activation_checkpointing true"
        # As a part of the error, the advice follows the traceback.
        exception.args = (f"{exception}\n\nOut of memory: {remedies}, {advice}",)
