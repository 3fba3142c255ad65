"""A run continues with another method or on other machines, and replicas follow where the ranks are."""

import os

import pytest
import torch
from lightning.pytorch import Callback, seed_everything
from lightning.pytorch.plugins.environments import LightningEnvironment
from torch import nn

import lightning_dopt as dopt
from tests.support.nodes import listening, place
from tests.support.trainer_tools import Regressor, adam, flat, on_ranks, regression, trainer

pytestmark = pytest.mark.slow


def wide():
    """Large enough for the files of ranks to refer to the main file."""
    return nn.Sequential(nn.Linear(4, 4096), nn.Tanh(), nn.Linear(4096, 1))


class Seen(Callback):
    """Has the weights with which training starts, and the inputs of each batch."""

    def __init__(self):
        self.inputs = []

    def on_train_start(self, trainer, module):
        self.start = flat(module)

    def on_train_batch_start(self, trainer, module, batch, index):
        self.inputs.append(batch[0])


def fit(rank, strategy, devices, steps, path=None, **options):
    place(rank, devices)
    seed_everything(0, verbose=False)
    module = Regressor(wide, adam)
    seen = Seen()
    made = trainer(strategy, devices, num_nodes=4 // devices, max_steps=steps, callbacks=[seen], **options)
    with listening() as lines:
        made.fit(module, regression(256, shuffle=True), ckpt_path=path)
    seen.trainer, seen.end, seen.said = made, flat(module), [line for line in lines if "mean model" in line]
    return seen


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("first", "second", "devices", "words"),
    [
        ("gossip", "slow_link", 1, "replicas of 2 ranks, which would now span machines"),
        ("gossip", "slow_link", 2, "another plan (syncs was"),
        ("slow_link", "slow_link", 1, "replicas of 2 ranks, which would now span machines"),
        ("pooled", "compressed_ddp", 2, "another plan"),
        ("distributed_lion", "adaptive_ddp", 2, "another plan"),
    ],
)
def test_it_continues_from_the_mean_model_at_its_place_in_the_data(first, second, devices, words, tmp_path):
    def job(rank):
        whole = fit(rank, first, 2, 12)
        stopped = fit(rank, first, 2, 5)
        stopped.trainer.save_checkpoint(tmp_path / "saved.ckpt")
        resumed = fit(rank, second, devices, 12, tmp_path / "saved.ckpt")
        assert torch.equal(resumed.start, stopped.end)
        assert torch.equal(torch.cat(resumed.inputs), torch.cat(whole.inputs[5:]))
        assert resumed.trainer.strategy.plan.within == devices
        return resumed.end, resumed.said

    ends, said = zip(*on_ranks(job, 4, timeout=280), strict=True)
    assert all(torch.equal(end, ends[0]) for end in ends)
    (line,) = said[0]
    assert words in line
    assert "Sync(" not in line
    assert len(line) < 350 + len(str(tmp_path))


def test_the_schedules_of_another_method_do_not_reach_a_run_with_fewer_ranks(tmp_path):
    def save(rank):
        for name in ("gossip", "slow_link"):
            fit(rank, name, 2, 5).trainer.save_checkpoint(tmp_path / f"{name}.ckpt")

    def resume(rank):
        engines = {}
        for name in ("gossip", "slow_link"):
            made = trainer("slow_link", max_steps=8)
            made.fit(Regressor(wide, adam), regression(256), ckpt_path=tmp_path / f"{name}.ckpt")
            engines[name] = made.strategy.engine.step
        return engines

    on_ranks(save, 4, timeout=200)
    assert on_ranks(resume, timeout=200)[0] == {"gossip": 3, "slow_link": 8}


def test_clipping_does_not_keep_a_run_from_continuing_exactly_on_other_nodes(tmp_path):
    def job(rank):
        whole = fit(rank, "distributed_lion", 4, 8, gradient_clip_val=0.1)
        fit(rank, "distributed_lion", 4, 4, gradient_clip_val=0.1).trainer.save_checkpoint(tmp_path / "saved.ckpt")
        resumed = fit(rank, "distributed_lion", 2, 8, tmp_path / "saved.ckpt", gradient_clip_val=0.1)
        assert torch.equal(resumed.end, whole.end)
        assert not resumed.said

    on_ranks(job, 4, timeout=200)


def test_a_plain_loop_continues_with_another_method(tmp_path):
    def loop(name, steps):
        module = Regressor(wide, adam)
        optimizer = module.configure_optimizers()
        batches = list(regression(64, seed=torch.distributed.get_rank()))
        with listening() as lines, dopt.attach(module.net, optimizer, name) as run:
            first = run.resume(tmp_path / "saved.pt")
            start = flat(module)
            for step in range(first, steps):
                optimizer.zero_grad()
                module.loss(batches[step]).backward()
                optimizer.step()
            run.save(tmp_path / "saved.pt")
            with run.mean_model():
                saved = flat(module)
        return first, start, saved, [line for line in lines if "mean model" in line]

    def job(rank):
        place(rank, 2)
        *_, saved, _ = loop("gossip", 5)
        first, start, _, said = loop("slow_link", 12)
        assert first == 5
        assert torch.equal(start, saved)
        return said

    (line,) = on_ranks(job, 4, timeout=200)[0]
    assert "another plan" in line


class Cyclic(LightningEnvironment):
    """Deals the ranks out to two nodes in turn, as ``srun --distribution=cyclic`` does."""

    def global_rank(self):
        return torch.distributed.get_rank()


def test_ranks_in_cyclic_order_are_not_taken_for_machines():
    def train(strategy):
        made = trainer(strategy, 2, num_nodes=2, max_steps=2, plugins=[Cyclic()])
        with listening() as lines:
            made.fit(Regressor(), regression())
        return made.strategy.plan.within, "not consecutive" in "".join(lines)

    def attach(**options):
        module = Regressor()
        with listening() as lines, dopt.attach(module, module.configure_optimizers(), "powersgd", **options) as run:
            within = run.plan.within
        return within, "not consecutive" in "".join(lines)

    def job(rank):
        os.environ.update(NODE_RANK=str(rank % 2), LOCAL_RANK=str(rank // 2))
        by_default = [*map(train, ("slow_link", "gossip", "compressed_ddp")), attach()]
        as_asked = [train(dopt.DiLoCoStrategy(2, within=2)), attach(within=2)]
        return by_default, as_asked, train(dopt.GossipStrategy(within=1))

    assert on_ranks(job, 4, timeout=200)[0] == ([(1, True)] * 4, [(2, True)] * 2, (1, False))


def test_replicas_follow_the_launcher_and_not_the_number_of_devices():
    def job(rank):
        place(rank, 1)
        made = trainer("compressed_ddp", 2, num_nodes=2, max_steps=2, plugins=[Cyclic()])
        made.fit(Regressor(), regression())
        return made.strategy.plan.within

    assert on_ranks(job, 4, timeout=200) == [1] * 4
