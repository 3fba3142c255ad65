"""ExpertSplit: each rank keeps some experts of an unchanged model, and tokens travel to them."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, nullcontext
from functools import cache, partial
from typing import Any, Literal, NamedTuple

import torch
from torch import Tensor, nn

from lightning_dopt._utils.patch import patched
from lightning_dopt._utils.random import key
from lightning_dopt.comm.world import World
from lightning_dopt.compress.base import Compressor
from lightning_dopt.errors import RefusalError
from lightning_dopt.strategies.sharded.runtime import _private
from lightning_dopt.strategies.sharded.runtime.agreement import UnitAgreement
from lightning_dopt.strategies.sharded.split._private import allow_anomaly_detection

from . import check
from .dispatch import Dispatch
from .layers import arguments, find_experts, tables_with
from .profile import fastest, profile

OWNER = "ShardedStrategy(split='experts')"
_DTYPES = (torch.float32, torch.bfloat16, torch.float16, torch.float64, None)


class _Call(NamedTuple):
    """What all ranks must agree on in a call of experts; dtypes are indices into :data:`_DTYPES`."""

    width: int
    choices: int
    dtype: int
    weights_dtype: int
    autocast: int


def refuse_other_sharding(model: nn.Module, split: bool) -> None:
    """Refuse a sharded model with experts that are split, or are not, against the option.

    Raises:
        ValueError: the earlier sharding of the model contradicts the option.
    """
    if split and not routed_layers(model):
        raise RefusalError(
            f"{OWNER}: {type(model).__name__} is sharded already; leave fully_shard out, or take a new module"
        )
    if not split and routed_layers(model):
        raise RefusalError(
            f"ShardedStrategy: the experts of {type(model).__name__} are split already; pass split='experts'"
        )


def shard_experts(model: nn.Module, mesh: Any) -> None:
    """Give each rank of a mesh consecutive experts of every layer. Call it before ``fully_shard`` of the rest. Collective.

    The experts of a layer become a unit of ``fully_shard``, which cuts along their axis, and are never gathered. So optimizers,
    clipping and checkpoints treat them like all other shards.

    Raises:
        ValueError: the model has no experts, too few, or adapters on them.
    """
    from torch.distributed.fsdp import fully_shard

    layers, size = find_experts(OWNER, model), mesh.size()
    for name, experts in layers.items():
        if (size - 1) * -(-experts.num_experts // size) >= experts.num_experts:
            raise RefusalError(
                f"{OWNER}: the {experts.num_experts} experts of {name!r} leave one of {size} ranks without any; take a number "
                "of ranks that divides them, or such a node_size with between=..."
            )
        if name.endswith(".base_layer"):
            raise RefusalError(
                f"{OWNER}: {name!r} has an adapter, which needs all experts; adapt other layers only, or leave split out"
            )
    allow_anomaly_detection()
    for experts in layers.values():
        usual: Any = type(experts)
        fully_shard(experts, mesh=mesh)
        _private.never_gather(experts)
        experts.__class__ = _routed_class(usual)


def routed_layers(model: nn.Module) -> dict[str, Any]:
    """Return the experts that :func:`shard_experts` has split, by name."""
    return {name: part for name, part in model.named_modules() if getattr(type(part), "is_routed", False)}


@cache
def _routed_class(usual: Any) -> type:
    """The class of split experts. As with ``fully_shard``, its second base is their own class."""
    from torch.distributed.fsdp import FSDPModule

    def call(self: Any, *args: Any, **kwargs: Any) -> Any:
        with _computing_with(self, _own_weights(self)):
            return usual.__call__(self, *args, **kwargs)

    def forward(self: Any, *args: Any, **kwargs: Any) -> Any:
        inputs = arguments(super(FSDPModule, self), args, kwargs)  # type: ignore[arg-type]
        return _private.state_of(self).route(*inputs)

    members = {"__call__": call, "forward": forward, "is_routed": True}
    return type(usual.__name__, (FSDPModule, usual), members)  # by the name, ``wrap`` still finds it


def _own_weights(experts: nn.Module) -> dict[str, Any]:
    """This rank's experts as ordinary tensors. Their gradients sum the losses of all ranks, and become the mean."""
    own: dict[str, Any] = dict(experts.named_parameters(remove_duplicate=False))
    for name, weight in own.items():
        if hasattr(weight, "to_local"):
            own[name] = local = weight.to_local()
            if torch.is_grad_enabled() and local.requires_grad:
                local.register_hook(partial(torch.div, other=weight.device_mesh.size()))
    return own


@contextmanager
def _computing_with(experts: nn.Module, weights: Mapping[str, Any]) -> Iterator[None]:
    with ExitStack() as stack:
        for part, table in tables_with(experts, weights).items():
            stack.enter_context(patched(part, _parameters=table))
        yield


class ExpertSplit:
    """Routes the tokens of a model after :func:`shard_experts`. Routers and shared experts stay the model's own.

    Args:
        model: The model.
        world: The ranks that share the experts.
        agreement: Lets ranks without gradients make different calls.
        step: Returns the number of optimizer steps, which seeds the codec.
        chunks: See :class:`Dispatch`; ``"auto"`` times the first call with gradients.
        codec: See :class:`Dispatch`.
        seed: Seed of the codec.

    Attributes:
        chunks: The number of chunks; ``None`` until the profile has chosen it.
        seconds: The times of the profile, by the number of chunks.
    """

    def __init__(
        self,
        model: nn.Module,
        world: World,
        agreement: UnitAgreement,
        step: Callable[[], int],
        chunks: int | Literal["auto"] = 1,
        codec: Compressor | None = None,
        seed: int = 0,
    ) -> None:
        self.world, self.agreement, self.step, self.codec, self.seed = world, agreement, step, codec, seed
        self.is_auto = chunks == "auto"
        self.chunks = None if chunks == "auto" else chunks
        self.seconds: dict[int, float] = {}
        self._names, self._layers = list(routed_layers(model)), list(routed_layers(model).values())
        self._checked: set[int] = set()
        self._calls = 0
        agreement.join_route = self._join
        for index, experts in enumerate(self._layers):
            # Not on the module, which can be copied and pickled while it is whole.
            _private.state_of(experts).route = partial(self._forward, index)

    def _forward(self, index: int, tokens: Tensor, choices: Tensor, weights: Tensor) -> Tensor:
        experts, kind = self._layers[index], tokens.device.type
        self.world.step = self.step()
        own = _own_weights(experts)
        if index not in self._checked:
            self._check(index, tokens, choices, weights)
        autocast = torch.get_autocast_dtype(kind) if torch.is_autocast_enabled(kind) else None
        call = _Call(tokens.shape[1], choices.shape[1], *map(_DTYPES.index, (tokens.dtype, weights.dtype, autocast)))
        trained = [
            any(w.requires_grad for w in own.values()),
            tokens.requires_grad or weights.requires_grad,
        ]
        if not (torch.is_grad_enabled() and any(trained)):
            self.agreement.route(experts, tuple(call), optional=True)
            return self._dispatch(index, own)(tokens, choices, weights)
        self.agreement.route(experts, (*call, *trained), optional=False)
        if self.chunks is None:
            detached = {name: w.detach().requires_grad_(w.requires_grad) for name, w in own.items()}
            self.seconds = profile(self._dispatch(index, detached), tokens, choices, weights)
            self.chunks = fastest(self.seconds)
        self._calls += 1
        before_backward = partial(self.agreement.route, experts, (self._calls,), optional=False)
        return _End.apply(self._dispatch(index, own)(tokens, choices, weights), before_backward)

    def _check(self, index: int, tokens: Tensor, choices: Tensor, weights: Tensor) -> None:
        """Compare a layer with its split form.

        Raises:
            ValueError: they differ.
        """
        experts = self._layers[index]
        usual: Any = type(experts).__bases__[1]
        if (problem := check.problem(experts, usual.forward, tokens, choices, weights)) is not None:
            raise RefusalError(
                f"{OWNER}: {self._names[index]!r} {problem}; each choice of each token must be computed on its own, with sizes "
                "taken from the weights or from num_experts; or leave split out"
            )
        self._checked.add(index)

    def _dispatch(self, index: int, own: Mapping[str, Any]) -> Dispatch:
        experts = self._layers[index]
        count = len(next(iter(own.values())))

        def compute(*inputs: Tensor) -> Tensor:
            with _computing_with(experts, own), patched(experts, num_experts=count):
                output: Tensor = type(experts).__bases__[1].forward(experts, *inputs)  # type: ignore[attr-defined]
            return output

        per_rank = -(-experts.num_experts // self.world.size)
        return Dispatch(self.world, compute, per_rank, self.chunks or 1, self.codec, key(self.seed, self.step(), index))

    @torch.no_grad()
    def _join(self, experts: nn.Module, details: tuple[int, ...]) -> None:
        """Compute the tokens of other ranks in a call that this rank does not make."""
        call, device = _Call(*details), self.agreement.device
        tokens = torch.zeros(0, call.width, dtype=_DTYPES[call.dtype], device=device)
        weights = torch.zeros(0, call.choices, dtype=_DTYPES[call.weights_dtype], device=device)
        dtype = _DTYPES[call.autocast]
        with nullcontext() if dtype is None else torch.autocast(device.type, dtype):
            self._dispatch(self._layers.index(experts), _own_weights(experts))(tokens, weights.long(), weights)


class _End(torch.autograd.Function):
    """The last node of a layer, and so the first of its backward pass.

    It saves a tensor for activation checkpointing, which repeats a block up to the last saved tensor, when the first is needed:
    so all ranks repeat the whole layer, before any gradient travels.
    """

    @staticmethod
    def forward(ctx: Any, output: Tensor, before_backward: Callable[[], None]) -> Tensor:
        ctx.before_backward = before_backward
        ctx.save_for_backward(output.new_zeros(()))
        return output.clone()

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, None]:
        (_,) = ctx.saved_tensors
        ctx.before_backward()
        return gradient, None
