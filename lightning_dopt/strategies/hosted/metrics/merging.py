"""Replaces the metrics of one validation by those of all machines, at the points where DDP would reduce them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from functools import cache
from typing import Any

from torch import Tensor
from torchmetrics import Metric

from lightning_dopt._utils.patch import patched
from lightning_dopt.checkpoints.resumable_loader import unwrapped
from lightning_dopt.lightning import CombinedLoader, LightningModule, rank_zero_info, rank_zero_warn
from lightning_dopt.lightning._private import logs_batch
from lightning_dopt.sites import trees
from lightning_dopt.sites.features.metrics.exchange import Merge, Merged, Others
from lightning_dopt.strategies.base.losses import loss_name, scalar
from lightning_dopt.strategies.hosted.metrics import _private, sums
from lightning_dopt.strategies.hosted.metrics.monitors import monitored

OF_THE_MACHINE = ("comm/", "consensus/", "merge/", "time/")
"""The package's own metrics, which describe a machine and not the validation data."""
SENDS_SAMPLES = "dopt_sends_samples"
"""The attribute by which a user lets the samples in a metric's states leave the machine."""
STAYS = (
    "the metric {!r} keeps more than sums, such as predictions and labels, and the machines have different data; on all "
    f"machines give it thresholds=200 if it takes them, or sync_on_compute=False, or set metric.{SENDS_SAMPLES} = True"
)

say_once = cache(rank_zero_info)


class MergedValidation:
    """One validation, on every rank.

    Args:
        trainer: The Trainer.
        exchange: Runs :meth:`MetricExchange.merge` on rank 0. Collective.
        others: The other machines. If they have the same data, only the logged values are made equal.
    """

    def __init__(self, trainer: Any, exchange: Callable[[str, Any, Merge], Merged], others: Others) -> None:
        self.trainer = trainer
        self.others = others
        self._results: list[Merged] = []
        self.values: dict[str, float] = {}
        """The merged values by name. The loss is always among them, for ``dopt status``."""
        self.shared: dict[str, float] = {}
        """This machine's own values, by the names under which Lightning reports a merged one."""
        self._local: set[str] = set()
        """The names of what covers this machine only."""
        self._staying: set[int] = set()
        """The metrics with states that do not leave this machine. The run logs the mean of their values."""
        self._exchange = exchange
        self._monitored = monitored(trainer)
        self._counts: Counter[str] = Counter()
        self._reported: dict[str, Tensor | None] = {}
        self._computed_early: dict[int, Metric] = {}
        self._has_merged_states = False

    def attach(self, stack: ExitStack) -> None:
        """Merge metrics until the stack is closed."""
        _private.before_reduction(stack, self.trainer, self._merge_logged)
        if not self.others["have_other_data"]:
            return
        _private.replace_sync(stack, self._merge_states)
        gather = LightningModule.all_gather

        def all_gather(*args: Any, **kwargs: Any) -> Any:
            self._local.add("the result of self.all_gather")
            return gather(*args, **kwargs)

        stack.enter_context(patched(LightningModule, all_gather=all_gather))

    @property
    def datasets(self) -> int:
        """The number of datasets that all its merged values cover."""
        return min((result["datasets"] for result in self._results), default=1)

    def explain(self) -> None:
        """Say what the validation has not covered."""
        if self.others["have_other_data"] and self._local:
            say_once(
                f"The machines have different data, and these cover this machine only: {', '.join(sorted(self._local))}"
            )
        if missing := {name for result in self._results for name in result["missing"]}:
            rank_zero_warn(
                f"An evaluation lacks the data of machine {min(missing)}, which has other weights or is away"
            )

    def _merge(self, label: str, value: Any, merge: Merge) -> Any:
        """Exchange a value under a key that is the same on all machines."""
        self._counts[label] += 1
        result = self._exchange(f"{label} {self._counts[label]}", value, merge)
        self._results.append({**result, "value": None})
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
                is_merged = logged.metric is not None and logged.is_synced and id(logged.metric) not in self._staying
                own[logged.name] = sums.MERGED if is_merged else logged.reduction, value, weight
                tensors[logged.name] = tensor
        own = sums.added(self._of_all_ranks(own))
        stage = "loader" if any(logged.is_from_batches for logged in pending) else "hooks"
        label = f"{stage} {_private.loader_index(self.trainer)}"
        merged = self._merge(label, own, sums.added)
        for logged in pending:
            name = logged.name
            if name in tensors and name in merged:
                value = self.values[name] = sums.value_of(merged[name])
                if self._is_shared(logged):
                    logged.replace(value, tensors[name])
                    self.shared |= dict.fromkeys(logged.names, sums.value_of(own[name]))
            self._reported[name] = logged.cached

    def _is_shared(self, logged: _private.Logged) -> bool:
        is_monitored = not self._monitored.isdisjoint(logged.names)
        # A hook may log the result of a metric that has stayed, which DDP would have made equal on all ranks.
        is_synced = logged.is_synced or (bool(self._staying) and not logged.is_from_batches)
        return is_monitored or (is_synced and not logged.name.startswith(OF_THE_MACHINE))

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
            # A hook may have computed its value from merged torchmetrics.
            if (logged.is_from_batches or not self._has_merged_states) and not logged.name.startswith(OF_THE_MACHINE):
                self._local.add(logged.name)
        return pending

    # ------------------------------------------------------------------ torchmetrics

    def _merge_states(self, metric: Metric) -> bool:
        """Give a metric the states of all machines, and return whether that was possible. Collective."""
        # Machines have different numbers of batches, so they cannot exchange in each.
        if logs_batch(self.trainer):
            self._computed_early[id(metric)] = metric
            return False
        states = sums.states_of(metric)
        if not states:  # a wrapper, with other metrics inside
            return False
        name = name_of(self.trainer, metric)
        if must_stay(self.trainer, metric):
            self._staying.add(id(metric))
            rank_zero_warn(f"Each machine computes its own value, and only their mean is logged: {STAYS.format(name)}")
            return False
        ranks = self._merge(f"{name} {sorted(states)}", self._of_all_ranks(states), _chained)
        sums.load_merged(metric, ranks)
        self._has_merged_states = True
        return True


def _chained(parts: list[Any]) -> list[Any]:
    return [states for part in parts for states in part]


def name_of(trainer: Any, metric: Metric) -> str:
    """Return the name of a metric in the module, or else that of its class."""
    names = (name for name, module in trainer.lightning_module.named_modules() if module is metric)
    return next(names, type(metric).__name__)


def must_stay(trainer: Any, metric: Metric) -> bool:
    """Return whether the states of a metric may not or cannot leave this machine. Collective."""
    is_private = sums.holds_samples(metric) and not getattr(metric, SENDS_SAMPLES, False)
    return not trainer.strategy.reduce_boolean_decision(not is_private and trees.can_be_sent(sums.states_of(metric)))


def flattened(loaders: Any) -> list[Any]:
    """Return the loaders of a Trainer as the user has made them."""
    if loaders is None:
        return []
    return list(map(unwrapped, CombinedLoader(loaders).flattened))
