"""Layers with a pipeline's links between them, for sweeps: on tiny layers, the pipeline's runtime would take most of the time."""

from __future__ import annotations

from collections import defaultdict
from functools import partial

from torch import Tensor, nn

from lightning_dopt.strategies.pipeline.runtime.links import Link, Memory, MessageInfo, Plain, Spec


class LinkedLayers:
    """Computes the gradients of a ``SimulatedPipeline`` with one layer in each stage, and one micro-batch."""

    def __init__(self, layers: nn.Sequential, activation_link: Link | None, gradient_link: Link | None) -> None:
        self.layers = list(layers)
        self.sent = 0
        self._links = {"activations": activation_link or Plain(), "gradients": gradient_link or Plain()}
        self._memories: dict[tuple[str, int], Memory] = defaultdict(dict)
        self._messages = 0

    @property
    def remembered(self) -> int:
        """Bytes at both ends of all links. The ends have equal memories, so only one is kept here."""
        return 2 * sum(held.nbytes for memory in self._memories.values() for held in memory.values())

    def __call__(self, x: Tensor, fresh: bool, samples: Tensor) -> Tensor:
        """Return the output. Its backward pass crosses the links, too."""
        for boundary, layer in enumerate(self.layers[:-1]):
            cross = partial(self._cross, boundary, fresh, samples)
            output = layer(x)
            output.register_hook(partial(cross, "gradients"))
            # The difference is zero, and carries the gradient to the sender.
            x = cross("activations", output.detach()) + (output - output.detach())
        return self.layers[-1](x)

    def _cross(self, boundary: int, fresh: bool, samples: Tensor, kind: str, x: Tensor) -> Tensor:
        link = self._links[kind]
        memory = self._memories[kind, boundary]
        info = MessageInfo(0, fresh, samples, seed=self._messages)
        payload = link.message(x, memory, info)
        self._messages += 1
        self.sent += payload.nbytes
        return link.decode(payload, Spec(tuple(x.shape), x.dtype, x.device), memory, info)
