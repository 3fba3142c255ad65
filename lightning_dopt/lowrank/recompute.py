"""CR-Net's activation recomputation: few outputs are stored, the others are recovered from neighboring blocks.

The backward of a block needs its input ``X_l`` (stored) and the outputs ``Y_(l-1)`` of the previous block, and then runs the
block again. Storing all ``Y`` would take more memory than the ``X``. So only the outputs of every ``segment``-th block, counted
back from the last one, and the thin products ``A_l X_l`` are stored. The outputs in between are recovered:

* ``inverse`` goes backwards from the end of a segment, ``Y_(l-1) = (Y_l - B_l A_l X_l) / c(beta_l)``, the paper's rule;
* ``forward`` goes forwards from its start, ``Y_l = c(beta_l) Y_(l-1) + B_l A_l X_l``, once, when backward enters the segment.

The inverse multiplies rounding errors by ``1 / |c|`` at every block. So the error of each segment is predicted before its
outputs are freed (:func:`predicted_error`), and segments with too large an error use ``forward``.

Source: Kong et al., "CR-Net: Scaling Parameter-Efficient Training with Cross-Layer Low-Rank Structure", arXiv 2509.18993;
the rule "forward" and the error prediction are this package's.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from lightning_dopt._utils import user_code
from lightning_dopt._utils.random import forked_random, random_state, set_random_state
from lightning_dopt._utils.tensors import map_tensors, tensors
from lightning_dopt.lowrank.cross_layer import CrossLinear, Frame, Outputs, run

_PLACEHOLDER = torch.empty(0, device="meta")


def checkpoints(count: int, segment: int) -> list[int]:
    """Indices of the blocks with stored outputs, of ``count`` blocks: the last, and every ``segment``-th before it.

    The dense block 0 is never among them.
    """
    return list(range(count - 1, 0, -segment))[::-1]


def predicted_error(coefficients: Sequence[float], dtype: torch.dtype) -> float:
    """Expected relative error of the last output that the inverse recovers, given the ``coefficients`` in its order.

    Each step back adds a rounding error of half a unit in the last place, which every later step divides by its
    coefficient: ``u sqrt(sum over k of prod(j <= k) 1 / c_j^2)``, for independent errors and outputs of equal size.
    """
    gain, total = 1.0, 0.0
    for c in coefficients:
        gain = min(gain / (c * c), 1e300)
        total += gain
    return torch.finfo(dtype).eps / 2 * math.sqrt(total)


class Tape:
    """State shared by the blocks of one forward pass, for its backward pass.

    The forward pass collects the layers and products of the current segment. The backward pass passes recovered outputs from each
    block to the previous one.
    """

    def __init__(self, start: Outputs) -> None:
        self.begin(start)
        self.outputs: dict[int, Outputs] = {}

    def begin(self, start: Outputs) -> None:
        """Start a segment after these outputs."""
        self.start = {name: y.detach() for name, y in start.items()}
        self.layers: list[dict[str, CrossLinear]] = []
        self.products: list[Outputs] = []


@dataclass(eq=False)
class Replay:
    """Runs one call of one block, and repeats it in the backward pass.

    Args:
        block: The block.
        layers: Its low-rank layers by name.
        index: Its index in the stack.
        stored: Indices of the blocks with stored outputs (:func:`checkpoints`).
        mode: ``"inverse"`` or ``"forward"``.
        tolerance: Largest :func:`predicted_error` for which the inverse is used.
        call: Calls the block with an input and its other arguments.
    """

    block: nn.Module
    layers: dict[str, CrossLinear]
    index: int
    stored: list[int]
    mode: str
    tolerance: float
    call: Callable[[Tensor], Any]

    def __post_init__(self) -> None:
        self.parameters = [p for p in self.block.parameters() if p.requires_grad]
        self.names: list[str] = []

    def __call__(self, hidden: Tensor, incoming: Outputs, tape: Tape) -> tuple[Tensor, Outputs]:
        """Return the block's output and the outputs of its layers."""
        names = list(incoming)
        out, *outputs = _Replayed.apply(self, tape, names, hidden, *incoming.values(), *self.parameters)
        return out, dict(zip(self.names, outputs, strict=True))

    def use_inverse(self, tape: Tape) -> bool:
        """Whether to recover the segment that ends here by the inverse."""
        if self.mode == "forward":
            return False
        names = [name for name in self.layers if name in tape.start]
        # The first block of a segment begins at a stored output.
        steps = tape.layers if self.index == len(tape.layers) else tape.layers[1:]
        if not steps:
            return True
        values = torch.stack([torch.cat([block[n].coefficient().detach() for n in names]) for block in steps])
        dtypes = [tape.start[n].dtype for n in names]
        errors = [predicted_error(c[::-1], d) for c, d in zip(values.t().tolist(), dtypes, strict=True)]
        worst = max(range(len(names)), key=errors.__getitem__)
        if errors[worst] <= self.tolerance:
            return True
        user_code.warn(
            f"CR-Net: blocks {self.index - len(steps) + 1} to {self.index} are recovered forwards: the inverse through "
            f"{names[worst]}, with coefficients down to {values[:, worst].abs().min():.2g}, has an expected relative error of "
            f"{errors[worst]:.1g} in {dtypes[worst]}, more than tolerance={self.tolerance:g}"
        )
        return False


class SavedContext:
    """Saves random states and autocast settings, so that a replay draws the same dropout and computes in the same dtypes."""

    def __init__(self, device: torch.device) -> None:
        kinds = {"cpu", device.type} - {"meta"}
        self.autocast = [torch.autocast(kind, enabled=torch.is_autocast_enabled(kind)) for kind in kinds]
        self.device = device
        self.random = random_state(device)

    @contextmanager
    def restored(self) -> Iterator[None]:
        """Within the block, the saved states hold."""
        with forked_random(self.device), ExitStack() as stack:
            set_random_state(self.random, self.device)
            for setting in self.autocast:
                stack.enter_context(setting)
            yield


class _Replayed(torch.autograd.Function):
    """Run a block, and save only its input, the thin products and, at the ends of segments, its outputs."""

    @staticmethod
    def forward(ctx: Any, replay: Replay, tape: Tape, names: list[str], hidden: Tensor, *rest: Tensor) -> Any:
        before = dict(zip(names, rest, strict=False))
        ctx.context = SavedContext(hidden.device)
        frame = Frame(before, keep=True)
        out = run(frame, replay.call, hidden)
        assert frame.products is not None
        tape.layers.append(replay.layers)
        tape.products.append(frame.products)
        replay.names = list(frame.outgoing)
        ctx.replay, ctx.tape, ctx.names, ctx.outgoing = replay, tape, names, list(frame.outgoing)
        ctx.set_materialize_grads(False)
        kept: dict[str, Any] = {"hidden": hidden, "products": frame.products}
        if replay.index - 1 in replay.stored:
            kept["before"] = before
        if replay.index in replay.stored:
            is_last = replay.index == replay.stored[-1]
            ctx.inverse = replay.use_inverse(tape)
            ctx.segment = tape.layers
            if ctx.inverse:
                kept["outputs"] = frame.outgoing if is_last else {}
            else:
                kept["start"] = tape.start
                kept["segment"] = tape.products[:-1]
            tape.begin({} if is_last else frame.outgoing)
        # Saved-tensor hooks and version checks apply only to what is saved in this way.
        ctx.save_for_backward(*tensors(kept))
        ctx.layout = map_tensors(kept, lambda _: _PLACEHOLDER)
        return (out, *frame.outgoing.values())

    @staticmethod
    @torch.autograd.function.once_differentiable
    def backward(ctx: Any, *grads: Tensor | None) -> tuple[Any, ...]:
        replay, tape = ctx.replay, ctx.tape
        saved = iter(ctx.saved_tensors)
        kept = map_tensors(ctx.layout, lambda _: next(saved))
        with ctx.context.restored():
            before = _recovered(ctx, kept)
        tape.outputs = {k: y for k, y in tape.outputs.items() if k < replay.index - 1}
        tape.outputs[replay.index - 1] = before
        if replay.index == 1:
            tape.outputs = {}

        hidden = kept["hidden"].detach().requires_grad_(ctx.needs_input_grad[3])
        entering = {name: before[name].detach().requires_grad_() for name in ctx.names}
        frame = Frame(entering, known=kept["products"])
        with torch.enable_grad(), ctx.context.restored():
            out = run(frame, replay.call, hidden)
            root = _WithGradients.apply(grads, out, *(frame.outgoing[name] for name in ctx.outgoing))
        # Only the graph keeps the outputs now, and frees each as soon as it has been used.
        del out
        frame.outgoing.clear()
        wanted = [hidden, *entering.values(), *replay.parameters]
        found = torch.autograd.grad(root, [w for w in wanted if w.requires_grad], allow_unused=True)
        answers = iter(found)
        return (None, None, None, *(next(answers) if w.requires_grad else None for w in wanted))


class _WithGradients(torch.autograd.Function):
    """A scalar from which the backward pass continues with given gradients of some tensors."""

    @staticmethod
    def forward(ctx: Any, gradients: Sequence[Tensor | None], *tensors: Tensor) -> Tensor:
        ctx.gradients = gradients
        return tensors[0].new_zeros(())

    @staticmethod
    def backward(ctx: Any, _: Tensor) -> tuple[Tensor | None, ...]:
        return None, *ctx.gradients


def _recovered(ctx: Any, kept: dict[str, Any]) -> Outputs:
    """Return ``Y_(l-1)``, stored or recovered.

    Raises:
        RuntimeError: the backward pass did not run through the next block.
    """
    replay, tape = ctx.replay, ctx.tape
    if replay.index in replay.stored and not ctx.inverse:
        return _forward(ctx, kept)
    if "before" in kept:
        return dict(kept["before"])
    if replay.index - 1 in tape.outputs:
        return dict(tape.outputs[replay.index - 1])
    y = kept["outputs"] if kept.get("outputs") else tape.outputs.get(replay.index)
    if y is None:
        raise RuntimeError(
            f"CR-Net: outputs of block {replay.index} are missing, backward did not reach the next block; use recompute='none'"
        )
    return {n: replay.layers[n].inverse(kept["products"][n], y[n]) for n in ctx.names}


def _forward(ctx: Any, kept: dict[str, Any]) -> Outputs:
    """Recover a whole segment from its start; stores the earlier outputs on the tape, returns the last."""
    first = ctx.replay.index - len(ctx.segment)
    y: Outputs = kept["start"]
    ctx.tape.outputs = {first: y}
    for k, layers in enumerate(ctx.segment[:-1]):
        y = {n: layers[n].step(kept["segment"][k][n], y[n]) for n in layers if n in y}
        ctx.tape.outputs[first + k + 1] = y
    return dict(y)
