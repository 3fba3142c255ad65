"""A network in blocks that learn on their own."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
from torch import Tensor, nn

from lightning_dopt._utils.checks import check_int
from lightning_dopt._utils.part import as_part
from lightning_dopt.errors import RefusalError
from lightning_dopt.strategies.local_learning.heads import Heads
from lightning_dopt.strategies.local_learning.layers import Layer, layers_of
from lightning_dopt.strategies.local_learning.rules import LocalRule
from lightning_dopt.strategies.pipeline.runtime import Stage, StageWithHead, cut
from lightning_dopt.strategies.pipeline.runtime.balance import balanced

Loss = Callable[[Any], Tensor]


class LocalBlocks:
    """Cuts a network into blocks that each learn from a loss of their own. No gradient crosses a cut.

    The blocks share their modules with the network, which stays as it is. The heads in :attr:`heads` are trained with it.

    Args:
        network: A network with several layers, as :func:`~lightning_dopt.strategies.pipeline.runtime.cut` takes it.
        cuts: The number of blocks, which then keep about equal activations; or where blocks after the first one begin, as
            ``cut(at=...)``.
        example: An input of the network with at least one sample.
        rule: How the blocks learn.

    Raises:
        ValueError: The network cannot be cut there, or has fewer layers than blocks.
    """

    def __init__(
        self, network: nn.Module, cuts: int | Sequence[int | str], example: Tensor, rule: LocalRule | str = "auglocal"
    ) -> None:
        self.rule = as_part("LocalBlocks", "rule", rule, LocalRule)
        with _default_device(example.device):
            starts, layers = _starts(network, cuts, example)
            self.blocks = cut(network, at=starts, example=example)
            """The blocks, in order."""
        names = [layer.name for layer in layers]
        with _default_device(torch.device("cpu")):  # a seed gives the same heads on every kind of device
            heads = Heads(self.rule.heads(layers, [names.index(start) - 1 for start in starts]))
        self.heads = heads.to(example.device)
        """The auxiliary heads, one for each block except the last one; none with rules that need none."""
        self.constants: dict[Any, Tensor] = {}
        """Fixed random matrices of the rule."""
        self.losses: list[Tensor] = []
        """The losses of all blocks except the last one, in the last step."""

    def stages(self) -> list[Stage]:
        """The blocks with their heads, as the stages of a pipeline with schedule ``"local"``.

        Raises:
            ValueError: The rule needs something from later blocks.
        """
        if not self.rule.forward_only:
            raise RefusalError(
                f"LocalBlocks(rule={self.rule!r}): needs later blocks; stages can learn by AugLocal() only"
            )
        return [*map(StageWithHead, self.blocks, self.heads), self.blocks[-1]]

    def loss(self, x: Tensor, loss: Loss) -> Tensor:
        """Run a batch through the blocks.

        Args:
            x: The input of the network.
            loss: Maps an output of the network to its loss; called once for each block.

        Returns:
            The loss of the network. ``backward()`` adds the gradients of all blocks and heads.
        """
        step = self.rule.step(self, x, loss)
        return self.close(step, loss(next(step)))

    @staticmethod
    def close(step: Any, value: Tensor) -> Tensor:
        """Give a step the loss of the network's output, and return the loss with the gradients of all blocks."""
        try:
            step.send(value)
        except StopIteration as done:
            return done.value
        raise RuntimeError("LocalRule.step: must yield once")


def _starts(network: nn.Module, cuts: int | Sequence[int | str], example: Tensor) -> tuple[list[str], list[Layer]]:
    """The names of the layers that begin a block after the first one, and all layers."""
    if not isinstance(cuts, int):
        starts = [stage.names[0] for stage in cut(network, at=cuts, example=example)[1:]]
        return starts, layers_of(network, example, starts)
    layers = layers_of(network, example)
    if check_int("LocalBlocks", "cuts", cuts, 1) > len(layers):
        raise RefusalError(f"LocalBlocks(cuts={cuts}): the network has only {len(layers)} layers")
    return [layers[k].name for k in balanced([layer.saved for layer in layers], cuts)], layers


def _default_device(device: torch.device) -> AbstractContextManager[object]:
    """Create tensors on ``device``. In ``configure_model`` Lightning makes the GPU the default, before it moves the weights."""
    return nullcontext() if torch.empty(0).device == device else device
