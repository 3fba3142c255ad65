"""Tables and layers take the steps of an optimizer with options that were scaled by hand."""

import copy
import io
import logging
import os
import warnings
from functools import partial

import pytest
import torch
from lightning.pytorch import LightningModule
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import nn, optim
from torch.utils.data import DataLoader

import lightning_dopt as dopt
from lightning_dopt import plans
from lightning_dopt.comm import lockstep
from lightning_dopt.comm.simulated import SimulatedWorld
from lightning_dopt.engine.inner_steps import InnerSteps
from lightning_dopt.outer import BoundedNesterov, bounded, roles_of
from lightning_dopt.outer.shaping import Message, Sender
from lightning_dopt.strategies.base.method_notices import notice
from tests.support.hosted_scripts import hosted
from tests.support.trainer_tools import flat, on_ranks, trainer

ROOT = 2**0.5
FOR_TWO = {"lr": 0.01 * ROOT, "weight_decay": 0.1 / ROOT, "betas": (0.9, 0.9)}
adamw = partial(optim.AdamW, lr=0.01, weight_decay=0.1, betas=(0.9, 0.81))


def network(sparse=False):
    torch.manual_seed(0)
    if sparse:
        return nn.Sequential(nn.Embedding(32, 4, sparse=True))
    return nn.Sequential(nn.Embedding(32, 4), nn.Linear(4, 4))


def layers_of_size(size):
    layers = network()[1:]
    layers[0].weight.data.sign_().mul_(size)
    return layers


def by_hand(model, make, options):
    table, *others = model.parameters()
    return make([{"params": [table], **options}, {"params": others}])


def engine_of(plan, model, optimizer, n=2):
    world = SimulatedWorld.create(n)[0]
    return dopt.Engine(plan, dict(model.named_parameters()), world, optimizers=[optimizer], roles=roles_of(model))


def stepped(model, optimizer):
    for rows in torch.randint(32, (6, 8), generator=torch.Generator().manual_seed(0)):
        optimizer.zero_grad()
        model(rows).square().sum().backward()
        optimizer.step()
    return flat(model)


class Counting(optim.AdamW):
    def step(self):
        self.param_groups[0]["steps"] = self.param_groups[0].get("steps", 0) + 1
        super().step()


@pytest.mark.parametrize(
    ("make", "options"),
    [
        (adamw, {"lr": 0.02, "weight_decay": 0.05, "betas": (0.9, 0.81**0.25)}),
        (partial(adamw, fused=True), {"lr": 0.02, "weight_decay": 0.05, "betas": (0.9, 0.81**0.25)}),
        *(
            (kind, {"lr": 0.02, "betas": (0.9, 0.999**0.25)})
            for kind in (optim.Adam, optim.NAdam, optim.RAdam, optim.Adamax)
        ),
        (optim.RMSprop, {"lr": 0.02, "alpha": 0.99**0.25}),
        (optim.Adagrad, {"lr": 0.02}),
        (optim.SparseAdam, {"lr": 0.02}),
        (partial(optim.Adam, weight_decay=0.1), {}),
        (optim.SGD, {}),
        (Counting, {}),
    ],
)
def test_one_of_four_replicas_equals_options_by_hand(make, options):
    ours, theirs = (network(sparse=make is optim.SparseAdam) for _ in range(2))
    optimizer = make(ours.parameters(), lr=0.01)
    engine = engine_of(plans.gossip(), ours, optimizer, 4)
    assert torch.equal(stepped(ours, optimizer), stepped(theirs, by_hand(theirs, partial(make, lr=0.01), options)))
    assert bool(engine.traits.steps.tables) == bool(options)


@pytest.mark.parametrize("method", [plans.slow_link, plans.fast_gossip])
@pytest.mark.parametrize(
    ("make", "n", "options", "for_momentum"),
    [
        (adamw, 2, {}, 2),
        (adamw, 8, {"lr": 0.02, "weight_decay": 0.05}, 2),
        (adamw, 16, {"lr": 0.02, "weight_decay": 0.05}, 4),
        (partial(optim.Adam, weight_decay=0.1), 8, {"lr": 0.02}, 2),
        (optim.SGD, 8, {}, 1),
        (Counting, 8, {}, 8),
    ],
)
def test_layers_equal_options_by_hand_and_the_momentum_gets_the_rest(method, make, n, options, for_momentum):
    ours, theirs = (layers_of_size(1.0) for _ in range(2))
    optimizers = make(ours.parameters(), lr=0.01), make(theirs.parameters(), **{"lr": 0.01} | options)
    engine = engine_of(method(), ours, optimizers[0], n)
    for batch in torch.randn(3, 8, 4):
        for model, optimizer in zip((ours, theirs), optimizers, strict=True):
            optimizer.zero_grad()
            model(batch).square().sum().backward()
            optimizer.step()
    assert torch.equal(flat(ours), flat(theirs))
    assert optimizers[0].param_groups[0]["lr"] == 0.01
    assert engine.traits.sender(engine.plan.syncs[-1]).for_momentum(n) == for_momentum
    assert ("layers take up to 2 times" in notice(engine)) == bool(options)


def step_lengths(layers, optimizer, **options):
    """Under a constant gradient, a step of Adam is as long as its learning rate."""
    before = flat(layers)
    for weight in layers.parameters():
        weight.grad = torch.ones_like(weight)
    optimizer.step(**options)
    return (before - flat(layers)).tolist()


@pytest.mark.parametrize("kind", [float, torch.tensor])
@pytest.mark.parametrize(("lr", "length"), [(0.0, 0.0), (0.001, 0.002), (0.002, 0.003), (0.01, 0.01)])
def test_steps_grow_only_to_a_share_of_the_weights_and_never_shrink(lr, length, kind):
    layers = layers_of_size(0.1)
    optimizer = optim.Adam([{"params": [weight]} for weight in layers.parameters()], kind(lr))
    engine_of(plans.slow_link(), layers, optimizer, 8)
    assert step_lengths(layers, optimizer) == pytest.approx([length] * 20, abs=1e-6)


@pytest.mark.parametrize("method", [plans.slow_link, plans.fast_gossip])
def test_the_limit_is_that_of_the_first_weights_also_after_a_resume(method):
    first, grown = layers_of_size(0.1), layers_of_size(1.0)
    optimizers = [optim.Adam(layers.parameters(), 0.002) for layers in (first, grown)]
    engine = engine_of(method(), first, optimizers[0], 8)
    step_lengths(first, optimizers[0])
    first.load_state_dict(grown.state_dict())
    engine_of(method(), grown, optimizers[1], 8).load_state_dict(engine.state_dict())
    for layers, optimizer in zip((first, grown), optimizers, strict=True):
        assert step_lengths(layers, optimizer) == pytest.approx([0.003] * 20, abs=1e-6)


@pytest.mark.parametrize("options", [{}, {"closure": lambda: None}])
def test_hooks_from_before_and_after_the_start_see_and_change_the_own_groups(options):
    layers = layers_of_size(1.0)
    optimizer = optim.Adam(layers.parameters(), 0.016)
    seen = []

    def halve(optimizer, *_):
        seen.append(optimizer.param_groups[0]["lr"])
        optimizer.param_groups[0]["lr"] /= 2

    for has_started in (False, True):
        if has_started:
            engine_of(plans.slow_link(), layers, optimizer, 8)
        optimizer.register_step_pre_hook(halve)
        optimizer.register_step_post_hook(halve)
    assert step_lengths(layers, optimizer, **options) == pytest.approx([0.008] * 20, abs=1e-6)
    assert [*seen, optimizer.param_groups[0]["lr"]] == [0.016, 0.008, 0.004, 0.002, 0.001]


@pytest.mark.slow
@pytest.mark.parametrize("plan", [plans.slow_link(8), plans.fast_gossip()], ids=["slow_link", "fast_gossip"])
def test_a_network_of_sines_learns_near_the_edge_of_its_learning_rate(plan):
    torch.manual_seed(0)
    points = torch.rand(1024, 2) * 2 - 1
    values = torch.sin(7 * points[:, :1]) * torch.cos(5 * points[:, 1:]) / 2
    start = {f"hidden{k}": (torch.rand(48, 48) * 2 - 1) * (6 / 48) ** 0.5 / 30 for k in range(3)}
    start |= {"first": torch.rand(2, 48) - 0.5, "last": (torch.rand(48, 1) * 2 - 1) * (6 / 48) ** 0.5 / 30}

    def loss(weights, rows):
        hidden = points[rows]
        for name in ("first", "hidden0", "hidden1", "hidden2"):
            hidden = torch.sin(30 * hidden @ weights[name])
        return (hidden @ weights["last"] - values[rows]).square().mean()

    def backward(rank, replica, step):
        loss(replica, torch.randint(1024, (128,))).backward()

    run = dopt.Simulation(plan, 8, lambda _: start, backward, partial(optim.Adam, lr=0.002)).run(48).finish()
    assert loss({name: run.stacked(name).mean(0) for name in start}, slice(None)) < values.var() / 2


def test_one_unknown_optimizer_leaves_all_layers_to_the_momentum():
    model = network()[1]
    optimizers = [adamw([model.weight]), Counting([model.bias])]
    world = SimulatedWorld.create(8)[0]
    engine = dopt.Engine(plans.slow_link(), dict(model.named_parameters()), world, optimizers=optimizers)
    assert engine.traits.sender(engine.plan.syncs[-1]).for_momentum(8) == 8
    assert not notice(engine)


def test_longer_steps_do_not_raise_the_share_that_is_orthogonalized():
    change = torch.randn(32, 1) * torch.randn(1, 32) * 0.004 + torch.randn(32, 32) * 0.001
    rule = BoundedNesterov(first_share=1.0)
    messages = []
    for factor in (1.0, 2.0):
        changes = {"layer": factor * change}
        sender = Sender("adam", {"layer": change.shape}, step_factor=lambda factor=factor: factor)
        rule.shape(changes, sender, Message(rule.build([change.clone()]), 8, signs=False, isotropic=True))
        messages.append(changes["layer"] / factor)
    torch.testing.assert_close(*messages)


def progress(plan, n, steps):
    """Return how far Adam follows a weak gradient in noise. The batches of all replicas together have a noise of 1."""
    generator = torch.Generator().manual_seed(0)
    start = {name: torch.zeros(2000) for name in "abcd"}

    def backward(rank, replica, step):
        for weight in replica.values():
            weight.grad = n**0.5 * torch.randn(2000, generator=generator) - 0.2

    run = dopt.Simulation(plan, n, lambda _: start, backward, partial(optim.Adam, lr=1e-4))
    return float(run.run(steps).finish().stacked("a").mean())


@pytest.mark.slow
@pytest.mark.parametrize("plan", [plans.slow_link(8), plans.fast_gossip()], ids=["slow_link", "fast_gossip"])
@pytest.mark.parametrize("steps", [24, 160])
def test_eight_replicas_move_as_far_as_two_from_the_first_rounds_on(plan, steps):
    assert progress(plan, 8, steps) == pytest.approx(progress(plan, 2, steps), rel=0.08)


@pytest.mark.parametrize(
    ("plan", "n", "factor"),
    [
        (plans.slow_link(bits=1), 4, "2"),
        (plans.slow_link(within=2), 4, "1.4"),
        (plans.gossip().across_machines(2), 4, "1.4"),
        (plans.gossip(codec="int8", sync_every=4), 16, "2.8"),
        (plans.weighted_gossip(shares=[0.75, 0.25]), 2, "1.3"),
        (plans.slow_link(), 1, None),
        (plans.slow_link(scale_tables=False), 2, None),
        (plans.gossip(scale_tables=False), 2, None),
        *((make(), 2, None) for make in (plans.local_sgd, plans.diloco, plans.pooled, plans.gradient_tracking)),
        (plans.compressed_ddp(), 2, None),
    ],
)
def test_the_factor_follows_the_plan_and_its_replicas(plan, n, factor):
    model = network()
    line = notice(engine_of(plan, model, adamw(model.parameters()), n))
    assert f"tables take {factor} times" in line if factor else "tables" not in line


@pytest.mark.parametrize(("make", "advises"), [(adamw, True), (optim.SGD, False)])
def test_gossip_with_adam_names_a_factor_and_leaves_a_tied_table_alone(make, advises):
    model = nn.Sequential(nn.Embedding(32, 4), nn.Linear(4, 32))
    model[1].weight = model[0].weight
    line = notice(engine_of(plans.gossip(), model, make(model.parameters()), 4))
    assert ("try 2 times" in line) == advises
    assert "tables" not in line


def test_closures_and_checkpoints_see_the_own_groups_also_after_an_error():
    model = network(sparse=True)
    optimizer = adamw(model.parameters())
    groups = optimizer.param_groups
    saved = optimizer.state_dict()["param_groups"]
    engine_of(plans.gossip(), model, optimizer)

    def closure():
        assert optimizer.param_groups is groups
        model(torch.arange(2)).sum().backward()

    with pytest.raises(RuntimeError, match="sparse"):
        optimizer.step(closure)
    assert optimizer.state_dict()["param_groups"] == saved
    assert optimizer.param_groups is groups


@pytest.mark.parametrize("method", [plans.gossip, plans.slow_link])
@pytest.mark.parametrize("kind", ["state_dict", "schedules"])
def test_an_earlier_run_without_the_rule_gets_it(method, kind):
    model = network()
    state = getattr(engine_of(method(scale_tables=False), model, adamw(model.parameters())), kind)()
    model = network()
    optimizer = adamw(model.parameters())
    engine = engine_of(method(), model, optimizer)
    getattr(engine, f"load_{kind}")(state | {"format": 5})
    control = network()
    expected = stepped(control, by_hand(control, adamw, FOR_TWO))
    torch.testing.assert_close(stepped(model, optimizer), expected)


@pytest.mark.slow
def test_gossip_does_not_take_rare_words_for_different_data():
    torch.manual_seed(0)
    first = nn.Sequential(nn.Embedding(2000, 16), nn.Linear(16, 16), nn.LayerNorm(16), nn.Linear(16, 2000))
    models = [first, copy.deepcopy(first)]
    optimizers = [optim.Adam(model.parameters(), 0.01) for model in models]
    engines = [
        dopt.Engine(plans.gossip(), dict(model.named_parameters()), world, optimizers=[own], roles=roles_of(model))
        for model, own, world in zip(models, optimizers, SimulatedWorld.create(2), strict=True)
    ]
    with warnings.catch_warnings():
        warnings.filterwarnings("error", ".*different data")
        for words in torch.multinomial(1 / torch.arange(1.0, 2001), 300 * 18, replacement=True).view(300, 2, 9):
            for model, optimizer, own in zip(models, optimizers, words, strict=True):
                optimizer.zero_grad()
                nn.functional.cross_entropy(model(own[:-1]), own[1:]).backward()
                optimizer.step()
            with torch.no_grad():
                lockstep([engine.after_step() for engine in engines])


# ---------------------------------------------------------------------- whole runs


class Words(LightningModule):
    def __init__(self, options=None):
        super().__init__()
        self.net = network()
        self.options = options

    def training_step(self, batch):
        return self.net(batch).square().mean()

    def configure_optimizers(self):
        optimizer = by_hand(self, adamw, self.options) if self.options else adamw(self.parameters())
        return [optimizer], [optim.lr_scheduler.ExponentialLR(optimizer, 0.9)]

    def train_dataloader(self):
        return DataLoader(torch.arange(32), 4)


def noted_factors(monkeypatch):
    """Return a list that gets the factors of the layers and of the table in each update, which no hook can see."""
    factors = []
    split = InnerSteps._split

    def noting(steps, optimizer):
        lr = optimizer.param_groups[0]["lr"]
        split(steps, optimizer)
        factors.append([optimizer.param_groups[k]["lr"] / lr for k in (0, -1)])

    monkeypatch.setattr(InnerSteps, "_split", noting)
    return factors


@pytest.mark.slow
@pytest.mark.parametrize(
    "make", [dopt.GossipStrategy, partial(dopt.SlowLinkStrategy, link=dopt.Link(), link_step_seconds=0.1)]
)
def test_a_fit_equals_options_by_hand_resumes_and_says_so_once(tmp_path, monkeypatch, make):
    def fit(module, strategy, resume=None, **options):
        trainer(strategy, max_steps=40, **options).fit(module, ckpt_path=resume)
        return flat(module)

    def job(rank):
        monkeypatch.setattr(bounded, "TABLE_GAIN", 1.0)
        logging.getLogger("lightning.pytorch").addHandler(logging.StreamHandler(said := io.StringIO()))
        logging.getLogger("lightning.pytorch").setLevel(logging.INFO)
        saves = ModelCheckpoint(tmp_path, "{step}", every_n_epochs=5, save_top_k=-1)
        whole = fit(Words(), make(), callbacks=[saves])
        lines = said.getvalue()
        resumed = fit(Words(), make(), tmp_path / "step=20.ckpt")
        return whole, lines, resumed, fit(Words(FOR_TWO), make(scale_tables=False))

    (whole, lines, resumed, expected), _ = on_ranks(job)
    torch.testing.assert_close(whole, expected)
    assert torch.equal(whole, resumed)
    assert lines.count("scale_tables=False") == 1


@pytest.mark.slow
@pytest.mark.parametrize(("machines", "is_wanted", "factor"), [(2, True, ROOT), (1, True, 1), (2, False, 1)])
def test_hosted_machines_follow_their_number(tmp_path, monkeypatch, machines, is_wanted, factor):
    def script(machine):
        factors = noted_factors(monkeypatch)
        machine.trainer(strategy=dopt.SlowLinkStrategy(scale_tables=is_wanted), max_steps=20).fit(Words())
        return [table for _, table in factors[10:]]

    for outcome in hosted(script, tmp_path, machines):
        assert outcome.result == pytest.approx([factor] * 10 * is_wanted)
        assert outcome.said.count("scale_tables=False") == (factor > 1)


@pytest.mark.slow
def test_three_hosted_machines_lengthen_their_layers_and_keep_the_momentum_of_two(tmp_path, monkeypatch):
    def script(machine):
        counts = []
        begin_step = BoundedNesterov.begin_step
        monkeypatch.setattr(BoundedNesterov, "begin_step", lambda *given: counts.append(given[2]) or begin_step(*given))
        factors = noted_factors(monkeypatch)
        module = Words()
        # Only the weights of the machine that founds the run count.
        module.net[1].weight.data.sign_().mul_(1 + os.getpid() % 100 / 1000)
        limits = []
        limited = InnerSteps._limited_factor
        monkeypatch.setattr(
            InnerSteps, "_limited_factor", lambda steps, lr: limits.append(steps.weight_size) or limited(steps, lr)
        )
        machine.trainer(strategy=dopt.SlowLinkStrategy(), max_steps=24).fit(module)
        return factors[12:], counts[-4], limits

    outcomes = hosted(script, tmp_path, 3)
    (size,) = {size for outcome in outcomes for size in outcome.result[2]}
    assert 1 <= size < 1.1
    for outcome in outcomes:
        factors, for_momentum, _ = outcome.result
        assert factors == [pytest.approx([1.5**0.5, 3**0.5])] * 12
        assert for_momentum == 2
        assert "layers take up to 1.2 times" in outcome.said


@pytest.mark.slow
def test_a_plain_loop_equals_options_by_hand():
    def trained(plan, options):
        model = network()
        optimizer = by_hand(model, adamw, options)
        with dopt.attach(model, optimizer, plan):
            return stepped(model, optimizer)

    found, _ = on_ranks(lambda _: (trained("gossip", {}), trained(plans.gossip(scale_tables=False), FOR_TWO)))
    torch.testing.assert_close(*found)
