"""Choose the layers of each rank by its free memory and its speed.

These rules hold for the recipe ``llm/finetune_split``.

The printed needs of memory are estimates for your longest example: each machine runs one block on short rows, and measures what
it keeps for the backward pass. Limits of containers and of ``ulimit`` are respected.
``--trainer.strategy.split '[model.layers.20]'`` chooses the first layer of each further rank.

Before training, the run sends the messages of an average batch, and prints how many tokens a second the link allows.

A batch is cut into four micro-batches, so that some travel while others are computed. Each step still waits for a few round
trips. If the machines wait much, raise ``--data.batch_size`` and ``--trainer.strategy.num_microbatches`` together.

Validation sends 8 bits, too, so its loss differs slightly from that of the export. ``--trainer.strategy.evaluation_link null``
validates exactly.

``--model.lora 0`` trains all weights, which takes 16 bytes for each. Embeddings that are tied to the head stay frozen, since
their gradient would cross the link in every step.

The trained weights travel to the host's disk once, when training ends. Before that, ``dopt export`` refuses, and says how to
end the run early. ``dopt stop`` also ends training.

The next table is **computed, not measured**. It is for the shapes of Llama 3, four rows of 1,024 tokens, and activation
checkpointing. Memory is the sum over two machines.

| | 8B | 70B |
|---|---|---|
| memory with QLoRA | 10 GB | 57 GB |
| memory with LoRA in bfloat16 | 21 GB | 160 GB |
| memory to train all weights | 139 GB | 1,200 GB |
| bytes of a token, forward and back | 4,160 and 2,176 | 8,320 and 4,352 |
| most tokens a second at 20 Mbit/s | 600 | 300 |
| most tokens a second at 100 Mbit/s | 3,000 | 1,500 |
| least time for 10 million tokens at 20 Mbit/s | 4.6 hours | 9.2 hours |

With more than two machines, the traffic of every cut crosses the host's link.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import Any, NamedTuple

from torch import nn

from lightning_dopt.strategies.pipeline.runtime import Family, Program, check
from lightning_dopt.strategies.pipeline.runtime.activations import Activations
from lightning_dopt_command.units import as_bytes

from ..._common.errors import InputError
from .data import TextData
from .memory import Needs, recomputes

_GAPS = 1.05
"""Allocators leave gaps between tensors."""
_SLACK = 1.2
"""Cuts up to this much slower than the fastest count as equally fast, since speeds are measured only roughly."""


class Device(NamedTuple):
    """The device of one rank, with its free bytes and its floating point operations a second."""

    name: str
    free: float
    speed: float


class Cuts:
    """The ways to divide the blocks of a model. ``bounds`` are the first block of each rank, and the number of blocks.

    Args:
        model: A model without weights.
        family: Its family.
        needs: The memory of its weights.
        activations: That of its blocks' results.
        data: Its longest example decides the activations.
        program: The schedule, with one stage for each rank.
        devices: The device of each rank.
    """

    def __init__(
        self,
        model: Any,
        family: Family,
        needs: Needs,
        activations: Activations,
        data: TextData,
        program: Program,
        devices: Sequence[Device],
    ) -> None:
        self._devices = devices
        self._in_flight = check(program).peak
        split = data.train if hasattr(data, "train") else data.test
        lengths = split.examples.lengths[split.indices]
        rows, length = math.ceil(data.batch_size / program.microbatches), int(lengths.max())
        blocks = list(model.get_submodule(family.blocks))
        before = nn.ModuleList(map(model.get_submodule, (*family.before, *family.added)))
        after = nn.ModuleList(map(model.get_submodule, family.after))

        self._weights = [needs.weights(block.parameters()) for block in blocks]
        saved = [activations.of_block(number, rows, length) for number in range(len(blocks))]
        kept = [needs.hidden_state(rows * length)] * len(blocks) if recomputes(model) else saved
        self.own_needs = (kept, max(saved))
        """The bytes that each block keeps on this rank while others compute, and the most that the computing one adds."""
        self.needs_of_ranks = [self.own_needs] * len(devices)
        # A block may need a second copy of a matrix while it computes.
        largest = max(p.nbytes for block in blocks for p in block.parameters())
        self._fixed = [2.0 * largest] * len(devices)
        if len(devices) == 1:  # tied weights count once
            self._fixed[0] += needs.weights((before + after).parameters())
        else:
            self._fixed[0] += needs.weights(before.parameters())
            self._fixed[-1] += needs.weights(after.parameters())
        self._fixed[-1] += needs.logits(int(split.targets.max()) * data.batch_size)

        self._work = [float(sum(p.numel() for p in block.parameters())) for block in blocks]
        # The head runs only for tokens with a loss.
        self._work[-1] += sum(p.numel() for p in after.parameters()) * float(split.targets.sum() / lengths.sum())

    def _bytes(self, rank: int, first: int, end: int) -> float:
        kept, computing = self.needs_of_ranks[rank]
        activations = self._in_flight[rank] * sum(kept[first:end]) + computing
        return _GAPS * (self._fixed[rank] + sum(self._weights[first:end]) + activations)

    def _fullness(self, rank: int, first: int, end: int) -> float:
        return self._bytes(rank, first, end) / max(1, self._devices[rank].free)

    def _time(self, rank: int, first: int, end: int) -> float:
        if self._fullness(rank, first, end) > 1:
            return math.inf
        return sum(self._work[first:end]) / self._devices[rank].speed

    def best(self) -> list[int]:
        """Return the bounds that leave the most room, among the fast ones that fit; if none fits, among all."""
        fastest, _ = self._minimize_largest(self._time)

        def fullness_if_fast(rank: int, first: int, end: int) -> float:
            if self._time(rank, first, end) > _SLACK * fastest:
                return math.inf
            return self._fullness(rank, first, end)

        return self._minimize_largest(fullness_if_fast)[1]

    def _minimize_largest(self, cost: Callable[[int, int, int], float]) -> tuple[float, list[int]]:
        """Return the lowest cost that the most expensive stage can have, and the bounds for it."""
        blocks = len(self._work)
        best = {0: (0.0, [0])}  # by the number of blocks that the ranks so far have
        for rank in range(len(self._devices)):
            before = best
            best = {}
            for end in range(rank + 1, blocks + 1):
                largest, first = min((max(before[k][0], cost(rank, k, end)), k) for k in before if k < end)
                best[end] = largest, [*before[first][1], end]
        return best[blocks]

    def refuse_unfit(self, bounds: Sequence[int], name: str, advice: str) -> None:
        """Refuse bounds with a stage that does not fit on its device."""
        if any(self._fullness(rank, *span) > 1 for rank, span in enumerate(pairwise(bounds))):
            raise InputError(f"--model.name={name} does not fit: {'; '.join(self.lines(bounds))}; {advice}")

    def lines(self, bounds: Sequence[int]) -> list[str]:
        """Describe each stage."""
        return [
            f"{device.name} needs about {as_bytes(self._bytes(rank, first, end))} for layers {first} to {end - 1}, "
            f"and has {as_bytes(device.free)} free"
            for rank, (device, (first, end)) in enumerate(zip(self._devices, pairwise(bounds), strict=True))
        ]
