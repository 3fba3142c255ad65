"""Federated plans that are composed of components."""

from __future__ import annotations

from lightning_dopt import Every, Int8, Plan, Sync, TopK, outer, plans
from lightning_dopt.compress import RandK
from lightning_dopt.corrections import ControlVariate, Scaffold
from lightning_dopt.outer.adaptive import FedYogi
from lightning_dopt.topology import Sample


def scaffold(
    h: int,
    option: str = "II",
    outer_lr: float = 1.0,
    fraction: float = 1.0,
    counts: list[int] | None = None,
    seed: int = 0,
) -> Plan:
    """Always with two messages, as the paper has it."""
    peers, when = Sample(fraction, counts, seed), Every(h)
    move = Sync(when, signal="delta", topology=peers, outer=outer.SGD(outer_lr))
    return Plan([move, Sync(when, "tracker", topology=peers)], [ControlVariate(option)])  # type: ignore[arg-type]


COMPOSED = {
    "sampled, packed, yogi": plans.fedavg(2, 0.5, codec=Int8(), outer=FedYogi(0.05)),
    "sampled prox": plans.fedprox(2, 0.3, 0.5, [1, 2, 3, 4]),
    "scaffold I": scaffold(2, "I", fraction=0.5),
    "scaffold mean": scaffold(3, "mean", fraction=0.5),
    "scaffold II": scaffold(2, "II", 0.5, 0.5, [4, 3, 2, 1]),
    "scallion": plans.scallion(RandK(0.25), 2, fraction=0.5),
    "scafcom and yogi": Plan(
        [Sync(Every(2), signal="delta", codec=TopK(0.2), topology=Sample(0.5), outer=FedYogi(0.01))],
        [Scaffold(beta=0.3)],
    ),
    "fedspeed": plans.fedspeed(2, 0.0, dual_mean="all", fraction=0.5),
    "admm": plans.fed_admm(2),
    "proxskip": plans.proxskip(0.4),
}
