"""The LoRA layers of ``peft`` with their whole matrix as ``weight``. There it is the frozen part, so a reader would skip LoRA."""

from __future__ import annotations

from typing import Any

from peft.tuners import lora
from torch import Tensor

from lightning_dopt.lowrank.lost_writes import watched


class _WholeWeight:
    @property
    def weight(self: Any) -> Tensor:
        """The frozen matrix plus the product of the factors."""
        weight = self.get_base_layer().weight
        if self.merged or self.disable_adapters:
            return weight
        b, a = (factor["default"].weight.flatten(1) for factor in (self.lora_B, self.lora_A))
        change = (b @ a).to(weight.dtype) * self.scaling["default"]
        change = change.T if getattr(self, "fan_in_fan_out", False) else change.view_as(weight)
        return watched(weight + change, weight)


class Linear(_WholeWeight, lora.Linear):
    """LoRA on a linear layer."""


class Conv2d(_WholeWeight, lora.Conv2d):
    """LoRA on a convolution."""


WITH_WEIGHT: dict[type, type] = {lora.Linear: Linear, lora.Conv2d: Conv2d}
