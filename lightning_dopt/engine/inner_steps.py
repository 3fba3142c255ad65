"""Lengthen the steps of Adam on each replica, so that their mean is about the step of one machine with the whole batch.

Adam divides by the size of the gradients that it sees. Those of one of ``n`` replicas are mostly noise, so the mean of their steps
is ``sqrt(n)`` times shorter than the step of DDP. The outer step of ``slow_link`` and ``fast_gossip`` makes up for two replicas.
From three on, all weights but embedding tables get these options during an update::

    lr           * sqrt(n / 2)
    weight_decay / sqrt(n / 2)      averaging does not weaken a decoupled decay

A learning rate that is large beside the weights may be close to the one at which training breaks down. So the factor raises it
at most to 3 % of the median size of the matrices at the start of the run, and never lowers it.

Tables have no outer step, so they get the whole factor, also under plain gossip::

    lr           * sqrt(n)
    weight_decay / sqrt(n)
    beta2       ** (1 / n)          a replica waits n times as long for a rare row

Here ``n`` is at most 8: longer steps carry the replicas of a new model too far apart. The outer momentum makes up for further
replicas, and for all of them with an optimizer that is not torch's own. It needs 16 rounds to rise, so short runs then lag.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from statistics import median_low
from typing import Any

import torch
from torch import Tensor, optim
from torch.optim import Optimizer
from typing_extensions import override

from lightning_dopt._utils.tensors import local, wide
from lightning_dopt.combine import Mixing, Repeated
from lightning_dopt.engine.carried import Carried
from lightning_dopt.engine.inner import after_update, before_update
from lightning_dopt.outer import BoundedNesterov
from lightning_dopt.outer.inner import innermost
from lightning_dopt.plan import Plan, Sync

Group = dict[str, Any]

MOST_REPLICAS = 8
"""The options follow the replicas up to this number."""
LONGEST_STEP = 0.03
"""The share of the weights' size up to which the learning rate of layers is raised."""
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


class InnerSteps(Carried):
    """Gives an optimizer other parameter groups during each update. At all other times it has the user's groups."""

    key = "weight_size"

    def __init__(self) -> None:
        self.replicas = 1.0
        """The number of replicas that are averaged. It may change between two steps."""
        self.tables: set[str] = set()
        """The tables with scaled steps."""
        self.weight_size: float | None = None
        """The result of :meth:`measure` at the start of the run, when the replicas were equal."""
        self._layers: list[Tensor] = []
        """All other weights, if they have them."""
        self._is_table: dict[int, bool] = {}
        """For the identity of each of these weights."""
        self._own_groups: dict[Optimizer, list[Group]] = {}
        self._hooks = ExitStack()

    @staticmethod
    def suit(plan: Plan) -> bool:
        """Return whether a plan wants them: ``slow_link``, or gossip without a correction."""
        syncs = plan.between_replicas().syncs
        if not (plan.scale_tables and syncs) or plan.corrections:
            return False
        return is_gossip(plan) or all(isinstance(sync.outer, BoundedNesterov) for sync in syncs)

    def follow(
        self, tables: Mapping[str, Tensor], layers: Mapping[str, Tensor], optimizers: Sequence[Optimizer]
    ) -> None:
        """Scale the steps that these optimizers take on these weights, until :meth:`close`."""
        self.close()
        # Under ZeRO only one device of a replica knows the optimizer of a weight, but all must agree on the names.
        whole = [optimizer for optimizer in optimizers if not hasattr(optimizer, "consolidate_state_dict")]
        stepping = innermost(whole, [*tables.values(), *layers.values()])
        known = list(filter(_is_known, stepping))
        # An L2 penalty passes through Adam, so longer steps would also erase rare rows faster.
        without_l2 = {
            id(p)
            for optimizer in known
            for group in optimizer.param_groups
            if _decouples_decay(optimizer, group) or not group.get("weight_decay")
            for p in group["params"]
        }
        tables = {name: table for name, table in tables.items() if id(table) in without_l2}
        # All layers share one outer momentum, which grows unless their steps do.
        if not known or len(known) < len(stepping) or len(whole) < len(optimizers):
            layers = {}
        self._is_table = {id(p): name in tables for name, p in {**tables, **layers}.items()}
        self._layers = list(layers.values())
        # Senders share this set, so it is changed in place.
        self.tables.clear()
        self.tables.update(tables)
        if self._is_table:
            for optimizer in known:
                self._add_hooks(optimizer)

    @property
    def table_factor(self) -> float:
        """The factor on the learning rate of :attr:`tables`."""
        return math.sqrt(min(self.replicas, MOST_REPLICAS))

    def layer_factor(self) -> float:
        """Return the factor on the learning rate of the other weights, where :data:`LONGEST_STEP` allows it."""
        if not self._layers or self.replicas <= 2:
            return 1.0
        return math.sqrt(min(self.replicas, MOST_REPLICAS) / 2)

    @torch.no_grad()
    def measure(self) -> float:
        """Return the median of the matrices' root mean squares, without those that begin at zero; 0 if there are none."""
        matrices = [local(weight) for weight in self._layers if weight.dim() > 1]
        sizes = [
            float(torch.linalg.vector_norm(matrix, dtype=wide(matrix.dtype))) / math.sqrt(matrix.numel())
            for matrix in matrices
            if matrix.numel()
        ]
        return median_low([size for size in sizes if 0 < size < math.inf] or [0.0])

    def _limited_factor(self, lr: Tensor | float) -> float:
        """Return the factor for the layers of a group with this learning rate."""
        factor = self.layer_factor()
        if factor == 1:
            return factor
        if self.weight_size is None:
            self.weight_size = self.measure()
        longest = LONGEST_STEP * self.weight_size
        if not longest or float(lr) * factor <= longest:
            return factor
        return max(1.0, longest / float(lr))

    @property
    def _scaled_weights(self) -> dict[str, float]:
        """The kinds of weights that have longer steps at present, in words, with their factors."""
        factors = {}
        if self.layer_factor() > 1:
            factors["layers take up to"] = self.layer_factor()
        if self.tables and self.table_factor > 1:
            factors["embedding tables take"] = self.table_factor
        return factors

    @property
    def notice(self) -> str:
        """The line for the user; empty if no step is scaled."""
        factors = " and ".join(f"{kind} {factor:.2g} times" for kind, factor in self._scaled_weights.items())
        if not factors:
            return ""
        return f"{factors} your learning rate, since averaging shortens their steps (scale_tables=False turns this off)"

    def _add_hooks(self, optimizer: Optimizer) -> None:
        self._hooks.enter_context(before_update(optimizer, self._split, after_all_hooks=True))
        self._hooks.enter_context(after_update(optimizer, self._restore))
        # An update that raises skips the hook above, and a checkpoint may follow.
        self._hooks.enter_context(optimizer.register_state_dict_pre_hook(self._restore))
        self._hooks.callback(self._restore, optimizer)

    def _split(self, optimizer: Optimizer) -> None:
        self._restore(optimizer)
        if not self._scaled_weights:
            return
        groups = []
        for group in optimizer.param_groups:
            kinds: dict[bool | None, list[Tensor]] = {None: [], False: [], True: []}
            for parameter in group["params"]:
                kinds[self._is_table.get(id(parameter))].append(parameter)
            unscaled, layers, tables = kinds.values()
            if unscaled:
                groups.append(group | {"params": unscaled})
            if layers:
                groups.append(_longer(optimizer, group, self._limited_factor(group["lr"])) | {"params": layers})
            if tables:
                groups.append(_for_tables(optimizer, group, self.table_factor) | {"params": tables})
        self._own_groups[optimizer] = optimizer.param_groups
        optimizer.param_groups = groups

    def _restore(self, optimizer: Optimizer, *_: Any) -> None:
        if optimizer in self._own_groups:
            optimizer.param_groups = self._own_groups.pop(optimizer)

    @override
    def state_dict(self) -> float | None:
        return self.weight_size

    @override
    def load_state_dict(self, state: float) -> None:
        self.weight_size = state

    @override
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


def _is_known(optimizer: Optimizer) -> bool:
    """Return whether an optimizer has a step of torch. Others may keep state in their groups, or find options by position."""
    return isinstance(optimizer, _OPTIMIZERS) and type(optimizer).step.__module__.startswith("torch.optim.")


def _decouples_decay(optimizer: Optimizer, group: Group) -> bool:
    return isinstance(optimizer, optim.AdamW) or group.get("decoupled_weight_decay", False)


def _longer(optimizer: Optimizer, group: Group, factor: float) -> Group:
    """Return the options of a group for longer steps with the same decay."""
    scaled = group | {"lr": group["lr"] * factor}
    if _decouples_decay(optimizer, group):
        scaled["weight_decay"] = group["weight_decay"] / factor
    return scaled


def _for_tables(optimizer: Optimizer, group: Group, factor: float) -> Group:
    """Return the options for the tables of a group."""
    scaled = _longer(optimizer, group, factor)
    exponent = 1.0 / factor**2
    if isinstance(optimizer, optim.RMSprop):
        scaled["alpha"] = group["alpha"] ** exponent
    # SparseAdam forgets only in the steps that have a row, and Adagrad never does.
    elif not isinstance(optimizer, optim.SparseAdam | optim.Adagrad):
        beta1, beta2 = group["betas"]
        scaled["betas"] = (beta1, beta2**exponent)
    return scaled
