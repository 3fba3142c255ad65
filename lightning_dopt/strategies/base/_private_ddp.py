"""Stands in for DDP's wrapper, which scripts reach as ``trainer.model``, and which reads private attributes of a module."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from typing import Any

from torch import nn
from torch.nn.parallel import DistributedDataParallel

from lightning_dopt._utils.patch import ignore, patch, patched
from lightning_dopt.errors import RefusalError
from lightning_dopt.strategies.base.ddp_options import BUFFERS, NEEDLESS

_IGNORED = "_ddp_params_and_buffers_to_ignore"
_SWITCHES = (*BUFFERS, "require_forward_param_sync")
_ADVICE = {
    # A module that were its own `module` would hang the code that unwraps models in a loop.
    "module": "use trainer.lightning_module",
    "process_group": "use torch.distributed.group.WORLD",
    "register_comm_hook": "compress with a codec, as in CompressedDDPStrategy(codec='fp16')",
    "join": "give all ranks the same number of batches",
    "reducer": "manual_backward averages the gradients",
}


def offer_methods(module: nn.Module) -> Callable[[], None]:
    """Give a module what it can have of the wrapper. Return a function that takes it away again."""
    offered = {"no_sync": _no_sync, "require_backward_grad_sync": True, "_set_static_graph": ignore}
    # Attributes of the class get into no copy or pickle of the module.
    return patch(type(module), **{name: value for name, value in offered.items() if not hasattr(module, name)})


def _no_sync(module: Any) -> AbstractContextManager[None]:
    return patched(module, require_backward_grad_sync=False)


def explain(error: BaseException, module: nn.Module | None) -> None:
    """Add advice to the error of a script that has asked the module for another part of the wrapper."""
    if not isinstance(error, AttributeError) or error.obj is not module or error.name is None:
        return
    if error.name in (*_ADVICE, *vars(DistributedDataParallel), *NEEDLESS, *_SWITCHES):
        advice = _ADVICE.get(error.name, "remove its use")
        error.args = (f"{error}: trainer.model is the module itself, without DDP's wrapper; {advice}",)


def ignored(module: nn.Module) -> set[str]:
    """Return the names of the tensors that DDP would leave to each rank."""
    return set(getattr(module, _IGNORED, ()))


def refuse_switches(module: nn.Module, shares_buffers: bool) -> None:
    """Refuse a script that has told the wrapper to leave each rank the buffers which the strategy shares."""
    for name in _SWITCHES:
        if vars(module).get(name) is False and shares_buffers and next(module.buffers(), None) is not None:
            raise RefusalError(f"trainer.model.{name} = False: has no effect; give the strategy buffers='local'")


def check_module(module: nn.Module, keeps_buffers: bool, shares_gradients: bool) -> None:
    """Refuse requests to the wrapper that a strategy cannot follow."""
    names = ignored(module)
    for name, parameter in module.named_parameters():
        if name in names and parameter.requires_grad:
            raise RefusalError(
                f"{_IGNORED}: {name!r} is trained, and all ranks end with one model; remove or freeze it"
            )
        if shares_gradients and hasattr(parameter, "_in_backward_optimizers"):
            raise RefusalError(
                f"{name!r} is updated within backward, before its gradient is averaged; step it afterwards"
            )
    shared = sorted(names.intersection(dict(module.named_buffers())))
    if shared and not keeps_buffers:
        raise RefusalError(
            f"{_IGNORED}: this strategy cannot leave {shared[0]!r} to each rank; remove it from that list"
        )


def unshared(module: nn.Module, options_of_ddp: Mapping[str, Any]) -> set[str]:
    """Return the names of the tensors that DDP would not broadcast at the start."""
    names = ignored(module)
    if options_of_ddp.get("broadcast_buffers") is False and options_of_ddp.get("forward_sync_buffers") is None:
        names.update(dict(module.named_buffers()))
    return names
