"""A loss that gives independent agents a common protocol."""

from __future__ import annotations

import math

import torch
from torch import Tensor
from torch.nn.functional import normalize

from lightning_dopt._utils.checks import check_float, check_int
from lightning_dopt.errors import RefusalError


def contrastive_loss(messages: Tensor, window: int = 2, temperature: float = 0.1, agent: int | None = None) -> Tensor:
    """Pull together the messages of all agents at nearby steps of a trajectory, and push all others apart (CACL).

    With normalized messages, the loss is the mean over messages ``m``, and over their positives ``p``, of
    ``-log(exp(m.p / temperature) / sum_k exp(m.k / temperature))``. The sum is over all other messages of the batch.

    Args:
        messages: Shape (trajectories, steps, agents, width).
        window: Positives are at most this many steps away.
        temperature: Temperature of the softmax.
        agent: Treats the messages of the other agents as constants, as one who has received them must. ``None`` gives
            each agent that same gradient, in one call.

    Raises:
        ValueError: a wrong shape, an agent that does not exist, or messages without positives.

    Source: Lo et al., "Learning Multi-Agent Communication with Contrastive Learning", arXiv 2307.01403.
    """
    check_int("contrastive_loss", "window", window, 0)
    check_float("contrastive_loss", "temperature", temperature, 0.0, open_low=True)
    if messages.dim() != 4:
        raise RefusalError(
            f"contrastive_loss: needs shape (trajectories, steps, agents, width), got {tuple(messages.shape)}"
        )
    _, steps, agents, _ = messages.shape
    if agents * min(steps, window + 1) < 2:
        raise RefusalError(
            f"contrastive_loss(window={window}): no positives; needs two agents, or two steps in a window"
        )
    if agent is not None:
        if check_int("contrastive_loss", "agent", agent, 0) >= agents:
            raise RefusalError(f"contrastive_loss(agent={agent}): there are {agents} agents")
        own = torch.arange(agents, device=messages.device) == agent
        messages = torch.where(own[:, None], messages, messages.detach())
    flat = normalize(messages.flatten(0, 2), dim=-1)
    index = torch.arange(len(flat), device=flat.device)
    trajectory, step, same = index // (steps * agents), index // agents, index[:, None] == index
    positive = (trajectory[:, None] == trajectory) & ((step[:, None] - step).abs() <= window) & ~same
    scores = flat @ flat.T / temperature
    return (scores.masked_fill(same, -math.inf).logsumexp(1) - (scores * positive).sum(1) / positive.sum(1)).mean()
