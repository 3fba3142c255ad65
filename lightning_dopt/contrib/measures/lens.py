"""The backward lens: read the gradients of a language model as words of its vocabulary."""

from __future__ import annotations

from collections.abc import Sequence
from fnmatch import fnmatchcase
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from lightning_dopt.errors import RefusalError


class Lens:
    """Records the inputs and output gradients of layers, in the forward and backward pass within a ``with`` block.

    The gradient of a linear layer is the sum of ``outer(output gradient, input)`` over the tokens. Behind a transformer's MLP
    the output gradients lie in the residual stream, so the unembedding tells which words an update writes into the layer.

    Args:
        model: A language model.
        layers: Patterns of module names. The default finds the MLPs of GPT-2, LLaMA and their kin in ``transformers``.
        head: Name of the unembedding; by default the last ``nn.Linear``.

    Raises:
        ValueError: no module matches, or the head is no ``nn.Linear``.

    Source: Katz et al., "Backward Lens: Projecting Language Model Gradients into the Vocabulary Space", arXiv 2402.12865.
    The vectors do not pass the final normalization here.
    """

    def __init__(self, model: nn.Module, layers: str | Sequence[str] = "*.mlp", head: str | None = None) -> None:
        modules, patterns = dict(model.named_modules()), [layers] if isinstance(layers, str) else list(layers)
        self.layers = {name: part for name, part in modules.items() if any(fnmatchcase(name, p) for p in patterns)}
        if not self.layers:
            raise RefusalError(f"Lens(layers={layers!r}): must match names of modules, such as {list(modules)[-4:]}")
        heads = [part for name, part in modules.items() if isinstance(part, nn.Linear) and head in (None, name)]
        if not heads:
            raise RefusalError(f"Lens(head={head!r}): must name the nn.Linear that computes the logits")
        self.head = heads[-1]
        self.inputs: dict[str, Tensor] = {}
        """For each layer that backward has reached, shape (tokens, width); the tokens of all sequences in a row."""
        self.gradients: dict[str, Tensor] = {}
        """The same for the gradients of the outputs."""
        self._handles: list[RemovableHandle] = []

    def __enter__(self) -> Lens:
        self.inputs, self.gradients = {}, {}
        self._handles = [part.register_forward_hook(partial(self._watch, name)) for name, part in self.layers.items()]
        return self

    def __exit__(self, *_: object) -> None:
        while self._handles:
            self._handles.pop().remove()

    def _watch(self, name: str, _: nn.Module, args: tuple[Any, ...], output: Any) -> None:
        def record(gradient: Tensor) -> None:
            self.gradients[name] = gradient.detach().reshape(-1, gradient.shape[-1]).clone()
            if args:
                self.inputs[name] = args[0].detach().reshape(-1, args[0].shape[-1])

        result = output[0] if isinstance(output, tuple) else output
        if result.requires_grad:
            self._handles.append(result.register_hook(record))

    @torch.no_grad()
    def project(self, vectors: Tensor, top: int = 5) -> Tensor:
        """Return the tokens with the largest logits for vectors of the residual stream, shape (..., top).

        Raises:
            ValueError: the vectors have another width than the head takes.
        """
        weight = self.head.weight
        if vectors.shape[-1] != weight.shape[1]:
            raise RefusalError(f"Lens: layers must put out the head's width {weight.shape[1]}, not {vectors.shape[-1]}")
        return (vectors.float() @ weight.float().T).topk(min(top, len(weight))).indices

    def written(self, top: int = 5) -> dict[str, list[int]]:
        """Return for each layer the tokens that descent writes into it, at the position with the largest gradient."""
        reached = {name: self.gradients[name].float() for name in self.layers if name in self.gradients}
        usable = {name: rows for name, rows in reached.items() if rows.isfinite().all() and rows.any()}
        return {name: self.project(-rows[rows.norm(dim=1).argmax()], top).tolist() for name, rows in usable.items()}
