"""The defaults of ``slow_link`` for large models: cheap validations and ends, nodes as replicas, and signals in long rounds."""

import logging
import os
import signal
import threading
from functools import partial
from unittest import mock

import jsonargparse
import pytest
import torch
from lightning.pytorch import Callback
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.utilities.exceptions import SIGTERMException
from torch import nn

import lightning_dopt as dopt
from lightning_dopt import plans
from lightning_dopt.comm.world import World
from lightning_dopt.engine.forecast import forecast
from lightning_dopt.engine.mean_choice import MeanChoice
from lightning_dopt.processes import stop_signal
from lightning_dopt.processes.stop_step import StepAgreement
from lightning_dopt.strategies.base import mean_model
from tests.support.trainer_tools import Regressor, flat, on_ranks, regression, trainer

pytestmark = pytest.mark.slow
SLOW, FAST = dopt.Link(mbit=0.2), dopt.Link(mbit=1000)


def large():
    return nn.Sequential(nn.Linear(4, 256), *(nn.Linear(256, 256) for _ in range(4)), nn.Linear(256, 1))


def gentle(parameters):
    return torch.optim.AdamW(parameters, 1e-4)


class Sent(Callback):
    """The bytes of each validation with its checkpoint, and the last model that was validated."""

    def __init__(self, folder):
        self.folder, self.bytes = folder, []

    def on_train_batch_end(self, trainer, module, *_):
        self.before, self.own = trainer.strategy.ledger.total, flat(module)

    def on_validation_end(self, trainer, module):
        trainer.save_checkpoint(self.folder / f"{trainer.global_step}.ckpt")
        self.bytes.append(trainer.strategy.ledger.total - self.before)
        self.validated = flat(module)


def fit_large(folder, link, path=None):
    module, sent = Regressor(large, gentle), Sent(folder)
    strategy = dopt.SlowLinkStrategy(link=link, link_step_seconds=0.2)
    made = trainer(strategy, max_steps=16, val_check_interval=8, limit_val_batches=1, callbacks=[sent])
    made.fit(module, regression(256), regression(), ckpt_path=path)
    made.save_checkpoint(folder / "end.ckpt")
    return vars(sent) | {"final": flat(module), "total": strategy.ledger.total}


def test_behind_a_slow_link_only_the_end_sends_the_model_and_in_three_bits(tmp_path):
    def job(rank):
        said = []
        logger = logging.getLogger("lightning.pytorch.utilities.rank_zero")
        logger.setLevel(logging.INFO)
        logger.addFilter(lambda record: said.append(record.getMessage()))
        mean_model.NOTICEABLE = 0.0
        slow = fit_large(tmp_path, SLOW) | {"said": "\n".join(said)}
        for name in ("8.ckpt", "end.ckpt"):
            assert torch.equal(fit_large(tmp_path / "again", SLOW, tmp_path / name)["final"], slow["final"]), name
        return slow, fit_large(tmp_path / "fast", FAST)

    (slow, fast), (other, _) = on_ranks(job, timeout=240)
    count = len(slow["final"])
    assert slow["bytes"][0] < count / 8, "a round in one bit"
    assert 3 / 8 < (slow["total"] - slow["before"]) / count < 0.55
    assert fast["bytes"][0] > 4 * count
    assert torch.equal(slow["final"], other["final"])
    assert torch.equal(slow["final"], slow["validated"])
    exact = (slow["own"] + other["own"]) / 2
    assert (slow["final"] - exact).norm() < 0.5 * (slow["own"] - exact).norm(), "far nearer than a replica"
    assert slow["said"].count("checkpoints during training had the model of the last rounds") == 1
    assert "averaging the model: 50%" in slow["said"]
    shapes = {name: p.shape for name, p in large().named_parameters()}
    told = forecast(plans.slow_link(), 2, shapes, 16, SLOW, 0.2, validate_every=8, evaluate="auto")
    # The forecast leaves out the hashes of three saves, the places of the ranks, and their shares in the last line.
    assert 0 <= slow["total"] - told.total_bytes < 4 * slow["bytes"][0] + 1000


@pytest.mark.smoke
def test_validations_take_the_mean_in_three_bits_if_that_is_cheap(tmp_path):
    link = dopt.Link(mbit=8)

    def fit(folder, path=None):
        module, sent = Regressor(large, gentle), Sent(folder)
        strategy = dopt.SlowLinkStrategy(link=link, link_step_seconds=0.25)
        made = trainer(strategy, max_steps=36, val_check_interval=12, limit_val_batches=1, callbacks=[sent])
        made.fit(module, regression(512), regression(), ckpt_path=path)
        return vars(sent) | {"final": flat(module), "total": strategy.ledger.total}

    def job(rank):
        whole = fit(tmp_path)
        assert torch.equal(fit(tmp_path / "again", tmp_path / "12.ckpt")["final"], whole["final"])
        return whole

    first, second = on_ranks(job, timeout=240)
    count = len(first["final"])
    assert all(3 / 8 < sent / count < 0.55 for sent in first["bytes"])
    assert first["total"] - first["before"] < 0.55 * count, "the last validation has the final model"
    assert torch.equal(first["validated"], second["validated"])
    saved = torch.load(tmp_path / "36.ckpt")["state_dict"]
    assert torch.equal(torch.cat([value.flatten() for value in saved.values()]).double(), first["validated"].double())
    exact = (first["own"] + second["own"]) / 2
    assert (first["validated"] - exact).norm() < (first["own"] - exact).norm(), "nearer than a replica"
    shapes = {name: p.shape for name, p in large().named_parameters()}
    told = forecast(plans.slow_link(), 2, shapes, 36, link, 0.25, validate_every=12, evaluate="auto")
    assert first["total"] == pytest.approx(told.total_bytes, rel=0.1)


FIXED = {"fixed rounds": (partial(dopt.SlowLinkStrategy, 8, fragments=2, overlap=2), 3)}


@pytest.mark.parametrize("name", FIXED)
def test_without_a_fitter_the_link_is_timed_once(name, tmp_path):
    make, bits = FIXED[name]

    def fit(folder, bytes_a_second, path=None):
        """On this clock a step takes a second, and of all messages only those of means take time."""

        def now(world):
            return world.step + world.ledger.entry("consensus").overhead / bytes_a_second

        module, sent = Regressor(large, gentle), Sent(folder)
        made = trainer(make(), max_steps=39, val_check_interval=13, limit_val_batches=1, callbacks=[sent])
        with mock.patch.object(World, "now", property(now)):
            made.fit(module, regression(512), regression(), ckpt_path=path)
        return vars(sent) | {"final": flat(module), "total": made.strategy.ledger.total}

    def job(rank):
        MeanChoice._best = MeanChoice._best.__wrapped__
        slow = fit(tmp_path, 250_000)
        assert torch.equal(fit(tmp_path / "again", 250_000, tmp_path / "13.ckpt")["final"], slow["final"])
        return slow, fit(tmp_path / "fast", 10**8)

    (slow, fast), (other, _) = on_ranks(job, timeout=240)
    count = len(slow["final"])
    assert [8 * sent / count for sent in slow["bytes"]] == pytest.approx([bits + 1.5, bits, bits], abs=0.9)
    assert 32 < 8 * fast["bytes"][0] / count < 33.5, "one probe shows that the link is fast"
    assert slow["total"] - slow["before"] < (bits + 1) * count / 8, "the last validation has the final model"
    assert torch.equal(slow["validated"], other["validated"])
    assert torch.equal(slow["validated"], slow["final"])
    saved = torch.load(tmp_path / "39.ckpt")["state_dict"]
    assert torch.equal(torch.cat([value.flatten() for value in saved.values()]).double(), slow["final"].double())
    assert torch.equal(slow["own"], fast["own"]), "training does not depend on the mean"
    exact = (slow["own"] + other["own"]) / 2
    torch.testing.assert_close(fast["validated"], exact)
    assert (slow["final"] - exact).norm() < 0.005 * exact.norm()


@pytest.mark.parametrize("name", FIXED)
def test_the_forecast_chooses_the_same_mean_without_a_fitter(name):
    make, bits = FIXED[name]
    link = dopt.Link(mbit=2)

    def job(rank):
        strategy = make(link=link, link_step_seconds=1.0)
        made = trainer(strategy, max_steps=26, val_check_interval=13, limit_val_batches=1)
        made.fit(Regressor(large, gentle), regression(512), regression())
        return strategy.ledger.bytes + strategy.ledger.overhead

    shapes = {name: p.shape for name, p in large().named_parameters()}
    told = forecast(make().plan, 2, shapes, 26, link, 1.0, validate_every=13, evaluate="auto")
    assert 8 * told.mean_bytes / sum(map(torch.Size.numel, shapes.values())) == pytest.approx(2 * bits, rel=0.05)
    assert on_ranks(job)[0] == pytest.approx(told.total_bytes, rel=0.03)


def test_attach_saves_the_shared_model_unless_the_mean_is_asked_for(monkeypatch):
    monkeypatch.setattr("lightning_dopt.engine.mean_choice.LARGE", 0)

    def sent(rank, **options):
        torch.manual_seed(0)
        model = large()
        optimizer = gentle(model.parameters())
        with dopt.attach(model, optimizer, **options) as run:
            model(torch.full((1, 4), 1.0 + rank)).sum().backward()
            optimizer.step()
            begun = run.ledger.total
            with run.model_to_save("a checkpoint"):
                shown = run.ledger.total
        count = len(flat(model))
        return (shown - begun) / count, (run.ledger.total - shown) / count, flat(model)

    (auto, exact), (other, _) = on_ranks(lambda rank: (sent(rank), sent(rank, evaluate="consensus")))
    assert auto[0] < 0.01 < 4 < exact[0]
    assert 3 / 8 < auto[1] < 0.45
    assert torch.equal(auto[2], other[2])
    torch.testing.assert_close(auto[2], exact[2], rtol=0, atol=2e-5)


def test_anchors_that_differ_between_ranks_are_averaged_for_a_validation(tmp_path):
    def job(rank):
        eager = dopt.Sync(when=dopt.Every(2), signal="delta", apply=dopt.OneRound("own_share"))
        strategy, sent = dopt.ReplicaStrategy(eager, evaluate="anchor"), Sent(tmp_path)
        made = trainer(strategy, max_steps=3, val_check_interval=3, callbacks=[sent])
        made.fit(Regressor(), regression(), regression())
        return sent.validated

    assert torch.equal(*on_ranks(job))


def test_the_command_line_fills_in_the_defaults_of_the_class():
    parser = jsonargparse.ArgumentParser()
    parser.add_argument("--strategy", type=dopt.ReplicaStrategy)
    options = parser.parse_args(["--strategy=lightning_dopt.SlowLinkStrategy"]).strategy.init_args
    assert (options.get("evaluate", "auto"), options.get("offload", "auto")) == ("auto", "auto")


def on_two_nodes(job):
    def placed(rank):
        os.environ.update(NODE_RANK=str(rank // 2), LOCAL_RANK=str(rank % 2))
        return job(rank)

    return on_ranks(placed, 4, timeout=240)


def test_a_node_is_one_replica_unless_the_run_began_otherwise(tmp_path):
    def fit(strategy, callbacks=(), path=None):
        module = Regressor()
        made = trainer(strategy, num_nodes=2, max_steps=3, callbacks=list(callbacks))
        made.fit(module, regression(64), ckpt_path=path)
        return flat(module)

    def job(rank):
        apart = fit(dopt.SlowLinkStrategy(within=1), [ModelCheckpoint(tmp_path, "apart", every_n_train_steps=2)])
        together = fit(dopt.SlowLinkStrategy(within=2))
        assert not torch.equal(apart, together)
        assert torch.equal(fit("slow_link"), together)
        assert torch.equal(fit("slow_link", path=tmp_path / "apart.ckpt"), apart)

    on_two_nodes(job)


def test_attach_makes_a_machine_one_replica_and_a_loop_may_still_clip(tmp_path):
    def train(rank, plan, path):
        torch.manual_seed(0)
        model = nn.Linear(4, 4)
        optimizer = gentle(model.parameters())
        with dopt.attach(model, optimizer, plan) as run:
            for step in range(run.resume(path), 3):
                optimizer.zero_grad()
                model(torch.arange(4.0) - rank).square().sum().backward()
                nn.utils.clip_grad_norm_(model.parameters(), 0.1)
                optimizer.step()
                if step == 1:
                    run.save(path)
            return flat(model)

    def job(rank):
        apart = train(rank, plans.slow_link(), tmp_path / "apart.ckpt")
        assert torch.equal(train(rank, "slow_link", tmp_path / "apart.ckpt"), apart)
        return train(rank, "slow_link", tmp_path / "new.ckpt")

    first, second, third, _ = on_two_nodes(job)
    assert torch.equal(first, second)
    assert not torch.equal(first, third)


def test_sigterm_in_a_long_round_saves_a_checkpoint_that_resumes_exactly(tmp_path, monkeypatch):
    offered = threading.Event()
    offer = StepAgreement._offer

    def offer_and_tell(agreement, key):
        offer(agreement, key)
        offered.set()

    monkeypatch.setattr(StepAgreement, "_offer", offer_and_tell)

    class Signal(Callback):
        def on_train_batch_start(self, trainer, *_):
            if trainer.global_step != 22:
                return
            torch.distributed.barrier()
            if trainer.global_rank == 1:
                os.kill(os.getpid(), signal.SIGTERM)
            assert offered.wait(100)  # a step that lasts longer than a poll

    def fit(callbacks=(), path=None):
        module = Regressor()
        strategy = dopt.SlowLinkStrategy(20, fragments=1, overlap=19, bits=1)
        trainer(strategy, max_steps=42, callbacks=list(callbacks)).fit(module, regression(512), ckpt_path=path)
        return flat(module)

    def job(rank):
        stop_signal.ANSWER_SECONDS = 60.0
        with pytest.raises(SIGTERMException):
            fit([Signal(), ModelCheckpoint(tmp_path, save_last=True)])
        torch.distributed.barrier()
        assert torch.equal(fit(path=tmp_path / "last.ckpt"), fit())

    on_ranks(job, timeout=240)
    assert torch.load(tmp_path / "last.ckpt")["global_step"] == 23
