"""The weights that a sharded run starts from are rank 0's, whichever hook loads them."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from lightning_dopt.comm import outside, plain
from lightning_dopt.engine.equal import digests
from lightning_dopt.errors import RefusalError
from lightning_dopt.strategies.base.whole import WAY, broadcast_into, give_memory
from lightning_dopt.strategies.sharded.runtime import _private
from lightning_dopt.strategies.sharded.split.parameters import is_replicated
from lightning_dopt.strategies.sharded.split.tensor import TensorSplit

UNEQUAL_CHANGES = f"ShardedStrategy: only some ranks have changed their shards of {{}}; change weights within {WAY}"
_ATTRIBUTE = "_lightning_dopt_loads"


def sharing_weights(device: torch.device) -> AbstractContextManager[None]:
    """Within the block, ``fully_shard`` cuts its shards from the weights of the first rank. Collective."""

    def share_over(parameters: list[nn.Parameter], mesh: Any) -> None:
        for axis in range(mesh.ndim):
            share(parameters, device, mesh.get_group(axis))

    return _private.before_sharding(share_over)


def share(tensors: Sequence[Tensor], device: torch.device, group: dist.ProcessGroup | None = None) -> None:
    """Give all ranks of a group the tensors of its first rank, as far as they differ. Collective.

    Other ranks may have created theirs on the meta device; they get memory on ``device``.
    """
    tensors = [tensor for tensor in tensors if not hasattr(tensor, "to_local")]
    kinds = [(tuple(tensor.shape), str(tensor.dtype)) for tensor in tensors]
    own = [None if tensor.is_meta else digests([tensor])[0] for tensor in tensors]
    reports = plain.all_gather((kinds, own), group)
    if any(theirs != kinds for theirs, _ in reports):
        return  # the comparison of the ranks' modules names the difference
    source = 0 if group is None else dist.get_global_rank(group, 0)
    for tensor, *values in zip(tensors, *(values for _, values in reports), strict=True):
        if values[0] is None or len(set(values)) == 1:
            continue
        if tensor.is_meta:
            give_memory(tensor, device)
        broadcast_into(tensor, source, group)


def places_of(module: nn.Module) -> list[tuple[nn.Module, str, Callable[[], Any]]]:
    """Where the parameters that are DTensors are registered: module and name, with a function that returns the parameter."""
    if TensorSplit.of(module) is None:
        return [place for group in _private.groups_of(module) for place in _private.places_of(group)]
    own = [(part, key) for part in module.modules() for key, p in part._parameters.items() if hasattr(p, "to_local")]
    return [(part, key, partial(_registered, part, key)) for part, key in own]


def _registered(module: nn.Module, key: str) -> Any:
    return module._parameters.get(key)


def sharded_parameters(module: nn.Module) -> dict[str, Any]:
    """The sharded parameters of a module by name, also those that are gathered at the moment."""
    places = {(id(owner), key): get for owner, key, get in places_of(module)}
    found = {}
    for name, _ in module.named_parameters():
        path, _, key = name.rpartition(".")
        if (get := places.get((id(module.get_submodule(path)), key))) is not None:
            found[name] = get()
    return found


def gathered_bytes(tensor: Any) -> int:
    """The bytes that this rank sends to make a DTensor whole."""
    return 0 if is_replicated(tensor) else int(tensor.to_local().nbytes * (tensor.device_mesh.size() - 1))


def gathered(value: Any) -> Any:
    """Return a tensor with all its elements, and count the bytes of that. Collective if the value is sharded."""
    if not hasattr(value, "to_local"):
        return value
    outside.count(gathered_bytes(value))
    return value.detach().full_tensor()


def shard_of(whole: Tensor, parameter: Any) -> Tensor:
    """This rank's shard of a whole value of a parameter. Nothing is sent."""
    from torch.distributed.tensor import distribute_tensor

    return distribute_tensor(whole.detach(), parameter.device_mesh, parameter.placements, src_data_rank=None)


class LateLoads:
    """Follows what hooks load into a module after it has been sharded.

    ``load_state_dict`` takes whole tensors, of which each rank keeps its shard. What only rank 0 has loaded, :meth:`follow` gives
    to all. Other changes on some ranks only would leave a mixture of models, and are refused.
    """

    def __init__(self, module: nn.Module) -> None:
        self.module = module
        self._loaded: dict[int, tuple[int, Tensor | None]] = {}
        self._watched: dict[str, int] | None = None
        for owner, key, get in places_of(module):
            owner._register_load_state_dict_pre_hook(self._hook(key, get))  # type: ignore[no-untyped-call]

    @classmethod
    def of(cls, module: nn.Module) -> LateLoads:
        """Return the instance that belongs to a module; several Trainers may use it."""
        if _ATTRIBUTE not in vars(module):
            vars(module)[_ATTRIBUTE] = cls(module)
        return vars(module)[_ATTRIBUTE]

    def _hook(self, key: str, get: Callable[[], Any]) -> Callable[..., None]:
        def take_shard(state: dict[str, Any], prefix: str, *_: Any) -> None:
            value, parameter = state.get(prefix + key), get()
            if isinstance(value, Tensor) and not hasattr(value, "to_local") and value.shape == parameter.shape:
                # Only rank 0 keeps the whole value, since only it may have to send it.
                self._loaded[id(parameter)] = digests([value])[0], value if dist.get_rank() == 0 else None
                state[prefix + key] = shard_of(value, parameter)

        return take_shard

    @property
    def watches(self) -> bool:
        """Whether changes are watched, which they are until the first step."""
        return self._watched is not None

    def watch(self) -> None:
        """Take the present weights and buffers for those that the ranks have agreed on."""
        self._watched = self._digests()

    def forget(self) -> int:
        """Forget what has been loaded. Returns a digest of it, which is equal on ranks that have loaded the same."""
        loaded, self._loaded = self._loaded, {}
        return hash(tuple(digest for digest, _ in loaded.values()))

    def stop(self) -> None:
        """Watch no further changes."""
        self._watched = None

    def follow(self) -> None:
        """Give all ranks what rank 0 has loaded, and its buffers if any have changed since :meth:`watch`. Collective.

        Raises:
            ValueError: some ranks have changed shards in another way, and others have not.
        """
        parameters, buffers = sharded_parameters(self.module), dict(self.module.named_buffers())
        loaded = {name: self._loaded[id(p)] for name, p in parameters.items() if id(p) in self._loaded}
        self.forget()
        now = self._digests() if self.watches else {}
        changed = [name for name, value in (self._watched or {}).items() if now.get(name, value) != value]
        # A rank cannot change an empty shard.
        empty = [name for name, p in parameters.items() if not p.to_local().numel()]
        reports = plain.all_gather(({name: digest for name, (digest, _) in loaded.items()}, changed, empty))
        first = reports[0][0]
        changes = [{name for name in names if name in parameters and name not in first} for _, names, _ in reports]
        anywhere = set().union(*changes)
        for theirs, (_, _, lacks) in zip(changes, reports, strict=True):
            if not theirs and (missed := sorted(anywhere - set(lacks))):
                raise RefusalError(UNEQUAL_CHANGES.format(repr(missed[0])))
        for name, digest in first.items():
            if any(theirs.get(name) != digest for theirs, _, _ in reports):
                whole = torch.empty(parameters[name].shape, dtype=parameters[name].dtype, device="cpu")
                if dist.get_rank() == 0:
                    whole.copy_(loaded[name][1])  # type: ignore[arg-type]
                broadcast_into(whole, 0)
                take_values(self.module, {name: whole}, parameters)
        for name, buffer in buffers.items():
            if any(name in names for _, names, _ in reports):
                broadcast_into(buffer, 0)
        if self.watches and any(names or first for _, names, _ in reports):
            self.watch()

    def _digests(self) -> dict[str, int]:
        own = {name: p.to_local() for name, p in sharded_parameters(self.module).items()}
        own |= {name: buffer for name, buffer in self.module.named_buffers() if not hasattr(buffer, "to_local")}
        return dict(zip(own, digests(own.values()), strict=True))


@torch.no_grad()
def take_values(module: nn.Module, values: Mapping[str, Tensor], parameters: Mapping[str, Any]) -> None:
    """Copy this rank's part of whole tensors into a module with these sharded parameters."""
    registered = {**dict(module.named_parameters()), **dict(module.named_buffers())}
    for name, value in values.items():
        if name in parameters:
            parameters[name].to_local().copy_(shard_of(value, parameters[name]).to_local())  # type: ignore[attr-defined]
        if not hasattr(registered[name], "to_local"):  # not sharded, or a gathered copy that the next step would use
            registered[name].data.copy_(value)


class GradientHooks:
    """Carries the hooks on the gradients of parameters over to their shards, which are other tensors."""

    _TABLES = ("_backward_hooks", "_post_accumulate_grad_hooks")

    def __init__(self) -> None:
        self._kept: dict[tuple[str, str], Any] = {}

    def keep(self, module: nn.Module) -> None:
        """Remember the present hooks by the names of their parameters."""
        for name, parameter in module.named_parameters():
            self._kept |= {(name, table): hooks for table in self._TABLES if (hooks := getattr(parameter, table))}

    def restore(self, module: nn.Module) -> None:
        """Give the remembered hooks to the sharded parameters."""
        parameters, kept, self._kept = sharded_parameters(module), self._kept, {}
        for (name, table), hooks in kept.items():
            if name not in parameters:
                continue
            if table == "_backward_hooks" and TensorSplit.of(module) is not None:
                hooks.update({key: _OnWhole(hook) for key, hook in hooks.items() if not isinstance(hook, _OnWhole)})
            setattr(parameters[name], table, hooks)
        for group in _private.groups_of(module):
            _private.forward_gradient_hooks(group)


class _OnWhole:
    """Gives a hook the whole gradient of a parameter that is split by tensor."""

    def __init__(self, hook: Callable[[Tensor], Tensor | None]) -> None:
        self.hook = hook

    def __call__(self, gradient: Any) -> Tensor | None:
        outside.count(gathered_bytes(gradient))
        changed = self.hook(gradient.full_tensor())
        return None if changed is None else shard_of(changed, gradient)
