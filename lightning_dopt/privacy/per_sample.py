"""Clipped gradients of single samples, computed by the module's own ``training_step``."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torch.func import functional_call, grad, vmap
from torchmetrics import Metric

from lightning_dopt._utils.products import matmul
from lightning_dopt._utils.tensors import leaves, map_tensors, wide
from lightning_dopt.checkpoints.rng import rng_state, set_rng_state
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import LightningModule
from lightning_dopt.privacy._private import uncompiled_step

Named = dict[str, Tensor]


class PerSample:
    """Sums the clipped gradients of single samples.

    Each gradient comes from a ``training_step`` that sees only this sample, so no layer and no loss can mix it with others.
    Meanwhile the module logs nothing and its metrics do not change.

    Args:
        module: The module, with automatic optimization.
        max_norm: Largest L2 norm of the gradient of one sample, over all trained parameters together.
        at_once: Samples to compute together, which need as many copies of the trained parameters; 1 computes them one after the
            other, without ``torch.func.vmap``.
        precision: Makes the context of a forward pass, such as autocast.
    """

    def __init__(
        self,
        module: LightningModule,
        max_norm: float,
        at_once: int,
        precision: Callable[[], AbstractContextManager[Any]],
    ) -> None:
        self.module, self.max_norm, self.at_once = module, max_norm, at_once
        self._step = _Step(module, precision)

    def sum(
        self,
        batch: Any,
        batch_idx: int,
        samples: Sequence[int],
        loss_scale: float = 1.0,
        since: Named | None = None,
        max_change: float = 0.0,
    ) -> Named:
        """The sum of the clipped gradients of some samples, by parameter, in float32 or float64.

        A sample counts as zero if its gradient is not finite, or if ``training_step`` returns ``None`` for it.

        Args:
            batch: The batch, of tensors with the samples in their first dimension.
            batch_idx: Its index, for ``training_step``.
            samples: Positions of the samples to use.
            loss_scale: Factor on the sum.
            since: Earlier trained parameters. With them, sum the changes of the gradients since then, clipped to ``max_change``.
            max_change: Largest L2 norm of the change of one sample's gradient.
        """
        trained = self._trained()
        earlier = {f"module.{name}": w.detach() for name, w in (since or {}).items()}
        bound = self.max_norm if since is None else max_change
        total = {name: torch.zeros_like(p, dtype=wide(p.dtype)) for name, p in trained.items()}
        tensors = tensors_of(batch)
        with isolated(self.module):
            for start in range(0, len(samples), self.at_once):
                part = [t[list(samples[start : start + self.at_once])] for t in tensors]
                gradients = self._alone if self.at_once == 1 else self._together
                if not earlier:
                    rows = gradients(trained, part, batch, batch_idx)
                else:
                    random = rng_state()
                    before = gradients(earlier, part, batch, batch_idx)
                    set_rng_state(random)  # the same dropout
                    rows = {name: g - before[name] for name, g in gradients(trained, part, batch, batch_idx).items()}
                _add_clipped(total, rows, bound, loss_scale)
        return {name.removeprefix("module."): value for name, value in total.items()}

    def unreached(self, batch: Any, batch_idx: int) -> list[str]:
        """Names of the trained parameters that no single sample of a batch has a gradient for."""
        trained, tensors = self._trained(), tensors_of(batch)
        missing = set(trained)
        random = rng_state()
        with isolated(self.module):
            for sample in range(len(tensors[0])):
                missing -= self._backward(trained, [t[[sample]] for t in tensors], batch, batch_idx).keys()
                if not missing:
                    break
        set_rng_state(random)
        return sorted(name.removeprefix("module.") for name in missing)

    def has_finite_loss(self, batch: Any, batch_idx: int) -> bool:
        """Whether the first sample of a batch has a finite loss, or none."""
        random = rng_state()
        with isolated(self.module):
            loss = self._step(rebuilt(batch, [t[[0]] for t in tensors_of(batch)]), batch_idx)
        set_rng_state(random)
        return loss is None or bool(loss.isfinite().all())

    def _trained(self) -> Named:
        return {name: p.detach() for name, p in self._step.named_parameters() if p.requires_grad}

    def _backward(self, trained: Named, part: list[Tensor], batch: Any, batch_idx: int) -> Named:
        """The gradients that exist. They go to stand-ins of the parameters, on which no strategy has hooks."""
        leaves = {name: p.detach().requires_grad_() for name, p in trained.items()}
        with torch.enable_grad():
            functional_call(self._step, leaves, (rebuilt(batch, part), batch_idx), {"backward": True})
        return {name: p.grad.to_dense() for name, p in leaves.items() if p.grad is not None}

    def _alone(self, trained: Named, part: list[Tensor], batch: Any, batch_idx: int) -> Named:
        found = self._backward(trained, part, batch, batch_idx)
        return {name: (found[name] if name in found else torch.zeros_like(p))[None] for name, p in trained.items()}

    def _together(self, trained: Named, part: list[Tensor], batch: Any, batch_idx: int) -> Named:
        fixed = {name: t.detach() for name, t in self._step.named_parameters() if name not in trained}
        fixed |= dict(self._step.named_buffers())

        def loss(parameters: Named, *sample: Tensor) -> Tensor:
            one = rebuilt(batch, [t.unsqueeze(0) for t in sample])
            found: Tensor | None = functional_call(self._step, {**fixed, **parameters}, (one, batch_idx))
            return torch.zeros(()) if found is None else found.reshape(())

        rows = vmap(grad(loss), in_dims=(None, *(0 for _ in part)), randomness="different")
        try:
            return rows(trained, *part)
        except RuntimeError as error:
            reason = str(error).splitlines()[0]
            raise RefusalError(
                f"DifferentialPrivacy(at_once={self.at_once}): training_step does not work with torch.func.vmap; "
                f"use at_once=1, which is slower ({reason})"
            ) from error


class _Step(nn.Module):
    """``training_step`` as a forward pass that returns the loss."""

    def __init__(self, module: LightningModule, precision: Callable[[], AbstractContextManager[Any]]) -> None:
        super().__init__()
        self.module, self.precision = module, precision
        self._arguments = 2
        kinds = [p.kind for p in inspect.signature(uncompiled_step(module)).parameters.values()]
        if inspect.Parameter.VAR_POSITIONAL not in kinds:
            self._arguments = min(2, len(kinds))

    def forward(self, batch: Any, batch_idx: int, backward: bool = False) -> Tensor | None:
        with self.precision():
            loss = loss_of(uncompiled_step(self.module)(*(batch, batch_idx)[: self._arguments]))
        # Here, since checkpointing computes again with the parameters that are in the module then. Its reentrant form
        # gives no gradients to torch.autograd.grad.
        if backward and loss is not None and loss.requires_grad:
            torch.autograd.backward(loss)
        return loss


def loss_of(output: Any) -> Tensor | None:
    """The loss in what a ``training_step`` has returned."""
    return output.get("loss") if isinstance(output, Mapping) else output


def _add_clipped(total: Named, rows: Named, max_norm: float, scale: float) -> None:
    """Add ``scale * sum_i min(1, max_norm / |g_i|) g_i``."""
    norms = [torch.linalg.vector_norm(g.reshape(len(g), -1), dim=1, dtype=wide(g.dtype)) for g in rows.values()]
    norm = torch.linalg.vector_norm(torch.stack(norms), dim=0)
    factor = (max_norm / norm).nan_to_num(0.0).clamp(max=1.0)  # 0 / 0 if nothing may change
    factor = torch.where(norm.isfinite(), factor * scale, 0.0)
    for name, g in rows.items():
        finite = g.to(total[name].dtype).nan_to_num(0.0, 0.0, 0.0)
        total[name] += matmul(factor.to(finite.dtype)[None], finite.reshape(len(g), -1)).view(g.shape[1:])


# ---------------------------------------------------------------------- batches


def tensors_of(batch: Any) -> list[Tensor]:
    """The tensors of a batch, in order.

    Raises:
        ValueError: the batch holds something else, or tensors of unequal length.
    """
    found = [leaf for leaf in leaves(batch) if leaf is not None]
    if others := [type(leaf).__name__ for leaf in found if not isinstance(leaf, Tensor)]:
        raise RefusalError(
            f"DifferentialPrivacy: batches must consist of tensors, in lists, tuples and mappings, got a {others[0]}"
        )
    if not found or any(t.dim() == 0 or len(t) != len(found[0]) for t in found):
        shapes = ", ".join(str(tuple(t.shape)) for t in found)
        raise RefusalError(
            f"DifferentialPrivacy: tensors of a batch must have the samples in their first dimension, got {shapes or 'none'}"
        )
    return found


def rebuilt(batch: Any, tensors: list[Tensor]) -> Any:
    """Return a batch of the same structure with other tensors."""
    remaining = iter(tensors)
    return map_tensors(batch, lambda _: next(remaining))


# ---------------------------------------------------------------------- side effects


@contextmanager
def isolated(module: LightningModule) -> Iterator[None]:
    """Within the block, the module logs nothing, its metrics do nothing, and attributes that it sets are forgotten."""
    before = [(part, dict(part.__dict__)) for part in module.modules()]
    for part, attributes in before:
        if isinstance(part, Metric):
            part.__dict__.update(forward=_zero, update=_zero, compute=_zero)
            continue
        lists = {k: v.copy() for k, v in attributes.items() if type(v) in (list, dict, set) and not k.startswith("_")}
        part.__dict__.update(lists)
    module.__dict__.update(log=_zero, log_dict=_zero)
    try:
        yield
    finally:
        for part, attributes in before:
            part.__dict__.clear()
            part.__dict__.update(attributes)


def _zero(*_: Any, **__: Any) -> Tensor:
    return torch.zeros(())
