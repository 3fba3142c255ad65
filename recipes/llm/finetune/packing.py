"""``--data.packing``: several short examples in one row, of which none attends to another."""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import Dataset
from typing_extensions import override

from ..._common.errors import InputError
from .dataset import Split

Separation = Callable[[Any, Tensor], dict[str, Tensor]]
"""Takes a model and the position of each token in its example. Returns the arguments that keep the examples apart."""
_PROBED = 4
"""Tokens in each of the examples with which a model is tried."""


class Packs(Dataset[tuple[Tensor, ...]]):
    """Rows of whole examples, as inputs, targets, and the position of each token in its example.

    Args:
        split: The examples.
        context: The largest number of tokens in a row.
    """

    dopt_data_id: str | None = None

    def __init__(self, split: Split, context: int) -> None:
        self._split = split
        lengths = split.examples.lengths[split.indices] - 1
        self._rows = best_fit(lengths.tolist(), context)
        targets = split.targets.tolist()
        self.targets = torch.tensor([sum(targets[index] for index in row) for row in self._rows])
        """For each row, the number of tokens with a loss."""

    def __len__(self) -> int:
        return len(self._rows)

    @override
    def __getitem__(self, index: int) -> tuple[Tensor, ...]:
        inputs, targets = zip(*(self._split[example] for example in self._rows[index]), strict=True)
        positions = [torch.arange(len(tokens)) for tokens in inputs]
        return torch.cat(inputs), torch.cat(targets), torch.cat(positions)


def best_fit(lengths: Sequence[int], context: int) -> list[list[int]]:
    """Return the examples of each row. The longest comes first, and each goes into the fullest row with room for it.

    Source: Ding et al., "Fewer Truncations Improve Language Modeling", arXiv 2404.10830.
    """
    rows: list[list[int]] = []
    rows_by_room: dict[int, list[list[int]]] = {}
    rooms: list[int] = []  # the keys of rows_by_room, sorted
    for index in sorted(range(len(lengths)), key=lengths.__getitem__, reverse=True):
        place = bisect_left(rooms, lengths[index])
        if place == len(rooms):
            room = context
            row: list[int] = []
            rows.append(row)
        else:
            room = rooms[place]
            row = rows_by_room[room].pop()
            if not rows_by_room[room]:
                del rows_by_room[room], rooms[place]
        row.append(index)
        room -= lengths[index]
        if room not in rows_by_room:
            insort(rooms, room)
        rows_by_room.setdefault(room, []).append(row)
    return rows


def separation_for(model: Any, context: int) -> Separation:
    """Find out by trial how a model keeps packed examples apart. Many accept the arguments for that, and ignore them.

    Raises:
        InputError: the model cannot do it, as with recurrent layers.
    """
    if any(kind in str(model.config._attn_implementation) for kind in ("flash", "flex")):
        raise InputError("--data.packing needs --model.attention sdpa or eager")
    candidates: list[Separation] = [_by_positions]
    config = model.config.get_text_config()
    windows = [getattr(config, name, None) or context for name in ("sliding_window", "attention_chunk_size")]
    if min(windows) >= context:  # a mask of ours would replace the model's window
        candidates.append(_by_mask)
    modes = {module: module.training for module in model.modules()}
    model.eval()
    try:
        for candidate in candidates:
            if _separates(model, candidate):
                return candidate
    finally:
        for module, mode in modes.items():
            module.training = mode
    raise InputError(
        f"--data.packing: in {type(model).__name__}, packed examples would see each other; remove the option"
    )


def _by_positions(model: Any, positions: Tensor) -> dict[str, Tensor]:
    """Recent versions of ``transformers`` begin a new example wherever the positions begin again."""
    return {"position_ids": positions}


def _by_mask(model: Any, positions: Tensor) -> dict[str, Tensor]:
    examples = (positions == 0).cumsum(1)
    visible = (examples[:, :, None] == examples[:, None, :]).tril()
    mask = torch.zeros_like(visible, dtype=model.dtype).masked_fill(~visible, torch.finfo(model.dtype).min)
    return {"position_ids": positions, "attention_mask": mask[:, None]}


@torch.no_grad()
def _separates(model: Any, separation: Separation) -> bool:
    """Check that an example has the same logits alone and after two different examples."""
    vocabulary = model.config.get_text_config().vocab_size
    tokens = torch.randint(vocabulary // 2, (2, 2 * _PROBED), generator=torch.Generator().manual_seed(0))
    tokens[1, _PROBED:] = tokens[0, _PROBED:]
    tokens = tokens.to(model.device)
    positions = torch.arange(_PROBED, device=model.device).repeat(2, 2)
    alone = model(tokens[:, _PROBED:]).logits.float()
    joined = model(tokens).logits[:, _PROBED:].float()
    try:
        packed = model(tokens, **separation(model, positions)).logits[:, _PROBED:].float()
    except (TypeError, ValueError, RuntimeError, IndexError):  # the model does not take these arguments
        return False
    # Rounding differs with the shape of a batch, so the effect of an unseparated example is the measure.
    ignores_neighbor = packed[0].dist(packed[1]) <= 0.01 * joined[0].dist(joined[1])
    starts_at_zero = packed.dist(alone) <= 0.1 * joined.dist(alone)
    return bool(ignores_neighbor and starts_at_zero)
