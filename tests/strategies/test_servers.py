"""Two nodes of two devices under each loop: the defaults, their lines, and the bytes between the nodes."""

import re

import pytest
import torch
from lightning.fabric import Fabric

import lightning_dopt as dopt
from lightning_dopt import plans
from lightning_dopt_command.units import as_bytes
from tests.support.nodes import listening, place
from tests.support.trainer_tools import Regressor, adam, flat, on_ranks, trainer

STEPS = 10
MODEL = 4 * 6001


def module():
    layers = lambda: torch.nn.Sequential(torch.nn.Linear(4, 1000), torch.nn.Tanh(), torch.nn.Linear(1000, 1))  # noqa: E731
    return Regressor(layers, lambda weights: torch.optim.SGD(weights, 0.001, momentum=0.5))


def batches(rank, ranks):
    x = torch.randn(STEPS, 16, 4, generator=torch.Generator().manual_seed(0)).chunk(ranks, 1)[rank]
    return [(each, each.sum(1, keepdim=True).sin()) for each in x]


def on_nodes(job, devices=2):
    def placed(rank):
        place(rank, devices)
        with listening() as lines:
            result = job(rank, devices)
        return result, "\n".join(lines)

    return on_ranks(placed, 2 * devices)[0]


def with_trainer(make, made=module):
    def job(rank, devices):
        trained = made()
        data = torch.utils.data.DataLoader(batches(rank, 2 * devices), batch_size=None)
        trainer(make(), devices, num_nodes=2, max_epochs=1, use_distributed_sampler=False).fit(trained, data)
        return flat(trained)

    return job


def loop(trained, optimizer, rank, backward=torch.Tensor.backward):
    for batch in batches(rank, 4):
        optimizer.zero_grad()
        backward(trained.loss(batch))
        optimizer.step()


def with_attach(name, **options):
    def job(rank, devices):
        trained = module()
        optimizer = trained.configure_optimizers()
        # The name "gossip" also serves a loop that never calls the attached module itself.
        with dopt.attach(trained if name == "gossip" else trained.net, optimizer, name, **options):
            loop(trained, optimizer, rank)
        return flat(trained)

    return job


def with_fabric(name, **options):
    def job(rank, devices):
        fabric = Fabric(accelerator="cpu", devices=2, num_nodes=2, strategy=dopt.FabricStrategy(name, **options))
        fabric.launch()
        trained = module()
        trained.net, optimizer = fabric.setup(trained.net, trained.configure_optimizers())
        loop(trained, optimizer, rank, fabric.backward)
        fabric.strategy.run.finish()
        return flat(trained)

    return job


CASES = {
    "gossip": (lambda: "gossip", {}, plans.gossip(order="awc")),
    "compressed_ddp": (lambda: "compressed_ddp", {}, plans.compressed_ddp()),
    "local_sgd": (lambda: dopt.LocalSGDStrategy(within="auto"), {"within": "auto"}, plans.local_sgd()),
    "gradient_tracking": (
        lambda: dopt.ReplicaStrategy(plan="gradient_tracking", within=2),
        {"within": 2},
        plans.gradient_tracking(),
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_two_nodes_equal_two_ranks_with_twice_the_batch_in_each_loop(name):
    make, options, plan = CASES[name]
    right, _ = on_nodes(with_trainer(lambda: dopt.ReplicaStrategy(plan)), devices=1)
    way = (right - flat(module())).norm()
    # Shares have other blocks, and so differ by the rounding of Int8.
    tolerance = 1 / 254 if name == "compressed_ddp" else 1e-3
    for job in (with_trainer(make), with_attach(name, **options), with_fabric(name, **options)):
        found, said = on_nodes(job)
        assert (found - right).norm() < tolerance * way
        assert ("2 devices form one replica" in said) == (options != {"within": 2})
        assert ("machines gossip while they compute" in said) == (name == "gossip")
        assert said.count(f"to the others, where DDP would have sent {as_bytes(STEPS * MODEL)}, and waited") == 1
        assert "sent its own messages" not in said


@pytest.mark.slow
@pytest.mark.parametrize(("name", "models"), [("gossip", STEPS + 1), ("compressed_ddp", STEPS / 4)])
def test_the_last_line_has_the_bytes_of_the_machine(name, models):
    """The final mean of gossip costs each machine one model, whatever its number of devices."""
    _, said = on_nodes(with_trainer(lambda: name))
    sent = re.search(rf"In {STEPS} steps this machine sent ([\d.]+) kB", said)[1]
    assert 1000 * float(sent) == pytest.approx(models * MODEL, rel=0.06)


@pytest.mark.slow
def test_an_explicit_plan_keeps_its_replicas_and_names_what_would_send_less():
    _, said = on_nodes(with_trainer(lambda: dopt.GossipStrategy(dopt.Ring())))
    assert said.count("Each rank sent its own messages; within='auto'") == 1
    assert "form one replica" not in said


@pytest.mark.slow
@pytest.mark.parametrize(
    ("make", "words"),
    [
        (lambda: "one_bit_adam", ["sends 10 of this run's 10 steps uncompressed; set dense_steps=2"]),
        (lambda: dopt.OneBitAdamStrategy(dense_steps=2), []),
        (lambda: "async_local", ["may end worse than on one machine; use local_steps="]),
    ],
)
def test_a_default_that_cannot_pay_off_says_so(make, words):
    _, said = on_nodes(with_trainer(make, lambda: Regressor(optimizer=adam)), devices=1)
    assert all(each in said for each in words)
    assert words or "uncompressed" not in said
