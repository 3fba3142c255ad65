"""GELAN, the boxes and the branch of the detector."""

from __future__ import annotations

import pytest
import torch
from torch import nn

pytest.importorskip("timm")

from recipes.papers.experiment import command
from recipes.papers.learning import detector, gelan

pytestmark = pytest.mark.filterwarnings("ignore")


def test_gelan_of_identities_is_one_convolution_with_added_weights():
    block, x = gelan.GELAN(6, 2, nn.Identity).eval(), torch.randn(2, 6, 3, 3)
    first, *second = block.transition[0].weight.chunk(4, 1)
    mixed = nn.functional.conv2d(block.enter(x), torch.cat([first, sum(second)], 1))
    torch.testing.assert_close(block(x), block.transition[1:](mixed))


@pytest.mark.slow
def test_boxes_hold_the_ink_and_their_targets_are_a_perfect_prediction():
    pytest.importorskip("pycocotools")
    pictures, boxes, labels = detector.composed("test", 6).tensors
    outside = pictures.clone()
    for k, slot in (labels >= 0).nonzero():
        left, top, right, bottom = boxes[k, slot].long()
        assert pictures[k, 0, top:bottom, left:right].mean() > 0.25
        outside[k, 0, top:bottom, left:right] = 0
    assert outside.max() < 0.6
    classes, corners = detector.targets(boxes, labels)
    logits = 60 * classes - 30
    assert detector.loss(logits, corners, classes, corners) == pytest.approx(0, abs=1e-5)
    assert detector.mean_average_precision(logits, corners, boxes, labels) == (1, 1)
    assert detector.mean_average_precision(logits, corners + 6, boxes, labels)[1] < 0.1


@pytest.mark.slow
def test_the_branch_trains_every_stage_and_changes_no_prediction():
    pictures, boxes, labels = detector.composed("test", 6).tensors
    found = {}
    for weight in (0.0, 0.25, 1.0):
        torch.manual_seed(0)
        module = detector.BoxDetector(weight).double()
        module.training_step([pictures.double(), boxes.double(), labels], 0).backward()
        found[weight] = [p.grad for p in module.backbone.parameters()], module.eval()(pictures.double())
    torch.testing.assert_close(found[1.0][1], found[0.0][1])
    for none, quarter, whole in zip(*(gradients for gradients, _ in found.values()), strict=True):
        assert not torch.allclose(whole, none)
        torch.testing.assert_close(quarter - none, (whole - none) / 4)


@pytest.mark.slow
def test_the_command_prints_its_table(capsys):
    pytest.importorskip("pycocotools")
    command(detector.compare, 1, ["--steps=1", "--pictures=20"])
    assert len(capsys.readouterr().out.splitlines()) == 5
