"""Whatever somebody writes is noticed, also in a layer with inputs that are always zero."""

from __future__ import annotations

import pytest
import torch

from lightning_dopt.engine.equal import digests
from lightning_dopt.slots import FlatTensors
from lightning_dopt.strategies.replica.samples import HostSample, LaneSample


def test_every_element_counts() -> None:
    tensors = [
        torch.zeros(64, 64),
        torch.arange(3.0).expand(5, 3),
        torch.tensor(True),
        torch.ones(2, dtype=torch.complex64),
    ]
    before = digests(tensors)
    assert digests(tensors) == before
    tensors[0][5, 7] = 1e-30
    assert [a != b for a, b in zip(digests(tensors), before, strict=True)] == [True, False, False, False]


def test_a_sample_sees_a_layer_with_a_dead_input() -> None:
    layer = torch.zeros(64, 64)
    sample = LaneSample(FlatTensors({"weight": layer}).lanes)
    before = sample.take()[0].clone()
    layer[:, 1:] += 1.0  # as a step does if the first input is always zero
    assert not torch.equal(sample.take()[0], before)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16, torch.complex64])
def test_bytes_in_main_memory_give_the_distance_of_tensors(dtype: torch.dtype) -> None:
    tensors = {"weight": torch.randn(9, 7, dtype=dtype), "scale": torch.randn(3, dtype=torch.float16)}
    lanes = FlatTensors(tensors).lanes
    host, reference = HostSample(lanes), LaneSample(lanes)
    before, expected_before = host.take(), reference.take()
    assert host.known_equal(host.take(), before)
    tensors["weight"].data.mul_(1.5)
    assert not host.known_equal(host.take(), before)
    assert host.distance(host.take(), before) == reference.distance(reference.take(), expected_before) > 0


def test_a_sample_follows_weights_into_shared_memory() -> None:
    layer = torch.zeros(64, 64)
    sample = HostSample(FlatTensors({"weight": layer}).lanes)
    before = sample.take()
    layer.share_memory_().add_(2.0)
    assert sample.distance(sample.take(), before) == 2.0
