"""``init="svd"`` in a fit: the factors suit the data, and looking at the data leaves no trace."""

import random
import re
from unittest import mock

import pytest
import torch
from lightning.pytorch.loggers import CSVLogger
from torch import nn
from torch.testing import assert_close
from torch.utils.data import DataLoader, IterableDataset
from torchmetrics import CatMetric, SumMetric

from lightning_dopt import lowrank
from lightning_dopt.callbacks import DifferentialPrivacy, LowRank
from lightning_dopt.export import export_checkpoint
from lightning_dopt.lowrank import calibration
from lightning_dopt.lowrank.matrices import Matrix
from tests.lowrank.models import Net, Teacher, named, narrow_data, shrinking
from tests.support.trainer_tools import Regressor, adam, flat, on_ranks, regression, trainer
from tests.support.versions import SHARDS

slow = pytest.mark.slow


def fit(module, data, *callbacks, strategy="auto", devices=1, path=None, **options):
    made = trainer(strategy, devices, callbacks=list(callbacks), **{"max_steps": 2} | options)
    with mock.patch("lightning_dopt.callbacks.low_rank.rank_zero_info") as info:
        made.fit(module, data, ckpt_path=path)
    return " ".join(call.args[0] for call in info.call_args_list)


# ---------------------------------------------------------------------- the projection


def conv1d(inputs, outputs):
    return pytest.importorskip("transformers.pytorch_utils").Conv1D(outputs, inputs)


class Activated(nn.Linear):
    def forward(self, x):
        return super().forward(x).relu()


LAYERS = {
    "tall": (lambda: nn.Linear(8, 12), (200, 8)),
    "wide": (lambda: nn.Linear(12, 8), (4, 50, 12)),
    "tall Conv1D": (lambda: conv1d(8, 12), (200, 8)),
    "square Conv1D": (lambda: conv1d(8, 8), (200, 8)),
    "subclass": (lambda: Activated(12, 8), (200, 12)),
    "convolution": (lambda: nn.Conv2d(3, 8, 3, padding=1, padding_mode="reflect"), (4, 3, 7, 7)),
    "without a batch": (lambda: nn.Conv1d(6, 8, 2), (6, 200)),
}


@pytest.mark.parametrize("name", LAYERS)
def test_the_outputs_are_their_best_approximation(name):
    """By Eckart and Young, the least error of rank 3 is that of the outputs' own SVD."""
    torch.manual_seed(0)
    make, shape = LAYERS[name]
    model = nn.Sequential(make()).double()
    layer = model[0]
    nn.init.normal_(layer.bias)
    x = torch.randn(shape, dtype=torch.float64).cumsum(-1)

    def product():
        forward = nn.Linear.forward if name == "subclass" else type(layer).forward
        y = forward(layer, x) - forward(layer, 0 * x)
        return y.movedim(1 - layer.weight.dim(), -1).flatten(0, -2).detach()

    dense = product()
    with mock.patch.object(calibration, "_DAMPING", 1e-12):
        assert calibration.project(model, {"0": 3}, lambda: model(x), lambda moments: moments) == []
    assert_close((product() - dense).norm(), torch.linalg.svdvals(dense)[3:].norm())
    assert torch.linalg.matrix_rank(layer.weight.flatten(1)) == 3


@pytest.mark.parametrize("shape", [(8, 12), (12, 8)])
def test_directions_that_the_data_lack_come_from_the_weight(shape):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(*shape, bias=False)).double()
    left, values, right = torch.linalg.svd(model[0].weight.detach(), full_matrices=False)
    calibration.project(model, {"0": 3}, lambda: model(right[-1:] * 100), lambda moments: moments)
    kept = [0, 1, -1]
    assert_close(model[0].weight, left[:, kept] * values[kept] @ right[kept])


@pytest.mark.parametrize("other", [8, 6])
def test_the_projections_of_attention(other):
    torch.manual_seed(0)
    model = nn.ModuleList([nn.MultiheadAttention(8, 1, kdim=other, vdim=other)])
    x = torch.randn(20, 1) @ torch.randn(1, 8)
    memory = x[:, :other]
    right, _ = model[0](x, memory, memory)
    names = [name.removesuffix(".weight") for name, weight in model.named_parameters() if weight.dim() == 2]
    missed = calibration.project(model, dict.fromkeys(names, 2), lambda: model[0](x, memory, memory), lambda each: each)
    assert missed == []
    assert_close(model[0](x, memory, memory)[0], right, rtol=0, atol=5e-3)
    assert all(torch.linalg.matrix_rank(Matrix.at(model, name).weight) == 2 for name in names)


def test_only_a_few_layers_have_moments_at_a_time():
    model = nn.Sequential(*(nn.Linear(8, 8) for _ in range(12)))
    ranks = dict.fromkeys(map(str, range(12)), 2)
    for limit, passes in ((calibration.MOST_ELEMENTS, 4), (2 * 64, 6)):
        run = mock.Mock(side_effect=lambda: model(torch.randn(9, 8)))
        with mock.patch.object(calibration, "MOST_ELEMENTS", limit):
            calibration.project(model, ranks, run, lambda moments: moments)
        assert run.call_count == passes


def test_the_plain_svd_warns_of_a_large_error():
    with pytest.warns(UserWarning, match=r"changes the weights by \d+%.*callback LowRank"):
        lowrank.convert(Net(), "factored", rank=3, init="svd")


# ---------------------------------------------------------------------- in a Trainer


@slow
@pytest.mark.parametrize("method", ["factored", "diagonal", "sltrain"])
def test_a_model_keeps_what_it_knows_and_the_line_says_so(method):
    module = Teacher()
    said = fit(module, narrow_data(batches=20), shrinking(method))
    assert module.error() < 1e-4
    before, after = re.search(r"fitted to 16 training batches.* from (\S+) to (\S+)", said).groups()
    assert max(float(before), float(after)) < 1e-6

    plain = Teacher()
    with pytest.warns(UserWarning, match="changes the weights by"):
        fit(plain, narrow_data(), shrinking(method, calibration_batches=0))
    assert plain.error() > 0.1


@slow
def test_the_line_has_the_loss_of_the_converted_model_on_other_batches():
    module = Teacher()
    others = narrow_data(slice(2, 4), batches=2)
    said = fit(
        module, iter([*narrow_data(slice(2)), *others]), LowRank(2, "factored", init="svd", calibration_batches=8)
    )
    loss = module.loss(others.dataset.tensors).item()
    assert loss > 0.01 > module.loss(narrow_data(slice(2)).dataset.tensors)
    assert float(re.search(r"from \S+ to (\S+)", said)[1]) == pytest.approx(loss, rel=1e-3)
    assert "far worse on other kinds of data" in said


@slow
def test_without_other_batches_the_line_has_no_loss():
    said = fit(Teacher(), narrow_data(), shrinking())
    assert "fitted to 8 training batches; no others are left" in said
    assert "goes from" not in said


@slow
@pytest.mark.parametrize("init", ["svd", "random"])
def test_the_card_says_that_other_data_suffer(init, tmp_path):
    module = Teacher()
    fit(module, narrow_data(), LowRank(4, "factored", init=init))
    module.trainer.save_checkpoint(tmp_path / "last.ckpt")
    export_checkpoint(tmp_path / "last.ckpt", tmp_path / "out")
    assert ("other kinds of data" in (tmp_path / "out/README.md").read_text()) == (init == "svd")


@slow
@pytest.mark.parametrize("precision", ["bf16-true", "bf16-mixed", "64-true"])
def test_precisions(precision):
    module = Teacher()
    assert "on others the loss goes" in fit(module, narrow_data(batches=20), shrinking(), precision=precision)
    assert module.float().error() < 1e-3


class Manual(Teacher):
    automatic_optimization = False

    def training_step(self, batch):
        first, _ = self.optimizers()
        first.zero_grad()
        self.manual_backward(self.loss(batch))
        first.step()

    def configure_optimizers(self):
        return [self.make(block.parameters()) for block in self.net]


class Unprepared(Teacher):
    def on_train_start(self):
        self.factor = 1.0

    def training_step(self, batch):
        return self.loss(batch) * self.factor


@slow
@pytest.mark.parametrize(("kind", "words"), [(Manual, "the loss goes from"), (Unprepared, "unknown.*AttributeError")])
def test_steps_that_need_the_running_fit(kind, words):
    module = kind()
    assert re.search(words, fit(module, narrow_data(batches=20), shrinking()))
    assert module.error() < 1e-4


class Noting(Regressor):
    """Draws, counts, logs, and changes its batch."""

    def __init__(self):
        super().__init__(lambda: nn.Sequential(nn.BatchNorm1d(4), Net()), adam)
        self.steps = 0
        self.seen = {"batches": []}
        self.total = SumMetric()
        self.all = CatMetric()

    def on_train_start(self):
        self.statistics = self.net[0].running_mean.clone()

    def training_step(self, batch):
        self.steps += 1
        self.seen["batches"].append((batch[0].mul_(2).sum().item(), random.random(), torch.rand(()).item()))
        self.total.update(1.0)
        self.all.update(1.0)
        self.log("rate", self.trainer.optimizers[0].param_groups[0]["lr"])
        self.logger.log_metrics({"own": 1.0})
        return self.loss(batch)


class Stream(IterableDataset):
    def __init__(self):
        self.rows = iter(list(regression(256).dataset))

    def __iter__(self):
        return self.rows


def shuffled(**options):
    return DataLoader(regression(64).dataset, 4, shuffle=True, **options)


LOADERS = {
    "global generator": shuffled,
    "own generator": lambda: shuffled(generator=torch.Generator().manual_seed(3)),
    "persistent workers": lambda: shuffled(num_workers=1, persistent_workers=True),
    "stream": lambda: DataLoader(Stream(), 4),
    "iterator": lambda: iter(list(regression(64))),
}


@slow
@pytest.mark.parametrize("name", LOADERS)
def test_it_takes_nothing_from_data_randomness_and_logs(name, tmp_path):
    found = []
    for count in (0, 4):
        torch.manual_seed(0)
        random.seed(0)
        module = Noting()
        logger = CSVLogger(tmp_path)
        logger.log_metrics = mock.Mock()
        said = fit(module, LOADERS[name](), shrinking(calibration_batches=count), logger=logger, max_steps=3)
        assert ("the loss goes from" in said) == bool(count)
        metrics = module.total.compute().item(), module.all.compute().tolist()
        modes = [part.training for part in module.modules()]
        found.append((module.steps, module.seen, metrics, modes, logger.log_metrics.call_args_list))
        assert not module.statistics.any()
    assert found[0] == found[1]


@slow
def test_a_generator_is_left_alone():
    module = Teacher()
    with pytest.warns(UserWarning, match="looks at no data.*only once"):
        fit(module, (batch for batch in narrow_data()), shrinking(), max_steps=8, max_epochs=1)
    assert module.trainer.global_step == 8


@slow
def test_private_data_are_not_read():
    with (
        mock.patch.object(calibration, "project") as project,
        pytest.warns(UserWarning, match="DifferentialPrivacy would not account"),
    ):
        fit(Teacher(), narrow_data(), shrinking(), DifferentialPrivacy(seed=1))
    project.assert_not_called()


@slow
def test_a_resumed_run_looks_at_no_data(tmp_path):
    first = Teacher()
    fit(first, narrow_data(), shrinking())
    first.trainer.save_checkpoint(tmp_path / "last.ckpt")
    again = Teacher()
    assert "fitted" not in fit(again, narrow_data(), shrinking(), path=tmp_path / "last.ckpt", max_steps=3)
    assert torch.equal(flat(again), flat(first))


@slow
@pytest.mark.parametrize(
    "strategy", ["ddp", "gossip", "compressed_ddp", "slow_link", "pipeline", pytest.param("sharded", marks=SHARDS)]
)
def test_ranks_sum_their_moments(strategy):
    """Each rank has two of the four directions of the data, and one has fewer batches."""

    def job(rank):
        module = Teacher()
        data = narrow_data(directions=slice(2 * rank, 2 * rank + 2), batches=8 - rank)
        if strategy == "pipeline":  # its stages work on the same batches
            data = narrow_data(batches=7)
        options = {"use_distributed_sampler": False, "limit_train_batches": 7}
        said = fit(module, data, shrinking(), strategy=named(strategy), devices=2, **options)
        assert "fitted to 14 training batches" in said
        return module.error()

    assert max(on_ranks(job)) < 1e-4


@slow
def test_a_rank_without_data_lets_none_wait():
    def job(rank):
        data = iter(list(narrow_data()))
        with mock.patch("lightning_dopt.callbacks.low_rank_start.rank_zero_warn") as warn:
            fit(Teacher(), (batch for batch in data) if rank else data, shrinking(), strategy="ddp", devices=2)
        return warn.call_args.args[0]

    assert all("only once" in line for line in on_ranks(job))
