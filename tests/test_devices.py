"""Every method on a pretended GPU: no tensor on the wrong device, and no number that the host waits for in an ordinary step."""

from __future__ import annotations

import contextlib
import traceback
import warnings
from collections import Counter
from collections.abc import Callable, Iterator
from inspect import signature
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor
from torch._subclasses.fake_tensor import FakeTensor, FakeTensorMode
from torch.utils._python_dispatch import TorchDispatchMode
from versions import needs_torch

import lightning_dopt as dopt
from lightning_dopt import _later, optim, plans
from lightning_dopt.engine import Engine
from lightning_dopt.pipeline.links import AQSGD, Clapping, Direct, Link, MessageInfo, Plain, Spec
from lightning_dopt.strategies.replica.start import refuse_optimizers
from tests.test_plans import MADE
from tests.zoo import PLANS

pytestmark = needs_torch("2.14", "a pretended GPU without a driver")
PACKAGE = str(Path(dopt.__file__).parent)


class Values(TorchDispatchMode):
    """Answers where the program asks a tensor without values for one, and infos who asked one on the GPU."""

    def __init__(self) -> None:
        super().__init__()
        self.reads: Counter[str] = Counter()

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is torch.ops.aten._local_scalar_dense.default and isinstance(args[0], FakeTensor):
            value = args[0]
            stack = traceback.extract_stack() if value.device.type == "cuda" else []
            here = [frame for frame in stack if frame.filename.startswith(PACKAGE)]
            if here:
                self.reads[f"{here[-1].filename.removeprefix(PACKAGE + '/')}:{here[-1].name}"] += 1
            return 1.0 if value.dtype.is_floating_point else value.dtype == torch.bool or 1
        if func is torch.ops.aten._pin_memory.default:
            return args[0]
        if func is torch.ops.aten.allclose.default:  # of matrices on the host
            return True
        return func(*args, **(kwargs or {}))


@pytest.fixture
def reads(monkeypatch: pytest.MonkeyPatch) -> Iterator[Counter[str]]:
    """Everything is without values within the test; returns what the host has read of the GPU."""
    read, generator = _later.read, torch.Generator
    monkeypatch.setattr(_later, "read", lambda value, act: read(value, act) if value.is_cpu else None)
    monkeypatch.setattr(torch, "Generator", lambda device=None: generator())  # none can be made without a GPU
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)  # which every operation asks, and which takes long
    values = Values()
    with warnings.catch_warnings(), FakeTensorMode(allow_non_fake_inputs=True), values:
        warnings.simplefilter("ignore")
        yield values.reads


def arrive(engine: Engine) -> None:
    """What hooks do during backward, which cannot run without a GPU."""
    engine.watch_gradients()
    for gradient in engine.gradients[0]:
        for bucket, copy in enumerate(gradient.copies):
            for field in copy.lane.fields:
                gradient._arrived(bucket, field.name)


def world_size(plan: dopt.Plan) -> int:
    """Few ranks, as every operation on tensors without values takes long."""
    for n in (2, 3):
        with contextlib.suppress(ValueError):
            plan.check(n)
            return n
    return 4


def steps(plan: dopt.Plan) -> int:
    """Two rounds."""
    return 2 if all(sync.when.due(1) and sync.when.due(2) for sync in plan) else 4


def simulate(plan: dopt.Plan, optimizer: Callable[[list[Tensor]], Any], watch: bool = False, **options: Any) -> None:
    shapes = {"body.weight": (48, 40), "body.bias": (48,), "head.weight": (16, 48)}

    def init(rank: int) -> dict[str, Tensor]:
        return {name: torch.zeros(shape, device="cuda") for name, shape in shapes.items()}

    def backward(rank: int, weights: dict[str, Tensor], step: int) -> None:
        for p in weights.values():
            p.grad = torch.ones_like(p)
        if watch:
            arrive(run.engines[rank])

    run = dopt.Simulation(plan, world_size(plan), init, backward, optimizer, **options)
    run.run(steps(plan)).finish()
    for engine in run.engines:
        engine.load_state_dict(engine.state_dict())


OPTIMIZERS: list[Callable[[list[Tensor]], torch.optim.Optimizer]] = [
    lambda weights: torch.optim.AdamW(weights, lr=1e-3, foreach=False, fused=False),
    lambda weights: torch.optim.SGD(weights, lr=1e-3, momentum=0.9, foreach=False),
    lambda weights: torch.optim.SGD(weights, lr=1e-3, foreach=False),
]
SMALL = 0.002  # buckets of 2 kB
PARTS: dict[str, dopt.Plan] = {name: plan for name, plan in PLANS.items() if name not in plans.__all__}
BUDGETS = ("l-greco", "byte budget", "choco budget", "l_greco", "dilocox")  # choose by values, which there are none of
READS = {
    "fedce": {"combine/contribution.py:cosines"},
    "fedzip": {"compress/fedzip.py:pack"},
}
"""Where the host reads numbers of the GPU once per round."""


def made(name: str) -> dopt.Plan:
    """A published method with short rounds."""
    options = {"sync_every": 2, "overlap": 1, "fragments": 2}
    known = signature(getattr(plans, name)).parameters if hasattr(plans, name) else {}
    if MADE[name] is getattr(plans, name, None):
        return MADE[name](**{key: value for key, value in options.items() if key in known})
    return MADE[name]()


def accepted(plan: dopt.Plan) -> Callable[[list[Tensor]], torch.optim.Optimizer]:
    """An optimizer that the plan can work with."""
    for make in OPTIMIZERS[any(s.what.slot == "optimizer" for s in plan) :]:
        with contextlib.suppress(ValueError):
            refuse_optimizers(plan, [make([torch.zeros(1)])])
            return make
    raise AssertionError(plan)


@pytest.mark.parametrize("name", [name for name in PARTS if name not in BUDGETS])
def test_parts(name: str, reads: Counter[str]) -> None:
    simulate(PLANS[name], OPTIMIZERS[0])
    assert not reads


@pytest.mark.parametrize("name", [name for name in MADE if name not in BUDGETS])
def test_published_methods(name: str, reads: Counter[str]) -> None:
    plan = made(name)
    simulate(plan, accepted(plan))
    assert reads.keys() <= READS.get(name, set())


def test_host_memory(reads: Counter[str]) -> None:
    simulate(plans.diloco(2), OPTIMIZERS[0], offload=True)
    assert not reads


@pytest.mark.parametrize("codec", [dopt.Identity(), dopt.ErrorFeedback(dopt.Int8())], ids=repr)
def test_buckets(codec: Any, reads: Counter[str]) -> None:
    simulate(dopt.Plan([dopt.Sync(what=dopt.Gradients(bucket_mb=SMALL), codec=codec)]), OPTIMIZERS[0], watch=True)
    assert not reads


@pytest.mark.parametrize("name", optim.__all__)
def test_optimizers(name: str, reads: Counter[str]) -> None:
    weights = [
        torch.zeros(48, 40, device="cuda", requires_grad=True),
        torch.zeros(48, device="cuda", requires_grad=True),
    ]
    inner = [torch.optim.SGD([p], lr=0.1, momentum=0.9, foreach=False) for p in weights]
    wraps = {
        "Combined": lambda: optim.Combined(*inner),
        "Dion2": lambda: optim.Dion2(weights[:1]),
        "RandomScaling": lambda: optim.RandomScaling(inner[0]),
    }
    optimizer = wraps.get(name, lambda: getattr(optim, name)(weights))()
    for _ in range(3):
        for p in weights:
            p.grad = torch.ones_like(p)
        optimizer.step()
    optimizer.load_state_dict(optimizer.state_dict())
    assert not reads


@pytest.mark.parametrize(
    "link", [Plain(), Direct(dopt.Int8()), Clapping("FU", 0.5, dopt.TopK(0.1)), AQSGD(dopt.Int4())], ids=repr
)
def test_pipeline_messages(link: Link, reads: Counter[str]) -> None:
    sender: dict[int, Tensor] = {}
    receiver: dict[int, Tensor] = {}
    for step in range(3):
        x, info = torch.zeros(8, 48, device="cuda"), MessageInfo(0, fresh=not step, samples=torch.arange(8), seed=step)
        payload = link.encode(x, sender, info)
        assert payload.device.type == "cuda"
        assert link.decode(payload, Spec((8, 48), x.dtype, x.device), receiver, info).device.type == "cuda"
    assert not reads
