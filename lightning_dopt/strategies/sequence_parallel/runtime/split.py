"""SequenceSplit: the blocks of an unchanged transformer compute one segment of the sequence on each rank."""

from __future__ import annotations

import functools
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import Any, NoReturn

import torch
from torch import Tensor, nn
from torch.nn import functional

from lightning_dopt._utils.patch import patched
from lightning_dopt._utils.probe import repeat_heads
from lightning_dopt._utils.random import forked_random, key
from lightning_dopt.comm.world import World
from lightning_dopt.compress.base import Compressor
from lightning_dopt.errors import RefusalError

from .blocks import Call, find_blocks, hidden_of, with_hidden
from .check import Comparison
from .segments import Gather, Route, Segments

LABEL = "sequence"
SHORTEST = 2
"""Tokens of a segment below which a sequence stays whole: attention treats a single token as one step of generation."""
_LOWER_RIGHT = ("cuda",)
"""Devices with kernels for causal attention of fewer queries than keys, which need no mask."""


class SequenceSplit:
    """Splits the sequence over ranks within the blocks of a transformer.

    All ranks run the model on the same input. Each keeps its segment of the hidden state before the first block, gathers keys and
    values in every call of ``scaled_dot_product_attention``, and gathers the hidden state after the last block. So everything
    outside the blocks sees the whole sequence, and the mean of the ranks' gradients is the gradient of one process.

    .. code-block:: python

        split = SequenceSplit(model, world)
        with split.active():
            loss = model(tokens, labels=tokens).loss
        with split.backward():
            loss.backward()

    At its first call each block is compared with its split form, and again for each longer sequence; it is refused if they differ.

    Args:
        model: The model, with equal weights on all ranks.
        world: The ranks that share a sequence.
        codec: Compresses keys, values and their gradients; ``None`` sends them unchanged.
        blocks: Name of the list of blocks, with ``*`` as a wildcard; ``None`` takes the one with the most parameters.

    Raises:
        ValueError: the model has no list of blocks, or a loss that needs the whole sequence within them.

    Source: Wang et al., "Ultra-Long Sequence Distributed Transformer", arXiv 2311.02382. Embeddings and the head are not split.
    """

    owner = "SequenceParallelStrategy"
    """What errors name."""

    def __init__(
        self, model: nn.Module, world: World, codec: Compressor | None = None, blocks: str | None = None
    ) -> None:
        self.world, self.codec = world, codec
        self.blocks = find_blocks(self.owner, model, blocks)
        self._names = list(self.blocks)
        self._index = {id(block): k for k, block in enumerate(self.blocks.values())}
        if any(getattr(getattr(part, "config", None), "output_router_logits", False) for part in model.modules()):
            raise RefusalError(f"{self.owner}: {_BALANCING}")
        self._checked: dict[int, int] = {}  # for each block, the longest sequence
        self._segments: Segments | None = None  # of the last pass through the blocks; None if it was not split
        self._lengths: set[int] = set()  # of all passes that the next backward pass may repeat
        self._block: int | None = None  # the one that is running
        self._expected = 0  # the one that must run next
        self._axis = 1  # of the sequence in the hidden state
        self._active = self._backward = self._probing = False
        self._scope = ExitStack()
        self._mask: Tensor | None = None

    @contextmanager
    def active(self) -> Iterator[None]:
        """Within the block, calls of the model are split. Collective: all ranks make the same calls."""
        self._expected, self._lengths = 0, set()
        with self._hooked():
            yield
        if self._expected:
            self._refuse(self._expected, _SKIPPED)

    @contextmanager
    def backward(self) -> Iterator[None]:
        """Within the block, activation checkpointing repeats split blocks. Use it within :meth:`active` or after it."""
        with nullcontext() if self._active else self._hooked(), patched(self, _backward=True):
            yield
        self._lengths = set()

    @contextmanager
    def _hooked(self) -> Iterator[None]:
        with ExitStack() as stack:
            for block in self.blocks.values():
                stack.enter_context(block.register_forward_pre_hook(self._enter, with_kwargs=True))
                stack.enter_context(block.register_forward_hook(self._leave, always_call=True, prepend=True))
            attend = functools.partial(self._attend, functional.scaled_dot_product_attention)
            stack.enter_context(patched(functional, scaled_dot_product_attention=attend))
            stack.enter_context(patched(self, _active=True))
            yield

    def _refuse(self, index: int, reason: str) -> NoReturn:
        raise RefusalError(f"{self.owner}: block {self._names[index]!r} {reason}")

    # ------------------------------------------------------------------ around a block

    def _enter(self, block: nn.Module, args: Any, kwargs: Any) -> tuple[Any, Any] | None:
        index = self._index.get(id(block))  # copies of the model have the hooks, too
        if index is None:
            return None
        call = Call(block, args, kwargs)
        if not isinstance(call.hidden, Tensor) or call.hidden.dim() != 3:
            self._refuse(index, "must take a tensor of batch, sequence and width first; name the blocks with blocks=")
        if kwargs.get("output_router_logits"):  # asked for in the call, not in the configuration
            raise RefusalError(f"{self.owner}: {_BALANCING}")
        if self._backward:
            self._check_repeat(index)
        else:
            self._follow(index, call.hidden.shape[call.axis])
        segments = self._segments
        if segments is None:
            return None
        if segments.length > self._checked.get(index, 0):
            self._compare(index, call, segments)
        if index == 0:
            call = call.with_hidden(segments.cut(call.hidden, call.axis).contiguous())
        # Segments drop other elements, and ranks draw alike after the block, however many numbers it has taken.
        seed = key(int(torch.randint(2**62, ())), self.world.rank) if block.training else None
        self._scope.enter_context(forked_random(call.hidden.device, seed))
        self._block, self._axis = index, call.axis
        call = call.cut(segments.length, segments.cut)
        return call.args, call.kwargs

    def _follow(self, index: int, length: int) -> None:
        """Note the next block of a forward pass, and the length of its hidden state."""
        if index != self._expected:
            self._refuse(self._expected, _SKIPPED)
        self._expected = (index + 1) % len(self.blocks)
        world = self.world
        if index == 0:
            long = length >= SHORTEST * world.size
            self._segments = Segments(length, world.size, world.rank) if long and world.size > 1 else None
            self._lengths.add(length)
        elif self._segments is not None and length != self._segments.size(world.rank):
            self._refuse(index, "gets a sequence of another length than the block before it; use another strategy")

    def _check_repeat(self, index: int) -> None:
        if len(self._lengths) > 1:
            self._refuse(
                index,
                f"is recomputed after calls with {sorted(self._lengths)} tokens; pad them to one length, or turn activation "
                "checkpointing off",
            )

    def _leave(self, block: nn.Module, args: Any, output: Any) -> Any:
        index, self._block = self._block, None
        self._scope.close()
        if index != len(self.blocks) - 1 or output is None:  # no output: the block has raised
            return None
        assert self._segments is not None
        route = Route(self.world, self._segments, self._axis, f"{LABEL}/hidden")
        return with_hidden(output, Gather.apply(hidden_of(output), route, True))

    # ------------------------------------------------------------------ attention

    def _attend(
        self,
        usual: Any,
        query: Tensor,
        key: Tensor,
        value: Tensor,
        attn_mask: Tensor | None = None,
        dropout_p: float = 0.0,
        is_causal: bool = False,
        **options: Any,
    ) -> Tensor:
        """In place of ``scaled_dot_product_attention``: this rank's queries attend to the keys of all ranks."""
        segments = self._segments
        own = segments.size(segments.rank) if segments is not None else None
        recomputed = self._backward and query.shape[-2] == own  # of a checkpoint within a block
        if segments is None or (self._block is None and not recomputed):
            return usual(query, key, value, attn_mask, dropout_p, is_causal, **options)
        if self._backward:
            self._check_repeat(self._block or 0)
        if (query.shape[-2], key.shape[-2]) != (own, own):
            self._refuse(self._block or 0, "attends to another sequence, a window or a cache; use another strategy")
        both = self._context(torch.cat([key, value], -1), segments, is_causal)
        key, value = torch.split(both, [key.shape[-1], value.shape[-1]], -1)
        if attn_mask is not None and attn_mask.shape[-2] == segments.length:
            attn_mask = segments.cut(attn_mask, -2)
        if is_causal and segments.rank:
            if options.pop("enable_gqa", False):
                key, value = repeat_heads(query, key, value)
            if query.device.type in _LOWER_RIGHT and not self._probing:
                return _attend_to_earlier(usual, query, key, value, dropout_p, **options)
            attn_mask, is_causal = self._causal_mask(query, key.shape[-2]), False
        return usual(query, key, value, attn_mask, dropout_p, is_causal, **options)

    def _route(self, segments: Segments, causal: bool) -> Route:
        codec = None if self._probing else self.codec
        return Route(self.world, segments, -2, f"{LABEL}/keys", codec, key(self.world.step), causal)

    def _context(self, own: Tensor, segments: Segments, causal: bool) -> Tensor:
        """Return the keys and values that this rank's queries need, given its own."""
        return Gather.apply(own, self._route(segments, causal), False)

    def _causal_mask(self, query: Tensor, keys: int) -> Tensor:
        """The mask of queries at the end of their keys. All blocks share it, because each saves it for the backward pass."""
        rows, mask = query.shape[-2], self._mask
        if mask is None or (mask.shape, mask.dtype, mask.device) != ((rows, keys), query.dtype, query.device):
            mask = self._mask = query.new_full((rows, keys), -torch.inf).triu(keys - rows + 1)
        return mask

    # ------------------------------------------------------------------ the comparison

    def _compare(self, index: int, call: Call, segments: Segments) -> None:
        """Run a block whole and split. Collective.

        Raises:
            ValueError: on all ranks, if the results differ on one.
        """
        comparison = Comparison(call, segments)

        def splitting(short: Segments) -> AbstractContextManager[None]:
            return patched(self, _segments=short, _block=index, _probing=True)

        problem = None if index in self._checked else comparison.with_attention(splitting)
        problem = problem or comparison.at_all_positions()
        self._checked[index] = segments.length
        words = (problem or "").encode()
        lengths = torch.zeros(self.world.size, dtype=torch.int64, device=call.hidden.device)
        lengths[self.world.rank] = len(words)
        found: list[int] = self.world.all_reduce_max(lengths, LABEL).wait().tolist()
        if any(found):  # the first rank is right where later ones count positions from 0 again
            first = next(rank for rank, length in enumerate(found) if length)
            text = torch.tensor(list(words) if self.world.rank == first else [0] * found[first], dtype=torch.uint8)
            self._refuse(
                index, bytes(self.world.all_reduce_max(text.to(lengths.device), LABEL).wait().tolist()).decode()
            )


def _attend_to_earlier(
    usual: Any, query: Tensor, key: Tensor, value: Tensor, dropout_p: float, **options: Any
) -> Tensor:
    """Causal attention of queries at the end of their keys, by FlashAttention where torch can."""
    from torch.nn.attention.bias import causal_lower_right

    bias = causal_lower_right(1, 1)  # it allocates memory of its size, which it never uses
    bias.seq_len_q, bias.seq_len_kv = query.shape[-2], key.shape[-2]
    if torch.is_autocast_enabled(kind := query.device.type) and query.dtype != torch.float64:
        # The bias comes before autocast.
        query, key, value = (x.to(torch.get_autocast_dtype(kind)) for x in (query, key, value))
    with patched(functional, scaled_dot_product_attention=usual):  # the bias looks the function up
        output: Tensor = usual(query, key, value, bias, dropout_p, False, **options)
    return output


_SKIPPED = "was skipped, as by LayerDrop; run all blocks in their order"
_BALANCING = (
    "the balancing loss of the experts would see one segment; set output_router_logits=False, or use "
    "ShardedStrategy(split='experts')"
)
