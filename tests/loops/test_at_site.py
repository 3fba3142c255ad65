"""Plain loops and Fabric as machines of a run, on a real folder. Rounds wait for all machines, so no test depends on speeds."""

from __future__ import annotations

import os
import signal

import pytest
import torch
from lightning.fabric import Fabric
from torch.optim.lr_scheduler import ExponentialLR

import lightning_dopt as dopt
from lightning_dopt import plans
from lightning_dopt.cli import main
from lightning_dopt.sites.model import read_model
from tests.loops.jobs import Model, at_site, half_as_fast, said
from tests.support.real_sites import in_forks
from tests.support.trainer_tools import Regressor, adam, flat, mlp, on_ranks, regression, sgd, trainer
from tests.support.virtual_sites import files, records

pytestmark = pytest.mark.slow
DILOCO = plans.diloco(3, outer_momentum=0.5)


def batch_of(name, step, rank=0, ranks=1):
    """A rank's part of the twelve samples for a machine and a step."""
    return [tensor[rank::ranks] for tensor in regression(12, seed=100 * step + ord(name)).dataset.tensors]


def train_step(model, optimizer, batch):
    x, y = batch
    (model(x) - y).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()


def weights(module):
    return {name: parameter.detach().clone() for name, parameter in module.named_parameters()}


def test_lightning_a_plain_loop_of_two_ranks_and_fabric_equal_the_simulation(tmp_path):
    """The machines count by their samples. By default the one with two ranks would count twice, as under DDP."""

    class OwnBatches(Regressor):
        def training_step(self, batch, batch_idx):
            return self.loss(batch_of("a", self.global_step))

    def lightning(rank):
        module, strategy = (
            OwnBatches(),
            dopt.SiteStrategy(tmp_path, DILOCO, name="a", min_sites=3, pace=False, grace=600, weight="samples"),
        )
        trainer(strategy, 1, max_steps=9).fit(module, regression(batch=12, samples=120))
        return weights(module)

    def plain(rank):
        model = Model(seed=1 + rank)
        optimizer = sgd(model.parameters())
        with dopt.attach(model, optimizer, DILOCO, **at_site(tmp_path, "b", min_sites=3, weight="samples")) as run:
            for step in run.steps(9):
                train_step(model, optimizer, batch_of("b", step, rank, 2))
        return weights(model)

    def with_fabric(rank):
        strategy = dopt.FabricStrategy(DILOCO, **at_site(tmp_path, "c", min_sites=3, weight="samples"))
        fabric, module = Fabric(accelerator="cpu", devices=1, strategy=strategy), Model()
        fabric.launch()
        model, optimizer = fabric.setup(module, sgd(module.parameters()))
        for step in strategy.run.steps(9):
            x, y = batch_of("c", step)
            fabric.backward((model(x) - y).square().mean())
            optimizer.step()
            optimizer.zero_grad()
        strategy.run.finish()
        return weights(module)

    results = in_forks((lightning, 1), (plain, 2), (with_fabric, 1))
    net = Model()

    def backward(rank, replica, step):
        x, y = batch_of("abc"[rank], step - 1)
        (torch.func.functional_call(net, replica, x) - y).square().mean().backward()

    expected = dopt.Simulation(DILOCO, 3, lambda _: weights(net), backward, sgd).run(9)
    stored = read_model(str(tmp_path))["state_dict"]
    torch.testing.assert_close(dict(stored), expected.replicas[0], rtol=0, atol=1e-5)
    for found in (rank for ranks in results for rank in ranks):
        torch.testing.assert_close(found, dict(stored), rtol=0, atol=0)
    assert {offer["samples"] for record in records(files(tmp_path))[1:] for offer in record["counted"]} == {36}


def steps_with_rates(folder, total, seed=1, every=None, **options):
    """Train with a schedule. Return the rate and the first weights of each step, and the last weights."""
    model, seen = Model(seed=seed), {}
    optimizer = sgd(model.parameters())
    schedule = ExponentialLR(optimizer, 0.9)
    with dopt.attach(model, optimizer, plans.diloco(4), **at_site(folder, **options)) as run:
        for step in run.steps(total, schedule, every=every):
            seen[step] = optimizer.param_groups[0]["lr"], flat(model)
            train_step(model, optimizer, batch_of("a", step))
    return seen, flat(model)


def test_a_slow_machine_skips_steps_but_none_that_saves_and_its_schedule_follows(tmp_path, monkeypatch):
    half_as_fast(monkeypatch)
    ((seen, _),) = on_ranks(lambda _: steps_with_rates(tmp_path, 12, every=9, pace=True), 1)
    assert [step + 1 for step in seen] == [1, 2, 3, 4, 6, 8, 9, 12]
    assert [rate for rate, _ in seen.values()] == pytest.approx([0.1 * 0.9**step for step in seen])


def test_a_late_machine_takes_the_model_the_step_and_the_schedule_of_the_run(tmp_path):
    def job(rank):
        _, first = steps_with_rates(tmp_path, 6)
        seen, _ = steps_with_rates(tmp_path, 10, seed=5, name="b")
        assert list(seen) == [6, 7, 8, 9]
        assert seen[6][0] == pytest.approx(0.1 * 0.9**6)
        assert torch.equal(seen[6][1], first)
        with pytest.raises(ValueError, match="has ended at step 10"):
            steps_with_rates(tmp_path, 10, name="c")

    on_ranks(job, 1)


def test_under_the_launcher_a_loop_that_counts_its_own_steps_trains_alike_and_is_told_once(tmp_path):
    def train(folder, steps):
        os.environ.update(DOPT_DIR=str(tmp_path), DOPT_STORE=str(tmp_path / folder), DOPT_SITE="home")
        model = Model()
        optimizer = adam(model.parameters())
        with said() as lines, dopt.attach(model, optimizer, plans.slow_link(4, within=8)) as run:
            for step in steps(run):
                train_step(model, optimizer, batch_of("a", step))
        stored = read_model(str(tmp_path / folder))
        assert stored["step"] == 10
        with pytest.raises(ValueError, match="is not the run of `dopt host`"):
            dopt.attach(model, optimizer, tmp_path / "another")
        torch.testing.assert_close(dict(stored["state_dict"]), weights(model), rtol=0, atol=0)
        return flat(model), sum("counts its own steps" in line for line in lines)

    def job(rank):
        return train("own", lambda run: range(10)), train("followed", lambda run: run.steps(10))

    (((own, told), (followed, told_without_reason)),) = on_ranks(job, 1)
    assert torch.equal(own, followed)
    assert (told, told_without_reason) == (1, 0)
    assert (tmp_path / "joined").exists()


def test_evaluations_and_checkpoints_have_the_model_of_the_run_and_stop_ends_the_loop(tmp_path):
    def job(rank):
        model, live = Model(), {}
        optimizer = sgd(model.parameters())
        with dopt.attach(model, optimizer, DILOCO, **at_site(tmp_path / "run")) as run:
            for step in run.steps(10**6):
                train_step(model, optimizer, batch_of("a", step))
                live[run.step] = flat(model)
                if run.step == 4:
                    with run.mean_model():
                        assert torch.equal(flat(model), live[3])
                    run.save(tmp_path / "last.ckpt")
                    assert torch.equal(flat(model), live[4])
                    main(["stop", str(tmp_path / "run")])
        assert read_model(str(tmp_path / "run"))["step"] == run.step < 10**6
        model.load_state_dict(torch.load(tmp_path / "last.ckpt")["state_dict"])
        assert torch.equal(flat(model), live[3])

    on_ranks(job, 1)


@pytest.mark.parametrize("ranks", [1, 2])
def test_after_sigterm_a_machine_saves_says_goodbye_and_resumes_exactly(tmp_path, ranks):
    plan = plans.diloco(8, outer_momentum=0.5, codec=dopt.ErrorFeedback(dopt.Int4()))

    def train(rank, folder, stop=None):
        torch.manual_seed(rank)
        model = Model(lambda: torch.nn.Sequential(torch.nn.Dropout(0.2), mlp()))
        optimizer = adam(model.parameters())
        schedule = ExponentialLR(optimizer, 0.9)
        with dopt.attach(model, optimizer, plan, **at_site(tmp_path / folder)) as run:
            first = run.resume(tmp_path / f"{folder}.ckpt", schedule=schedule)
            for step in run.steps(20, schedule):
                if step == stop:
                    os.kill(os.getpid(), signal.SIGTERM)
                train_step(model, optimizer, batch_of("a", step, rank, ranks))
        return first, flat(model)

    def job(rank):
        _, straight = train(rank, "straight")
        with pytest.raises(SystemExit, match="143"):
            train(rank, "stopped", 9)
        first, resumed = train(rank, "stopped")
        assert first == 10
        assert torch.equal(resumed, straight)

    on_ranks(job, ranks)
    assert list((tmp_path / "stopped" / "offers" / "0000000016").glob("*.left"))


def test_an_address_alone_means_slow_link_and_bad_options_are_refused(tmp_path):
    def job(rank):
        model = Model()
        optimizer = sgd(model.parameters())
        with pytest.raises(ValueError, match="no option 'shares'"):
            dopt.attach(model, optimizer, tmp_path, site_options={"shares": 2})
        with pytest.raises(ValueError, match="needs an address"):
            dopt.attach(model, optimizer, site_options={"name": "a"})
        with pytest.raises(ValueError, match="pass only one address"):
            dopt.attach(model, optimizer, tmp_path, url=tmp_path)
        with pytest.raises(ValueError, match="Complete"):
            dopt.attach(model, optimizer, "gossip", url=tmp_path)
        with dopt.attach(model, optimizer, str(tmp_path)) as run:
            assert run.plan == plans.slow_link()
            for step in run.steps(2):
                train_step(model, optimizer, batch_of("a", step))
            with pytest.raises(RuntimeError, match="cannot go back to a checkpoint"):
                run.load_state_dict(run.state_dict())
        assert read_model(str(tmp_path))["step"] == 2

    on_ranks(job, 1)
