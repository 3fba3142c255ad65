"""Two hosted machines read different batches in each loop, or are told that they do not."""

import pytest
import torch
from lightning.fabric import Fabric
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler

import lightning_dopt as dopt
from tests.support.hosted_scripts import hosted

pytestmark = pytest.mark.slow
STEPS, BATCH = 8, 4
DATA = torch.arange(2.0 * STEPS * BATCH).view(-1, 1)
WARNING = "trains on the same batches"


def model_and_optimizer():
    torch.manual_seed(0)
    model = torch.nn.Linear(1, 1)
    return model, torch.optim.Adam(model.parameters())


def train(machine, run, model, optimizer, batches, noise=0.0, backward=torch.Tensor.backward):
    seen = []
    # The first batch is taken before the machine joins.
    for batch, step in zip(batches, run.steps(STEPS), strict=False):
        machine.before_step(step)
        seen += batch.flatten().tolist()
        backward(model(batch + noise * torch.randn(1)).square().mean())
        optimizer.step()
        optimizer.zero_grad()
    run.finish()
    return seen


def assert_disjoint(outcomes):
    first, second = (outcome.result for outcome in outcomes)
    assert min(len(first), len(second)) >= STEPS * BATCH / 2
    assert len({*first, *second}) == len(first) + len(second)
    assert not any("same batches" in outcome.said for outcome in outcomes)


@pytest.mark.parametrize("loaders_first", [False, True])
def test_fabric_divides_shuffled_samples_and_keeps_the_order_of_others(tmp_path, loaders_first):
    def script(machine):
        fabric = Fabric(accelerator="cpu", devices=1, strategy="slow_link")
        fabric.launch()
        loaders = DataLoader(DATA, BATCH, shuffle=True), DataLoader(DATA, BATCH)
        if loaders_first:
            loaders = fabric.setup_dataloaders(*loaders)
        model, optimizer = fabric.setup(*model_and_optimizer())
        if not loaders_first:
            loaders = fabric.setup_dataloaders(*loaders)
        shuffled, in_order = loaders
        assert torch.equal(torch.cat(list(in_order)), DATA)
        return train(machine, fabric.strategy.run, model, optimizer, shuffled, backward=fabric.backward)

    assert_disjoint(hosted(script, tmp_path))


def test_fabric_keeps_a_sampler_that_divides_the_samples_between_machines(tmp_path):
    def script(machine):
        fabric = Fabric(accelerator="cpu", devices=1, strategy="slow_link")
        fabric.launch()
        model, optimizer = fabric.setup(*model_and_optimizer())
        run = fabric.strategy.run
        batches = fabric.setup_dataloaders(
            DataLoader(DATA, BATCH, sampler=DistributedSampler(DATA, 2, run.site_number))
        )
        return train(machine, run, model, optimizer, batches, backward=fabric.backward)

    assert_disjoint(hosted(script, tmp_path))


@pytest.mark.parametrize("sampling", ["random", "sequential"])
def test_transformers_divides_the_samples(tmp_path, sampling):
    transformers = pytest.importorskip("transformers")
    trainer_class = transformers.Trainer

    def script(machine):
        seen = []

        class Model(torch.nn.Linear):
            def forward(self, x):
                seen.extend(x.flatten().tolist())
                return {"loss": super().forward(x).square().mean()}

        args = transformers.TrainingArguments(
            "out",
            max_steps=STEPS,
            per_device_train_batch_size=BATCH,
            train_sampling_strategy=sampling,
            use_cpu=True,
            report_to=[],
            save_strategy="no",
        )
        trainer = trainer_class(Model(1, 1), args, train_dataset=[{"x": x} for x in DATA])
        dopt.attach_trainer(trainer)
        trainer.train()
        return seen

    assert_disjoint(hosted(script, tmp_path))


def with_sampler(seed):
    return DataLoader(DATA, BATCH, sampler=DistributedSampler(DATA, seed=seed))


SAME = {
    "DistributedSampler": lambda run: with_sampler(0),
    "seeded generator": lambda run: DataLoader(DATA, BATCH, shuffle=True, generator=torch.Generator().manual_seed(1)),
    "no shuffling": lambda run: DataLoader(DATA, BATCH),
    "no loader": lambda run: DATA.split(BATCH),
}
DIFFERENT = {
    "the remedy": lambda run: with_sampler(1000 * run.site_number),
    "different data in the same order": lambda run: DataLoader(DATA + 100 * run.site_number, BATCH),
}


@pytest.mark.parametrize("case", SAME | DIFFERENT)
def test_a_plain_loop_is_told_of_equal_batches_even_if_it_augments_them(tmp_path, case):
    def script(machine):
        unpatched = BatchSampler.__iter__
        model, optimizer = model_and_optimizer()
        run = dopt.attach(model, optimizer)
        batches = (SAME | DIFFERENT)[case](run)
        seen = train(machine, run, model, optimizer, batches, noise=float(isinstance(batches, DataLoader)))
        assert BatchSampler.__iter__ is unpatched
        return seen[:BATCH]

    first, second = hosted(script, tmp_path)
    assert (first.result == second.result) == (case in SAME)
    assert max(first.said.count(WARNING), second.said.count(WARNING)) == (case in SAME)
