"""The part ``codecs``: what a GPU packs, compared with what the CPU packs, and its speed in copies within the GPU's memory."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from contextlib import closing
from functools import partial
from unittest import mock

import torch

from benchmarks.compress.compressors import COMPRESSORS
from benchmarks.gpu.part import Part, Row
from benchmarks.gpu.ranks import Place, ranks_for
from lightning_dopt._utils.tensors import synchronize


def timed(work: Callable[[], object], device: torch.device, seconds: float) -> float:
    """Seconds of one call."""
    work()
    synchronize(device)
    start, count = time.perf_counter(), 0
    while not count or time.perf_counter() - start < seconds:
        for _ in range(4):
            work()
        count += 4
        synchronize(device)
    return (time.perf_counter() - start) / count


def figures(place: Place, index: int, side: int, seconds: float) -> Row:
    """Encode and decode a matrix of normal numbers."""
    codec, device = COMPRESSORS[index], torch.device(place.accelerator)
    x = torch.randn(side, side, generator=torch.Generator().manual_seed(0))
    far, out, here = x.to(device), torch.zeros(side, side, device=device), torch.zeros_like(x)
    payload, expected = codec.encode(far, 1), codec.encode(x, 1)
    codec.decode_add(expected, here, 1.0, 1)
    codec.decode_add(expected.to(device), out, 1.0, 1)
    apart = float((out.cpu() - here).norm() / here.norm())
    assert apart < 1e-5, f"the same message unpacked differs by {apart:.2g}"
    copy = timed(lambda: out.copy_(far), device, seconds)
    row = {
        "equal bytes": float((payload.cpu() == expected).float().mean()),
        "encode": timed(lambda: codec.encode(far, 1), device, seconds) / copy,
        "decode": timed(lambda: codec.decode_add(payload, out, 1.0, 1), device, seconds) / copy,
    }
    if device.type == "cuda":
        with mock.patch.dict(os.environ, DOPT_COMPILE="1"):
            row["encode, compiled"] = timed(lambda: codec.encode(far, 1), device, seconds) / copy
    return row


def codecs(part: Part) -> None:
    """Measure each codec."""
    size = (2**13, 0.1) if part.is_large else (2**7, 0.0)

    def measured(index: int, seconds: float) -> Row:
        row: Row = ranks.run(figures, 1, part.device, index, *size, timeout=seconds)[0]
        return row

    with closing(ranks_for(part.device, __name__)) as ranks:
        for index, codec in enumerate(COMPRESSORS):
            part.measure(repr(codec), partial(measured, index), 120)
