"""Collectives that the user's code calls in every step cross the slow link, so they get a warning."""

import linecache
import warnings

import pytest
import torch
import torch.distributed as dist

import lightning_dopt as dopt
from tests.loops.jobs import said
from tests.support.trainer_tools import Regressor, on_ranks, regression, trainer

pytestmark = pytest.mark.slow


class Shares(torch.optim.SGD):
    """Each rank sends some of the weights to the others, as distributed Muon does."""

    def __init__(self, parameters):
        super().__init__(parameters, lr=0.01)
        self.group = dist.new_group()

    def step(self, closure=None):
        loss = super().step(closure)
        for index, parameter in enumerate(self.param_groups[0]["params"]):
            dist.broadcast(parameter.data, index % 2, self.group)
        return loss


class Logs(Regressor):
    def __init__(self, every):
        super().__init__()
        self.every = every

    def training_step(self, *args):
        if self.global_step % self.every == 0:
            self.log("one", self.all_gather(torch.ones(())).mean())
        self.log("deferred", 1.0, sync_dist=True)
        return super().training_step(*args)


def count(lines):
    return sum("calls a collective in every step" in line for line in lines)


def test_a_trainer_warns_once():
    def warnings_of(module, strategy):
        with said() as lines:
            trainer(strategy, max_steps=12, val_check_interval=1).fit(module, regression(), regression())
        return count(lines)

    def job(rank):
        modules = [Regressor(optimizer=Shares), Logs(every=1), Logs(every=3), Regressor()]
        return [warnings_of(module, "slow_link") for module in modules], warnings_of(Logs(every=1), "compressed_ddp")

    assert on_ranks(job)[0] == ([1, 1, 0, 0], 0)


def test_a_plain_loop_warns_of_an_optimizer_with_its_own_group():
    def job(rank):
        model = torch.nn.Linear(2, 2)
        optimizer = Shares(model.parameters())
        with said() as lines, dopt.attach(model, optimizer) as run:
            for _ in run.steps(12):
                model(torch.ones(2)).sum().backward()
                optimizer.step()
        return count(lines)

    assert on_ranks(job)[0] == 1


@pytest.mark.parametrize("strategy", ["gossip", "slow_link"])
def test_the_warning_names_the_line(strategy):
    class Reduces(Regressor):
        def training_step(self, *args):
            dist.all_reduce(torch.ones(1))
            return super().training_step(*args)

    def lines_of(module):
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            trainer(strategy, max_steps=6).fit(module, regression())
        found = [each for each in caught if count([str(each.message)])]
        return [
            (linecache.getline(each.filename, each.lineno).strip(), "optimizer" in str(each.message)) for each in found
        ]

    def job(rank):
        return [lines_of(module) for module in (Logs(every=1), Reduces(), Regressor(optimizer=Shares))]

    assert on_ranks(job)[0] == [
        [('self.log("one", self.all_gather(torch.ones(())).mean())', False)],
        [("def training_step(self, *args):", False)],
        [("def step(self, closure=None):", True)],
    ]
