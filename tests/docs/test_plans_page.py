"""The table of all plans says what the plans do: messages, memory, exactness and topologies."""

from __future__ import annotations

import inspect
import math
import re
import warnings
from typing import Any

import pytest
import torch

import lightning_dopt
from docs import hooks
from lightning_dopt import (
    Until,
    compress,
    plans,
    topology,
)
from lightning_dopt.engine.forecast import forecast
from tests.support.problems import reaches


def method_rows() -> dict[str, dict[str, str]]:
    """The tables of all methods as one, by method and column."""
    part = hooks.docstring("lightning_dopt/plans/__init__.py").partition("### Bytes and memory")[0]
    rows: dict[str, dict[str, str]] = {}
    for table in re.findall(r"(?:^\|.*\n)+", part, re.MULTILINE):
        lines = [[cell.strip() for cell in line.strip("|").split("|")] for line in table.splitlines()]
        for row in lines[2:]:
            for name in row[0].split(", "):
                rows.setdefault(name.strip("`"), {}).update(zip(lines[0], row, strict=True))
    return rows


ROWS = method_rows()
DIGRAPH = [[1, 2], [2], [3], [4, 5], [5, 0], [6], [7], [0]]
top = compress.TopK(0.25)
COARSE: dict[str, dict[str, Any]] = {
    "powersgd": {},
    "dgc": {"ratio": 0.25, "momentum": 0.5, "warmup": (), "dense_below": None},
    "gmf": {"ratio": 0.25, "momentum": 0.5},
    "terngrad": {},
    "drive": {},
    "qsgd": {"dense_below": None},
    "sign_sgd": {},
    "one_bit_adam": {"dense_steps": 20},
    "dion": {},
    "efficient_adam": {},
    "ef21": {"codec": top},
    "econtrol": {"codec": top},
    "diana": {},
    "fedzip": {"ratio": 0.25},
    "sketched": {"codec": compress.RandK(0.25)},
    "scaffold": {},
    "scallion": {"codec": compress.RandK(0.5)},
    "scafcom": {"codec": compress.TopK(0.5)},
}
OPTIONS: dict[str, dict[str, Any]] = {
    "weighted_gossip": {"counts": [1] * 8},
    "local_gda": {"maximise": "x.*"},
    "apfl": {"match": "*"},
    "cellm": {"match": "*"},
    "dipaco": {"paths": [[0]] * 8, "modules": ["*"]},
}
each_method = pytest.mark.parametrize("name", plans.__all__)


def fits(name: str, topology: Any) -> str:
    """What a plan says of a topology of eight: ``""`` if it is refused, else ``"yes"``, or ``"warned"``."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        try:
            getattr(plans, name)(topology=topology, **OPTIONS.get(name, {})).check(8)
        except ValueError:
            return ""
    return "warned" if caught else "yes"


def test_the_table_has_all_methods() -> None:
    assert set(ROWS) == set(plans.__all__)


@each_method
def test_messages_of_the_table(name: str) -> None:
    plan = getattr(plans, name)(**OPTIONS.get(name, {}))
    often = [sync for sync in plan if not sync.when.at_end]
    often = [sync for sync in often if not isinstance(sync.when, Until)]  # another follows
    parts = {getattr(sync.what, "of", 1) for sync in often}
    assert int(ROWS[name]["messages"]) * max(parts, default=1) == sum(
        sync.combine.exchanges(sync.topology, 8) for sync in often
    )


@each_method
def test_vectors_of_the_table(name: str) -> None:
    """What lives inside one step only (copies in flight, of gradients) is left out; so are a plan's small numbers."""
    options = {"topology": topology.Directed(DIGRAPH)} if name in ("sgp", "push_diging") else OPTIONS.get(name, {})
    shapes = {f"x.{k}.weight": (1000, 100) for k in range(10)}
    memory = forecast(getattr(plans, name)(**options), 8, shapes, steps=1).memory
    kept = sum(v for k, v in memory.items() if k not in ("in flight", "gradient copy", "tracker copy")) / 4e6
    said, _, per_neighbor = ROWS[name]["vectors"].partition(" ")
    assert int(said) * (2 if per_neighbor else 1) == round(kept)  # of rank 0, the root of a tree


@pytest.mark.slow
@each_method
def test_exactness_of_the_table(name: str) -> None:
    width = 64 if name in COARSE else 1  # so that compressors have something to leave out
    minimisers = torch.stack([(k + 1) * (1 + torch.arange(width) * (1.0 + k)).cos() / math.cos(1) for k in range(4)])
    best = (torch.arange(1.0, 5.0)[:, None] * minimisers).sum(0) / 10

    def backward(rank: int, parameters: dict[str, torch.Tensor], step: int) -> None:
        parameters["x"].grad = (rank + 1) * (parameters["x"].detach() - minimisers[rank])

    if name in ("drcgd", "riemannian_tracking"):
        pytest.skip("trains matrices, see test_stiefel.py")
    if name == "local_gda":
        pytest.skip("plays games, see test_federated.py")
    special: dict[str, dict[str, Any]] = {
        "weighted_gossip": {"counts": [1] * 4},
        "streaming_diloco": {"fragments": 1},
        "pooled": {"lr": 0.01},
        "apfl": {"match": "*"},
        "cellm": {"match": "*"},
        "dipaco": {"paths": [[0]] * 4, "modules": ["*"]},
        "fedspeed": {"sync_every": 10, "rho": 0.0, "weight": 1.0},
        "post_local_sgd": {"start": 20},
        "desloc": {"states": {"momentum_buffer": 40}},
        "mt_dao": {"states": {"momentum_buffer": 20}},
        "savic": {"scope": "local"},
        **COARSE,
    }
    make = getattr(plans, name)
    rounds = inspect.signature(make).parameters.get("sync_every")
    has_length = rounds is not None and rounds.default != "adaptive"
    often = {"sync_every": min(rounds.default, 20)} if has_length else {}
    plan = make(**{**often, **special.get(name, {})})
    momentum = 0.5 if name in ("qg_dsgdm", "dmsgd", "desloc", "mt_dao") else 0.0

    def inner(ps: list[torch.Tensor]) -> torch.optim.Optimizer:
        if name in ("one_bit_adam", "efficient_adam"):
            return torch.optim.Adam(ps, lr=0.04)
        return torch.optim.SGD(ps, lr=0.04, momentum=momentum)

    start = torch.zeros(width, dtype=torch.float64)
    run = lightning_dopt.Simulation(plan, 4, lambda rank: {"x": start.clone()}, backward, inner)
    if ROWS[name]["exact"] in ("yes", "nearly"):
        assert reaches(run, best, 1e-3, 500)
    else:
        assert ROWS[name]["exact"] in ("no", "as `b` fades")
        assert float((run.run(200).finish().stacked() - best).abs().max()) > 5e-3


@each_method
def test_topologies_of_the_table(name: str) -> None:
    if "topology" not in inspect.signature(getattr(plans, name)).parameters:
        assert ROWS[name]["topology"] == "-"
        return
    changing = fits(name, topology.RandomPairs())
    if fits(name, topology.Directed(DIGRAPH)):
        expected = "any"
    elif fits(name, topology.Exponential()):
        expected = "balanced"
    else:
        expected = "undirected" if changing else "fixed, undirected"
    assert ROWS[name]["topology"] == expected + ("; changing: low momentum" if changing == "warned" else "")
