"""ResNet-20 for images of 32 x 32 (He et al., arXiv 1512.03385, section 4.2), which timm does not have."""

from __future__ import annotations

from torch import Tensor, nn
from torch.nn import functional


def _convolution(inputs: int, outputs: int, stride: int = 1) -> list[nn.Module]:
    convolution = nn.Conv2d(inputs, outputs, 3, stride, padding=1, bias=False)
    nn.init.kaiming_normal_(convolution.weight)
    return [convolution, nn.BatchNorm2d(outputs)]


class _Block(nn.Module):
    """Two convolutions. Where the width doubles, the shortcut takes every other pixel and adds channels of zeros."""

    def __init__(self, inputs: int, outputs: int) -> None:
        super().__init__()
        self.stride = outputs // inputs
        self.added = outputs - inputs
        self.body = nn.Sequential(
            *_convolution(inputs, outputs, self.stride), nn.ReLU(), *_convolution(outputs, outputs)
        )

    def forward(self, x: Tensor) -> Tensor:
        shortcut = x
        if self.added:
            shortcut = functional.pad(x[:, :, :: self.stride, :: self.stride], (0, 0, 0, 0, 0, self.added))
        return functional.relu(self.body(x) + shortcut)


def resnet20(num_classes: int, in_chans: int) -> nn.Module:
    """Return the network, which has 0.27 million weights."""
    widths = [16] * 4 + [32] * 3 + [64] * 3
    blocks = nn.Sequential(*map(_Block, widths, widths[1:]))
    head = [nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(widths[-1], num_classes)]
    return nn.Sequential(*_convolution(in_chans, widths[0]), nn.ReLU(), blocks, *head)
