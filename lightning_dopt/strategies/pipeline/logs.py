"""Log the values of a training step on all ranks of a pipeline, although only the last stage computes them."""

from __future__ import annotations

import inspect
from collections.abc import Mapping, Sequence
from dataclasses import astuple, dataclass
from typing import Any, Literal

import torch
from torch import Tensor
from torchmetrics import Metric

from lightning_dopt.comm import plain
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import LightningModule, _private
from lightning_dopt.strategies.pipeline.runtime import Pipeline
from lightning_dopt.strategies.pipeline.runtime.batches import samples

_LOG = inspect.signature(LightningModule.log)
_FIELDS = 3

Reduction = Literal["mean", "sum", "min", "max"]


@dataclass(frozen=True)
class _Kind:
    """The description of a logged number, which is sent once.

    Attributes:
        name: The logged name.
        options: The other arguments of ``log``.
        reduction: How the values of micro-batches are combined.
        dtype: Data type of the tensor that was logged; ``None`` for a number.
        metric: The name in the module of the logged metric object, if it was one.
        sized: Whether ``batch_size`` was given.
    """

    name: str
    options: tuple[tuple[str, Any], ...]
    reduction: Reduction
    dtype: torch.dtype | None
    metric: str | None
    sized: bool


class StepLogs:
    """Records the logged values of micro-batches on the ranks that compute the loss, and logs their reduction on all ranks.

    Means are weighted by the samples of the micro-batches; another ``reduce_fx`` is applied to the micro-batches' values. A
    metric object is updated on the ranks that compute the loss. Its states are summed over ranks when it is computed, as
    usual with torchmetrics, whether it is logged or not. Its value in a step is the mean over micro-batches.

    Args:
        module: The module.
        pipeline: Runs its steps.
        owners: The ranks that compute losses.
        apart: Collects the metrics (by ``id``) with states that differ between ranks.
    """

    def __init__(self, module: LightningModule, pipeline: Pipeline, owners: Sequence[int], apart: set[int]) -> None:
        self.module, self.pipeline, self.owners, self.apart = module, pipeline, list(owners), apart
        self.rank = pipeline.rank
        self._known: dict[int, list[_Kind]] = {owner: [] for owner in self.owners}
        self._rows: dict[_Kind, list[float]] = {}
        self._total, self._weight = 1, 1.0
        self._updates: dict[str, int] = {}

    def begin(self, batch: Any = None) -> None:
        """Start a step; without a batch it has no micro-batches."""
        self._total, self._weight, self._rows = samples(batch) if batch is not None else 1, 1.0, {}

    def microbatch(self, part: Any) -> None:
        """Start the loss of a micro-batch."""
        self._weight = samples(part) / self._total

    def log(self, name: str, value: Any, *args: Any, **kwargs: Any) -> None:
        """Record a value; replaces ``LightningModule.log`` during a step."""
        options = dict(_LOG.bind(self.module, name, value, *args, **kwargs).arguments)
        for key in ("self", "name", "value"):
            options.pop(key)
        if isinstance(value, Mapping):
            raise RefusalError(f"self.log({name!r}, <dictionary>): use log_dict in a module that is trained in stages")
        size = options.pop("batch_size", None)
        if callable(options.get("reduce_fx")):
            options["reduce_fx"] = _reduction(options["reduce_fx"])  # functions are not sent
        metric = self._name_of(value) if isinstance(value, Metric) else None
        number = _private.step_value(value) if isinstance(value, Metric) else value
        dtype = number.dtype if isinstance(number, Tensor) else None
        kind = _Kind(
            name, tuple(options.items()), _reduction(options.get("reduce_fx")), dtype, metric, size is not None
        )
        row = self._rows.setdefault(kind, [float("nan")] * _FIELDS)
        self._add(kind, row, _number(number), self._weight, float(size or 0))

    def updated(self) -> None:
        """Record the metrics that a micro-batch has updated here: on ranks without the loss they are not updated."""
        for name, metric in self.module.named_modules():
            if isinstance(metric, Metric) and metric.update_count != self._updates.get(name, 0):
                self._updates[name] = metric.update_count
                if metric.update_count:
                    self._rows.setdefault(_Kind("", (), "max", None, name, False), [0.0, 1.0, 0.0])

    def _add(self, kind: _Kind, row: list[float], value: float, weight: float, size: float) -> None:
        if row[1] != row[1]:  # NaN marks a row without a value
            row[:] = [value * weight if kind.reduction == "mean" else value, weight, size]
            return
        if kind.reduction == "mean":
            row[0] += value * weight
        elif kind.reduction == "sum":
            row[0] += value
        else:
            row[0] = (min if kind.reduction == "min" else max)(row[0], value)
        row[1] += weight
        row[2] += size

    def share(self) -> None:
        """Log the values of a complete step on all ranks. Collective."""
        merged: dict[_Kind, list[float]] = {}
        for owner in self.owners:
            for kind, row in self._received(owner).items():
                if kind not in merged:
                    merged[kind] = list(row)
                else:
                    value = row[0] / row[1] if kind.reduction == "mean" else row[0]
                    self._add(kind, merged[kind], value, row[1], row[2])
        for kind, (value, weight, size) in merged.items():
            self._log(kind, value / weight if kind.reduction == "mean" else value, round(size))

    def _received(self, owner: int) -> dict[_Kind, list[float]]:
        """Broadcast the values of an owner, and their descriptions if they differ from those of the last step."""
        kinds = self._known[owner]
        mine = owner == self.rank
        same = list(self._rows) == kinds
        new = plain.pack([astuple(kind) for kind in self._rows]) if mine and not same else torch.empty(0)
        numbers = torch.tensor(list(self._rows.values()), dtype=torch.float64).view(-1) if mine else torch.empty(0)
        head = torch.zeros(1 + _FIELDS * len(kinds), dtype=torch.float64)
        if mine and same:
            head[1:] = numbers
        elif mine:
            head[0] = new.numel()
        head = self.pipeline.share(owner, head, "logs")
        length = int(head[0])
        if length:
            text = self.pipeline.share(owner, new if mine else torch.empty(length, dtype=torch.uint8), "logs")
            kinds = self._known[owner] = [_Kind(*fields) for fields in plain.unpack(text.cpu())]
            box = numbers if mine else torch.zeros(_FIELDS * len(kinds), dtype=torch.float64)
            numbers = self.pipeline.share(owner, box, "logs")
        else:
            numbers = head[1:]
        return dict(zip(kinds, numbers.view(-1, _FIELDS).tolist(), strict=True))

    def _log(self, kind: _Kind, value: float, size: int) -> None:
        options: dict[str, Any] = dict(kind.options)
        if kind.sized:
            options["batch_size"] = size
        number: Any = value
        if kind.dtype is not None:
            number = torch.tensor(value, dtype=kind.dtype, device=self.module.device)
        if kind.metric is not None:
            metric = self.module.get_submodule(kind.metric)
            assert isinstance(metric, Metric)
            self.apart.add(id(metric))
            metric.process_group = None  # all ranks, not only those with the same stages
            _private.set_step_value(metric, number)
            number = metric
        if not kind.name:  # updated, but not logged
            return
        self.module.log(kind.name, number, **options)

    def _name_of(self, metric: Metric) -> str:
        for name, child in self.module.named_modules():
            if child is metric:
                return name
        raise RefusalError(f"{type(metric).__name__}: a metric that is logged must be an attribute of the module")


def _number(value: Any) -> float:
    """A logged value as a float; 0 if a metric has no value in a step."""
    return float(value.detach() if isinstance(value, Tensor) else value) if value is not None else 0.0


def _reduction(chosen: Any) -> Reduction:
    name = chosen if isinstance(chosen, str) else getattr(chosen, "__name__", "mean")
    kinds: dict[str, Reduction] = {"sum": "sum", "min": "min", "amin": "min", "max": "max", "amax": "max"}
    return kinds.get(name, "mean")
