"""What the advised names cost each GPU of two servers with two GPUs: memory, copies, launches, memory traffic and time.

This is the part ``advised`` of ``make gpu``.
All figures but the time count only the package's own kernels, without cache hits, over a whole round of steps.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass, field
from functools import partial
from itertools import pairwise
from typing import Any

import lightning as L  # noqa: N812
import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

import lightning_dopt as dopt
from benchmarks.gpu.part import Part, Row
from benchmarks.gpu.ranks import MOCK, Place, ranks_for
from lightning_dopt._utils.patch import patched
from lightning_dopt.engine.codec_ladder import CodecLadder
from lightning_dopt.engine.forecast import forecast
from lightning_dopt.flat import stacks

DEVICES, ROUND = 2, 8
"""The GPUs of a server, and the steps in which each name does all that it does."""
STEP, ONE_WAY = 0.33, 0.01
"""The seconds of a step of Llama-3.2-1B, and of the latency between two sites."""
_ADAMW = 16
"""The bytes of a weight, its gradient and its two moments."""
_SLOW: dict[str, Any] = {"link": dopt.Link(mbit=0.1), "link_step_seconds": STEP}
_OVERWRITING = ("copy_", "zero_", "fill_", "_foreach_copy_")


def _rank_4(**options: Any) -> dopt.ReplicaStrategy:
    return dopt.CompressedDDPStrategy(dopt.LowRank(4, 1.0, bits=4), **options)


def _fast_gossip(**options: Any) -> dopt.ReplicaStrategy:
    return dopt.GossipStrategy(codec="rounded", outer_step=True, **options)


STRATEGIES: dict[str, Callable[..., dopt.ReplicaStrategy]] = {
    "slow_link": lambda **options: dopt.SlowLinkStrategy(ROUND, **options),
    "fast_gossip": _fast_gossip,
    "fast_gossip, offloaded": lambda **options: _fast_gossip(offload=True, **options),
    "adaptive_ddp": lambda **options: dopt.CompressedDDPStrategy("adaptive", **options),
    "adaptive_ddp on a slow link": lambda **options: dopt.CompressedDDPStrategy("adaptive", **_SLOW, **options),
    "compressed_ddp": dopt.CompressedDDPStrategy,
    "rank 4": _rank_4,
    "rank 4 with TF32": _rank_4,
}


class Layers(L.LightningModule):
    """Square layers, with so small a batch that activations take no memory."""

    def __init__(self, width: int, depth: int) -> None:
        super().__init__()
        self.width = width
        self.layers = nn.ModuleList(nn.Linear(width, width, bias=False) for _ in range(depth))

    def training_step(self, _: Any) -> Tensor:
        """The loss on noise."""
        x = torch.randn(4, self.width, device=self.device)
        for layer in self.layers:
            x = x + 0.1 * layer(x)
        return x.square().mean()

    def configure_optimizers(self) -> torch.optim.Optimizer:
        """Fused AdamW, which has no temporaries."""
        return torch.optim.AdamW(self.parameters(), 1e-4, fused=True)


class Counter(TorchDispatchMode):
    """Counts the kernels that the package launches on one kind of device, their bytes, and its copies from and to the host."""

    def __init__(self, kind: str) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.kind = kind
        self.launches = self.traffic = self.copied = 0

    def __torch_dispatch__(self, operation: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = operation(*args, **kwargs or {})
        name = operation.overloadpacket.__name__
        is_free = operation.is_view or "empty" in name or name in ("resize_", "_unsafe_view", "set_")
        if operation.namespace != "aten" or is_free or not _is_called_by_the_package():
            return result
        # A gather of some elements does not read the others.
        read = args[1:] if name in (*_OVERWRITING, "index_select") else args
        used = [each for each in tree_leaves([read, args[0] if result is None else result]) if isinstance(each, Tensor)]
        on_device = [each for each in used if each.device.type == self.kind]
        if on_device:
            self.launches += 1
            self.traffic += sum(each.nbytes for each in on_device)
            self.copied += sum(each.nbytes for each in used if each.device.type != self.kind and each.dim())
        return result


def _is_called_by_the_package() -> bool:
    frame: Any = sys._getframe(2)
    while (name := frame.f_globals["__name__"]).startswith("torch.") and not name.startswith("torch.optim.adam"):
        if frame.f_back is None:
            return False
        frame = frame.f_back
    return bool(name.startswith("lightning_dopt."))


@dataclass(eq=False)
class Readings(L.Callback):
    """Keeps the counts and the time after each step, and the peak of memory until the last."""

    counter: Counter
    rows: list[tuple[float, ...]] = field(default_factory=list)
    peak: int = 0

    def on_train_batch_end(self, trainer: Any, *_: Any) -> None:
        """Take a reading."""
        if self.counter.kind == "cuda":
            torch.cuda.synchronize()
        entry = trainer.strategy.ledger.entries.get("gradients")
        counter = self.counter
        self.peak = _peak(counter.kind)
        messages = entry.messages if entry else 0
        self.rows.append((counter.launches, counter.traffic, counter.copied, messages, time.perf_counter()))

    def last_round(self) -> list[list[float]]:
        """Return for each figure what the steps of the last round have added."""
        return [
            [after - before for before, after in pairwise(column[-ROUND - 1 :])]
            for column in zip(*self.rows, strict=True)
        ]


def _fit(place: Place, name: str, module: Layers, counter: Counter) -> tuple[Any, Readings]:
    options = {"process_group_backend": "gloo"} if place.shares else {}
    strategy = STRATEGIES[name](within=DEVICES, **options)
    readings = Readings(counter)
    trainer = place.trainer(strategy, max_steps=2 * ROUND + 1, callbacks=[readings], log_every_n_steps=50)
    # Otherwise adaptive_ddp could take the load of the machine for a slow link, and leave its eight bits.
    with patched(CodecLadder, observe=lambda *_: None):
        trainer.fit(module, [0] * 100)
    return strategy, readings


def _peak(kind: str, reset: bool = False) -> int:
    """Return the most bytes that were allocated on a device; those of now with ``reset``."""
    if kind == "cpu":
        return 0
    if reset:
        (torch.cuda.reset_peak_memory_stats if kind == "cuda" else torch.ops.far.reset_peak)()
    return int(torch.cuda.max_memory_allocated() if kind == "cuda" else torch.ops.far.memory()[1])


def figures(place: Place, name: str, width: int, depth: int) -> Row:
    """Measure a row on one rank."""
    kind = place.accelerator
    weights = depth * width**2
    usual = stacks.ELEMENTS
    # The matrices stand for large ones, which are not stacked.
    stacks.ELEMENTS = min(usual, width**2)
    torch.backends.cuda.matmul.allow_tf32 = "TF32" in name
    try:
        before = _peak(kind, reset=True)
        module = Layers(width, depth)
        with Counter(kind) as counter:
            strategy, readings = _fit(place, name, module, counter)
        launches, traffic, copied, messages, _ = readings.last_round()
        shapes = {key: weight.shape for key, weight in module.named_parameters()}
        expected = forecast(strategy.engine.plan, place.size, shapes, 1).memory
        row = {
            "peak bytes for each weight": (readings.peak - before) / weights,
            "their forecast, without offloading": _ADAMW + sum(expected.values()) / weights,
            "bytes copied from and to the host for each weight and step": sum(copied) / ROUND / weights,
            "most launches in a step": max(launches),
            "memory traffic for each weight and step": sum(traffic) / ROUND / weights,
        }
        if strategy.engine.plan.syncs[-1].what.slot == "gradients":
            # The flags of a step take two more. The backward pass hides most of them, so this is a bound.
            row["longest step of 0.33 s with 10 ms each way"] = STEP + (min(messages) + 2) * ONE_WAY
        if kind != MOCK:
            *_, seconds = _fit(place, name, Layers(width, depth), Counter(kind))[1].last_round()
            row["ms for a step"] = 1e3 * sum(seconds) / ROUND
        return row
    finally:
        stacks.ELEMENTS = usual
        torch.backends.cuda.matmul.allow_tf32 = False


def advised(part: Part) -> None:
    """Measure each name, with the figures of the GPU that has most. A CPU has no copies and no memory of its own."""
    size = {"cuda": (2048, 16), MOCK: (256, 16), "cpu": (32, 2)}[part.device]
    shares = part.device == "cuda" and torch.cuda.device_count() < 2 * DEVICES

    def largest(name: str, seconds: float) -> Row:
        found = ranks.run(figures, 2 * DEVICES, part.device, name, *size, shares=shares, timeout=seconds)
        return {figure: max(each[figure] for each in found) for figure in found[0]}

    with closing(ranks_for(part.device, __name__)) as ranks:
        for name in STRATEGIES:
            part.measure(name, partial(largest, name), 120)
