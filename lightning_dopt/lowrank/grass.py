"""GRASS as a conversion: backward computes the gradient of a few rows of each matrix, and of no others."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from lightning_dopt._utils.checks import check_float, check_int
from lightning_dopt.compress._precision import full_precision
from lightning_dopt.errors import RefusalError
from lightning_dopt.lowrank.lost_writes import watched
from lightning_dopt.lowrank.method import Method


class Grass(Method):
    """GRASS: trains ``rank`` rows of each matrix (columns if it is tall), and selects them again every ``every`` steps.

    A layer has a frozen matrix and the trainable change of the selected rows. So backward, gradient buckets, messages and the
    moments of any optimizer have the size of these rows. With Adam the steps are those of :class:`~lightning_dopt.optim.Grass`
    for the same rows. Weight decay shrinks the change, not the matrix.

    The callback ``LowRank`` selects the rows. In the steps 1, ``every + 1``, ... backward also computes the whole gradient of one
    layer at a time, and keeps the squared norms of its rows. They are summed over batches and ranks. After that step the change
    is merged, the rows with the largest sums are selected, and their moments are reset. The paper selects before the step; waiting
    for its end needs no communication within backward. Step 1 trains the first rows.

    Args:
        every: Optimizer steps between selections.
        scale: Factor on the change (``alpha`` in the paper).

    Raises:
        ValueError: an argument out of range.

    Source: Muhamed et al., "Grass: Compute Efficient Low-Memory LLM Training with Structured Sparse Gradients",
    arXiv 2406.17660.
    """

    keeps_weights = True

    def __init__(self, every: int = 200, scale: float = 0.25) -> None:
        self.every = check_int("Grass", "every", every, 1)
        self.scale = check_float("Grass", "scale", scale, 0.0, open_low=True)

    def layer(self, linear: nn.Linear, rank: int, name: str, first: bool) -> nn.Module:
        """See :meth:`Method.layer`; the weights are kept."""
        return GrassLinear(linear, rank, self.scale)

    def cost(self, linear: nn.Linear, rank: int, first: bool) -> int:
        """See :meth:`Method.cost`; the frozen weight counts."""
        return sum(p.numel() for p in linear.parameters()) + rank * max(linear.weight.shape)

    @staticmethod
    def measure(model: nn.Module) -> None:
        """Let the next backward passes add up the squared norms of all rows of the gradients, until :meth:`select`."""
        for layer in _layers(model):
            if layer.scores is None:
                layer.scores = torch.zeros(min(layer.frozen.shape), device=layer.frozen.device)

    @staticmethod
    @torch.no_grad()
    def select(
        model: nn.Module, optimizers: Sequence[Optimizer], total: Callable[[Tensor], Tensor] | None = None
    ) -> bool:
        """Merge the changes and select rows by what was measured; the output does not change. Call it after an optimizer step.

        Args:
            model: A converted model, after :meth:`measure` and a backward pass.
            optimizers: Their state of the changes is reset.
            total: Sums a tensor over all ranks; ``None`` for a single process.

        Returns:
            Whether rows were selected. They are not if a gradient was not finite, as while a loss scale is too large.

        Raises:
            ValueError: nothing was measured.
        """
        layers = _layers(model)
        measured = [layer.scores for layer in layers if layer.scores is not None]
        if not layers or len(measured) != len(layers):
            raise RefusalError(f"Grass.select: needs a converted model and Grass.measure, got {type(model).__name__}")
        scores = torch.cat(measured) if total is None else total(torch.cat(measured))
        for layer in layers:
            layer.scores = None
        if not scores.isfinite().all():
            return False
        for layer, part in zip(layers, torch.split(scores, [len(each) for each in measured]), strict=True):
            layer.add_change(layer.frozen)
            layer.change.zero_()
            # A stable sort, so that all devices break ties alike.
            layer.rows.copy_(part.argsort(descending=True, stable=True)[: len(layer.rows)].sort().values)
            for optimizer in optimizers:
                optimizer.state.pop(layer.change, None)
        return True


class GrassLinear(nn.Module):
    """A linear layer with the weight ``frozen``, plus ``scale * change`` in the selected ``rows`` (columns if it is tall)."""

    rows: Tensor
    transposed = False

    def __init__(self, linear: nn.Linear, rank: int, scale: float) -> None:
        super().__init__()
        self.in_features, self.out_features, self.scale = linear.in_features, linear.out_features, scale
        self.tall = linear.out_features > linear.in_features
        shape = (self.out_features, rank) if self.tall else (rank, self.in_features)
        self.change = nn.Parameter(linear.weight.new_zeros(shape), linear.weight.requires_grad)
        self.frozen = nn.Parameter(linear.weight.detach().contiguous(), requires_grad=False)
        self.bias = linear.bias
        self.register_buffer("rows", torch.arange(rank, device=linear.weight.device))
        self.scores: Tensor | None = None

    def forward(self, x: Tensor) -> Tensor:
        """Map (..., in) to (..., out)."""
        y = nn.functional.linear(x, self.frozen, self.bias)
        if self.tall:  # backward keeps the selected inputs only
            y = y.add(nn.functional.linear(x[..., self.rows], self.change), alpha=self.scale)
        else:
            y = y.index_add(-1, self.rows, nn.functional.linear(x, self.change), alpha=self.scale)
        if self.scores is not None and y.requires_grad:
            y.register_hook(partial(self._score, [x.detach()]))  # type: ignore[no-untyped-call]
        return y

    def _score(self, kept: list[Tensor], gradient: Tensor) -> None:
        if self.scores is not None and kept:
            x = kept.pop()  # the hook lives as long as the loss does
            with torch.no_grad(), full_precision(x.device):
                whole = gradient.reshape(-1, self.out_features).T.float() @ x.reshape(-1, self.in_features).float()
                self.scores += whole.square_().sum(0 if self.tall else 1)

    def add_change(self, matrix: Tensor) -> Tensor:
        """Add the scaled change to a matrix, in place."""
        return matrix.index_add_(int(self.tall), self.rows, self.change.to(matrix.dtype), alpha=self.scale)

    @property
    def weight(self) -> Tensor:
        """The matrix that the layer multiplies by, for models that read it instead of calling the layer."""
        weight = self.add_change(self.frozen.clone())
        if self.scores is not None and weight.requires_grad:
            weight.register_hook(self._score_whole)  # type: ignore[no-untyped-call]
        return watched(weight.T if self.transposed else weight, self.change)

    def _score_whole(self, gradient: Tensor) -> None:
        if self.scores is not None:
            self.scores += gradient.detach().float().square().sum(0 if self.tall else 1)

    def reset_parameters(self) -> None:
        """Initialize all tensors, as after ``to_empty``."""
        nn.init.kaiming_uniform_(self.frozen, a=5**0.5)
        nn.init.zeros_(self.change)
        self.rows.copy_(torch.arange(len(self.rows)))
        if self.bias is not None:
            nn.init.zeros_(self.bias)

    def extra_repr(self) -> str:
        """Shape and rank."""
        return f"{self.in_features}, {self.out_features}, rank={len(self.rows)}, bias={self.bias is not None}"


def _layers(model: nn.Module) -> list[GrassLinear]:
    return [module for module in model.modules() if isinstance(module, GrassLinear)]
