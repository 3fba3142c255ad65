"""CR-Net: every linear layer adds a low-rank term to the scaled output of the same layer one block earlier."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Literal

import torch
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from lightning_dopt._utils.checks import check_choice, check_flag, check_float, check_int
from lightning_dopt._utils.patch import patched
from lightning_dopt.errors import RefusalError
from lightning_dopt.lowrank import cross_layer
from lightning_dopt.lowrank.cross_layer import Carried, CrossLinear, FirstFactors, FirstLinear, Frame, Outputs
from lightning_dopt.lowrank.method import Method
from lightning_dopt.lowrank.recompute import Replay, Tape, checkpoints

_CACHES = ("past_key_value", "past_key_values", "layer_past")


class CRNet(Method):
    """Cross-layer low-rank residuals: ``Y_1 = X_1 W_1`` and, for every later block, ``Y_l = c(beta_l) Y_(l-1) + X_l A_l B_l``.

    ``Y_l`` is the output of one linear layer of block ``l``, before rotary positions, non-linearities and residuals. Each of
    these layers has its own scalar ``beta``, and ``c(beta)`` is ``beta + epsilon`` for ``beta >= 0``, else
    ``beta - epsilon``. Biases stay with their layers. Norms, embeddings and heads do not change.

    A chain begins with a dense block, and ends where the shapes change. A block follows the last one that has run. Matrices that
    cannot be part of a chain get plain factors.

    ``W_1`` keeps its weights. ``A`` and ``B`` are normal with variance ``1 / (sqrt(rank) sqrt(in + out))``, and
    ``beta`` starts at 1; the paper's own initial values are not known to us.

    Recomputation saves activation memory at the cost of compute:

    ================  ===========================================================  ==========================
    ``recompute``     kept for backward, per token and block                       recomputed
    ================  ===========================================================  ==========================
    ``"none"``        everything autograd keeps                                    nothing
    ``"checkpoint"``  the input and the outputs of all layers                      every block
    ``"inverse"``     the input and ``rank`` numbers per layer, and the outputs    every block, except for products
                      of every ``segment``-th block                                with ``A``; outputs backwards
    ``"forward"``     the same                                                     the same, outputs forwards
    ================  ===========================================================  ==========================

    ``"inverse"`` is the paper's scheme. If rounding would make the recovered outputs of a segment useless, that segment falls back
    to ``"forward"``, with a warning. All modes apply only in training. Gradients are those of plain autograd, up to
    rounding.

    In shards of 16 bits, ``beta`` has 16 bits too, since FSDP needs one type; a warning advises mixed precision. Recomputation
    needs blocks that return one tensor and no key-value cache, and the last two modes need every block in every step. With
    ``"none"``, other activation checkpointing works around and within blocks, such as ``gradient_checkpointing_enable()``. It
    must have ``use_reentrant=False``, and it keeps the outputs of all layers.

    Args:
        beta: Initial value of all ``beta``.
        learn_beta: Whether to train them; otherwise they are buffers.
        epsilon: Keeps ``c`` away from zero.
        first_dense: ``False`` makes the first block low-rank, too, which the paper advises against.
        recompute: See above.
        segment: Blocks between stored outputs.
        tolerance: Largest expected relative error of recovered outputs under ``"inverse"``.

    Raises:
        ValueError: an argument out of range.

    Source: Kong, Liang, Liu, Deng, Yuan, "CR-Net: Scaling Parameter-Efficient Training with Cross-Layer Low-Rank Structure",
    arXiv 2509.18993.
    """

    equals_matrix = False
    links_blocks = True
    plain_elsewhere = True

    def __init__(
        self,
        beta: float = 1.0,
        learn_beta: bool = True,
        epsilon: float = 1e-6,
        first_dense: bool = True,
        recompute: Literal["none", "checkpoint", "inverse", "forward"] = "none",
        segment: int = 8,
        tolerance: float = 0.05,
    ) -> None:
        self.beta = check_float("CRNet", "beta", beta, -float("inf"))
        self.learn_beta = check_flag("CRNet", "learn_beta", learn_beta)
        self.epsilon = check_float("CRNet", "epsilon", epsilon, 0.0)
        self.first_dense = check_flag("CRNet", "first_dense", first_dense)
        check_choice("CRNet", "recompute", recompute, ("none", "checkpoint", "inverse", "forward"))
        self.recompute = recompute
        self.segment = check_int("CRNet", "segment", segment, 1)
        self.tolerance = check_float("CRNet", "tolerance", tolerance, 0.0)

    def layer(self, linear: nn.Linear, rank: int, name: str, first: bool) -> nn.Module:
        """See :meth:`Method.layer`."""
        if first:
            return FirstLinear(linear, name) if self.first_dense else FirstFactors(linear, rank, name)
        return CrossLinear(linear, rank, name, self.beta, self.learn_beta, self.epsilon)

    def cost(self, linear: nn.Linear, rank: int, first: bool) -> int:
        """See :meth:`Method.cost`; a fixed ``beta`` is not a parameter."""
        return super().cost(linear, rank, first) + (self.learn_beta and not first)

    def stack(self, blocks: Sequence[nn.Module], names: Sequence[str]) -> list[nn.Module]:
        """See :meth:`Method.stack`."""
        chain = _Chain()
        return [CrossBlock(block, k, len(blocks), list(names), self, chain) for k, block in enumerate(blocks)]


class _Chain:
    """Tells the blocks of one chain from those of another."""


class CrossBlock(nn.Module):
    """A block of a CR-Net: passes the outputs of its layers to the next block.

    Unknown attributes are looked up in the wrapped block.
    """

    chain: _Chain | None = None  # also for pickles without it

    def __init__(
        self, block: nn.Module, index: int, count: int, names: list[str], method: CRNet, chain: _Chain
    ) -> None:
        super().__init__()
        self.chain = chain
        self.block, self.index, self.names, self.method = block, index, names, method
        self.is_first = index == 0  # a compiler would make a graph for each index
        self.is_last, self.stored = index == count - 1, checkpoints(count, method.segment)

    def __setstate__(self, state: dict[str, Any]) -> None:
        super().__setstate__(state | {"is_first": state["index"] == 0})  # type: ignore[no-untyped-call]

    def __getattr__(self, name: str) -> Any:
        try:
            return super().__getattr__(name)
        except AttributeError:
            return getattr(super().__getattr__("block"), name)

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        """Run the wrapped block and return its output.

        Raises:
            RuntimeError: the outputs of the previous block cannot be found.
            ValueError: recomputation does not support these arguments.
        """
        if self.method.recompute != "none" and self.training and torch.is_grad_enabled():
            return self._recomputed(args, kwargs)
        carried = None
        if not self.is_first:
            inputs = [value for value in (*args, *kwargs.values()) if isinstance(value, Tensor)]
            carried = cross_layer.receive(self, inputs[0] if inputs else None, keep=True)
        frame = Frame(None if carried is None else carried.outputs)
        out = cross_layer.run(frame, self.block, *args, **kwargs)
        if torch.is_grad_enabled() and not torch.compiler.is_compiling():
            cross_layer.offer_in_backward(self, carried, frame, out)
        return self._send(out, frame.outgoing)

    def _send(self, out: Any, outputs: Outputs, tape: Tape | None = None) -> Any:
        cross_layer.send(self, out, None if self.is_last else Carried(self, outputs, tape))
        return out

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _recomputed(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        mode = self.method.recompute
        place = _place_of_hidden(args, kwargs)
        hidden = args[0] if args else kwargs[place]
        _check_arguments(hidden, args, kwargs, mode)
        packed: list[type] = []

        def call(x: Tensor) -> Tensor:
            # A block of transformers that checkpoints itself would be computed a third time.
            with patched(self.block, gradient_checkpointing=False):
                out = self.block(x, *args[1:], **kwargs) if args else self.block(**{**kwargs, place: x})
            if isinstance(out, Tensor):
                return out
            if len(out) != 1:
                raise RefusalError(f"CRNet(recompute={mode!r}): blocks must return exactly one tensor")
            packed.append(type(out))
            return out[0]

        carried = cross_layer.receive(self, hidden, keep=False) if self.index else None
        follows = 0 if carried is None else carried.block.index + 1
        if mode != "checkpoint" and (
            follows != self.index or not set(carried.outputs if carried else ()) <= set(self.names)
        ):
            raise RefusalError(
                f"CRNet(recompute={mode!r}): needs each block and layer exactly once; use recompute='checkpoint'"
            )
        if carried is None or mode == "checkpoint":
            out, outputs = _checkpointed(call, hidden, None if carried is None else carried.outputs)
            tape = Tape(outputs) if carried is None else carried.tape
        else:
            tape = carried.tape
            layers = {n: m for n in self.names if isinstance(m := self.block.get_submodule(n), CrossLinear)}
            replay = Replay(self.block, layers, self.index, self.stored, mode, self.method.tolerance, call)
            out, outputs = replay(hidden, carried.outputs, tape)
        return self._send((out,) if packed else out, outputs, tape)


def _checkpointed(call: Callable[[Tensor], Tensor], hidden: Tensor, incoming: Outputs | None) -> tuple[Tensor, Outputs]:
    """Activation checkpointing with the outputs of the previous block as explicit inputs."""
    names: list[str] = []
    given = {} if incoming is None else incoming

    def again(x: Tensor, *before: Tensor) -> tuple[Tensor, ...]:
        frame = Frame(None if incoming is None else dict(zip(given, before, strict=True)))
        out = cross_layer.run(frame, call, x)
        names[:] = frame.outgoing
        return (out, *frame.outgoing.values())

    out, *outputs = checkpoint(again, hidden, *given.values(), use_reentrant=False)
    return out, dict(zip(names, outputs, strict=True))


def _place_of_hidden(args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """The hidden state is the first argument, or the first tensor among keyword arguments."""
    if not args:
        for name, value in kwargs.items():
            if isinstance(value, Tensor):
                return name
    elif isinstance(args[0], Tensor):
        return 0
    raise RefusalError("CRNet: blocks must get a tensor, the hidden state, as their first argument")


def _check_arguments(hidden: Tensor, args: tuple[Any, ...], kwargs: dict[str, Any], recompute: str) -> None:
    for name in _CACHES:
        if kwargs.get(name) is not None:
            raise RefusalError(
                f"CRNet(recompute={recompute!r}): recomputation would fill {name} twice; train with use_cache=False"
            )
    others = [v for v in (*args, *kwargs.values()) if isinstance(v, Tensor) and v is not hidden]
    if any(v.requires_grad for v in others):
        raise RefusalError(f"CRNet(recompute={recompute!r}): only the first argument of a block may require gradients")
