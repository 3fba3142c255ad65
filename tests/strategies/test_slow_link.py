"""The recommended method for slow links, and the warning of too few rounds for an outer momentum."""

import functools
import io
import logging
import math
import warnings

import pytest
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import nn

import lightning_dopt as dopt
from lightning_dopt import plans
from lightning_dopt.compress import E3M0
from lightning_dopt.strategies import SlowLinkStrategy
from lightning_dopt.strategies.base.outer_momentum import few_rounds
from tests.support.trainer_tools import Regressor, flat, on_ranks, regression, trainer


def simulate(plan, tensors=4, n=2, steps=40):
    def backward(rank, parameters, step):
        for k, parameter in enumerate(parameters.values()):
            parameter.grad = parameter.detach() - (rank + k) * torch.linspace(1, 2, 64)

    def start(rank):
        return {f"x{k}": torch.zeros(64) for k in range(tensors)}

    return dopt.Simulation(plan, n, start, backward, lambda ps: torch.optim.SGD(ps, lr=0.05)).run(steps)


def rows(run):
    return torch.cat([run.stacked(name) for name in run.replicas[0]], 1)


@pytest.mark.slow
@pytest.mark.parametrize("options", [{"outer_lr": 0.7}, {"outer_momentum": 0.5}])
def test_with_an_outer_option_it_is_streaming_diloco_in_four_bits(options):
    spelled = plans.streaming_diloco(8, 2, 3, 0.5, 0.7, 0.5, "balanced", dopt.ErrorFeedback(E3M0()))
    ours, theirs = simulate(plans.slow_link(**options)), simulate(spelled)
    assert torch.equal(rows(ours), rows(theirs))
    assert ours.bytes == theirs.bytes


@pytest.mark.slow
def test_in_four_bits_it_ends_near_the_optimum_of_non_iid_ranks():
    best = torch.cat([(0.5 + k) * torch.linspace(1, 2, 64) for k in range(2)])
    assert (rows(simulate(plans.slow_link(), tensors=2, steps=400)).mean(0) - best).norm() < 0.03 * best.norm()


@pytest.mark.slow
@pytest.mark.parametrize(
    "optimizer",
    [functools.partial(torch.optim.SGD, lr=0.1, momentum=0.9), functools.partial(torch.optim.Adam, lr=0.1)],
    ids=["momentum", "adam"],
)
def test_the_outer_gain_does_not_resonate_with_inner_momentum(optimizer):
    def loss(plan):
        generator = torch.Generator().manual_seed(0)
        truth = torch.randn(2, 16, generator=generator)

        def backward(rank, parameters, step):
            x = torch.randn(16, 16, generator=generator)
            residual = x @ (parameters["w"].detach() - truth).T + 0.1 * torch.randn(16, 2, generator=generator)
            parameters["w"].grad = residual.T @ x / 16

        run = dopt.Simulation(plan, 2, lambda _: {"w": torch.zeros(2, 16)}, backward, optimizer).run(600).finish()
        return 0.01 + float((run.stacked("w").mean(0) - truth).square().sum()) / 2

    ddp = loss(dopt.Plan([dopt.Sync(what="gradients")]))
    same_gain = dopt.Sync(dopt.Every(8), outer=dopt.Nesterov(1.2, 0.5), apply=dopt.Delay(2), isotropic=True)
    assert loss(plans.slow_link()) < 2 * ddp < loss(dopt.Plan([same_gain])) / 10


@pytest.mark.parametrize(
    "options", [{"sync_every": 8}, {"sync_every": 16}, {"fragments": 2}, {"overlap": 3}, {"bits": 4}, {"outer_lr": 1}]
)
def test_an_option_pins_it(options):
    assert plans.slow_link().fit_link
    assert not plans.slow_link(**options).fit_link


def test_fewer_tensors_than_fragments():
    ours, whole = simulate(plans.slow_link(fragments=3), tensors=1), simulate(plans.slow_link(fragments=1), tensors=1)
    assert torch.equal(rows(ours), rows(whole))
    assert ours.bytes == whole.bytes


@pytest.mark.slow
@pytest.mark.parametrize("sync_every", [1, 2, 3, 50])
@pytest.mark.parametrize("options", [{"outer_lr": 0.7}, {"codec": "int8"}], ids=["streaming", "isotropic"])
def test_any_length_of_a_round_needs_no_other_option(sync_every, options):
    run = simulate(plans.slow_link(sync_every, **options), tensors=2, steps=600 + 20 * sync_every)
    best = torch.cat([(0.5 + k) * torch.linspace(1, 2, 64) for k in range(2)])
    assert torch.allclose(rows(run).mean(0), best, atol=0.2)


@pytest.mark.slow
@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("options", [{"outer_lr": 0.7}, {"codec": "int8"}], ids=["streaming", "isotropic"])
def test_a_site_is_one_replica(options):
    x = rows(simulate(plans.slow_link(within=2, **options), n=4, steps=200))
    assert torch.equal(x[0], x[1])
    assert torch.equal(x[2], x[3])
    assert torch.allclose(x.mean(0)[:64], 1.5 * torch.linspace(1, 2, 64), atol=0.1)


@pytest.mark.parametrize(
    "options",
    [{"overlap": 8}, {"fragments": 9}, {"outer_momentum": 1}, {"within": 0}, {"bits": 2}, {"bits": 1, "codec": "int8"}],
)
def test_refusals_name_the_option(options):
    with pytest.raises(ValueError, match=rf"^slow_link\({next(iter(options))}="):
        plans.slow_link(**options)


@pytest.mark.parametrize(
    ("plan", "steps", "advice"),
    [
        (plans.diloco(75), 6000, "use outer momentum 0.5"),
        (plans.diloco(100), 300, "use outer momentum 0.5 and rounds of at most 75 steps"),
        (plans.slow_link(50), 100, "use rounds of at most 25 steps"),
        (plans.noloco(50), 100, "use rounds of at most 25 steps"),
        (plans.noloco(3), 6, "use a round after every step"),
        (plans.isoloco(10), 100, "use outer momentum 0.5"),
        (
            dopt.Plan([dopt.Sync(dopt.Every(10), outer=functools.partial(torch.optim.SGD, lr=1, momentum=0.9))]),
            100,
            "use outer momentum 0.5",
        ),
        (plans.diloco(10), 1000, None),
        (plans.diloco(500, outer_momentum=0.5), 6000, None),
        (plans.diloco(500), 100, None),
        (plans.diloco(), math.inf, None),
        (plans.diloco(), -1, None),
        (plans.local_sgd(50), 50, None),
    ],
)
def test_advice_on_outer_momentum(plan, steps, advice):
    said = few_rounds(plan, steps)
    assert (said and said.rpartition(": ")[2]) == advice


@pytest.mark.slow
@pytest.mark.smoke
def test_in_a_trainer_next_to_ddp():
    def one_tensor():
        return nn.Linear(4, 1, bias=False)

    def job(rank):
        found = {}
        for name, strategy, net in (
            ("ddp", "ddp", {}),
            ("slow_link", "slow_link", {}),
            ("one tensor", SlowLinkStrategy(4), {"net": one_tensor}),
            ("momentum", SlowLinkStrategy(outer_momentum=0.9), {}),
        ):
            module, data = Regressor(**net), regression(128)
            with warnings.catch_warnings(record=True) as caught:
                warnings.simplefilter("always")
                trainer(strategy, max_steps=64, limit_val_batches=0).fit(module, data)
            said = [str(w.message) for w in caught if "outer momentum" in str(w.message)]
            found[name] = (flat(module), module.loss(data.dataset.tensors).item(), said)
        return found

    first, second = on_ranks(job)
    for name in first:
        assert torch.equal(first[name][0], second[name][0])
        assert not second[name][2]
        assert len(first[name][2]) == (name == "momentum")
    assert first["slow_link"][1] < 1.1 * first["ddp"][1]


@pytest.mark.slow
def test_one_rank():
    module, data = Regressor(), regression(128)
    before = module.loss(data.dataset.tensors).item()
    with pytest.warns(UserWarning, match="there is one rank"):
        trainer("slow_link", 1, max_steps=32, limit_val_batches=0).fit(module, data)
    assert module.loss(data.dataset.tensors).item() < 0.7 * before


@pytest.mark.slow
def test_longer_inner_steps_resume_exactly_within_a_round_and_hide_from_the_schedule(tmp_path):
    def fit(folder, resume=None, **options):
        module = Regressor(optimizer=functools.partial(torch.optim.AdamW, lr=0.01), decay=0.9)
        saves = ModelCheckpoint(tmp_path / folder, "{step}", every_n_train_steps=11, save_top_k=-1)
        made = trainer(SlowLinkStrategy(8, **options), 3, max_steps=20, limit_val_batches=0, callbacks=[saves])
        made.fit(module, regression(128), ckpt_path=resume)
        assert made.optimizers[0].param_groups[0]["lr"] == pytest.approx(0.01 * 0.9**20)
        return flat(module)

    def job(rank):
        return fit("whole"), fit("resumed", tmp_path / "whole/step=11.ckpt"), fit("usual", scale_tables=False)

    for whole, resumed, usual in on_ranks(job, 3):
        assert torch.equal(whole, resumed)
        assert not torch.allclose(whole, usual)


@pytest.mark.slow
@pytest.mark.smoke
def test_a_trainer_says_what_it_takes_and_resumes_on_that_rung(tmp_path):
    def fit(resume=None):
        strategy, module = SlowLinkStrategy(link=dopt.Link(mbit=1, ms=250), link_step_seconds=0.1), Regressor()
        saves = ModelCheckpoint(tmp_path, "{step}", every_n_train_steps=21, save_top_k=-1)
        made = trainer(strategy, max_steps=48, limit_val_batches=0, log_every_n_steps=1, callbacks=[saves])
        made.fit(module, regression(128), ckpt_path=resume)
        return made, flat(module)

    def job(rank):
        logging.getLogger("lightning.pytorch").addHandler(logging.StreamHandler(said := io.StringIO()))
        logging.getLogger("lightning.pytorch").setLevel(logging.INFO)
        made, whole = fit()
        lines = [line for line in said.getvalue().splitlines() if line.startswith("slow_link")]
        return whole, fit(tmp_path / "step=21.ckpt")[1], lines, int(made.callback_metrics["comm/sync_every"])

    (whole, resumed, lines, sync_every), other = on_ranks(job)
    assert torch.equal(whole, resumed)
    (line,) = lines
    # The latency makes this link slow, so fewer bits would not help.
    assert line == (
        "slow_link: rounds of 24 steps in 4 bits fit the link and the device at step 44; to fix them give sync_every=24, "
        "fragments=4, overlap=6, bits=4"
    )
    assert (sync_every, other[2]) == (24, [])
