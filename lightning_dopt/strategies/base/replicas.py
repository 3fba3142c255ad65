"""The option ``within``: which ranks form a replica on several machines, and how its messages overlap with computing."""

from __future__ import annotations

import copy
import re
from dataclasses import dataclass
from typing import Literal

from torch import nn

from lightning_dopt._utils.checks import check_int
from lightning_dopt.compress.memory import as_compressor
from lightning_dopt.errors import RefusalError
from lightning_dopt.plan import Plan
from lightning_dopt.sync.apply import Blocking
from lightning_dopt.sync.two_levels import keeps_replicas_equal
from lightning_dopt.sync.what import Gradients

Within = int | Literal["auto"] | None

_BUCKETS = 8
"""The last bucket of gradients travels after backward, so it should have no more than this part of them."""
_MB_FOR_EACH_MACHINE = 0.25
"""A bucket takes a message for each other machine. Smaller ones cost more in calls than their overlap saves."""


@dataclass(frozen=True)
class _Choices:
    """All that the options may leave open."""

    within: int = 1
    overlaps: bool = False
    bucket_mb: float = Gradients().bucket_mb

    @classmethod
    def of_text(cls, plan: str) -> _Choices:
        """Read the choices in the text of a stored plan."""
        site = re.search(r"\bSites\(size=(\d+)\)", plan)
        bucket = re.search(r"\bbucket_mb=([\d.]+)", plan)
        within = int(site[1]) if site else 1
        overlaps = "order='awc'" in plan
        bucket_mb = float(bucket[1]) if bucket else cls.bucket_mb
        return cls(within, overlaps, bucket_mb)


class Replicas:
    """Fits a plan to the machines of a run, as far as the user has left that open.

    Args:
        owner: Names the user's call in errors.
        within: The ranks of a replica. ``"auto"`` means those of a machine, if there are several machines. ``None`` means
            ``"auto"`` for plans that keep all replicas equal, and otherwise 1.
        overlaps: Whether gossip between machines is sent while they compute.
    """

    def __init__(self, owner: str, within: Within, overlaps: bool = False) -> None:
        if isinstance(within, str) and within != "auto":
            raise RefusalError(f"{owner}(within={within!r}): must be 'auto' or the number of ranks on a machine")
        if within is not None and within != "auto":
            check_int(owner, "within", within, 1)
        self.within = within
        self.overlaps = overlaps
        self.notice = ""
        """Tells the user what :meth:`arrange` has chosen, if that is worth a line."""
        self._given: Plan | None = None
        self._arranged: Plan | None = None

    @classmethod
    def of_name(cls, owner: str, name: str, within: Within) -> Replicas:
        """Return the defaults that the name of a method has in ``Trainer(strategy=...)``."""
        if within is None and name in ("slow_link", "pooled", "gossip"):
            within = "auto"
        return cls(owner, within, overlaps=name == "gossip")

    def fixed(self, plan: Plan) -> Plan:
        """Return the plan with the number of ranks per replica that the user has given, if any."""
        if isinstance(self.within, int):
            return plan.across_machines(self.within)
        return plan

    def arrange(
        self,
        plan: Plan,
        machines: int,
        per_machine: int,
        module: nn.Module | None = None,
        begun: str | None = None,
    ) -> Plan:
        """Return the plan that runs on these machines.

        Args:
            plan: The user's plan, or the last result of this method.
            machines: Their number.
            per_machine: The ranks on each.
            module: The model, once it is known.
            begun: The text of the plan in the checkpoint of a resumed run, which continues as it began.
        """
        if plan is self._arranged and self._given is not None:
            plan = self._given
        choices = _Choices()
        if machines > 1:
            # With manual optimization, a batch may have several steps and no forward pass between them.
            choices = _Choices(
                per_machine, getattr(module, "automatic_optimization", True), _bucket_mb(module, machines)
            )
        new = self._with(plan, choices)
        arranged = new if begun is None else self._with(plan, _Choices.of_text(begun))
        self.notice = _notice(plan, arranged, new)
        self._given = plan
        self._arranged = arranged
        return arranged

    def _with(self, plan: Plan, choices: _Choices) -> Plan:
        if self.overlaps and choices.overlaps:
            plan = _overlapped(plan)
        is_open = self.within == "auto" or (self.within is None and keeps_replicas_equal(plan))
        if not is_open or plan.within > 1:
            return plan
        return _in_buckets(plan, choices.bucket_mb).across_machines(choices.within)


def _bucket_mb(module: nn.Module | None, machines: int) -> float:
    if module is None:
        return _Choices.bucket_mb
    nbytes = sum(p.nbytes for p in module.parameters() if p.requires_grad and not nn.parameter.is_lazy(p))
    return min(max(round(nbytes / _BUCKETS / 1e6, 2), _MB_FOR_EACH_MACHINE * (machines - 1)), _Choices.bucket_mb)


def _in_buckets(plan: Plan, bucket_mb: float) -> Plan:
    """Return a plan that quantizes gradients with buckets of this size. For other codecs, buckets are part of the method."""
    if plan.corrections or [sync.what for sync in plan] != [Gradients()] or bucket_mb == _Choices.bucket_mb:
        return plan
    sync = copy.copy(plan.syncs[0])
    compressor, _ = as_compressor(sync.codec)
    if not compressor.every_element or compressor.exact:
        return plan
    sync.what = Gradients(bucket_mb=bucket_mb)
    return plan._with(syncs=[sync])


def _overlapped(plan: Plan) -> Plan:
    """Return plain gossip with the order ``"awc"``. A correction needs the order that it has."""
    if plan.corrections:
        return plan
    *others, mixing = map(copy.copy, plan)
    mixing.apply = Blocking(order="awc")
    return plan._with(syncs=[*others, mixing])


def _notice(given: Plan, arranged: Plan, new: Plan) -> str:
    """Say how the plan that runs differs from the given one, or from that of a new run."""
    if arranged.within == 1 and new.within > 1:
        return "the resumed run continues as it began, with a replica on each device"
    has_new_order = [sync.apply for sync in arranged.syncs[-1:]] != [sync.apply for sync in given.syncs[-1:]]
    parts = []
    if has_new_order:
        parts.append("machines gossip while they compute (order='awc')")
    if arranged.within != given.within:
        parts.append(f"{arranged.within} devices form one replica; with within=1 each would be its own")
    return ", and ".join(parts)
