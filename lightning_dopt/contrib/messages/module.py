"""The layer in which agents exchange messages."""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch import Tensor, nn

from lightning_dopt.comm.ledger import Ledger
from lightning_dopt.comm.world import World
from lightning_dopt.compress import Compressor, Identity
from lightning_dopt.contrib.messages.agents import Agents, Ranks
from lightning_dopt.contrib.messages.coding import Coding
from lightning_dopt.errors import RefusalError


class Inbox(NamedTuple):
    """The messages that each agent has received, with its own uncompressed one among them."""

    messages: Tensor
    """Shape (batch, receivers, senders, width): decoded, and multiplied by the weights."""
    weights: Tensor
    """Shape (batch, receivers, senders); zero where nothing was sent."""


class Messages(nn.Module):
    """Sends each agent's vector through a codec to the agents that choose it, and counts the bytes.

    In training, agents are an axis of a tensor, and ranks are data parallel as for any other layer. In prediction each rank
    may be one agent. Outputs and bytes are the same in both forms.

    Args:
        codec: Compresses each message alone; ``None`` sends it as it is. Gradients pass straight through it. For one
            bit with another derivative, send the output of :func:`~lightning_dopt.contrib.binary.reste` through ``Sign()``.
        choose: Decides who receives from whom, such as :class:`Handshake`; ``None`` sends all messages to all agents. It is
            called with the features and the :class:`Agents`. It returns weights of shape (batch, local agents, senders), or
            one graph of shape (receivers, senders) that all agents know.

    Raises:
        ValueError: a codec with a memory or a schedule.
    """

    def __init__(self, codec: Compressor | None = None, choose: nn.Module | None = None) -> None:
        super().__init__()
        if codec is not None and (not isinstance(codec, Compressor) or codec.adaptive):
            raise RefusalError(
                f"Messages(codec={codec!r}): must be a compressor without memory or schedule, such as Int8()"
            )
        self.codec = Identity() if codec is None else codec
        self.choose = choose
        self._ledger = Ledger()
        self._unread: dict[tuple[str, torch.device], Tensor] = {}
        self._evaluations = 0

    @property
    def ledger(self) -> Ledger:
        """The bytes that the agents in this process have sent, by kind. Checkpoints do not store it."""
        for (label, _), sent in self._unread.items():
            self._ledger.entry(label).bytes += int(sent)
        self._unread.clear()
        return self._ledger

    def _count(self, label: str, sent: int | Tensor) -> None:
        if isinstance(sent, Tensor):  # it stays on the device: a training step does not wait for the number
            self._unread[label, sent.device] = self._unread.get((label, sent.device), 0) + sent
        self._ledger.sent(label, sent if isinstance(sent, int) else 0)

    def train(self, mode: bool = True) -> Messages:
        """Set the mode. Each evaluation begins with the same seeds for a random codec, on all ranks."""
        self._evaluations = 0
        return super().train(mode)

    def _seed(self) -> int:
        if not self.training:
            self._evaluations += 1
            return self._evaluations
        return 0 if self.codec.exact else int(torch.randint(1 << 62, (), device="cpu"))

    def forward(self, values: Tensor, features: Tensor | None = None, world: World | None = None) -> Inbox:
        """Exchange one message per sample and agent.

        Args:
            values: The messages, shape (batch, agents, width).
            features: The input of ``choose``, shape (batch, agents, any width); by default the values.
            world: Makes each rank one agent, with tensors of shape (batch, 1, width). The call is then collective.

        Raises:
            ValueError: a wrong shape; a world in training or with gradients.
        """
        if values.dim() != 3 or not values.numel() or not values.is_floating_point():
            raise RefusalError(f"Messages: needs floats of shape (batch, agents, width), got {tuple(values.shape)}")
        if world is None:
            agents = Agents(values.shape[1], slice(None), values.device, self._count)
        elif self.training or (torch.is_grad_enabled() and values.requires_grad):
            raise RefusalError(
                "Messages(world=...): gradients do not cross ranks; call it after eval(), within no_grad()"
            )
        else:
            agents = Ranks(world, values, self._count)
        if self.choose is None:
            weights = values.new_ones(agents.size, agents.size)
        else:
            weights = self.choose(values if features is None else features, agents)
        shape = (*values.shape[:2], agents.size)
        if weights.shape not in (shape, (agents.size, agents.size)):
            raise RefusalError(
                f"Messages(choose=...): weights of shape {tuple(weights.shape)} for {agents.size} agents"
            )

        decoded = agents._deliver(values, weights != 0, Coding(self.codec, values.shape[2], values.dtype, self._seed()))
        if values.requires_grad and not self.codec.exact:
            decoded = decoded + (values - values.detach())
        weights = (weights if weights.dim() == 3 else weights[agents.local]).to(values.dtype).expand(shape)
        received = torch.where(agents.own[..., None], values[:, :, None], decoded[:, None])
        if not self.training:  # in training, the gradient of a missing link needs the message that it would have had
            received = received.masked_fill(weights[..., None] == 0, 0.0)
        return Inbox(weights[..., None] * received, weights)
