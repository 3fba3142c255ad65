"""Replaces the metrics of one validation by those of all machines, at the points where DDP would reduce them."""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

from torch import Tensor
from torchmetrics import Metric

from lightning_dopt._utils.patch import patched
from lightning_dopt.lightning import LightningModule
from lightning_dopt.sites import trees
from lightning_dopt.sites.features.metrics.exchange import Merge, Merged, Part
from lightning_dopt.strategies.base.losses import loss_name, scalar
from lightning_dopt.strategies.sites.metrics import _private, sums
from lightning_dopt.strategies.sites.metrics.monitors import monitored

OF_THE_MACHINE = ("comm/", "consensus/", "merge/", "time/")
"""The package's own metrics, which describe a machine and not the validation data."""


class MergedValidation:
    """One validation, on every rank.

    Args:
        trainer: The Trainer.
        exchange: Runs :meth:`MetricExchange.merge` on rank 0. Collective.
        data_differ: Whether other machines have other data. If not, only the logged values are made equal.
        earlier: The :attr:`from_hooks` of earlier validations, by their numbers.
    """

    def __init__(
        self,
        trainer: Any,
        exchange: Callable[[str, Any, Merge], Merged],
        data_differ: bool,
        earlier: dict[int, sums.Sums],
    ) -> None:
        self.trainer = trainer
        self.data_differ = data_differ
        self.results: list[Merged] = []
        self.values: dict[str, float] = {}
        """The merged values by name. The loss is always among them, for ``dopt status``."""
        self.shared: set[str] = set()
        """The names under which Lightning reports a merged value."""
        self.local: set[str] = set()
        """The names of what covers this machine only."""
        self.unknown: set[str] = set()
        """The names that hooks have logged without ``sync_dist``, perhaps from merged torchmetrics."""
        self._own_values: dict[str, float] = {}
        self.from_hooks: sums.Sums = {}
        """This machine's values that were not summed over batches."""
        self._exchange = exchange
        self._earlier = earlier
        self._monitored = monitored(trainer)
        self._counts: Counter[str] = Counter()
        self._reported: dict[str, Tensor | None] = {}
        self._computed_early: dict[int, Metric] = {}
        self._has_merged_states = False

    def attach(self, stack: ExitStack) -> None:
        """Merge metrics until the stack is closed."""
        _private.before_reduction(stack, self.trainer, self._merge_logged)
        if not self.data_differ:
            return
        _private.replace_sync(stack, self._merge_states)
        gather = LightningModule.all_gather

        def all_gather(*args: Any, **kwargs: Any) -> Any:
            self.local.add("the result of self.all_gather")
            return gather(*args, **kwargs)

        stack.enter_context(patched(LightningModule, all_gather=all_gather))

    def changed(self, tolerance: float) -> set[str]:
        """Return the names with a merged value that differs from this machine's own by more than a relative tolerance."""
        return {name for name, own in self._own_values.items() if abs(self.values[name] - own) > tolerance * abs(own)}

    def _merge(self, label: str, value: Any, merge: Merge) -> Any:
        """Exchange a value under a key that is the same on all machines."""
        self._counts[label] += 1
        key = hashlib.sha256(f"{label} {self._counts[label]}".encode()).hexdigest()[:16]
        result = self._exchange(key, value, merge)
        self.results.append({**result, "value": None})
        return result["value"]

    def _of_all_ranks(self, value: Any) -> list[Any]:
        strategy = self.trainer.strategy
        if strategy.world_size == 1:
            return [value]
        return list(strategy.gather(value).values())

    # ------------------------------------------------------------------ logged values

    def _merge_logged(self) -> None:
        """Merge the values that have been logged since the last call. Collective."""
        while self._computed_early:
            _private.forget_result(self._computed_early.popitem()[1])
        pending = self._pending()
        if not self.trainer.strategy.reduce_boolean_decision(bool(pending), all=False):
            return
        tensors = {}
        own: sums.Sums = {}
        for logged in pending:
            tensor, weight = logged.sums()
            value = scalar(tensor)
            if isinstance(tensor, Tensor) and value is not None:
                is_merged = logged.metric is not None and logged.is_synced
                own[logged.name] = sums.MERGED if is_merged else logged.reduction, value, weight
                tensors[logged.name] = tensor
        own = sums.added(self._of_all_ranks(own))
        stage = "loader" if any(logged.is_from_batches for logged in pending) else "hooks"
        label = f"{stage} {_private.loader_index(self.trainer)}"
        merged = self._merge(label, own, partial(sums.added_parts, own_earlier=self._earlier))
        for logged in pending:
            name = logged.name
            if name in tensors and name in merged:
                self._report(logged, own[name], sums.value_of(merged[name]), tensors[name])
            elif name in tensors:
                self.local.add(name)
            self._reported[name] = logged.cached

    def _report(self, logged: _private.Logged, own: sums.Sum, value: float, like: Tensor) -> None:
        self.values[logged.name] = value
        if not logged.is_from_batches:
            self.from_hooks[logged.name] = own
        if not self._is_shared(logged):
            return
        logged.replace(value, like)
        self.shared.update(logged.names)
        self._own_values[logged.name] = sums.value_of(own)

    def _is_shared(self, logged: _private.Logged) -> bool:
        is_monitored = not self._monitored.isdisjoint(logged.names)
        return is_monitored or (logged.is_synced and not logged.name.startswith(OF_THE_MACHINE))

    def _pending(self) -> list[_private.Logged]:
        """Return the values that have to be merged now, and note those that stay local."""
        found = _private.logged(self.trainer)
        loss = loss_name({logged.name: logged for logged in found}, validation=True)
        pending = []
        for logged in found:
            if self._is_shared(logged):
                if logged.cached is None or logged.cached is not self._reported.get(logged.name):
                    pending.append(logged)
                continue
            if logged.name == loss and loss not in self._reported:
                pending.append(logged)
            if logged.name.startswith(OF_THE_MACHINE):
                continue
            if logged.is_from_batches or not self._has_merged_states:
                self.local.add(logged.name)
            else:
                self.unknown.add(logged.name)
        return pending

    # ------------------------------------------------------------------ torchmetrics

    def _merge_states(self, metric: Metric) -> bool:
        """Give a metric the states of all machines, and return whether that was possible. Collective."""
        # Machines have different numbers of batches, so they cannot exchange in each.
        if _private.is_between_batches(self.trainer):
            self._computed_early[id(metric)] = metric
            return False
        states = sums.states_of(metric)
        if not states:  # a wrapper, with other metrics inside
            return False
        names = (name for name, module in self.trainer.lightning_module.named_modules() if module is metric)
        name = next(names, type(metric).__name__)
        if not self.trainer.strategy.reduce_boolean_decision(can_be_sent(states)):
            self.local.add(name)
            return False
        ranks = self._merge(f"{name} {sorted(states)}", self._of_all_ranks(states), _chained)
        sums.load_merged(metric, ranks)
        self._has_merged_states = True
        return True


def _chained(parts: list[Part]) -> list[Any]:
    return [states for part in parts for states in part.value]


def can_be_sent(value: Any) -> bool:
    """Return whether a value consists of plain data, and of dense tensors of the usual types."""
    try:
        next(trees.stream(value))
    except (TypeError, KeyError, RuntimeError):
        return False
    return True
