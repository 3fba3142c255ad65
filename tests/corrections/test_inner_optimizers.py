"""Every correction with every kind of inner optimizer: it trains, or is refused before the start."""

from __future__ import annotations

from collections.abc import Callable

import pytest
import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_dopt import Simulation, plans
from lightning_dopt.strategies.base.checks import refuse_optimizers
from tests.support.problems import reaches

OPTIMIZERS: dict[str, Callable[[list[Tensor]], Optimizer]] = {
    "sgd": lambda ps: torch.optim.SGD(ps, lr=0.05),
    "momentum": lambda ps: torch.optim.SGD(ps, lr=0.01, momentum=0.9),
    "adam": lambda ps: torch.optim.Adam(ps, lr=0.02),
}
METHODS = [
    "beer",
    "d2",
    "dfedsam",
    "diging",
    "dprox_sgt",
    "exact_diffusion",
    "extra",
    "fed_admm",
    "fedce",
    "fedprox",
    "fedspeed",
    "gradient_tracking",
    "k_gt",
    "masha",
    "proxskip",
    "push_diging",
    "qg_dsgdm",
    "robust_tracking",
    "scafcom",
    "scaffold",
]
REFUSED = {
    "proxskip": ("momentum", "adam"),
    "qg_dsgdm": ("sgd", "adam"),
    "scafcom": ("momentum", "adam"),
    "scaffold": ("momentum", "adam"),
}


@pytest.mark.slow
@pytest.mark.parametrize("method", METHODS)
def test_it_trains_or_is_refused(method: str) -> None:
    """Four ranks with noisy gradients towards 1."""
    for name, optimizer in OPTIMIZERS.items():
        noise = torch.Generator().manual_seed(0)

        def backward(rank: int, replica: dict[str, Tensor], step: int, noise: torch.Generator = noise) -> None:
            replica["x"].grad = replica["x"].detach() - 1.0 + 0.02 * torch.randn(4, 4, generator=noise)

        plan = getattr(plans, method)()
        simulation = Simulation(plan, 4, lambda _: {"x": torch.zeros(4, 4)}, backward, optimizer)
        if name in REFUSED.get(method, ()):
            with pytest.raises(ValueError, match="; use"):
                refuse_optimizers(plan, simulation.optimizers[:1])
            continue
        refuse_optimizers(plan, simulation.optimizers[:1])
        assert reaches(simulation, 1.0, 0.06, 250), (method, name)
        assert float((simulation.finish().stacked() - 1.0).abs().max()) < 0.06, (method, name)
