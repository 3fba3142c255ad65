"""All compressors under test, and inputs for them."""

from __future__ import annotations

from collections.abc import Generator
from typing import Any

import torch
from torch import Tensor

from lightning_dopt.compress import (
    BF16,
    DRIVE,
    E3M0,
    FP8,
    FP16,
    QSGD,
    BlockTopK,
    ByteBudget,
    Compose,
    Compressor,
    CountSketch,
    DCTTopK,
    DenseBelow,
    Factors,
    FedZip,
    GrassRows,
    Identity,
    Int4,
    Int8,
    KeepEnergy,
    LGreCo,
    LowRank,
    LowRankSign,
    MeanRank,
    Natural,
    RandK,
    RandomProjection,
    RandomShift,
    Sign,
    TernGrad,
    Threshold,
    TopK,
)

COMPRESSORS: list[Compressor] = [
    Identity(),
    BF16(),
    FP16(),
    Int8(),
    Int8(block=64, stochastic=True),
    Int4(),
    Int4(block=31, stochastic=True),
    Int4(block=1024, stochastic=True),
    FP8(),
    FP8("e5m2", block=33),
    FP8(scale="power"),
    FP8("e5m2", block=100, scale="power"),
    E3M0(),
    E3M0(block=5000),
    E3M0(block=100, stochastic=True),
    Natural(),
    QSGD(1),
    QSGD(3, block=64),
    QSGD(7, block=10),
    QSGD(127),
    TernGrad(),
    TernGrad(block=5, clip=2.5),
    RandomShift(),
    RandomShift(4, block=31),
    Sign(),
    Sign(block=100),
    Sign(bits=2),
    Sign(block=100, bits=3),
    Sign(2**31, scale="rms", layerwise=True),
    LowRankSign(),
    DRIVE(),
    DRIVE(block=32),
    TopK(0.1),
    TopK(0.013),
    BlockTopK(0.1),
    BlockTopK(0.3, block=100),
    BlockTopK(0.01, block=256),
    Threshold(1.0, capacity=0.2),
    Threshold(1e-9, capacity=0.01),
    Compose(TopK(0.1), Int8()),
    Compose(BlockTopK(0.2, block=64), Int4(stochastic=True)),
    Compose(TopK(0.5), QSGD(1)),
    Compose(DCTTopK(0.1), BF16()),
    Compose(Compose(TopK(0.5), TopK(0.5)), RandK(0.3)),
    DCTTopK(0.1),
    DCTTopK(0.3, chunk=7),
    FedZip(0.1),
    FedZip(0.3, clusters=7),
    RandK(0.3),
    RandK(0.9),
    CountSketch(0.3),
    CountSketch(0.8),
    RandomProjection(0.3),
    RandomProjection(0.9),
    LowRank(2),
    GrassRows(3, every=2),
    Factors(LowRank(2), Int4()),
    Factors(LowRank(3, 1.0), Int8(stochastic=True), 0),
    DenseBelow(TopK(0.1), size=300, vectors=False),
    DenseBelow(Int8(stochastic=True), size=300),
    DenseBelow(LowRank(2), size=300),
    LGreCo(BlockTopK(0.1)),
    ByteBudget(Int4(stochastic=True), 1000),
    KeepEnergy(BlockTopK(0.1)),
    MeanRank(Factors(LowRank(2), Int4())),
]


def sample(kind: str, shape: tuple[int, ...], seed: int = 0) -> Tensor:
    g = torch.Generator().manual_seed(seed)
    x = torch.randn(shape, generator=g)
    if kind == "heavy":
        return x / torch.rand(shape, generator=g).add(1e-3) ** 2
    if kind == "one":
        x = torch.zeros(shape)
        x.view(-1)[x.numel() // 2] = -3.0
        return x
    return {"gauss": x, "constant": torch.full(shape, -0.7), "zero": torch.zeros(shape)}[kind]


def drive(generators: list[Generator[Tensor, Tensor, Any]]) -> tuple[list[Any], list[int]]:
    """Run the rounds of several ranks in step, summing in place as an all-reduce does; results and elements summed."""
    parts, sizes = [next(g) for g in generators], []
    while True:
        sizes.append(parts[0].numel())
        total = torch.stack(parts).sum(0)
        results = []
        for i, g in enumerate(generators):
            try:
                parts[i] = g.send(parts[i].copy_(total))
            except StopIteration as stop:
                results.append(stop.value)
        if results:
            return results, sizes
