"""Which states of an optimizer follow a change of the weights."""

import pytest
import torch
from torch import nn

from lightning_dopt.strategies.base.weight_copies import CopiesOfWeights

ALL = {"matrix", "ones", "small", "scalar"}


def weights():
    torch.manual_seed(0)
    values = {"matrix": torch.randn(64, 64), "ones": torch.ones(8), "small": 0.01 * torch.randn(8)}
    return {name: nn.Parameter(value) for name, value in (values | {"scalar": torch.tensor(1.0)}).items()}


def moved(copies, parameters, key):
    """Return the names of the parameters with a state that gets their change."""
    (optimizer,) = copies.optimizers
    states = {
        name: optimizer.state[p][key] for name, p in parameters.items() if optimizer.state[p].get(key) is not None
    }
    before = {name: state.clone() for name, state in states.items()}
    with copies.following(), torch.no_grad():
        for parameter in parameters.values():
            parameter += 0.5
    changes = {name: round(float((states[name] - before[name]).mean()), 4) for name in states}
    assert set(changes.values()) <= {0.0, 0.5}
    return {name for name, change in changes.items() if change}


@pytest.mark.parametrize(
    ("key", "make", "expected"),
    [
        ("master", lambda p: p.double(), ALL),
        ("slow", lambda p: p + 0.02 * torch.randn_like(p), ALL),
        ("the weight itself", lambda p: p.float(), ALL),
        ("count", lambda p: torch.tensor(1.0), set()),
        ("starts at one", torch.ones_like, set()),
        ("of vectors", lambda p: torch.zeros_like(p) if p.dim() == 1 else None, set()),
        ("equals a constant", lambda p: p.clone() if p.min() == 1 else None, set()),
        ("first update", lambda p: p.clone() if p.abs().max() < 0.1 else 0.01 * torch.randn_like(p), set()),
        ("two meanings", lambda p: p.clone() if p.dim() == 2 else torch.zeros_like(p), {"matrix"}),
        ("momentum_buffer", torch.clone, set()),
    ],
)
def test_only_copies_follow(key, make, expected):
    parameters = weights()
    optimizer = torch.optim.Optimizer(parameters.values(), {})
    for parameter in parameters.values():
        optimizer.state[parameter][key] = make(parameter.detach())
    assert moved(CopiesOfWeights([optimizer]), parameters, key) == expected


def test_a_copy_that_appears_later_follows_too():
    parameters = weights()
    optimizer = torch.optim.Optimizer(parameters.values(), {})
    copies = CopiesOfWeights([optimizer])
    expected = set()
    for name, parameter in parameters.items():
        optimizer.state[parameter]["master"] = parameter.detach().clone()
        expected.add(name)
        assert moved(copies, parameters, "master") == expected
