"""Everything that compressed sharding needs of torch beyond the public interface of ``fully_shard``.

``FSDPModule.set_custom_all_gather`` and ``set_custom_reduce_scatter`` are public since torch 2.9. They do not tell which
parameters a message contains, and in which order. That is read from the private state of ``fully_shard``, to distinguish vectors
from matrices. The order is checked against the length of every message. Nor does it offer a way to
let ranks use different units, or to undo it for a while. Tested with torch 2.14.
"""

from __future__ import annotations

import importlib
from collections import OrderedDict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import cache, partial
from typing import Any

import torch
from torch import Tensor, nn

from lightning_dopt._utils.patch import patched
from lightning_dopt.errors import RefusalError


def refusal() -> str | None:
    """Return why the installed torch cannot compress the collectives of ``fully_shard``, or ``None`` if it can."""
    try:
        from torch.distributed.fsdp import FSDPModule
    except ImportError:
        return f"needs torch 2.9 or later, installed is {torch.__version__}"
    if not hasattr(FSDPModule, "set_custom_all_gather") or not hasattr(FSDPModule, "set_custom_reduce_scatter"):
        return f"needs torch 2.9 or later (FSDPModule.set_custom_all_gather), installed is {torch.__version__}"
    if not hasattr(FSDPModule, "_get_fsdp_state"):
        return f"cannot read the order of parameters in a message of torch {torch.__version__}"
    return None


def shard_modules(module: nn.Module) -> list[Any]:
    """All submodules passed to ``fully_shard``; each communicates one group of parameters."""
    from torch.distributed.fsdp import FSDPModule

    return [m for m in module.modules() if isinstance(m, FSDPModule)]


def reshard(module: nn.Module) -> None:
    """Free gathered weights: after validation they may be registered in place of the optimizers' parameters."""
    for unit in shard_modules(module):
        unit.reshard()


def group_of(module: Any) -> Any | None:
    """The parameter group of a sharded module; ``None`` if all its parameters belong to submodules.

    Raises:
        ValueError: Several groups over different meshes, which custom collectives do not support.
    """
    state = module._get_fsdp_state()
    groups = list(
        getattr(state, "_fsdp_param_groups", None) or filter(None, [getattr(state, "_fsdp_param_group", None)])
    )
    if len(groups) > 1:
        raise RefusalError(
            "fully_shard(shard_placement_fn=...): compressed collectives need one mesh for all parameters"
        )
    return groups[0] if groups else None


def parameters_of(group: Any) -> list[Any]:
    """The sharded parameters (DTensors) of a group, in their order in messages."""
    return [p.sharded_param for p in group.fsdp_params]


def places_of(group: Any) -> list[tuple[nn.Module, str, Callable[[], Any]]]:
    """Where the parameters of a group are registered: module and name, with a function that returns the sharded parameter."""
    places: list[tuple[nn.Module, str, Callable[[], Any]]] = []
    for p in group.fsdp_params:
        info = p._module_info
        pairs = [(info.module, info.param_name), *zip(info.shared_modules, info.shared_param_names, strict=True)]
        places += [(module, name, partial(getattr, p, "sharded_param")) for module, name in pairs]
    return places


def groups_of(module: nn.Module) -> list[Any]:
    """The parameter groups of all sharded submodules."""
    return [group for group in map(group_of, shard_modules(module)) if group is not None]


def state_of(module: Any) -> Any:
    """The object in which ``fully_shard`` keeps the state of a sharded module."""
    return module._get_fsdp_state()


def never_gather(module: Any) -> None:
    """Let the calls of a sharded module leave its shards as they are."""
    state_of(module)._pre_forward_hook_handle.remove()
    state_of(module)._post_forward_hook_handle.remove()


# ---------------------------------------------------------------------- messages of units that some ranks do not use


def collectives_of(group: Any) -> tuple[Any, Any]:
    """The all-gather and the reduce-scatter that are installed in a group."""
    return group._all_gather_comm, group._reduce_scatter_comm


def process_groups_of(group: Any) -> tuple[Any, Any]:
    """The process groups of a group's all-gather and reduce-scatter. A parameter's mesh may be an earlier model's."""
    return group.mesh_info.shard_process_group, group._reduce_scatter_process_group


def padded_shards(group: Any) -> list[Tensor]:
    """This rank's part of an all-gather of a group, for each parameter."""
    return [p._sharded_param_data for p in group.fsdp_params]


def to_reduce(group: Any) -> list[bool]:
    """For each parameter, whether ``post_backward`` of its group is about to send a gradient."""
    zeros = getattr(group, "reduce_scatter_unused_params", False)
    return [
        group.reduce_grads
        and hasattr(p, "_unsharded_param")
        and (bool(_gradients(p)) or (zeros and p._unsharded_param.requires_grad))
        for p in group.fsdp_params
    ]


def take_gradients(group: Any) -> list[Tensor | None]:
    """Remove the whole gradients of a group's parameters before they are sent. Returns them."""
    taken: list[Tensor | None] = []
    for p in group.fsdp_params:
        found = _gradients(p) if hasattr(p, "_unsharded_param") else []
        taken.append(sum(found[1:], found[0]) if found else None)
        if found:
            p._unsharded_param.grad = p.unsharded_accumulated_grad = None
    return taken


def _gradients(parameter: Any) -> list[Tensor]:
    return [g for g in (parameter.unsharded_accumulated_grad, parameter._unsharded_param.grad) if g is not None]


# ---------------------------------------------------------------------- code that expects whole weights


@contextmanager
def before_sharding(call: Callable[[list[nn.Parameter], Any], None]) -> Iterator[None]:
    """Within the block, ``fully_shard`` first passes the whole parameters of a group, and their mesh, to ``call``."""
    from torch.distributed.fsdp._fully_shard._fsdp_param_group import FSDPParamGroup

    usual = FSDPParamGroup.__init__

    def create(group: Any, params: list[nn.Parameter], modules: Any, mesh_info: Any, *args: Any, **kwargs: Any) -> None:
        call(params, mesh_info.mesh)
        usual(group, params, modules, mesh_info, *args, **kwargs)

    with patched(FSDPParamGroup, __init__=create):
        yield


@cache
def before_numbers(convert: Callable[[Any], Any]) -> None:
    """Pass every sharded tensor through ``convert`` before it becomes a number; torch takes this rank's part of it."""
    from torch.distributed.tensor import DTensor

    def converting(usual: Callable[[Any], Any]) -> Callable[[Any], Any]:
        def number(tensor: Any) -> Any:
            with torch._C._PreserveDispatchKeyGuard():
                for key in ("Python", "PythonTLSSnapshot"):  # ``torch.tensor([...])`` turns tensor subclasses off
                    torch._C._dispatch_tls_set_dispatch_key_excluded(getattr(torch._C.DispatchKey, key), False)
                return usual(convert(tensor))

        return number

    for name in ("item", "__float__", "__int__", "__bool__"):
        setattr(DTensor, name, converting(getattr(DTensor, name)))


@cache
def before_assignment(assign: Callable[[Any, Any], bool]) -> None:
    """Pass ``tensor.data = value`` on every sharded tensor to ``assign``; torch gets those for which it returns ``False``."""
    from torch.distributed.tensor import DTensor

    usual: Any = Tensor.data

    def write(tensor: Any, value: Any) -> None:
        if not assign(tensor, value):
            usual.__set__(tensor, value)

    DTensor.data = property(usual.__get__, write)  # type: ignore[assignment]


def before_item_assignment(write: Callable[[Any, Any, Any], bool]) -> None:
    """Pass ``tensor[key] = value`` on every sharded tensor to ``write``; torch gets those for which it returns ``False``.

    ``__getitem__`` must stay as it is: with one of its own, a DTensor would be a sequence to ``torch.tensor([...])``.
    """
    from torch.distributed.tensor import DTensor

    cls: Any = DTensor
    usual = cls.__setitem__

    def set_item(tensor: Any, key: Any, value: Any) -> None:
        if not write(tensor, key, value):
            usual(tensor, key, value)

    cls.__setitem__ = set_item


def set_shard(parameter: Any, shard: Tensor, group: Any | None) -> None:
    """Give a sharded parameter other memory, and tell its group of ``fully_shard``, if it has one."""
    parameter._local_tensor = shard
    for p in group.fsdp_params if group is not None else ():
        if p.sharded_param is parameter:
            p.reset_sharded_param()


def mixes_tensors(error: BaseException) -> bool:
    """Whether torch has refused an operation on a sharded and a whole tensor."""
    return type(error) is RuntimeError and "got mixed torch.Tensor and DTensor" in str(error)


_HOOKS = (
    "_forward_pre_hooks",
    "_forward_hooks",
    "_state_dict_pre_hooks",
    "_state_dict_hooks",
    "_load_state_dict_pre_hooks",
    "_load_state_dict_post_hooks",
)


@contextmanager
def without_sharding(module: nn.Module, package: str) -> Iterator[None]:
    """Within the block, a module has the classes and methods that it had before ``fully_shard``, and none of its hooks.

    Args:
        module: The module.
        package: Hooks that are defined in this package, but not in its subpackages, are left out, too.
    """

    def stays(hook: Any) -> bool:
        origin = getattr(getattr(hook, "hook", hook), "__module__", None) or ""
        return not origin.startswith("torch.distributed.fsdp") and origin.rpartition(".")[0] != package

    with ExitStack() as stack:
        for part in module.modules():
            for name in _HOOKS:
                kept = OrderedDict((key, hook) for key, hook in getattr(part, name).items() if stays(hook))
                if len(kept) < len(getattr(part, name)):
                    stack.enter_context(patched(part, **{name: kept}))
        for part in shard_modules(module):
            own = vars(part)
            stack.callback(setattr, part, "__class__", type(part))
            part.__class__ = type(part).__bases__[1]
            for name, value in list(own.items()):
                code = getattr(getattr(value, "__func__", None), "__code__", None)
                if name.startswith("__composable_api"):
                    stack.callback(own.update, {name: own.pop(name)})
                elif code is not None and code.co_name == "wrapped_method":  # of register_fsdp_forward_method
                    stack.enter_context(patched(part, **{name: value.__func__.__wrapped__}))
        yield


# ---------------------------------------------------------------------- forward passes that are no call of the module


def prepare(module: Any) -> None:
    """Make a sharded module the root of its units, as its first forward does."""
    if hasattr(module, "_get_fsdp_state"):
        module._get_fsdp_state()._lazy_init()


def begin_forward(module: Any) -> None:
    """Gather the weights of a sharded module, as its forward does."""
    module._get_fsdp_state()._pre_forward(module, (), {})


def end_forward(module: Any, output: Any) -> None:
    """If a sharded module is in its forward, do what follows it."""
    state = module._get_fsdp_state() if hasattr(module, "_get_fsdp_state") else None
    if state is not None and state._training_state.name == "FORWARD":
        state._post_forward(module, (), output)


def follow_requires_grad(group: Any, owner: nn.Module) -> None:
    """Give the gathered parameters of a submodule the ``requires_grad`` of their shards."""
    for p in group.fsdp_params:
        if p._module_info.module is owner and hasattr(p, "_unsharded_param"):
            p._unsharded_param.requires_grad_(p.sharded_param.requires_grad)


def share_gradient_hooks(source: Tensor, target: Tensor) -> None:
    """Give a tensor the same table of ``register_hook`` that another one has, if that has any."""
    hooks = source._backward_hooks
    if hooks and target.requires_grad and target._backward_hooks is not hooks:
        target._backward_hooks = hooks


def forward_gradient_hooks(group: Any) -> None:
    """Let hooks of ``register_hook`` on sharded parameters get the whole gradients; autograd reaches only the gathered ones."""
    if "wait_for_unshard" in vars(group):
        return
    usual = group.wait_for_unshard

    def wait_for_unshard() -> None:
        usual()
        for p in group.fsdp_params:
            if hasattr(p, "_unsharded_param"):
                share_gradient_hooks(p.sharded_param, p._unsharded_param)

    group.wait_for_unshard = wait_for_unshard


def forget_meshes() -> None:
    """Clear DTensor's caches. They take meshes of equal layout for one, also if the groups of the earlier one are destroyed."""
    debug = importlib.import_module("torch.distributed.tensor.debug")
    getattr(debug, "_clear_sharding_prop_cache", lambda: None)()
