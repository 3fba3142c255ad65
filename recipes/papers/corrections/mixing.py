"""``dopt recipes run corrections/mixing``: rules to combine, schedules and topologies that no named method has.

Eight simulated ranks have different quadratics, and take steps of gradient descent at one constant rate. The table has the squared
error per element and the bytes that a rank sends. Nothing is tuned: the rows show how to use each component, and rank none.
Each component's docstring names its paper.
"""

from __future__ import annotations

from functools import partial

import torch
from torch import Tensor

from lightning_dopt import Plan, Ring, Sync
from lightning_dopt.combine import Chebyshev, Damped, MomentumGossip, Repeated, Trimmed
from lightning_dopt.strategies.asynchronous.runtime import MailboxSimulation
from lightning_dopt.sync.schedules import Drifted
from lightning_dopt.topology import InnerOuter

from ..experiment import Row, command
from .quadratics import Quadratics, normal

RANKS, ELEMENTS = 8, 500


def compare(seed: int, steps: int = 100, lr: float = 0.1) -> list[Row]:
    """Run each component for ``steps`` on the same problem, with the learning rate ``lr``."""
    problem = Quadratics(0.5 + torch.rand(RANKS, ELEMENTS, dtype=torch.float64), normal(RANKS, ELEMENTS))
    optimizer = partial(torch.optim.SGD, lr=lr)
    syncs = {
        "ring": Sync(topology=Ring()),
        "ring, Damped(0.5)": Sync(topology=Ring(), combine=Damped(0.5)),
        "ring, Repeated(4)": Sync(topology=Ring(), combine=Repeated(4)),
        "ring, Chebyshev(4)": Sync(topology=Ring(), combine=Chebyshev(4)),
        "ring, MomentumGossip(4)": Sync(topology=Ring(), combine=MomentumGossip(4)),
        "InnerOuter(4)": Sync(topology=InnerOuter(4)),
        "mean when Drifted(4.0)": Sync(when=Drifted(4.0)),
        "Trimmed(0.125) mean of gradients": Sync(what="gradients", combine=Trimmed(0.125)),
    }

    def error(replicas: Tensor) -> float:
        return float((replicas - problem.optimum).square().mean())

    def backward(rank: int, parameters: dict[str, Tensor], step: int) -> None:
        parameters["x"].grad = problem.hessians[rank] * parameters["x"].detach() - problem.slopes[rank]

    rows: list[Row] = []
    for name, sync in syncs.items():
        run = problem.simulate(Plan([sync]), optimizer).run(steps)
        rows.append({"component": name, "squared error": error(run.stacked()), "kB": run.bytes[0] / 1000})
    start = {"x": torch.zeros(ELEMENTS, dtype=torch.float64)}
    swift = MailboxSimulation(Ring(), RANKS, lambda _: start, backward, optimizer).run(steps)
    return [*rows, {"component": "ring, with SWIFT's mailboxes", "squared error": error(swift.stacked())}]


if __name__ == "__main__":
    command(compare, seeds=1)
