"""Control variates and own outer steps where machines differ, come and go."""

import asyncio
from functools import partial

import pytest
import torch
from lightning.pytorch import LightningModule

import lightning_dopt as dopt
from lightning_dopt.engine.inner import InnerOptimizers
from lightning_dopt.engine.traits import ReplicaTraits
from lightning_dopt.sites import trees
from lightning_dopt.sites.features.variates import SiteVariates
from lightning_dopt.sites.site import Site
from lightning_dopt_command.store.client import now
from lightning_dopt_command.store.log import at
from tests.support.hosted_scripts import ddp, hosted
from tests.support.own_data import SHAPES, adam, class_gradients, error, gradients, imbalance, plan, simulation, start
from tests.support.virtual_host import HostBucket, HostLink
from tests.support.virtual_sites import Run, Tensors, content
from tests.support.virtual_store import VirtualStore, run_virtually


async def machine(
    run, number, samples=4, after=0, dies_at=None, store=None, each_step=lambda site: None, gradients=gradients
):
    await asyncio.sleep(after + number / 1000)
    weights = start()
    optimizer = adam(weights.values())
    traits = ReplicaTraits(run.plan, InnerOptimizers([optimizer], weights), {})
    for fragment in run.layout.fragments:
        fragment.sender = traits.sender(fragment.sync)
    features = [SiteVariates(traits.control_variates())]
    site = Site(await run.enter(number, store), run.layout, Tensors(weights), run.steps, features=features)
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

    return [site.features[0].variates for site in run_virtually(story())]


@pytest.mark.slow
@pytest.mark.parametrize("averaging", ["all", "pieces"])
def test_unequal_machines_and_a_late_one_keep_the_sum_at_zero(averaging):
    run = Run(plan(), 320, {"averaging": averaging}, tensors=start)
    variates = variates_after(machine(run, 0), machine(run, 1, samples=12), machine(run, 2, after=120))
    assert imbalance(variates, [4, 12, 4]) < 1e-3
    assert sum("have different data" in line for line in run.said) == 3
    assert bool(run.records[-1].get("means")) == (averaging == "pieces")


@pytest.mark.slow
def test_only_the_means_of_corrected_weights_grow_and_all_machines_end_with_one_model():
    run = Run(dopt.plans.slow_link(), 160, {"averaging": "pieces"}, tensors=start, piece_elements=1536)

    async def story():
        return await asyncio.gather(machine(run, 0), machine(run, 1), machine(run, 2, after=120))

    first, *others = run_virtually(story())
    objects = run.bucket.objects
    last_round = [key for record in run.records[-4:] for key in run.bucket.keys(at("means", record["step"]))]
    means = [trees.unpack(content(objects, key)) for key in last_round]
    added = sum(values.nbytes for mean in means for _, values in mean.get("remainders", []))
    assert added == 2 * start()["layers.3.weight"].numel()
    variates = [site.features[0].variates.values["layers.3.weight"] for site in (first, *others)]
    assert sum(variates).norm() < 1e-3 * variates[0].norm()
    for other in others:
        torch.testing.assert_close(other.weights.tensors, first.weights.tensors, rtol=0, atol=0)


@pytest.mark.slow
@pytest.mark.parametrize("returns", [False, True])
def test_after_a_death_the_others_begin_again(returns):
    run = Run(plan(control_variates=True), 160, tensors=start)
    again = [machine(run, 2, after=62)] if returns else []
    _, *variates = variates_after(machine(run, 2, dies_at=60), machine(run, 0), machine(run, 1), *again)
    assert imbalance(variates) < 1e-3


@pytest.mark.slow
def test_by_default_only_the_output_layer_has_them():
    run = Run(dopt.plans.slow_link(), 160, tensors=start)
    hosted = variates_after(machine(run, 0), machine(run, 1))
    fixed = [engine.variates for engine in simulation(run.plan).run(160).engines]
    for first, second in (hosted, fixed):
        assert list(first.values) == ["layers.3.weight"]
        torch.testing.assert_close(first.values["layers.3.weight"], -second.values["layers.3.weight"])


@pytest.mark.slow
@pytest.mark.parametrize("differ", [False, True])
def test_different_classes_switch_them_on_in_the_first_round(differ):
    run = Run(dopt.plans.slow_link(), 36, tensors=start, options={"min_sites": 2})
    machines = [machine(run, number, gradients=partial(class_gradients, differ=differ)) for number in range(2)]
    assert [bool(each.values) for each in variates_after(*machines)] == [differ] * 2


@pytest.mark.slow
def test_all_machines_lower_the_momentum_alike_also_one_that_comes_late():
    run = Run(plan(ramp=1), 160, tensors=start)

    async def story():
        return await asyncio.gather(machine(run, 0), machine(run, 1), machine(run, 2, after=120))

    first, *others = run_virtually(story())
    for anchor in first.history.anchors.values():
        assert anchor.optimizer.param_groups[0]["momentum"] == pytest.approx(0.7 * (1 - 0.3 / 1.5**0.5))
    for other in others:
        torch.testing.assert_close(other.weights.tensors, first.weights.tensors, rtol=0, atol=0)


@pytest.mark.slow
def test_after_an_outage_they_add_up_to_zero_again():
    run = Run(plan(control_variates=True), 440, tensors=start, bucket=HostBucket())
    links = [HostLink(run.bucket), HostLink(run.bucket, outages=[(60, 200)])]
    had_variates = {}

    def note(site):
        had_variates[round(now(), -1)] = bool(site.features[0].variates.values)

    variates = variates_after(machine(run, 0, store=links[0]), machine(run, 1, store=links[1], each_step=note))
    assert had_variates[50]
    assert not had_variates[180]
    assert imbalance(variates) < 1e-3


@pytest.mark.slow
def test_the_last_machine_has_none():
    run = Run(plan(control_variates=True), 120, tensors=start)
    dead, last = variates_after(machine(run, 1, dies_at=40), machine(run, 0))
    assert dead.values
    assert not last.values


@pytest.mark.slow
def test_sites_take_the_own_steps_of_fixed_ranks():
    rounds = dopt.plans.slow_link(32, fragments=4, overlap=8, codec=dopt.compress.Identity())
    run = Run(rounds, 80, tensors=start, options={"min_sites": 2})
    seen = {}

    def note(site):
        seen[site.step] = {name: tensor.clone() for name, tensor in site.weights.tensors.items()}

    variates_after(machine(run, 0, each_step=note), machine(run, 1))
    for name, expected in simulation(rounds).run(75).replicas[0].items():
        assert (seen[75][name] - expected).norm() < 0.01 * expected.norm()


@pytest.mark.slow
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


@pytest.mark.slow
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


class SmallClassifier(LightningModule):
    """It has 256 weights. Each of two machines has two of its four classes."""

    labels = torch.arange(256) % 4
    features = torch.eye(64)[labels] + 0.3 * torch.randn(256, 64, generator=torch.Generator().manual_seed(0)) + 0.2

    def __init__(self, number):
        super().__init__()
        self.number = number
        self.weight = torch.nn.Parameter(torch.zeros(4, 64))

    def loss(self, rows=slice(None)):
        fit = torch.nn.functional.cross_entropy(self.features[rows] @ self.weight.T, self.labels[rows])
        return fit + 0.01 * self.weight.square().sum()

    def training_step(self, batch):
        return self.loss(self.labels // 2 == self.number)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.3)


@pytest.mark.slow
def test_a_small_model_ends_with_the_loss_of_ddp_on_hosted_machines_and_on_ranks(tmp_path):
    def script(machine, **options):
        module = SmallClassifier(machine.number)
        data = torch.utils.data.DataLoader(torch.arange(1000.0) + 1000 * machine.number)
        machine.trainer(max_steps=400, **options).fit(module, data)
        return module.loss().item()

    def ours(machine):
        return script(machine, strategy=dopt.SlowLinkStrategy(8))

    reference = ddp(script, tmp_path / "ddp")[0].result
    for outcomes in (hosted(ours, tmp_path / "hosted"), ddp(ours, tmp_path / "ranks")):
        assert outcomes[0].result == outcomes[1].result < 1.01 * reference
        assert "have different data" in str(outcomes[0].said)


@pytest.mark.slow
def test_the_devices_of_a_hosted_machine_stay_equal(tmp_path):
    class Checked(Regression):
        def on_train_batch_end(self, *_):
            first, second = self.all_gather(self.layers[3].weight.detach())
            assert torch.equal(first, second)

    def script(machine):
        module = Checked(machine.number)
        data = torch.utils.data.DataLoader(torch.arange(1000.0) + 1000 * machine.number)
        strategy = dopt.SlowLinkStrategy(8, outer=plan(control_variates=True).syncs[0].outer, start_method="fork")
        machine.trainer(max_steps=160, devices=2, strategy=strategy).fit(module, data)
        return error(module.state_dict())

    first, second = hosted(script, tmp_path)
    assert first.result == second.result < 0.8 * error(simulation(plan(control_variates=False)).run(160).replicas[0])
