"""ShardedStrategy(between=...): a replica on each node, sharded over its ranks. Two nodes of two processes on gloo."""

from __future__ import annotations

import math
import tempfile
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed.fsdp as fsdp
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.func import functional_call

from lightning_dopt import Plan, ShardedStrategy, Sync, plans
from lightning_dopt.comm import ProcessGroupWorld
from lightning_dopt.comm.ledger import Ledger
from lightning_dopt.compress import DCTTopK, ErrorFeedback, RandK
from lightning_dopt.corrections import SignStep
from lightning_dopt.engine.simulate import Simulation
from lightning_dopt.strategies.sharded.runtime import ShardEngine
from tests.support.trainer_tools import Regressor, adam, mlp, on_ranks, regression, shares, trainer

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(
        not hasattr(getattr(fsdp, "FSDPModule", None), "set_custom_all_gather"),
        reason="fully_shard takes collectives of others since torch 2.9",
    ),
]
STEPS = 6


def momentum_sgd(parameters: Any) -> torch.optim.Optimizer:
    return torch.optim.SGD(parameters, lr=0.05, momentum=0.9, weight_decay=0.01)


def whole(module: nn.Module) -> Tensor:
    return torch.cat([p.full_tensor().detach().double().flatten() for p in module.parameters()])  # type: ignore[operator]


def fitted(
    strategy: ShardedStrategy, optimizer: Any = momentum_sgd, seed: int | None = None, **options: Any
) -> tuple[Any, Any]:
    """Train; without ``seed`` the nodes start from different weights."""
    module = Regressor(optimizer=optimizer, seed=torch.distributed.get_rank() // 2 if seed is None else seed)
    fitter = trainer(strategy, 4, **({"max_steps": STEPS} | options))
    fitter.fit(module, regression(64), regression(16, seed=1))
    return module, fitter


def between(plan: Any, **options: Any) -> ShardedStrategy:
    return ShardedStrategy(between=plan, node_size=2, wrap=["Linear"], **options)


def reference(plan: Plan, optimizer: Any = momentum_sgd, steps: int = STEPS) -> Tensor:
    """The same plan on two whole replicas in one process, each with the batches of a node's two ranks."""
    net, start, loader = mlp(), Regressor(seed=0).net.state_dict(), regression(64)
    batches = [[b for epoch in (0, 1) for b in shares(loader, rank, epoch, 4)] for rank in range(4)]

    def backward(node: int, parameters: Any, step: int) -> None:
        for x, y in (batches[2 * node + k][step - 1] for k in range(2)):
            loss = (functional_call(net, parameters, (x,)) - y).square().mean()
            (loss / 2).backward()

    run = Simulation(plan, 2, lambda node: start, backward, optimizer).run(steps).finish()
    return torch.cat([run.stacked(name).mean(0).double().flatten() for name in start])


def kept(k: int) -> ErrorFeedback:
    return ErrorFeedback(DCTTopK(k / 16, 4, least=k), 0.9, lr_inside=True)


RANDOM = ErrorFeedback(RandK(0.25), 0.9, lr_inside=True)
PLANS = {
    "exact": Plan([Sync(what="gradients")]),
    "all coefficients": Plan([Sync(what="gradients", codec=kept(16))]),
    "demo": plans.demo(k=2, chunk=4, beta=0.9, clip=0.5),
    "lion": plans.distributed_lion(),
    "diloco": plans.diloco(sync_every=2, outer_lr=0.5, outer_momentum=0.5),
    "gradient_tracking": plans.gradient_tracking(),
    "exact_diffusion": plans.exact_diffusion(),
}


def in_torch_loop(plan: Plan, mesh: Any, world: ProcessGroupWorld) -> Tensor:
    """Train without Lightning, each rank on its own batches."""
    net, loader, rank = Regressor(seed=0).net, regression(64), torch.distributed.get_rank()
    for part in (net[0], net[2], net):
        fsdp.fully_shard(part, mesh=mesh["data_parallel"])
    optimizer = momentum_sgd(net.parameters())
    engine = ShardEngine(plan, net, world, lr=lambda name: 0.05, optimizers=[optimizer])
    for x, y in [b for epoch in (0, 1) for b in shares(loader, rank, epoch, 4)][:STEPS]:
        engine.run(engine.before_step())
        optimizer.zero_grad()
        (net(x) - y).square().mean().backward()
        engine.run(engine.on_gradients())
        optimizer.step()
        engine.run(engine.after_step())
    engine.run(engine.finish())
    engine.run(engine.show_mean())
    engine.close()
    return whole(net)


@pytest.mark.filterwarnings("ignore:.*more than .* without a codec")
def test_two_nodes_equal_two_replicas() -> None:
    """The chunks of these shards are those of the whole matrices, so the results are equal; so are all nodes at the end.

    Random elements of shards are others than those of whole matrices.
    """
    chosen = {**PLANS, "random": Plan([Sync(what="gradients", codec=RANDOM)], [SignStep()])}

    def job(rank: int) -> dict[str, tuple[Tensor, int]]:
        mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("nodes", "data_parallel"))
        world, found = ProcessGroupWorld(group=mesh.get_group("nodes")), {}
        for name, plan in chosen.items():
            world.ledger = Ledger()
            found[name] = in_torch_loop(plan, mesh, world), world.ledger.bytes
        return found

    found, *others = on_ranks(job, 4)
    for name, (weights, _) in found.items():
        if name in PLANS:
            torch.testing.assert_close(weights, reference(PLANS[name]), rtol=1e-5, atol=1e-6, msg=name)
        assert all(torch.equal(other[name][0], weights) for other in others), name
    shapes = [(4, 4), (4,), (1, 8), (1,)]  # rank 0 has half of the first layer, and the whole second one
    shard = sum(map(math.prod, shapes))
    assert found["exact"][1] == STEPS * 4 * shard  # all-reduce between two
    assert found["random"][1] == STEPS * 4 * round(shard / 4)
    assert found["demo"][1] == STEPS * sum(map(DCTTopK(2 / 16, 4, least=2).payload_bytes, shapes))


def test_a_vocabulary_is_known_by_its_module_and_its_whole_shape() -> None:
    def job(rank: int) -> Any:
        mesh = init_device_mesh("cpu", (1, 2), mesh_dim_names=("nodes", "data_parallel"))
        net = torch.nn.Sequential(torch.nn.Embedding(30_000, 2), torch.nn.Linear(2, 2))
        fsdp.fully_shard(net, mesh=mesh["data_parallel"])
        world = ProcessGroupWorld(group=mesh.get_group("nodes"))
        engine = ShardEngine(plans.slow_link(8), net, world, optimizers=[adam(net.parameters())])
        engine.close()
        sender = engine.runners[0].lanes[0].sender
        return sender.roles, sender.shapes["0.weight"]

    assert on_ranks(job, 2) == [({"0.weight": "table"}, (30_000, 2))] * 2


@pytest.mark.parametrize(("name", "label"), [("demo", "gradients"), ("diloco", "parameters")])
def test_resume_is_exact(name: str, label: str) -> None:
    """Each rank's momentum is saved, and its own weights where nodes differ between two rounds."""
    plan = plans.demo(k=1, chunk=4) if name == "demo" else plans.diloco(sync_every=3)
    place = Path(tempfile.mkdtemp())

    def job(rank: int) -> list[Any]:
        def strategy() -> ShardedStrategy:
            return between(plan, save_distributed_checkpoint=name == "demo")

        saving = ModelCheckpoint(place, every_n_train_steps=4, save_top_k=-1)
        straight, first = fitted(strategy(), adam, max_epochs=2, max_steps=-1, callbacks=[saving])
        found, paths = [whole(straight)], ["epoch=0-step=4.ckpt"]
        if name == "diloco":  # the mean has replaced the weights of the nodes
            fitted(strategy(), adam, max_epochs=1, max_steps=-1)[1].save_checkpoint(place / "after.ckpt")
            paths.append("after.ckpt")
        for path in paths:
            module = Regressor(optimizer=adam, seed=9)
            again = trainer(strategy(), 4, max_epochs=2, max_steps=-1)
            again.fit(module, regression(64), regression(16, seed=1), ckpt_path=place / path)
            found.append(whole(module))
            sent = [float(t.logged_metrics[f"comm/bytes/nodes/{label}"]) for t in (first, again)]
            assert sent[0] == sent[1] > 0
        return found

    for straight, *resumed in on_ranks(job, 4):
        torch.testing.assert_close(straight, reference(plan, adam, 8), rtol=1e-5, atol=1e-6)
        assert all(torch.equal(straight, other) for other in resumed)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"node_size": 3}, r"node_size=3\): must divide the number of ranks, 4, into several nodes"),
        ({}, r"node_size=4\): must divide the number of ranks, 4, into several nodes"),
        ({"between": "demos"}, r"ShardedStrategy\(between='demos'\): did you mean 'demo'\?"),
        ({"between": "dion"}, r"MatrixStep\(.*\): needs whole parameters"),
        ({"between": plans.diloco(within=2)}, "nodes are the sites"),
        ({"between": plans.isoloco()}, "needs whole matrices"),
        ({"between": plans.demo().guarded(on_nonfinite="skip")}, "on_nonfinite='skip'"),
        ({"between": plans.desloc()}, "only parameters and gradients"),
        ({"after_forward": "node"}, "shards stay in a node already"),
    ],
)
def test_refused_before_processes_start(options: dict[str, Any], message: str) -> None:
    with pytest.raises(ValueError, match=message) as caught:
        trainer(ShardedStrategy(**({"between": "demo", "node_size": 2 if "between" in options else 0} | options)), 4)
    assert "\n" not in str(caught.value)


def test_clipping_and_accumulation() -> None:
    """With an exact average between nodes they are those of a model sharded over all ranks; DeMo clips before it sends."""
    options = {"accumulate_grad_batches": 2, "gradient_clip_val": 0.3}

    def job(rank: int) -> tuple[Tensor, Tensor, str]:
        one, two = (
            fitted(s, seed=0, **options)[0] for s in (ShardedStrategy(wrap=["Linear"]), between(PLANS["exact"]))
        )
        with pytest.raises(ValueError, match="would clip the steps of SignStep") as caught:
            fitted(between("demo"), gradient_clip_val=1.0, gradient_clip_algorithm="value")
        by_trainer = fitted(between("demo"), seed=0, gradient_clip_val=0.01)[0]
        assert torch.equal(whole(by_trainer), whole(fitted(between(plans.demo(clip=0.01)), seed=0)[0]))
        return whole(one), whole(two), str(caught.value)

    for one, two, refusal in on_ranks(job, 4):
        torch.testing.assert_close(one, two, rtol=1e-5, atol=1e-6)
        assert "\n" not in refusal
