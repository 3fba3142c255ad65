"""Scale Adam's options for embedding tables, so that the mean of the replicas' steps is about the step of DDP.

Adam divides by the size of the gradients that it sees. A row that few batches have is mostly noise, and each of ``n`` replicas
divides by its own, so their mean moves ``sqrt(n)`` times less than DDP does. During an update, tables therefore get::

    lr           * sqrt(n)
    weight_decay / sqrt(n)      averaging does not weaken the decay
    beta2       ** (1 / n)      a replica waits n times as long for a rare row
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from typing import Any

from torch import Tensor, optim
from torch.optim import Optimizer

from lightning_dopt.combine import Mixing, Repeated
from lightning_dopt.engine.inner import before_update
from lightning_dopt.outer import BoundedNesterov
from lightning_dopt.outer.inner import innermost
from lightning_dopt.plan import Plan, Sync

Group = dict[str, Any]

MOST_REPLICAS = 8
"""The options follow the replicas up to this number. Rows that every batch has need no longer steps, and would overshoot."""
_OPTIMIZERS = (
    optim.Adam,
    optim.AdamW,
    optim.NAdam,
    optim.RAdam,
    optim.Adamax,
    optim.SparseAdam,
    optim.RMSprop,
    optim.Adagrad,
)
"""These divide by the size of past gradients."""


class TableSteps:
    """Gives tables a parameter group of their own during each update. At all other times an optimizer has the user's groups."""

    def __init__(self) -> None:
        self.replicas = 1.0
        """The number of replicas that are averaged. It may change between two steps."""
        self.names: set[str] = set()
        """The tables with scaled steps."""
        self._identities: set[int] = set()
        self._own_groups: dict[Optimizer, list[Group]] = {}
        self._hooks = ExitStack()

    @staticmethod
    def suit(plan: Plan) -> bool:
        """Return whether a plan wants them: ``slow_link`` with its default for tables, or gossip without a correction."""
        syncs = plan.between_replicas().syncs
        if not (plan.scale_tables and syncs) or plan.corrections:
            return False
        return is_gossip(plan) or all(map(_has_default_gain, syncs))

    def follow(self, tables: Mapping[str, Tensor], optimizers: Sequence[Optimizer]) -> None:
        """Scale the steps that these optimizers take on these tables, until :meth:`close`."""
        self.close()
        names = {id(table): name for name, table in tables.items()}
        # Under ZeRO only one device of a replica knows the optimizer of a table, but all must agree on `self.names`.
        whole = [optimizer for optimizer in optimizers if not hasattr(optimizer, "consolidate_state_dict")]
        self._identities = set()
        for optimizer in filter(_is_known, innermost(whole, tables.values())):
            # An L2 penalty passes through Adam, so longer steps would also erase rare rows faster.
            groups = [g for g in optimizer.param_groups if _decouples_decay(optimizer, g) or not g.get("weight_decay")]
            held = names.keys() & {id(p) for group in groups for p in group["params"]}
            if held:
                self._identities |= held
                self._add_hooks(optimizer)
        # Senders share this set, so it is changed in place.
        self.names.clear()
        self.names.update(names[identity] for identity in self._identities)

    @property
    def factor(self) -> float:
        """The factor on the learning rate."""
        return math.sqrt(min(self.replicas, MOST_REPLICAS))

    @property
    def notice(self) -> str:
        """The line for the user; empty if no step is scaled."""
        if not self.names or self.replicas == 1:
            return ""
        return (
            f"embedding tables take {self.factor:.2g} times your learning rate, since averaging shortens their steps "
            "(scale_tables=False turns this off)"
        )

    def _add_hooks(self, optimizer: Optimizer) -> None:
        self._hooks.enter_context(before_update(optimizer, self._split))
        self._hooks.enter_context(optimizer.register_step_post_hook(self._restore))
        # An update that raises skips the hook above, and a checkpoint may follow.
        self._hooks.enter_context(optimizer.register_state_dict_pre_hook(self._restore))
        self._hooks.callback(self._restore, optimizer)

    def _split(self, optimizer: Optimizer) -> None:
        self._restore(optimizer)
        if self.replicas == 1:
            return
        groups = []
        for group in optimizer.param_groups:
            tables = [p for p in group["params"] if id(p) in self._identities]
            others = [p for p in group["params"] if id(p) not in self._identities]
            if others:
                groups.append(group | {"params": others})
            if tables:
                groups.append(_scaled(optimizer, group, self.factor) | {"params": tables})
        self._own_groups[optimizer] = optimizer.param_groups
        optimizer.param_groups = groups

    def _restore(self, optimizer: Optimizer, *_: Any) -> None:
        if optimizer in self._own_groups:
            optimizer.param_groups = self._own_groups.pop(optimizer)

    def close(self) -> None:
        """Remove the hooks."""
        self._hooks.close()


def is_gossip(plan: Plan) -> bool:
    """Return whether replicas only average all their weights with neighbors. Rounds with a common result are local SGD."""
    if plan.outer_step:
        return plan.syncs[-1].what.slot != "gradients"
    syncs = plan.between_replicas().syncs
    if len(syncs) != 1 or plan.corrections:
        return False
    (sync,) = syncs
    if sync.topology.agrees and not (sync.topology.complete and sync.when.period == 1):
        return False
    is_mean = sync.signal == "value" and sync.outer is None and isinstance(sync.combine, Mixing | Repeated)
    return is_mean and sync.what == Sync().what


def _has_default_gain(sync: Sync) -> bool:
    return isinstance(sync.outer, BoundedNesterov) and sync.outer.table_gain == BoundedNesterov.table_gain


def _is_known(optimizer: Optimizer) -> bool:
    """Return whether an optimizer has a step of torch. Others may keep state in their groups, or find options by position."""
    return isinstance(optimizer, _OPTIMIZERS) and type(optimizer).step.__module__.startswith("torch.optim.")


def _decouples_decay(optimizer: Optimizer, group: Group) -> bool:
    return isinstance(optimizer, optim.AdamW) or group.get("decoupled_weight_decay", False)


def _scaled(optimizer: Optimizer, group: Group, factor: float) -> Group:
    """Return the options for the tables of a group."""
    scaled = group | {"lr": group["lr"] * factor}
    if _decouples_decay(optimizer, group):
        scaled["weight_decay"] = group["weight_decay"] / factor
    exponent = 1.0 / factor**2
    if isinstance(optimizer, optim.RMSprop):
        scaled["alpha"] = group["alpha"] ** exponent
    # SparseAdam forgets only in the steps that have a row, and Adagrad never does.
    elif not isinstance(optimizer, optim.SparseAdam | optim.Adagrad):
        beta1, beta2 = group["betas"]
        scaled["betas"] = (beta1, beta2**exponent)
    return scaled
