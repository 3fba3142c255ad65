"""Notes in saved files that say how to load a converted model. Other libraries would fill its blocks with random weights."""

from __future__ import annotations

import json
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import torch.distributed as dist
from torch import nn

from lightning_dopt.lowrank import _private

CONVERSIONS = "low_rank.json"
WEIGHTS = "low_rank.safetensors"
"""Not the usual name, since neither ``transformers`` nor timm can use these weights."""
_NOTE = "NOTE: these layers have low rank;"
ADVICE = (
    f"{_NOTE} load them with lightning_dopt.callbacks.LowRank.load(YourModule, path), or with a Trainer that has the callback "
    "of the fit. In a command, repeat --trainer.callbacks+=lightning_dopt.callbacks.LowRank and its options. For ordinary "
    "weights, train with LowRank(method='diagonal') or LowRank(method='factored', merge=True)"
)
"""An empty entry of a checkpoint's weights, below a converted stack. A dense model prints it as an unexpected key."""
OTHER_DATA = "a shrunk model keeps what its training data use, and can be far worse on other kinds of data"


def without_advice(state: dict[str, Any]) -> dict[str, Any]:
    """Return the weights of a checkpoint without the entry :data:`ADVICE`."""
    return {name: value for name, value in state.items() if _NOTE not in name}


def accept_advice(stack: nn.Module) -> None:
    """Let a converted stack load weights with the entry :data:`ADVICE`."""
    _private.before_loading(stack, _drop_advice)


def _drop_advice(stack: nn.Module, state: dict[str, Any], prefix: str, *_: Any) -> None:
    for name in [name for name in state if name.startswith(prefix + _NOTE)]:
        del state[name]


def write_conversions(converted: list[dict[str, Any]], folder: Path) -> None:
    """Say in a folder how its model was converted."""
    (folder / CONVERSIONS).write_text(json.dumps(converted, indent=2) + "\n", encoding="utf-8")


def refuse_from_pretrained(folder: Path) -> None:
    """Give a folder's configuration an entry that transformers refuses, and prints."""
    file = folder / "config.json"
    config = json.loads(file.read_bytes())
    config["transformers_weights"] = "load it with lightning_dopt.lowrank.load(folder)"
    file.write_text(json.dumps(config, indent=2) + "\n", encoding="utf-8")


def add_to_save_pretrained(model: nn.Module, conversions: Callable[[nn.Module], Any], merge: Any = None) -> None:
    """Let each converted model of transformers save a folder for :func:`~.saved.load`, or an ordinary one by ``merge``."""
    for module in model.modules():
        if any(kind.__name__ == "PreTrainedModel" for kind in type(module).__mro__) and conversions(module):
            vars(module)["save_pretrained"] = partial(_save_pretrained, module, conversions, merge=merge)


def remove_from(module: nn.Module) -> None:
    """Undo :func:`add_to_save_pretrained` for a module that is dense again."""
    if getattr(vars(module).get("save_pretrained"), "func", None) is _save_pretrained:
        del vars(module)["save_pretrained"]


def _save_pretrained(
    model: Any, conversions: Callable[..., Any], save_directory: Any, *args: Any, merge: Any = None, **options: Any
) -> None:
    from safetensors.torch import save_file

    # transformers empties the dictionary, and writes some weights under other names.
    state = dict(options.get("state_dict") or model.state_dict())
    folder = Path(save_directory)
    if merge:
        options["state_dict"] = merge(model, {"state_dict": state})["state_dict"]
        (folder / CONVERSIONS).unlink(missing_ok=True)
    type(model).save_pretrained(model, save_directory, *args, **options)
    is_first = not dist.is_initialized() or dist.get_rank() == 0
    if is_first and not merge and (folder / "config.json").is_file() and conversions(model):
        save_file({name: tensor.to("cpu", copy=True).contiguous() for name, tensor in state.items()}, folder / WEIGHTS)
        write_conversions(conversions(model), folder)
        refuse_from_pretrained(folder)
