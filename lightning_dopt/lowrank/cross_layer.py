"""CR-Net's linear layers, and how they get the outputs of the previous block.

No module stores the state of a call. Within a block, its layers find the outputs in a :class:`Frame`, which exists for one call in
one thread. So calls may nest, run in several threads and raise exceptions, and modules can be copied and pickled as usual.

A block gets the outputs (:class:`Carried`) from the :class:`Pass` of the module that has the stack. So blocks may be skipped, and
anything may happen to the tensor between them. If they are called from elsewhere, the outputs come attached to that tensor.
When the backward pass reaches a block, its inputs are offered again, for activation checkpointing in or around it.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from lightning_dopt._utils import user_code
from lightning_dopt._utils.tensors import tensors, wide
from lightning_dopt.errors import RefusalError
from lightning_dopt.lowrank import _private
from lightning_dopt.lowrank.method import Factors

Outputs = dict[str, Tensor]

_ATTRIBUTE = "_cross_layer_outputs"
_AGAIN = " again"
_thread = threading.local()


class Frame:
    """Inputs and outputs of the layers of one block during one call.

    Attributes:
        incoming: Outputs of the same layers in the previous block; ``None`` in the first block.
        outgoing: Outputs of this block.
        products: ``a x`` of each low-rank layer, if requested, else ``None``.
        known: Products that need not be computed again.
    """

    def __init__(self, incoming: Outputs | None, keep: bool = False, known: Outputs | None = None) -> None:
        self.incoming, self.outgoing = incoming, {}  # type: tuple[Outputs | None, Outputs]
        self.products: Outputs | None = {} if keep else None
        self.known: Outputs = {} if known is None else known
        self.has_gradients = True
        """Whether all layers have run with autograd."""

    def record(self, name: str, y: Tensor) -> None:
        """Store the output of a layer."""
        self.has_gradients = self.has_gradients and torch.is_grad_enabled()
        self.outgoing[self._turn(name)] = y

    def previous(self, name: str) -> Tensor | None:
        """Return the output of the layer in the previous block, if it ran there."""
        return None if self.incoming is None else self.incoming.get(self._turn(name))

    def _turn(self, name: str) -> str:
        """Return the key of a layer's present call: a second one continues the second one of the previous block."""
        while name in self.outgoing:
            name += _AGAIN
        return name

    @property
    def has_repeats(self) -> bool:
        """Whether a layer has run several times."""
        return any(name.endswith(_AGAIN) for name in self.outgoing)


def run(frame: Frame, block: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Call a block with ``frame`` as the current one, and restore the previous one afterwards, also after an exception."""
    before = getattr(_thread, "frame", None)
    _thread.frame = frame
    try:
        return block(*args, **kwargs)
    finally:
        _thread.frame = before


def current(layer: Any, is_first: bool = False) -> Frame:
    """Return the frame in which a layer runs.

    A layer of a chain's first block needs no earlier output, so it may also run alone, as in DiT.

    Raises:
        RuntimeError: its block is neither running nor in the backward pass.
    """
    frame: Frame | None = getattr(_thread, "frame", None)
    if frame is not None:
        return frame
    reached: _Reached | None = getattr(_thread, "reached", None)
    if reached is None or not any(each is layer for each in reached.block.modules()):
        if is_first:
            return Frame(None)
        raise RuntimeError(
            f"CR-Net: {layer.name} ran outside of its block; remove it from targets, or use method='factored'"
        )
    if reached.obstacle:
        raise RefusalError(f"CR-Net: {reached.obstacle}")
    return Frame(reached.incoming)


class Carried:
    """The outputs of a block for the next one, and the state of recomputation.

    It has the block, since a compiler would make a graph for each value of its index.
    """

    def __init__(self, block: Any, outputs: Outputs, tape: Any = None) -> None:
        self.block, self.outputs, self.tape = block, outputs, tape
        self.chain = block.chain


class Pass:
    """One call of the module that has a stack."""

    def __init__(self, stack: nn.Module, outer: Pass | None) -> None:
        self.stack = stack
        self.chains = [getattr(member, "chain", None) for member in stack.children()]
        self.outer = outer
        self.carried: Carried | None = None
        self.received: dict[nn.Module, Carried | None] = {}
        """What the latest block has got, in case it is called again."""
        self.is_traced = torch.compiler.is_compiling()
        self.compiled: Any = None
        """The blocks that have run in graphs of their own, as nested pairs of the latest and those before it."""

    @property
    def is_in_compiled_block(self) -> bool:
        """Whether a single block is being compiled. Blocks share a graph only if it does not depend on their identity."""
        return torch.compiler.is_compiling() and not self.is_traced

    def check_compiled(self) -> None:
        """Refuse an order of blocks that only their identity could have told from the usual one."""
        rest = self.compiled
        while rest is not None and rest[1] is not None:
            block, rest = rest
            before = rest[0]
            if before.chain is block.chain and 0 < block.index <= before.index:
                raise RefusalError(
                    f"CR-Net: block {block.index} ran again, and was compiled by itself; compile its part `block` instead"
                )


def open_passes_in(model: nn.Module, path: str) -> None:
    """Let each call of the nearest module around a stack be a :class:`Pass`."""
    stack = model.get_submodule(path)
    # Many models loop over a Sequential instead of calling it, so this begins at its parent.
    owner = model.get_submodule(path := path.rpartition(".")[0])
    while path and type(owner).forward is nn.Module.forward:
        owner = model.get_submodule(path := path.rpartition(".")[0])
    owner.register_forward_pre_hook(partial(_open, stack))
    owner.register_forward_hook(_close, always_call=True)


def is_pass_hook(hook: object) -> bool:
    """Return whether a hook is one of :func:`open_passes_in`. Blocks that follow each other directly need none."""
    return getattr(hook, "func", hook) in (_open, _close)


def _open(stack: nn.Module, *_: Any) -> None:
    _thread.open = Pass(stack, getattr(_thread, "open", None))


def _close(*_: Any) -> None:
    # If an earlier hook has raised an error, the pass was never opened.
    inner = getattr(_thread, "open", None)
    if inner is not None:
        _thread.open = inner.outer
        inner.check_compiled()


def _pass_of(block: nn.Module) -> Pass | None:
    found: Pass | None = getattr(_thread, "open", None)
    while found is not None and not _has(found, block):
        found = found.outer
    return found


def _has(running: Pass, block: Any) -> bool:
    """Return whether a block is a member of a pass's stack, also within the wrappers of FSDP and of checkpointing."""
    if block.chain is not None and any(chain is block.chain for chain in running.chains):
        return True
    return any(module is block for module in running.stack.modules())


def send(block: nn.Module, out: Any, carried: Carried | None) -> None:
    """Pass on the outputs of a block's layers; ``None`` at the end of a chain."""
    running = _pass_of(block)
    if running is not None:
        running.carried = carried
        if running.is_in_compiled_block:
            running.compiled = block, running.compiled
        elif block not in running.received:
            running.received = {}
    hidden = out[0] if isinstance(out, tuple | list) and out else out
    # A checkpoint around several blocks replays them from this tensor, after the pass has ended.
    if carried is not None and isinstance(hidden, Tensor) and (running is None or torch.is_grad_enabled()):
        setattr(hidden, _ATTRIBUTE, carried)


def receive(block: Any, hidden: Tensor | None, keep: bool) -> Carried | None:
    """Return the outputs of the last block of the same chain that has run; ``None`` if all before this one were skipped.

    Args:
        block: A block that is not the first of its chain.
        hidden: Its input.
        keep: Leave the outputs attached, for a replay of the block; otherwise they are removed to free memory.

    Raises:
        RuntimeError: nothing tells which block has run.
    """
    carried: Carried | None = getattr(hidden, _ATTRIBUTE, None)
    if carried is not None and not keep:
        delattr(hidden, _ATTRIBUTE)
    running = _pass_of(block)
    if running is not None and running.is_in_compiled_block:
        carried = running.carried
        return carried if carried is not None and carried.chain is block.chain else None
    if running is not None:
        carried = running.received.get(block, running.carried)
        running.received = {block: carried}
    if carried is not None and carried.chain is block.chain and carried.block.index < block.index:
        return carried
    if running is not None:
        return None
    reached: _Reached | None = getattr(_thread, "reached", None)
    if reached is not None and reached.block is block:
        return reached.carried
    raise RuntimeError(
        f"CR-Net: block {block.index} lacks the outputs of the block before it; call the module that has the blocks, checkpoint "
        "with use_reentrant=False, or use method='factored'"
    )


class _Reached:
    """What a replay of a block needs, or of a part of it."""

    def __init__(self, block: Any, carried: Carried | None, frame: Frame) -> None:
        self.block = block
        self.carried = carried
        self.incoming = frame.incoming
        self.obstacle = ""
        if frame.has_repeats:
            self.obstacle = "a layer that runs twice in its block cannot be checkpointed; use method='factored'"
        if not frame.has_gradients:
            self.obstacle = "reentrant checkpointing would cut the gradients between blocks; set use_reentrant=False"


def offer_in_backward(block: nn.Module, carried: Carried | None, frame: Frame, out: Any) -> None:
    """Let replays find the inputs of a frame, from when the backward pass reaches the block until it reaches the one before."""
    waiting = [_Reached(block, carried, frame)]

    def reach(_: Tensor) -> None:
        # The hook lives as long as the loss, and must not keep the outputs so long.
        if waiting:
            _thread.reached = waiting.pop()
            _private.after_backward(_forget)

    for tensor in tensors(out):
        if tensor.grad_fn is not None:
            tensor.register_hook(reach)  # type: ignore[no-untyped-call]


def _forget() -> None:
    _thread.reached = None


def coefficient(beta: Tensor, epsilon: float) -> Tensor:
    """``beta + epsilon`` where ``beta >= 0``, else ``beta - epsilon``: never closer to zero than ``epsilon``."""
    return torch.where(beta >= 0, beta + epsilon, beta - epsilon)


class FirstLinear(nn.Linear):
    """A dense layer of the first block that stores its output in the frame. Shares the tensors of the layer it replaces."""

    transposed = False

    def __init__(self, linear: nn.Linear, name: str) -> None:
        nn.Module.__init__(self)
        self.in_features, self.out_features, self.name = linear.in_features, linear.out_features, name
        self.weight, self.bias = linear.weight, linear.bias

    def forward(self, x: Tensor) -> Tensor:
        """Map (..., in) to (..., out)."""
        y = functional.linear(x, self.weight.T if self.transposed else self.weight, self.bias)
        current(self, is_first=True).record(self.name, y)
        return y


class FirstFactors(Factors):
    """A low-rank layer of the first block, if that is not dense."""

    def __init__(self, linear: nn.Linear, rank: int, name: str) -> None:
        super().__init__(linear, rank)
        self.name = name

    def forward(self, x: Tensor) -> Tensor:
        """Map (..., in) to (..., out)."""
        y = functional.linear(functional.linear(x, self.a), self.b, self.bias)
        current(self, is_first=True).record(self.name, y)
        return y


class CrossLinear(Factors):
    """``Y_l = c(beta) Y_(l-1) + B (A x) + bias`` with one scalar ``beta`` per layer.

    ``beta`` stays in float32 if the module is cast to lower precision, which would lose its small changes. Only in shards
    does it get the type of the factors, since FSDP needs one for all.
    """

    beta: Tensor
    is_sharded = False

    def __init__(self, linear: nn.Linear, rank: int, name: str, beta: float, learn_beta: bool, epsilon: float) -> None:
        super().__init__(linear, rank)
        self.name, self.epsilon = name, epsilon
        self.first_beta = beta
        start = torch.full((1,), beta, device=linear.weight.device, dtype=wide(linear.weight.dtype))
        if learn_beta:
            self.beta = nn.Parameter(start)
        else:
            self.register_buffer("beta", start)

    def _apply(self, fn: Callable[..., Any], recurse: bool = True) -> CrossLinear:
        super()._apply(fn, recurse)  # type: ignore[no-untyped-call]
        if not self.is_sharded:
            self.beta.data = self.beta.data.to(wide(self.beta.dtype))
        return self

    def __setattr__(self, name: str, value: Any) -> None:
        super().__setattr__(name, value)
        if name == "beta" and hasattr(value, "device_mesh") and not self.is_sharded:
            self.prepare_for_shards()

    def prepare_for_shards(self) -> None:
        """Let ``beta`` have the type of the factors from now on."""
        self.is_sharded = True
        if isinstance(self.beta, nn.Parameter) and self.beta.dtype != self.a.dtype:
            self.beta = nn.Parameter(self.beta.detach().to(self.a.dtype), self.beta.requires_grad)
            user_code.warn(
                f"CR-Net: in shards beta is {self.a.dtype}, which rounds its small steps away; use mixed precision"
            )

    def reset_parameters(self) -> None:
        """See :meth:`Factors.reset_parameters`."""
        super().reset_parameters()
        nn.init.constant_(self.beta, self.first_beta)

    def coefficient(self) -> Tensor:
        """``c(beta)``, of shape (1,)."""
        return coefficient(self.beta, self.epsilon)

    def step(self, product: Tensor, before: Tensor) -> Tensor:
        """``Y_l`` from ``A x`` and ``Y_(l-1)``: one thin product and one pass over the output."""
        low = functional.linear(product, self.b, self.bias)
        return low.addcmul_(before.to(low.dtype), self.coefficient().to(low.dtype))  # low is not used elsewhere

    def inverse(self, product: Tensor, y: Tensor) -> Tensor:
        """``Y_(l-1)`` from ``A x`` and ``Y_l``."""
        low = functional.linear(product, self.b, self.bias)
        return (y - low.to(y.dtype)) / self.coefficient().to(y.dtype)

    def forward(self, x: Tensor) -> Tensor:
        """Map (..., in) to (..., out)."""
        frame = current(self)
        if self.name in frame.known:
            product: Tensor = KnownProduct.apply(x, self.a, frame.known[self.name])
        else:
            product = functional.linear(x, self.a)
        if frame.products is not None:
            frame.products[self.name] = product
        before = frame.previous(self.name)
        if before is None or before.shape[:-1] != x.shape[:-1]:
            # Nothing is added, but DDP waits for a gradient of beta.
            before = product.new_zeros(1)
        y = self.step(product, before)
        frame.record(self.name, y)
        return y


class KnownProduct(torch.autograd.Function):
    """``a x`` with a known value: only its gradients are computed."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, a: Tensor, product: Tensor) -> Tensor:
        """Return the known product."""
        ctx.save_for_backward(x, a)
        return product.view_as(product)

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor | None, Tensor | None, None]:
        """The gradients of ``x`` and ``a``, each in its own dtype."""
        x, a = ctx.saved_tensors
        gx = (grad @ a.to(grad.dtype)).to(x.dtype) if ctx.needs_input_grad[0] else None
        ga = None
        if ctx.needs_input_grad[1]:
            ga = (grad.flatten(0, -2).t() @ x.flatten(0, -2).to(grad.dtype)).to(a.dtype)
        return gx, ga, None
