"""The cross-entropy of a causal language model, with logits only where there is a loss, and for a few positions at a time.

A batch's loss is the sum over its trained tokens, divided by the number of such tokens in an *average* batch. Every token
therefore has the same weight, and accumulated or averaged gradients equal those of one large batch. ``train/loss`` is the mean
over the tokens of rank 0's batch. Auxiliary losses, such as a router's, are not added. A pipeline and a private run compute all
logits, and so does a model whose head is split, has hooks, or is not an ``nn.Linear``.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional
from typing_extensions import override

from lightning_dopt.strategies.sharded.calls import Calls

from .stored import IGNORED

_ELEMENTS = 1 << 22
_ROWS = 256
"""A chunk has at least this many logits and positions; smaller ones are slow."""
_PROBE_START = 0.5


class Shape(NamedTuple):
    """Turns the output ``x`` of a model's head into its logits: ``scale * x``, or ``cap * tanh(scale * x / cap)``."""

    scale: float = 1.0
    cap: float | None = None

    def __call__(self, logits: Tensor) -> Tensor:
        """Scale and cap the output of a head."""
        if self.scale != 1:
            logits = logits * self.scale
        if self.cap is None:
            return logits
        return self.cap * torch.tanh(logits / self.cap)


def places_of(targets: Tensor) -> Tensor:
    """Return the indices of the flattened targets that have a loss. On a device, the host waits for their number."""
    return (targets.flatten() != IGNORED).nonzero().flatten()


class LeanLoss:
    """Runs a model without its head, and computes the loss from the head's input.

    The model itself is called, so wrappers and hooks act as usual; its head gets no positions. The first call shows what the
    model does after its head. If that is no :class:`Shape`, or the head is no plain ``nn.Linear``, the model's logits are used.
    """

    def __init__(self) -> None:
        self._shape: Shape | None = None
        self._applies = True

    def __call__(
        self,
        model: Any,
        inputs: Tensor,
        targets: Tensor,
        lean: bool = True,
        places: Tensor | None = None,
        **options: Any,
    ) -> tuple[Tensor, Any]:
        """Return the sum of the losses, and the model's output, which may lack its logits.

        Args:
            model: A causal language model of ``transformers``.
            inputs: Tokens, shape (B, T).
            targets: The next tokens or :data:`IGNORED`, shape (B, T).
            lean: ``False`` takes the model's logits.
            places: The :func:`places_of` of the targets, if they are known.
            options: Options of the model's ``forward``.
        """
        trained = places_of(targets) if places is None else places
        wanted = targets.flatten()[trained]
        head = model.get_output_embeddings()
        hidden: list[Tensor] = []

        def take_input(_: nn.Module, args: tuple[Any, ...]) -> tuple[Tensor] | None:
            if not args or args[0].shape[:-1] != inputs.shape:
                return None
            hidden.append(args[0])
            # The head gets no positions, so it computes no logits.
            return (args[0][:1, :0].detach(),)

        def probe(_: nn.Module, args: tuple[Any, ...], output: Tensor) -> Tensor | None:
            if hidden and self._shape is None:
                return _probe(head)
            return None

        with ExitStack() as hooks:
            if lean and self._applies and _is_plain(head):
                hooks.enter_context(head.register_forward_pre_hook(take_input))
                hooks.enter_context(head.register_forward_hook(probe))
            output = model(inputs, **options)
        if not hidden:
            return _summed(output.logits.flatten(0, 1)[trained], wanted), output
        if self._shape is None and len(hidden) == 1:
            self._shape = _shape_of(output.logits, _probe(head), model.config)
        if self._shape is None:
            # This output has only the logits of the probe, so the model must run again.
            self._applies = False
            return self(model, inputs, targets, places=trained, **options)
        return cross_entropy(hidden[0].flatten(0, 1)[trained], head.weight, head.bias, wanted, self._shape), output


def shape_after(head: Any, run: Callable[[Tensor], Tensor], config: Any) -> Shape | None:
    """Find what a model does after its head; ``run`` maps the head's input to the logits. ``None`` if it is no shape."""
    if not _is_plain(head):
        return None
    with torch.no_grad(), head.register_forward_hook(lambda *_: _probe(head)):
        return _shape_of(run(head.weight.new_zeros(1, 1, head.in_features)), _probe(head), config)


def _is_plain(head: Any) -> bool:
    """Check for a layer that has its whole weight now, and that only the strategy watches."""
    if type(head) is not nn.Linear or type(head.weight) not in (nn.Parameter, Tensor) or "forward" in vars(head):
        return False
    hooks = (*head._forward_hooks.values(), *head._forward_pre_hooks.values(), *head._backward_hooks.values())
    return all(getattr(hook, "__module__", "") == Calls.__module__ for hook in hooks)


def _probe(head: nn.Linear) -> Tensor:
    """Return known values that take the place of the head's output, to see what the model makes of them."""
    values = torch.linspace(_PROBE_START, 60.0, head.out_features, device=head.weight.device, dtype=torch.float32)
    return values[None, None]


def _shape_of(logits: Tensor, given: Tensor, config: Any) -> Shape | None:
    """Find the shape that has turned the ``given`` output of the head into the logits."""
    if logits.shape != given.shape:
        return None
    text_config = config.get_text_config()
    logits = logits.detach().float()
    first = logits.flatten()[0].cpu().double()
    caps = [getattr(text_config, name, None) for name in ("final_logit_softcapping", "logits_soft_cap")]
    # For each possible cap, the first logit gives the scale, and the others confirm it.
    for cap in (None, *filter(None, caps)):
        uncapped = first if cap is None else cap * torch.atanh(first / cap)
        scale = float(uncapped) / _PROBE_START
        if abs(scale - 1) < 1e-5:
            scale = 1.0
        shape = Shape(scale, cap)
        if torch.allclose(shape(given), logits, rtol=1e-5):
            return shape
    return None


def _summed(logits: Tensor, targets: Tensor) -> Tensor:
    return functional.cross_entropy(_wide(logits), targets, reduction="sum")


def _wide(tensor: Tensor) -> Tensor:
    return tensor.to(torch.promote_types(tensor.dtype, torch.float32))


def cross_entropy(
    hidden: Tensor, weight: Tensor, bias: Tensor | None, targets: Tensor, shape: Shape, rows: int | None = None
) -> Tensor:
    """Return the summed loss of a linear head for ``hidden``, shape (N, width), in chunks of ``rows`` positions."""
    rows = rows or max(_ROWS, weight.shape[1] // 2, _ELEMENTS // len(weight))
    if len(hidden) <= rows:
        return _whole(hidden, weight, bias, targets, shape)
    loss: Tensor = _Chunked.apply(hidden, weight, bias, targets, shape, rows, torch.is_grad_enabled())
    return loss


def _whole(hidden: Tensor, weight: Tensor, bias: Tensor | None, targets: Tensor, shape: Shape) -> Tensor:
    return _summed(shape(_wide(functional.linear(hidden, weight, bias))), targets)


class _Chunked(torch.autograd.Function):
    """Computes the gradients with the loss, while the logits of a chunk exist: none is kept, and none computed twice."""

    @staticmethod
    @override
    def forward(
        ctx: Any, hidden: Any, weight: Any, bias: Any, targets: Tensor, shape: Shape, rows: int, grad: bool
    ) -> Tensor:
        """Return the sum of the losses."""
        device = hidden.device.type
        dtype = weight.dtype
        if torch.is_autocast_enabled(device):
            dtype = torch.get_autocast_dtype(device)
        wide = torch.promote_types(dtype, torch.float32)
        gradients: list[Tensor | None] = [None, None, None]
        for k, tensor in enumerate((hidden, weight, bias)):
            if grad and ctx.needs_input_grad[k]:
                gradients[k] = torch.zeros_like(tensor, dtype=wide)
        grad_hidden, grad_weight, grad_bias = gradients
        ctx.gradients = gradients
        ctx.save_for_backward(hidden, weight, bias, targets)
        ctx.shape = shape
        ctx.dtype = dtype

        matrix = weight.to(dtype)
        offsets = None if bias is None else bias.to(dtype)
        total = hidden.new_zeros((), dtype=wide)
        for start in range(0, len(hidden), rows):
            chunk = hidden[start : start + rows].to(dtype)
            wanted = targets[start : start + rows, None]
            logits = shape(functional.linear(chunk, matrix, offsets).to(wide))
            slope = None
            if grad and shape.cap is not None:
                slope = 1 - (logits / shape.cap).square_()
            # From here on the logits are overwritten in place, so that no second tensor of their size is needed.
            logits -= logits.amax(1, keepdim=True)
            total -= logits.gather(1, wanted).sum()
            sums = logits.exp_().sum(1, keepdim=True)
            total += sums.log().sum()
            if grad:
                # The gradient of the logits is the probabilities, less 1 at the target.
                logits.div_(sums).scatter_add_(1, wanted, -torch.ones_like(sums))
                if slope is not None:
                    logits.mul_(slope)
                grad_logits = logits.to(dtype)
                if grad_hidden is not None:
                    grad_hidden[start : start + rows] = grad_logits @ matrix
                if grad_weight is not None and dtype == wide:
                    grad_weight.addmm_(grad_logits.T, chunk)
                elif grad_weight is not None:
                    grad_weight += grad_logits.T @ chunk
                if grad_bias is not None:
                    grad_bias += logits.sum(0)
                del grad_logits
            del logits, slope  # before the next chunk's are allocated
        return total

    @staticmethod
    @override
    def backward(ctx: Any, grad_output: Tensor) -> tuple[Tensor | None, ...]:
        """Scale the gradients in place. A second pass, or one for second derivatives, takes all logits at once."""
        gradients = ctx.gradients
        ctx.gradients = None
        if gradients is not None and not torch.is_grad_enabled():
            factor = grad_output * ctx.shape.scale
            for gradient in gradients:
                if gradient is not None:
                    gradient.mul_(factor)
            return *gradients, None, None, None, None
        hidden, weight, bias, targets = ctx.saved_tensors
        keeps_graph = torch.is_grad_enabled()
        needed = ctx.needs_input_grad
        with torch.enable_grad():
            # Copies stop the gradient here: with tied weights it would also reach the weight through the hidden states.
            given = [None if each is None else each.to(ctx.dtype, copy=True) for each in (hidden, weight, bias)]
            loss = _whole(*given, targets, ctx.shape)  # type: ignore[arg-type, call-arg]
        chosen = [each for each, wanted in zip(given, needed, strict=False) if wanted]
        found = iter(torch.autograd.grad(loss, chosen, grad_output, create_graph=keeps_graph))  # type: ignore[arg-type]
        return tuple(next(found) if wanted else None for wanted in needed)
