"""LoRA and ReLoRA by ``peft``."""

from __future__ import annotations

import re
import warnings
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from lightning_dopt._utils.checks import check_float, check_int
from lightning_dopt._utils.random import key
from lightning_dopt.errors import RefusalError
from lightning_dopt.lowrank.matrices import Matrix
from lightning_dopt.lowrank.method import Method
from lightning_dopt.lowrank.ranks import TargetLayer


class LoRA(Method):
    """``y = W x + (alpha / rank) B A x + bias`` with a frozen ``W``: only the factors are trained, by the ``peft`` library.

    Other parameters (biases, norms, embeddings, heads) stay trainable. ``A`` is initialized like a linear
    layer, ``B`` with zeros. :func:`merge` folds the factors into ``W``.

    Args:
        alpha: Scale of the low-rank part, times the rank.
        dropout: Dropout on the input of the low-rank part.

    Raises:
        ValueError: an argument out of range.
        ModuleNotFoundError: in ``convert``, ``peft`` is not installed.

    Source: Hu et al., "LoRA: Low-Rank Adaptation of Large Language Models", arXiv 2106.09685.
    """

    keeps_weights = True

    def __init__(self, alpha: float = 32.0, dropout: float = 0.0) -> None:
        self.alpha = check_float(type(self).__name__, "alpha", alpha, 0.0, open_low=True)
        self.dropout = check_float(type(self).__name__, "dropout", dropout, 0.0, 1.0, open_high=True)

    def serves(self, matrix: Matrix) -> bool:
        """See :meth:`Method.serves`; also convolutions."""
        layer = matrix.layer
        is_plain_convolution = type(layer) is nn.Conv2d and layer.padding_mode == "zeros" and set(layer.dilation) == {1}
        return matrix.is_linear or isinstance(layer, nn.Linear) or is_plain_convolution

    def cost(self, linear: nn.Linear, rank: int, first: bool) -> int:
        """See :meth:`Method.cost`; the frozen weight counts."""
        return super().cost(linear, rank, first) + linear.weight.numel()

    def install(self, model: nn.Module, layers: Sequence[TargetLayer], ranks: Sequence[int]) -> None:
        """See :meth:`Method.install`."""
        try:
            import peft
        except ModuleNotFoundError as error:
            raise ModuleNotFoundError("LoRA needs the library peft: pip install peft") from error
        trained = {id(p) for p in model.parameters() if p.requires_grad}
        config = peft.LoraConfig(
            lora_alpha=self.alpha,  # type: ignore[arg-type]
            lora_dropout=self.dropout,
            # In a list, a name would also select each longer path that ends with it.
            target_modules="|".join(re.escape(layer.path) for layer in layers),
            rank_pattern={f"^{re.escape(layer.path)}$": r for layer, r in zip(layers, ranks, strict=True)},
        )
        frozen = {id(model.get_submodule(layer.path).weight) for layer in layers}
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "fan_in_fan_out")  # peft sets it for each layer
            peft.inject_adapter_in_model(config, model)  # freezes all but the factors
        from lightning_dopt.lowrank._peft_layers import WITH_WEIGHT

        for module in lora_layers(model).values():
            module.__class__ = WITH_WEIGHT.get(type(module), type(module))
        for p in model.parameters():
            if id(p) in trained and id(p) not in frozen:
                p.requires_grad_()


class ReLoRA(LoRA):
    """LoRA that periodically merges its factors into ``W`` and restarts, so that the sum of low-rank updates has a high rank.

    :func:`restart` does this; the callback ``LowRank`` calls it every ``every`` optimizer steps. Warm up the learning rate
    after each restart: multiply the factor of your schedule by :func:`rewarm`.

    Args:
        alpha: See :class:`LoRA`.
        dropout: See :class:`LoRA`.
        every: Optimizer steps between restarts.
        keep: Fraction of the optimizer's moments of the factors that a restart keeps, where the first moment is largest.

    Raises:
        ValueError: an argument out of range.
        ModuleNotFoundError: in ``convert``, ``peft`` is not installed.

    Source: Lialin et al., "ReLoRA: High-Rank Training Through Low-Rank Updates", arXiv 2307.05695.
    """

    def __init__(self, alpha: float = 32.0, dropout: float = 0.0, every: int = 1000, keep: float = 0.01) -> None:
        super().__init__(alpha, dropout)
        self.every = check_int("ReLoRA", "every", every, 1)
        self.keep = check_float("ReLoRA", "keep", keep, 0.0, 1.0)


def rewarm(step: int, every: int, warmup: int) -> float:
    """Factor on the learning rate: 1 before the first restart, then linear from 0 to 1 over ``warmup`` steps of each period.

    Args:
        step: Finished optimizer steps.
        every: Steps between restarts.
        warmup: Steps of the linear increase.

    Raises:
        ValueError: an argument out of range.
    """
    check_int("rewarm", "every", every, 1)
    check_int("rewarm", "warmup", warmup, 0)
    return 1.0 if step < every else min(1.0, step % every / max(1, warmup))


@torch.no_grad()
def restart(
    model: nn.Module, optimizers: Sequence[Optimizer] = (), keep: float = 0.01, *, step: int | None = None
) -> None:
    """Merge the factors of a LoRA model into its weights, reset ``A``, and set ``B`` to zero: the output does not change.

    Args:
        model: Converted by :class:`LoRA` or :class:`ReLoRA`.
        optimizers: Optimizers with moments (``exp_avg``, ``exp_avg_sq``, ``momentum_buffer``) of the factors to prune.
        keep: Fraction of the moments to keep, at the elements with the largest first moment.
        step: Seeds the new ``A``, which is so the same on all ranks. ``None`` takes the number of restarts in this process.

    Raises:
        ValueError: the model has no LoRA layers, or ``keep`` is out of range.
    """
    check_float("restart", "keep", keep, 0.0, 1.0)
    layers = lora_layers(model)
    if not layers:
        raise RefusalError(f"restart: {type(model).__name__} has no LoRA layers")
    for number, module in enumerate(layers.values()):
        module.merge()
        module.merged_adapters.clear()
        module.restarts = getattr(module, "restarts", 0) + 1
        generator = torch.Generator().manual_seed(key(module.restarts if step is None else step, number))
        a, b = module.lora_A["default"].weight, module.lora_B["default"].weight
        bound = a[0].numel() ** -0.5
        a.copy_(torch.empty(a.shape, device="cpu").uniform_(-bound, bound, generator=generator))
        b.zero_()
        for optimizer in optimizers:
            for factor in (a, b):
                _prune(optimizer.state.get(factor, {}), keep)


def _prune(state: dict[str, Any], keep: float) -> None:
    """Prune all moments at the same elements. Adam would divide a first moment without its second by epsilon."""
    moments = [state.get(name) for name in ("exp_avg", "momentum_buffer", "exp_avg_sq")]
    present = [moment for moment in moments if isinstance(moment, Tensor)]
    if not present:
        return
    sizes = present[0].abs().flatten()
    mask = torch.zeros_like(sizes, dtype=torch.bool)
    # A stable sort, so that all devices break ties alike.
    mask[sizes.argsort(descending=True, stable=True)[: round(keep * len(sizes))]] = True
    for moment in present:
        moment.mul_(mask.view_as(moment))


def lora_layers(model: nn.Module) -> dict[str, Any]:
    """The layers created by ``peft``, by name; recognized by their methods, so that peft need not be imported."""
    parts = model.named_modules()
    return {path: m for path, m in parts if hasattr(type(m), "reset_lora_parameters") and hasattr(m, "merge")}
