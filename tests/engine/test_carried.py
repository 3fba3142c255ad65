"""All state of an engine that outlives a step is in its list ``carried``. The test finds it by walking the engine."""

import copy
import functools
import types
import warnings
from collections import deque

import pytest
import torch

from lightning_dopt import ErrorFeedback, LowRank, Plan, Sign, Simulation, Sync, plans
from lightning_dopt.comm import lockstep
from lightning_dopt.comm.world import World
from lightning_dopt.engine.replica_step import ReplicaStep
from lightning_dopt.outer import BoundedNesterov
from tests.support.published_plans import MADE

SHAPES = {"a.weight": (8, 8), "b.weight": (12, 8), "c.weight": (8, 12), "d.bias": (8,)}
STEPS = 7
PLANS = MADE | {
    "low rung": lambda: plans.compressed_ddp(LowRank(2, min_ratio=1.0, bits=4), outer_step=True),
    "two phases": lambda: Plan([Sync(what="gradients", codec=ErrorFeedback(Sign()), transport="two_phase")]),
    "copies of neighbors": lambda: plans.gossip(codec="int8"),
    "variates": lambda: plans.slow_link(4, fragments=2, overlap=1, outer=BoundedNesterov(control_variates=True)),
}
HARMLESS = {
    "BufferPool": "memory that each message overwrites",
    "Flight.buffers": "likewise",
    "Flight.pending": "a transfer that is complete",
    "PackedGradients": "is gathered before each message",
    "ChannelState._kept": "is copied before each message that may be undone",
    "GradientRunner.norms": "are judged within their step",
    "GossipPull": "only a warning depends on it",
}
"""Classes and attributes with tensors that no later step reads."""


def tensors_in(root):
    """Return the tensors that can be reached from an object, by their paths."""
    found, seen, queue = {}, set(), deque([("engine", root)])
    while queue:
        path, value = queue.popleft()
        if isinstance(value, torch.Tensor):
            found[path] = value
        elif id(value) not in seen:
            seen.add(id(value))
            queue.extend(children(path, value))
    return found


def children(path, value):
    kind = type(value).__name__
    if kind in HARMLESS or isinstance(value, World | type | types.ModuleType):
        return []
    if isinstance(value, dict):
        return [
            (f"{path}[{key if isinstance(key, str) else k!r}]", each) for k, (key, each) in enumerate(value.items())
        ]
    if isinstance(value, list | tuple | deque):
        return [(f"{path}[{k}]", each) for k, each in enumerate(value)]
    if isinstance(value, functools.partial):
        return [(f"{path}.args", value.args)]
    if not (type(value).__module__.startswith("lightning_dopt") or isinstance(value, torch.optim.Optimizer)):
        return []
    attributes = getattr(value, "__dict__", {}).items()
    return [(f"{path}.{name}", each) for name, each in attributes if f"{kind}.{name}" not in HARMLESS]


def simulation(plan):
    def drawn(seed):
        generator = torch.Generator().manual_seed(seed)
        return {name: torch.randn(shape, generator=generator) for name, shape in SHAPES.items()}

    def backward(rank, weights, step):
        for name, target in drawn(100 * rank + step).items():
            weights[name].grad = weights[name].detach() - target

    return Simulation(plan, 4, lambda _: drawn(0), backward, functools.partial(optimizer_for, plan))


def optimizer_for(plan, weights):
    text = repr(plan)
    if any(word in text for word in ("FrozenAdam", "Pooled", "BoundedNesterov")) or plan.outer_step:
        return torch.optim.Adam(weights, 0.01)
    return torch.optim.SGD(
        weights, 0.01, momentum=0.5 * any(word in text for word in ("momentum_buffer", "QuasiGlobal"))
    )


def memory_of(tensor):
    return tensor.untyped_storage().data_ptr()


def forgotten(plan):
    """Return the paths of the tensors that training has changed, and that a new engine does not get from the list."""
    run, other = simulation(plan).run(STEPS), simulation(plan)
    lockstep([engine.wait_pending() for engine in run.engines])
    engine, resumed = run.engines[0], other.engines[0]
    for name, weight in other.replicas[0].items():
        weight.data.copy_(run.replicas[0][name].detach())
    other.optimizers[0].load_state_dict(run.optimizers[0].state_dict())
    resumed.load_state_dict(copy.deepcopy(engine.state_dict()))

    scratch = [tensor for correction in engine.corrections for tensor in correction.scratch()]
    # Lanes hold the user's tensors, or are filled before each message.
    scratch += [lane.lane.live for runner in engine.all_runners for lane in runner.lanes]
    of_user = [*run.replicas[0].values(), *tensors_in(run.optimizers[0].state).values()]
    others = set(map(memory_of, scratch + of_user))
    restored = tensors_in(resumed)
    return [
        path
        for path, tensor in tensors_in(engine).items()
        if tensor.numel() and not tensor.is_meta and memory_of(tensor) not in others
        if path not in restored or not torch.equal(tensor, restored[path])
    ]


@pytest.mark.parametrize("name", PLANS)
def test_the_list_reaches_every_tensor_that_outlives_a_step(name):
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        paths = forgotten(PLANS[name]())
    assert not paths


def test_the_walk_finds_a_piece_that_the_list_lacks(monkeypatch):
    monkeypatch.setattr(ReplicaStep, "state_dict", lambda _: None)
    assert any("replica_step" in path for path in forgotten(plans.fast_gossip()))
