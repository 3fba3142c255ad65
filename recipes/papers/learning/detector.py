"""``dopt recipes run learning/detector``: a GELAN finds boxes of digits, with and without YOLOv9's branch.

In training a second backbone reads the image, too. Each of its stages also gets projections of the detector's stages of that
depth and deeper, so its loss, which counts 0.25, trains the detector's backbone. Prediction does not run it. The branch about
doubles the cost of a step, so the control trains without it for twice as many steps.

Source: Wang, Yeh and Liao, "YOLOv9: Learning What You Want to Learn Using Programmable Gradient Information", arXiv 2402.13616.
Reconstructed, and far smaller: one grid of predictions, in which each cell within a box predicts it, with the GIoU loss. The
paper has three grids, assigns cells by their predictions, and predicts distributions of the edges. mAP needs ``pycocotools``.
"""

from __future__ import annotations

import importlib.util
from collections.abc import Sequence
from functools import cache
from typing import Any, Literal

import torch
from torch import Tensor, nn
from torch.nn.functional import binary_cross_entropy_with_logits, interpolate, one_hot, softplus
from torch.utils.data import DataLoader, TensorDataset
from torchmetrics.detection import MeanAveragePrecision
from torchvision.ops import batched_nms, generalized_box_iou_loss, masks_to_boxes

from lightning_dopt.lightning import LightningModule

from ..digits import CLASSES, digits
from ..experiment import Row, command, fit
from .auxiliary_branch import Head
from .gelan import Backbone, convolution
from .schedule import decaying

SIZE, STRIDE, WIDTHS = 32, 4, (24, 32, 32)
CELLS = SIZE // STRIDE


@cache
def composed(split: Literal["train", "test"], count: int) -> TensorDataset:
    """Return noisy images with up to four digits of 10 to 16 pixels, their boxes (count, 4, 4) and labels; -1 is no digit."""
    (pixels, classes), generator = digits(split), torch.Generator().manual_seed(int(split == "test"))
    half, slots = SIZE // 2, 4 * count
    chosen, sizes = torch.randint(len(classes), (slots,), generator=generator), 10 + torch.arange(slots) % 7
    present = torch.rand(slots, generator=generator) < 0.7
    corners = (torch.rand(slots, 2, generator=generator) * (half + 1 - sizes[:, None])).long()
    quarters = torch.zeros(slots, half, half)
    for slot, (size, (top, left)) in enumerate(zip(sizes.tolist(), corners.tolist(), strict=True)):
        digit = interpolate(pixels[chosen[slot]].view(1, 1, 8, 8), size, mode="bilinear")
        quarters[slot, top : top + size, left : left + size] = digit
    boxes = (masks_to_boxes(quarters > 0.2) + torch.tensor([0, 0, 1, 1])).view(count, 4, 4)
    boxes += half * torch.tensor([[0, 0], [1, 0], [0, 1], [1, 1]]).repeat(1, 2)
    pictures = (
        (quarters * present[:, None, None]).view(count, 2, 2, half, half).transpose(2, 3).reshape(count, 1, SIZE, SIZE)
    )
    pictures += 0.1 * torch.randn(pictures.shape, generator=generator)
    return TensorDataset(pictures, boxes, torch.where(present, classes[chosen], -1).view(count, 4))


def centers(device: torch.device | None = None) -> Tensor:
    """Return x and y of each cell's center, row by row."""
    line = STRIDE * (torch.arange(CELLS, device=device) + 0.5)
    return torch.cartesian_prod(line, line).flip(1)


class BoxHead(nn.Module):
    """Sums projections of all stages on one grid, and predicts classes and a box in each cell."""

    def __init__(self, width: int = 32) -> None:
        super().__init__()
        self.fuse, self.mix = Head(WIDTHS, width), convolution(width, width)
        self.out = nn.Conv2d(width, CLASSES + 4, 1)

    def forward(self, features: Sequence[Tensor]) -> tuple[Tensor, Tensor]:
        """Return logits (batch, cells, classes) and corners (batch, cells, 4)."""
        out = self.out(self.mix(self.fuse(features, (CELLS, CELLS)))).flatten(2).transpose(1, 2)
        reach, middle = STRIDE * softplus(out[..., CLASSES:]), centers(out.device)
        # Most cells show no digit, so logits begin low.
        return out[..., :CLASSES] - 4, torch.cat([middle - reach[..., :2], middle + reach[..., 2:]], -1)


def targets(boxes: Tensor, labels: Tensor) -> tuple[Tensor, Tensor]:
    """Return what each cell should predict: a one for the class of the box around its center, if any, and that box."""
    middle = centers(boxes.device)[None, :, None]
    inside = ((middle >= boxes[:, None, :, :2]) & (middle <= boxes[:, None, :, 2:])).all(-1) & (labels >= 0)[:, None]
    found, slot = inside.max(-1)
    classes = one_hot(labels.clamp(min=0).gather(1, slot), CLASSES) * found[..., None]
    return classes.to(boxes), boxes.gather(1, slot[..., None].expand(-1, -1, 4))


def loss(logits: Tensor, corners: Tensor, classes: Tensor, boxes: Tensor) -> Tensor:
    """Return the losses of classes and boxes against :func:`targets`, per cell with a digit."""
    found = classes.any(-1)
    of_classes = binary_cross_entropy_with_logits(logits, classes, reduction="sum")
    of_boxes = generalized_box_iou_loss(corners[found], boxes[found], reduction="sum")
    return (of_classes + 3 * of_boxes) / found.sum().clamp(min=1)


def mean_average_precision(logits: Tensor, corners: Tensor, boxes: Tensor, labels: Tensor) -> tuple[float, float]:
    """Return COCO's mAP over the overlaps 0.5 to 0.95, and that at 0.5, after non-maximum suppression."""
    predicted, true = [], []
    for k, (scores, classes) in enumerate(zip(*logits.sigmoid().max(-1), strict=True)):
        kept = batched_nms(corners[k], scores, classes, 0.5)[:10]
        predicted.append({"boxes": corners[k, kept], "scores": scores[kept], "labels": classes[kept]})
        true.append({"boxes": boxes[k, labels[k] >= 0], "labels": labels[k, labels[k] >= 0]})
    metric = MeanAveragePrecision()
    metric.update(predicted, true)
    found = metric.compute()
    return float(found["map"]), float(found["map_50"])


class Branch(nn.Module):
    """The second backbone, its head, and the projections from the first."""

    def __init__(self) -> None:
        super().__init__()
        self.backbone, self.head = Backbone(WIDTHS), BoxHead()
        self.projections = nn.ModuleList(Head(WIDTHS[stage:], width) for stage, width in enumerate(WIDTHS))

    def forward(self, pictures: Tensor, features: Sequence[Tensor]) -> tuple[Tensor, Tensor]:
        """Predict as :class:`BoxHead` does, given the first backbone's features of the same images."""
        return self.head(self.backbone(pictures, lambda stage, size: self.projections[stage](features[stage:], size)))


class BoxDetector(LightningModule):
    """A backbone and a head. ``module.branch = None`` leaves what prediction needs.

    Args:
        weight: Weight of the branch's loss; 0 leaves the branch out.
        lr: Adam's first learning rate.
    """

    def __init__(self, weight: float = 0.25, lr: float = 0.03) -> None:
        super().__init__()
        self.weight, self.lr = weight, lr
        self.backbone, self.head = Backbone(WIDTHS), BoxHead()
        self.branch = Branch() if weight else None

    def forward(self, pictures: Tensor) -> tuple[Tensor, Tensor]:
        """See :class:`BoxHead`."""
        return self.head(self.backbone(pictures))

    def training_step(self, batch: list[Tensor], batch_idx: int) -> Tensor:
        """Return the loss of the head, plus ``weight`` times that of the branch."""
        features, (classes, boxes) = self.backbone(batch[0]), targets(*batch[1:])
        logits, corners = self.head(features)
        total = loss(logits, corners, classes, boxes)
        if self.branch is None:
            return total
        logits, corners = self.branch(batch[0], features)
        return total + self.weight * loss(logits, corners, classes, boxes)

    def configure_optimizers(self) -> Any:
        """Adam, with a rate that falls to zero if the Trainer has ``max_steps``."""
        return decaying(torch.optim.Adam(self.parameters(), self.lr), self.trainer.max_steps)


def compare(seed: int, steps: int = 200, lr: float = 0.03, pictures: int = 2000) -> list[Row]:
    """Train the same detector from the same weights on the same batches.

    Args:
        seed: Seed of the weights and the batches.
        steps: Steps of training, with 16 images each.
        lr: Adam's first learning rate.
        pictures: For training; a tenth as many, of other digits, are for the test.
    """
    if importlib.util.find_spec("pycocotools") is None:
        raise SystemExit("this recipe needs pycocotools: pip install pycocotools")
    test, boxes, labels = composed("test", max(1, pictures // 10)).tensors
    rows: list[Row] = []
    for name, weight, length in (("none", 0.0, steps), ("YOLOv9's", 0.25, steps), ("none", 0.0, 2 * steps)):
        torch.manual_seed(seed)
        module, order = BoxDetector(weight, lr), torch.Generator().manual_seed(seed)
        fit(module, DataLoader(composed("train", pictures), 16, shuffle=True, generator=order), length)
        with torch.no_grad():
            logits, corners = module.eval()(test)
        whole, at_half = mean_average_precision(logits, corners, boxes, labels)
        rows.append({"branch": name, "steps": length, "mAP, %": 100 * whole, "mAP at 0.5, %": 100 * at_half})
    return rows


if __name__ == "__main__":
    command(compare)
