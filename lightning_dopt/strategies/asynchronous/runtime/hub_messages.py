"""Encoding and decoding of the messages from workers to a hub."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from lightning_dopt._utils.identity import difference
from lightning_dopt.checkpoints.format import migrated, stamp
from lightning_dopt.compress import Budget, Identity, Phases
from lightning_dopt.compress.base import Codec, Compressor
from lightning_dopt.compress.memory import ErrorFeedback, Memory, as_compressor
from lightning_dopt.compress.packing import Packing
from lightning_dopt.errors import RefusalError
from lightning_dopt.flat.slots import Lane

from .hub_rules import HubRule


class PushCodec:
    """Encodes and decodes the pushes of all lanes, and keeps the sender's error-feedback memory.

    Args:
        lanes: The parameters.
        codec: A compressor, or ``ErrorFeedback`` around one; ``None`` sends floats uncompressed.
        rule: The hub's rule, which decides whether changes or weights are sent.

    Raises:
        ValueError: a memory with a state on the receiver, a compressor that changes over time, or a lossy one for weights.
    """

    def __init__(self, lanes: Sequence[Lane], codec: Codec | None, rule: HubRule) -> None:
        self.lanes, self.rule = list(lanes), rule
        self.codec = codec
        compressor, self.memory = check_codec("AsyncLocal", codec, rule)
        scale = self.memory.scale if self.memory is not None else None
        shapes = [[field.shape for field in lane.fields] for lane in self.lanes]
        self.packings = [Packing(compressor.parts(s), s, scale) for s in shapes]
        self._state = [
            self.memory.state(torch.empty(lane.numel, dtype=lane.message_dtype)) if self.memory is not None else {}
            for lane in self.lanes
        ]

    def messages(self, base: Sequence[Tensor]) -> list[Tensor]:
        """Return the message of each lane: the change since the reference ``base``, or the weights."""
        live = [lane.live.to("cpu", lane.message_dtype, copy=True) for lane in self.lanes]
        if self.rule.signal == "value":
            return live
        return [x.neg_().add_(b) for x, b in zip(live, base, strict=True)]

    def encode(self, messages: Sequence[Tensor], seed: int) -> list[Tensor]:
        """Encode the message of each lane to bytes."""
        if self.codec is None:
            return [message.view(torch.uint8) for message in messages]
        payloads = []
        for message, packing, state in zip(messages, self.packings, self._state, strict=True):
            if self.memory is None:
                payloads.append(packing.encode(message, seed, seed))
                continue
            value = self.memory.load(message, state)
            payload = packing.encode(value, seed, seed)
            own = torch.zeros_like(message)
            packing.decode_add(payload, own, 1.0, seed)
            self.memory.sent(own, state)
            payloads.append(payload)
        return payloads

    def receive_buffers(self) -> list[Tensor]:
        """Create buffers for the encoded messages of all lanes."""
        if self.codec is None:
            return [torch.empty(lane.numel * lane.message_dtype.itemsize, dtype=torch.uint8) for lane in self.lanes]
        return [torch.empty(packing.nbytes, dtype=torch.uint8) for packing in self.packings]

    def decode(self, payloads: Sequence[Tensor], seed: int) -> list[Tensor]:
        """Decode the messages on the hub.

        Raises:
            ValueError: damaged bytes, as far as they can be detected.
        """
        if self.codec is None:
            pairs = zip(payloads, self.lanes, strict=True)
            return [payload.view(lane.message_dtype) for payload, lane in pairs]
        messages = [torch.zeros(lane.numel, dtype=lane.message_dtype) for lane in self.lanes]
        for message, packing, payload in zip(messages, self.packings, payloads, strict=True):
            packing.check(payload)
            packing.decode_add(payload, message, 1.0, seed)
        return messages

    def reset(self) -> None:
        """Forget the residuals."""
        for state in self._state:
            for tensor in state.values():
                tensor.zero_()

    def state_dict(self) -> dict[str, Any]:
        """Return the tensors of the memory."""
        return {**stamp(codec=self.codec), "lanes": [{k: t.clone() for k, t in s.items()} for s in self._state]}

    @torch.no_grad()
    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore a state of :meth:`state_dict`.

        Raises:
            ValueError: the state was saved with another codec.
        """
        state = migrated("push", state)
        if difference(state["identity"]["codec"], self.codec, "codec"):
            raise RefusalError(f"AsyncLocal(codec={self.codec!r}): the state was saved with {state['codec']}")
        for own, saved in zip(self._state, state["lanes"], strict=True):
            for name, tensor in own.items():
                tensor.copy_(saved[name])


def check_codec(owner: str, codec: Codec | None, rule: HubRule) -> tuple[Compressor, Memory | None]:
    """Check that a hub supports a codec, and return its compressor and memory.

    Raises:
        ValueError: a memory with a state on the receiver, a compressor that changes over time, or a lossy one for weights.
    """
    compressor, memory = as_compressor(codec if codec is not None else Identity())
    if isinstance(compressor, Budget | Phases):
        raise RefusalError(f"{owner}(codec={codec!r}): needs rounds that are common to all ranks, a hub has none")
    if memory is not None and not isinstance(memory, ErrorFeedback):
        raise RefusalError(f"{owner}(codec={codec!r}): must be a compressor, or ErrorFeedback(...) around one")
    if rule.signal == "value" and not isinstance(compressor, Identity):
        raise RefusalError(f"{owner}(codec={codec!r}): compresses changes, but {rule!r} sends weights; use codec=None")
    return compressor, memory
