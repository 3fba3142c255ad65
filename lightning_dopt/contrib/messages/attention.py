"""Self-attention over the hidden states of agents."""

from __future__ import annotations

from torch import Tensor, nn

from lightning_dopt._utils.checks import check_int
from lightning_dopt.comm.world import World
from lightning_dopt.compress import Compressor
from lightning_dopt.contrib.messages.module import Messages
from lightning_dopt.errors import RefusalError


class MACTAS(nn.Module):
    """Adds the output of a transformer over all agents' hidden states to each state. It takes any number of agents.

    Put it between the agents' recurrent networks and their action values. Each agent receives the states once, and computes
    all layers itself.

    Args:
        width: Width of a hidden state.
        heads: Number of attention heads; it must divide the width.
        layers: Transformer layers.
        codec: Compresses the states.

    Attributes:
        messages: The :class:`Messages` layer, with the ledger.

    Source: Wojtala et al., "MACTAS", arXiv 2508.13661.
    """

    def __init__(self, width: int, heads: int = 4, layers: int = 1, codec: Compressor | None = None) -> None:
        super().__init__()
        if check_int("MACTAS", "width", width, 1) % check_int("MACTAS", "heads", heads, 1):
            raise RefusalError(f"MACTAS(heads={heads}): must divide width={width}")
        self.messages = Messages(codec)
        depth = range(check_int("MACTAS", "layers", layers, 1))
        self.layers = nn.Sequential(*(nn.TransformerEncoderLayer(width, heads, 2 * width, 0.0) for _ in depth))

    def forward(self, hidden: Tensor, world: World | None = None) -> Tensor:
        """Return new states in the same shape, (batch, agents, width). For ``world`` see :meth:`Messages.forward`."""
        received = self.messages(hidden, world=world).messages
        if world is not None or self.messages.codec.exact:  # the local agents have received the same
            mixed = self.layers(received[:, 0].transpose(0, 1)).transpose(0, 1)
            return hidden + (mixed if world is None else mixed[:, world.rank, None])
        mixed = self.layers(received.flatten(0, 1).transpose(0, 1)).transpose(0, 1).reshape(received.shape)
        return hidden + mixed.diagonal(dim1=1, dim2=2).transpose(1, 2)
