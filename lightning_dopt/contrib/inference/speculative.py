"""Speculative decoding across a link: a small model on a device drafts tokens, a large one on a server verifies them."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from lightning_dopt._utils.checks import check_int
from lightning_dopt.comm.world import World
from lightning_dopt.errors import RefusalError

DEVICE, SERVER = 0, 1
LABEL = "tokens"


@torch.no_grad()
def draft_and_verify(
    model: nn.Module,
    prompt: Tensor | None,
    world: World,
    max_new_tokens: int,
    draft: int = 4,
    stop: Collection[int] = (),
) -> Tensor:
    """Generate the tokens of the large model's greedy decoding, with several tokens per round trip. Collective on two ranks.

    Rank 0, the device, drafts ``draft`` tokens with its small model and sends them. Rank 1, the server, checks them in one pass of
    the large model, and returns how many it accepts and the token after these.

    Args:
        model: A causal language model of ``transformers`` in evaluation mode: the small one on rank 0, the large one on rank 1.
            Both use the same tokenizer. Load it in ``on_predict_start``: before that a Trainer gives all ranks the weights of
            rank 0.
        prompt: Token ids, shape (length,), on rank 0. Rank 1 receives them and ignores its own.
        world: The two ranks.
        max_new_tokens: The largest number of new tokens.
        draft: Tokens in a draft.
        stop: Tokens that end the text.

    Returns:
        The new tokens on both ranks, shape (at most ``max_new_tokens``,).

    Raises:
        ValueError: not two ranks, or a prompt that is not one sequence of tokens.

    Source: Shao and Li, "AI Flow at the Network Edge", arXiv 2411.12469; the greedy case of Leviathan et al., arXiv 2211.17192.
    """
    check_int("draft_and_verify", "max_new_tokens", max_new_tokens, 1)
    check_int("draft_and_verify", "draft", draft, 1)
    if world.size != 2:
        raise RefusalError(f"draft_and_verify: needs two ranks, a device and a server; there are {world.size}")
    decoder = _Decoder(model)
    told = partial(_told, world, decoder.device)
    valid = prompt is not None and prompt.dim() == 1
    own = prompt.tolist() if prompt is not None and valid else []
    (length,) = told(DEVICE, [len(own)], 1)
    if not length:
        raise RefusalError(
            "draft_and_verify(prompt=...): on rank 0 it must be one sequence of token ids, of shape (length,)"
        )
    tokens = told(DEVICE, own, length)
    end = length + max_new_tokens
    while len(tokens) < end:
        count = min(draft, end - len(tokens) - 1)
        drafted = decoder.draft(tokens, count) if world.rank == DEVICE else []
        drafted = told(DEVICE, drafted, count)
        accepted, following = told(SERVER, decoder.verify(tokens, drafted) if world.rank == SERVER else [], 2)
        decoder.keep(len(tokens) + accepted)
        for token in (*drafted[:accepted], following):
            tokens.append(token)
            if token in stop:
                end = len(tokens)
                break
    return torch.tensor(tokens[length:], device=decoder.device)


class _Decoder:
    """A language model with the cache of the tokens that it has read."""

    def __init__(self, model: nn.Module) -> None:
        self.model, self.device = model, next(model.parameters()).device
        self._cache: Any = None
        self._read = 0

    def _likeliest(self, tokens: Sequence[int]) -> list[int]:
        """Read the new ones of some tokens, and return the likeliest token after each of them."""
        new = torch.tensor([tokens[self._read :]], device=self.device)
        output = self.model(new, past_key_values=self._cache, use_cache=True)
        self._cache, self._read = output.past_key_values, len(tokens)
        return output.logits[0].argmax(-1).tolist()

    def draft(self, tokens: Sequence[int], count: int) -> list[int]:
        """Return the next tokens by greedy decoding."""
        drafted: list[int] = []
        for _ in range(count):
            drafted.append(self._likeliest([*tokens, *drafted])[-1])
        return drafted

    def verify(self, tokens: Sequence[int], drafted: Sequence[int]) -> list[int]:
        """Return how many drafted tokens greedy decoding would have chosen, and its token after these."""
        chosen = self._likeliest([*tokens, *drafted])[-len(drafted) - 1 :]
        accepted = next((k for k, token in enumerate(drafted) if token != chosen[k]), len(drafted))
        return [accepted, chosen[accepted]]

    def keep(self, length: int) -> None:
        """Forget the tokens after the first ``length``."""
        if self._read > length:
            self._cache.crop(length - self._read)
            self._read = length


def _told(world: World, device: torch.device, sender: int, numbers: Sequence[int], count: int) -> list[int]:
    """Return the ``count`` numbers of the sender on both ranks. Each travels in four bytes."""
    if not count:
        return []
    if world.rank == sender:
        message = torch.tensor(numbers, dtype=torch.int32, device=device).view(torch.uint8)
        world.exchange({1 - sender: message}, {}, LABEL).wait()
        return list(numbers)
    box = torch.empty(4 * count, dtype=torch.uint8, device=device)
    received = world.exchange({}, {sender: len(box)}, LABEL, {sender: box}).wait()
    return received[sender].view(torch.int32).tolist()
