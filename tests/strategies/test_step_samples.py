"""The first line of a fit has the samples that its steps really take."""

import pytest
import torch
from lightning.pytorch import Callback
from torch.utils.data import DataLoader

import lightning_dopt as dopt
from tests.support import nodes
from tests.support.hosted_scripts import hosted
from tests.support.trainer_tools import Regressor, on_ranks, regression, trainer

pytestmark = pytest.mark.slow


class Count(Callback):
    samples = 0

    def on_train_batch_start(self, trainer, module, batch, index):
        self.samples += len(batch[0])


def fit(rank, loader, machines=2, **options):
    nodes.place(rank, 2 // machines)
    count = Count()
    with nodes.listening() as said:
        made = trainer(dopt.GossipStrategy(), 2 // machines, num_nodes=machines, callbacks=[count], **options)
        made.fit(Regressor(), loader)
    return count.samples, "\n".join(said)


def test_the_line_counts_all_machines_and_the_accumulated_batches():
    def job(rank):
        loader = regression(samples=16 * (3 + 2 * rank), batch=3 + 2 * rank)
        return fit(rank, loader, max_steps=1, accumulate_grad_batches=2)

    (first, said), (second, _) = on_ranks(job)
    assert first + second == 16
    assert "A step has 16 samples on all 2 machines together" in said
    assert "divide its batch size by 2" in said


def test_a_loader_that_makes_its_own_batches_gets_no_number():
    batches = [(torch.randn(5, 4), torch.randn(5, 1))] * 4
    (samples, said), _ = on_ranks(lambda rank: fit(rank, DataLoader(batches, batch_size=None), max_steps=1))
    assert samples == 5
    assert "A step has" not in said


def test_one_machine_gets_no_advice():
    (samples, said), _ = on_ranks(lambda rank: fit(rank, regression(), machines=1, max_steps=1))
    assert samples == 4
    assert "A step has" not in said


def test_a_hosted_machine_names_its_own_samples(tmp_path):
    def script(machine):
        machine.trainer(strategy=dopt.SlowLinkStrategy(), max_steps=16).fit(Regressor(), regression())

    for outcome in hosted(script, tmp_path):
        assert outcome.said.count("A step has 4 samples on this machine") == 1
