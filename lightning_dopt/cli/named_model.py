"""``--model_name`` of ``dopt simulate``: a language model from its configuration, and what a run of it needs."""

from __future__ import annotations

import math
from typing import Any

import torch

from lightning_dopt.cli.methods import Model
from lightning_dopt.cli.parsers import count
from lightning_dopt.engine.forecast import Forecast, Shapes
from lightning_dopt.engine.placement import TRAINING_COPIES, DeviceMemory, fits
from lightning_dopt.strategies.base.embeddings import tables
from lightning_dopt_command.errors import BadInputError
from lightning_dopt_command.units import as_bytes, as_seconds


def add_named_model(parser: Any) -> None:
    """Add the options."""
    parser.add_argument(
        "--model_name",
        type=str,
        help="name or folder of a language model of transformers; only its config.json is read",
    )
    parser.add_argument("--dtype", choices=["float32", "bfloat16"], default="float32", help="type of the weights")
    parser.add_argument("--memory", type=count, help="bytes of memory of a rank's device, such as 24G")
    parser.add_argument("--other_memory", type=count, help="bytes of it for frozen weights and activations")


def named_model(model: Model, given: Any) -> Model:
    """Return the shapes of the named model; ``model`` if none is named."""
    if given.model_name is None:
        return model
    if given.parameters is not None or given.get("model") is not None:
        raise BadInputError("set only one of --parameters, --model and --model_name")
    try:
        import transformers
    except ImportError as error:
        raise BadInputError("--model_name: needs transformers; install lightning-dopt[finetune]") from error
    try:
        config = transformers.AutoConfig.from_pretrained(given.model_name, trust_remote_code=False)
        with torch.device("meta"):
            kind: Any = transformers.AutoModelForCausalLM
            module = kind.from_config(config, trust_remote_code=False)
    except (OSError, ValueError) as error:
        cause = str(error).partition("\n")[0]
        raise BadInputError(f"--model_name={given.model_name}: not a causal language model ({cause})") from error
    whole = Model.of(module)
    if not given.get("lora"):
        return whole
    return _adapters(whole, tables(module), given)


def _adapters(whole: Model, embeddings: list[str], given: Any) -> Model:
    """Return LoRA's matrices for all linear layers, and add the frozen weights to ``--other_memory``."""
    shapes: dict[str, tuple[int, ...]] = {}
    frozen = 0.0
    for name, shape in whole.shapes.items():
        each = getattr(torch, given.dtype).itemsize
        if len(shape) == 2 and name not in embeddings:
            shapes |= {f"{name}.a": (given.lora, shape[1]), f"{name}.b": (shape[0], given.lora)}
            if given.quantize:
                each = 0.5 + 4 / 64  # a float32 scale for 64 weights
        frozen += each * math.prod(shape)
    given.other_memory = (given.other_memory or 0) + int(frozen)
    given.dtype = "float32"  # of the adapters
    return Model(shapes)


def wants_needs(given: Any) -> bool:
    """Return whether the options ask for :func:`needs`."""
    return given.model_name is not None or given.memory is not None


def needs(cost: Forecast, shapes: Shapes, given: Any) -> list[str]:
    """Describe the memory of a rank, and the time that a run spends outside its rounds."""
    weights = getattr(torch, given.dtype).itemsize * sum(map(math.prod, shapes.values()))
    training = TRAINING_COPIES * weights + (given.other_memory or 0)
    whole = training + sum(cost.memory.values())
    sizes = {
        "DDP": training + weights,  # its buckets
        "without offloading": whole,
        "with offloading": whole - cost.offloaded,
        "  then on the host": cost.offloaded + weights,
    }
    lines = ["", f"memory of a rank, for training in {given.dtype} with Adam; add activations with --other_memory"]
    lines += [f"  {name:<30}{as_bytes(size):>12}" for name, size in sizes.items()]
    if given.memory is not None:
        lines.append(f"  on {as_bytes(given.memory)}: {_verdict(cost, training, whole, given.memory)}")
    if cost.steps == 1:  # the run was too large to follow
        return lines
    lines += ["", "waiting for the link outside the rounds"]
    lines += [f"  {name:<30}{as_seconds(seconds):>12}" for name, seconds in cost.pauses.items()]
    if cost.total_seconds:
        lines.append(f"  {'share of the run':<30}{sum(cost.pauses.values()) / cost.total_seconds:>12.1%}")
    return lines


def _verdict(cost: Forecast, training: int, whole: int, memory: int) -> str:
    if whole - cost.offloaded > memory:
        return "it does not fit; train LoRA adapters, or shard the model"
    if fits(cost.offloaded, DeviceMemory(memory, training)):
        return "it fits, and offload='auto' keeps everything on the device"
    return "it fits with offload='auto', which moves the shared model and its state to the host"
