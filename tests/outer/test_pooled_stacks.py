"""The step of ``pooled`` treats equal shapes as one stack."""

import pytest
import torch

from lightning_dopt.outer.pooled import Pooled, TensorStep, prepare


@pytest.mark.parametrize("shape", [(), (5,), (6, 4), (4, 3, 2)], ids=str)
def test_a_stack_steps_as_each_of_its_tensors_alone(shape):
    settings = [TensorStep(0.1, 0.01)] * 3 + [TensorStep(0.02), TensorStep(0.1, 0.01, by_element=True)]
    start = torch.randn(5, *shape, dtype=torch.float64)
    gradients = torch.randn(3, 5, *shape, dtype=torch.float64)
    gradients[:, 0] *= 1e4
    gradients[1:, 1] = 0.0

    def stepped(positions):
        anchors = [start[k].clone() for k in positions]
        optimizer = Pooled().build(anchors)
        for of_round in gradients:
            for k, anchor in zip(positions, anchors, strict=True):
                anchor.grad = of_round[k].clone()
            prepare(optimizer, [settings[k] for k in positions])
            optimizer.step()
        return anchors

    torch.testing.assert_close(stepped(range(5)), [stepped([k])[0] for k in range(5)])
