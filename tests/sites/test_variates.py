"""Control variates and own outer steps where machines differ, come and go."""

import asyncio

import pytest
import torch
from lightning.pytorch import LightningModule

import lightning_dopt as dopt
from lightning_dopt.engine.inner import InnerOptimizers
from lightning_dopt.engine.traits import ReplicaTraits
from lightning_dopt.sites.site import Site
from lightning_dopt.sites.variates import SiteVariates
from tests.support.hosted_scripts import ddp, hosted
from tests.support.own_data import SHAPES, adam, error, gradients, imbalance, plan, simulation, start
from tests.support.virtual_sites import Run, Tensors
from tests.support.virtual_store import VirtualStore, run_virtually


async def machine(run, number, samples=4, after=0, dies_at=None, store=None, each_step=lambda site: None):
    await asyncio.sleep(after + number / 1000)
    weights = start()
    optimizer = adam(weights.values())
    traits = ReplicaTraits(run.plan, InnerOptimizers([optimizer], weights), {})
    for fragment in run.layout.fragments:
        fragment.sender = traits.sender(fragment.sync)
    site = Site(await run.enter(number, store), run.layout, Tensors(weights), run.steps)
    site.variates = SiteVariates(traits.control_variates(), site.client)
    try:
        await site.join()
        while not site.ended:
            if site.step == dies_at:
                return site
            await asyncio.sleep(1.0)
            for name, gradient in zip(SHAPES, gradients(weights, number, site.step + 1), strict=True):
                weights[name].grad = gradient
            optimizer.step()
            site.stepped(1.0)
            site.trained(samples)
            if site.due:
                await site.sync()
            each_step(site)
        await site.finish()
        return site
    finally:
        site.close()


def variates_after(*machines):
    async def story():
        return await asyncio.gather(*machines)

    return [site.variates.variates for site in run_virtually(story())]


def test_unequal_machines_and_a_late_one_keep_the_sum_at_zero():
    run = Run(plan(), 200, tensors=start)
    variates = variates_after(machine(run, 0), machine(run, 1, samples=12), machine(run, 2, after=120))
    # Weights differ a little from round to round.
    assert imbalance(variates, [4, 12, 4]) < 0.03
    assert sum("have different data" in line for line in run.said) == 3


@pytest.mark.parametrize("returns", [False, True])
def test_after_a_death_the_others_begin_again(returns):
    run = Run(plan(control_variates=True), 160, tensors=start)
    again = [machine(run, 2, after=62)] if returns else []
    _, *variates = variates_after(machine(run, 2, dies_at=60), machine(run, 0), machine(run, 1), *again)
    assert imbalance(variates) < 1e-3


def test_by_default_only_the_output_layer_has_them():
    run = Run(dopt.plans.slow_link(), 160, tensors=start)
    hosted = variates_after(machine(run, 0), machine(run, 1))
    fixed = [engine.variates for engine in simulation(run.plan).run(160).engines]
    for first, second in (hosted, fixed):
        assert list(first.values) == ["layers.3.weight"]
        torch.testing.assert_close(first.values["layers.3.weight"], -second.values["layers.3.weight"])


def test_the_last_machine_has_none():
    run = Run(plan(control_variates=True), 120, tensors=start)
    dead, last = variates_after(machine(run, 1, dies_at=40), machine(run, 0))
    assert dead.values
    assert not last.values


def test_sites_take_the_own_steps_of_fixed_ranks():
    rounds = dopt.plans.slow_link(32, fragments=4, overlap=8, codec=dopt.compress.Identity())
    run = Run(rounds, 80, tensors=start, options={"min_sites": 2})
    seen = {}

    def note(site):
        seen[site.step] = {name: tensor.clone() for name, tensor in site.weights.tensors.items()}

    variates_after(machine(run, 0, each_step=note), machine(run, 1))
    for name, expected in simulation(rounds).run(75).replicas[0].items():
        assert (seen[75][name] - expected).norm() < 0.01 * expected.norm()


@pytest.mark.parametrize(("bytes_per_second", "warnings"), [(1e9, 0), (5e3, 2)])
def test_a_run_that_cannot_pay_off_says_so_once(bytes_per_second, warnings):
    def size(key, length):
        return 1000 * length if key.startswith("data/") else 0

    run = Run(dopt.plans.slow_link(), 500 if warnings else 60, tensors=start, options={"min_sites": 2})
    stores = [VirtualStore(run.bucket, up=bytes_per_second, size=size) for _ in range(2)]
    run_virtually(run.together(2, store=stores, seconds=[1.0] * 2))
    assert sum("than its fastest machine would alone" in line for line in run.warnings) == warnings, run.said


class Regression(LightningModule):
    def __init__(self, number):
        super().__init__()
        self.number = number
        self.layers = torch.nn.ModuleList(torch.nn.Linear(32, 32, bias=False) for _ in SHAPES)
        self.load_state_dict(start())

    def training_step(self, batch):
        weights = dict(self.named_parameters())
        pairs = zip(weights.values(), gradients(weights, self.number, self.global_step), strict=True)
        return sum((weight * gradient).sum() for weight, gradient in pairs)

    def configure_optimizers(self):
        return adam(self.parameters())


@pytest.mark.trainer
def test_a_trainer_comes_near_ddp_on_hosted_machines_and_on_ranks(tmp_path):
    def script(machine, **options):
        module = Regression(machine.number)
        data = torch.utils.data.DataLoader(torch.arange(1000.0) + 1000 * machine.number)
        machine.trainer(max_steps=400, **options).fit(module, data)
        return error(module.state_dict())

    def corrected(machine):
        return script(machine, strategy=dopt.SlowLinkStrategy(8, outer=plan().syncs[0].outer))

    reference = ddp(script, tmp_path / "ddp")[0].result
    uncorrected = error(simulation(plan(control_variates=False)).run(400).replicas[0])
    for outcomes in (hosted(corrected, tmp_path / "hosted"), ddp(corrected, tmp_path / "ranks")):
        assert outcomes[0].result == outcomes[1].result
        assert outcomes[0].result - reference < 0.5 * (uncorrected - reference)
        assert "have different data" in str(outcomes[0].said)
