"""What each plan keeps beyond model, gradients and inner optimizer: told, held, and as the methods are specified."""

from __future__ import annotations

import re
import warnings
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import Tensor

from lightning_dopt import Plan, Simulation, plans
from lightning_dopt.compress import RandK, TopK
from lightning_dopt.engine.forecast import forecast
from tests.support.published_plans import MADE

pytestmark = pytest.mark.filterwarnings("ignore:Sync")
SHAPES: dict[str, tuple[int, ...]] = {"a.weight": (40, 30), "a.bias": (30,), "b.weight": (25, 40)}
ELEMENTS = sum(torch.Size(shape).numel() for shape in SHAPES.values())
N = 4


def started(rank: int) -> dict[str, Tensor]:
    g = torch.Generator().manual_seed(3)
    return {name: torch.randn(shape, generator=g) for name, shape in SHAPES.items()}


def backward(rank: int, parameters: dict[str, Tensor], step: int) -> None:
    g = torch.Generator().manual_seed(100 * step + rank)
    for p in parameters.values():
        p.grad = 0.1 * p.detach() + 0.01 * torch.randn(p.shape, generator=g)


def plain(parameters: list[Tensor]) -> torch.optim.Optimizer:
    return torch.optim.SGD(parameters, lr=0.02)


def momentum(parameters: list[Tensor]) -> torch.optim.Optimizer:
    return torch.optim.SGD(parameters, lr=0.02, momentum=0.5)


def adam(parameters: list[Tensor]) -> torch.optim.Optimizer:
    return torch.optim.Adam(parameters, lr=0.02)


def size(value: Any) -> int:
    if isinstance(value, dict):
        return sum(size(v) for v in value.values())
    return value.nbytes if isinstance(value, Tensor) else 0


def held(simulation: Simulation) -> list[dict[str, int]]:
    """Bytes that the engines of a run hold, by the names of the forecast, rank by rank."""
    found = []
    for engine in simulation.engines:
        lanes = [lane for runner in engine.all_runners for lane in runner.lanes]
        outer = [lane.optimizer for lane in lanes if lane.optimizer is not None]
        states = {id(t) for c in engine.corrections for t in c.state().values()}
        slots = [r for r in engine.all_runners if r.sync.what.slot in ("tracker", "reference")]
        messages = [lane.lane.live for r in slots for lane in r.lanes]
        kept = {
            "tracker copy": sum(t.nbytes for t in messages if id(t) not in states),
            "anchors": sum(size(lane.anchor) for lane in lanes),
            "outer optimizer": sum(size(dict(state)) for opt in outer for state in opt.state.values()),
            "codec memory": sum(size(lane.channel.tensors()) for lane in lanes),
            "corrections": sum(size(c.state()) + sum(map(size, c.scratch())) for c in engine.corrections),
            "gradient copy": sum(size(v) for gs in engine.gradients for g in gs for c in g.copies for v in c.views),
        }
        if engine.replica_step is not None:
            kept["outer step"] = sum(map(size, engine.replica_step.state_dict()))
        if engine.plan.pools:  # at the end of a round, each tensor has a sum of gradients
            kept["outer optimizer"] += kept["anchors"]
        found.append({name: nbytes for name, nbytes in kept.items() if nbytes})
    return found


NEEDS_MOMENTUM = ("qg_dsgdm", "dmsgd", "dmsgd mixed", "desloc", "mt_dao")
PLANS: dict[str, Callable[[], Plan]] = MADE | {
    "diloco": lambda: plans.diloco(4),
    "fedadagrad": lambda: plans.fedadagrad(4),
    "fedadam": lambda: plans.fedadam(4),
    "fedyogi": lambda: plans.fedyogi(4),
    "scallion": lambda: plans.scallion(RandK(0.2), 4),
    "sketched": lambda: plans.sketched(RandK(0.2), 4),
    "slow_link": lambda: plans.slow_link(4),
    "streaming_diloco": lambda: plans.streaming_diloco(6, 2, 2),
    "dipaco": lambda: plans.dipaco([[0, 0], [0, 1], [1, 0], [1, 1]], ["a.*", "b.*"], 4),
    "dilocox": lambda: plans.dilocox(4, 4, keep=0.5, window=2, outer_momentum=0.3),
    "adloco": lambda: plans.adloco([[0, 1], [2], [3]], 4),
    "choco over pairs": lambda: plans.choco_sgd(plans.noloco().syncs[0].topology, TopK(0.1)),
}


@pytest.mark.parametrize("name", PLANS)
def test_what_is_told_is_what_a_run_holds(name: str) -> None:
    """After 13 steps, on rank 0 or on the rank that holds most (parts of chunks and copies of neighbors differ)."""
    plan = PLANS[name]()
    told = forecast(plan, N, SHAPES, 1).memory
    optimizer = momentum if name in NEEDS_MOMENTUM else adam if name == "one_bit_adam" else plain
    simulation = Simulation(plan, N, started, backward, optimizer).run(13)
    each = held(simulation)
    names = {purpose for kept in each for purpose in kept} | (told.keys() - {"in flight"})
    for purpose in sorted(names):
        first, most = each[0].get(purpose, 0), max(kept.get(purpose, 0) for kept in each)
        assert told.get(purpose, 0) in (first, most), (purpose, first / 4 / ELEMENTS, most / 4 / ELEMENTS)


# ---------------------------------------------------------------------- as specified


def copies(plan: Plan) -> float:
    """Vectors like the parameters that live from one step to the next; what is in flight is left out."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        memory = forecast(plan, 8, {f"x.{k}.weight": (1000, 100) for k in range(10)}, steps=1).memory
    return sum(v for k, v in memory.items() if k not in ("in flight", "gradient copy", "tracker copy")) / 4e6


SPECIFIED: dict[str, tuple[Plan, float]] = {
    "local_sgd": (plans.local_sgd(), 0),
    "qsr": (plans.qsr(0.1), 0),
    "lo_fi": (plans.lo_fi(), 0),
    "single_merge": (plans.single_merge(), 0),
    "desloc": (plans.desloc(), 0),
    "mt_dao": (plans.mt_dao(), 0),
    "diloco": (plans.diloco(), 2),
    "slowmo": (plans.slowmo(), 2),
    "noloco": (plans.noloco(), 2),
    "delayed_diloco": (plans.delayed_diloco(), 2),
    "fedadam": (plans.fedadam(), 3),
    "fedyogi": (plans.fedyogi(), 3),
    "scaffold": (plans.scaffold(), 3),
    "scallion": (plans.scallion(), 3),
    "proxskip": (plans.proxskip(), 1),
    "dilocox": (plans.dilocox(), 3),
}


@pytest.mark.parametrize("name", SPECIFIED)
def test_copies_of_the_model_are_those_of_the_specified_method(name: str) -> None:
    plan, expected = SPECIFIED[name]
    assert copies(plan) == pytest.approx(expected, abs=0.01)


@pytest.mark.slow
def test_where_copies_differ_from_the_specified_method_it_is_for_a_reason() -> None:
    """CO2 needs no start of the round before, which its momentum knows (2 of 3). The eager update keeps its own message in
    flight (2 and 1 of 3). FedSpeed has a copy of the last agreement beside the anchor, the mean of all duals and, for the
    second pass, a displacement (5 of 2); without both options 3. SAVIC's scaling lives in its optimizer (0 of 1 to 2).
    Streaming DiLoCo remembers what four bits leave out, of its own messages and of its chunk of the mean (3 1/8 of 2)."""
    assert copies(plans.streaming_diloco()) == pytest.approx(3.125, abs=0.01)
    assert copies(plans.co2()) == 2
    assert copies(plans.co2(gap_aware=True)) == pytest.approx(2, abs=0.01)
    assert copies(plans.eager_diloco()) == 2
    in_flight = forecast(plans.eager_diloco(), 8, {"x.weight": (1000, 100)}, 1).memory["in flight"]
    assert in_flight == 4 * 4e5  # a round's message and own share, and those of the next
    assert copies(plans.fedspeed()) == 5
    assert copies(plans.fedspeed(rho=0.0, dual_mean="participants")) == 3
    assert copies(plans.savic(scope="local")) == 0


@pytest.mark.slow
def test_the_docstring_of_the_plans_says_the_same() -> None:
    table = plans.__doc__.split("| extra memory |")[1].split("\n\n")[0]
    rows = [[cell.strip() for cell in line.strip("|").split("|")] for line in table.splitlines()[2:]]
    seen = 0
    for methods, _, memory, *_ in rows:
        for name in re.findall(r"`(\w+)`", methods):
            said = int(memory.split()[0].strip(",")) + ("1/n" in memory) / 8
            assert copies(getattr(plans, name)()) == pytest.approx(said, abs=0.01), name
            seen += 1
    assert seen >= 15
