"""A hosted machine on the pretended GPU: what it copies, what it waits for, and that it has the model of a CPU."""

from __future__ import annotations

import importlib
import os
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
from lightning.pytorch import Callback, seed_everything
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.strategies import SingleDeviceStrategy

import lightning_dopt as dopt
from benchmarks.gpu import tasks
from benchmarks.gpu.hosted_machine import Layers
from benchmarks.gpu.models import Classifier, loader
from lightning_dopt import plans
from lightning_dopt._utils import later
from lightning_dopt.callbacks import Progress
from lightning_dopt.engine import staging
from lightning_dopt.engine.side_stream import SideStream
from lightning_dopt.outer import BoundedNesterov
from lightning_dopt.sites.model import read_model
from lightning_dopt.sites.pace import Pace
from tests.support.device_tools import DEVICE, MARKS, device_ranks
from tests.support.hosted_scripts import findings, hosted

pytestmark = MARKS
LONG_ROUNDS = partial(plans.slow_link, 32, fragments=4, overlap=8, bits=1)


@pytest.fixture(scope="module")
def ranks():
    yield from device_ranks(__name__)


@pytest.fixture
def device(ranks):
    """Tests change the device of their process."""
    ranks.renew()
    return ranks


def gpu():
    return sys.modules["tests.support.pretended_gpu"]


class After(Callback):
    def __init__(self, action):
        self.action = action

    def on_train_batch_end(self, trainer, *_):
        self.action(trainer)


# ---------------------------------------------------------------------- the instrument


def queued(_):
    far, value = torch.ops.far, torch.ones(8, device=DEVICE)
    far.races()
    start, end = (torch.far.Event(enable_timing=True) for _ in range(2))
    start.record()
    gpu().launch(0.5)
    end.record()
    found = SimpleNamespace(is_queued=not end.query())
    with torch.far.stream(torch.far.Stream()):
        torch.ones(8, device=DEVICE).cpu()
    found.passes_by = not end.query()
    value.cpu()
    found.waits = end.query()
    found.seconds = start.elapsed_time(end) / 1000
    found.copied = far.copied()
    side = SideStream(value.device)
    with side.work():
        value.add_(1)
    found.ordered = far.races()
    value.add_(1)
    found.unordered = far.races()
    return found


def test_the_device_has_a_queue_for_each_stream_and_sees_races(device):
    (found,) = device.run(queued, 1, DEVICE)
    assert (found.is_queued, found.passes_by, found.waits) == (True, True, True)
    assert 0.5 <= found.seconds < 0.7
    assert found.copied == [64, 0]
    assert found.ordered == []
    assert found.unordered[0] == "stream 0 reads 32 bytes without waiting for stream 2"


def staged(_):
    values, less = torch.randn(50, 21), torch.randn(50, 21).bfloat16()
    with mock.patch.object(staging, "BYTES", 256):
        there = staging.to(values, torch.device(DEVICE), minus=less)
        back = staging.copy(torch.empty(21, 50), there.T)
        staging.add(back, there.T.bfloat16())
    return back, (values - less).T + (values - less).T.bfloat16()


def test_tensors_of_any_layout_pass_through_a_smaller_buffer(device):
    ((found, expected),) = device.run(staged, 1, DEVICE)
    assert torch.equal(found, expected)


# ---------------------------------------------------------------------- budgets


def round_of_32(place, offload):
    seed_everything(0, verbose=False)
    module = Layers(16, 128)
    counts = {}
    note = After(
        lambda trainer: counts.update({trainer.global_step: (sum(torch.ops.far.copied()), torch.ops.far.own_waits())})
    )
    strategy = dopt.SiteStrategy(place.folder / "run", LONG_ROUNDS(), offload=offload)
    place.trainer(strategy, max_steps=110, callbacks=[note], log_every_n_steps=1000).fit(module, [0] * 200)
    weights = sum(weight.numel() for weight in module.parameters())
    return (counts[103][0] - counts[39][0]) / 2 / weights, counts[71][1] - counts[65][1]


@pytest.mark.parametrize(("offload", "most"), [(True, 30.2), (False, 1.0)])
def test_a_round_of_32_steps_copies_few_bytes_and_no_step_waits(device, offload, most):
    """With the state on the device, only the message travels, and the sample of it that tells whether data differ."""
    ((nbytes, waits),) = device.run(round_of_32, 1, DEVICE, offload)
    assert nbytes <= most
    assert waits == 0


def peak(place, at_site):
    module = Layers(32, 128)
    strategy = SingleDeviceStrategy("far:0")
    if at_site:
        strategy = dopt.SiteStrategy(place.folder / "run", LONG_ROUNDS(), offload=True)
    torch.ops.far.reset_peak()
    before, _ = torch.ops.far.memory()
    saver = ModelCheckpoint(every_n_train_steps=13)
    # An offloaded stack has up to 1 MB, which is half of this model. With this limit it has one matrix, as in a large model.
    with mock.patch("lightning_dopt.flat.stacks.ELEMENTS", 16 * 128 * 128):
        place.trainer(strategy, max_steps=40, callbacks=[saver]).fit(module, [0] * 100)
    return (torch.ops.far.memory()[1] - before) / (4 * 128 * 128)


def test_an_offloaded_run_needs_a_few_tensors_more_than_plain_lightning(device):
    (plain,), (offloaded,) = (device.run(peak, 1, DEVICE, at_site) for at_site in (False, True))
    # Orthogonalizing a square matrix takes about that many of its kind. A copy of the model would take 32.
    assert offloaded <= plain + 20


def step_times(place):
    seconds = []
    module = Layers(2, 16, partial(gpu().launch, 0.1))
    with mock.patch.object(Pace, "stepped", lambda _, value: seconds.append(value)):
        place.trainer(dopt.SiteStrategy(place.folder / "run", plans.slow_link(8)), max_steps=12).fit(module, [0] * 20)
    return seconds


def test_steps_are_timed_by_the_work_of_the_device_and_not_by_its_launch(device):
    (seconds,) = device.run(step_times, 1, DEVICE)
    assert len(seconds) == 12
    assert min(seconds) >= 0.1 - 1e-6


def waits_in_a_step(place, task, is_ours):
    made = task(place)
    counts = []
    callbacks = [After(lambda _: counts.append(torch.ops.far.own_waits()))]
    strategy = SingleDeviceStrategy("far:0")
    if is_ours:
        callbacks.append(Progress())
        strategy = dopt.SiteStrategy(place.folder / "run", plans.slow_link(64))
    else:  # only the model, and the batch on its way
        made.module.training_step = lambda batch, *_: made.module.model(batch[0])[0].sum()
    place.trainer(strategy, max_steps=6, callbacks=callbacks, log_every_n_steps=50).fit(made.module, **made.fit)
    return counts[4] - counts[3]


@pytest.mark.parametrize("task", [tasks.vision, tasks.llm])
def test_a_step_of_a_recipe_with_our_bar_waits_no_more_often_than_its_model_in_plain_lightning(device, task):
    pytest.importorskip("transformers")
    (plain,), (ours,) = (device.run(waits_in_a_step, 1, DEVICE, task, is_ours) for is_ours in (False, True))
    assert ours <= plain


# ---------------------------------------------------------------------- one model


def fit_with(machine, kinds, plan):
    kind = kinds[machine.number]
    if kind != "cpu":
        gpu().set_capacity(2**34)
        torch.ops.far.races()
        # A device divides before it sums the magnitudes for a scale, and that last bit can tip a later rounding.
        means = dopt.Sign._means
        dopt.Sign._means = lambda *arguments: means(*arguments[:-1], True)
    if kind == "rounds otherwise":

        def unfused(tensor, other, alpha=1):
            torch.ops.far.host(tensor).add_(torch.ops.far.host(torch.as_tensor(other)) * alpha)
            return tensor

        torch.library.impl("aten::add_.Tensor", "PrivateUse1", unfused)
    seed_everything(0, verbose=False)
    module = Classifier()
    module.tied = module.model.head.weight
    strategy = dopt.SiteStrategy(plan=plan, pace=False, offload=True if kind == "offloaded" else "auto")
    trainer = machine.trainer(
        strategy=strategy, accelerator="cpu" if kind == "cpu" else DEVICE, max_steps=80, val_check_interval=20
    )
    trainer.fit(module, loader(100), loader(1, seed=1))
    assert kind == "cpu" or torch.ops.far.races() == []
    return {name: value.cpu() for name, value in module.state_dict().items()}


def pair(_, folder, kinds, plan):
    del os.environ["LOCAL_RANK"]  # each machine is a job of its own
    return hosted(partial(fit_with, kinds=kinds, plan=plan), folder)


@pytest.mark.parametrize(
    "plan",
    [LONG_ROUNDS(outer=BoundedNesterov(control_variates=True)), plans.slow_link(), plans.streaming_diloco(8, 2, 1)],
    ids=["own steps and variates", "default", "another merge"],
)
def test_the_place_of_the_state_does_not_change_the_model(device, tmp_path, plan):
    models = []
    for name, kinds in {"device": ["resident", "cpu"], "host": ["offloaded", "cpu"]}.items():
        ((first, second),) = device.run(pair, 1, DEVICE, tmp_path / name, kinds, plan)
        assert (" on far:0; " in first.said) == (name == "device")
        assert findings(first) == set()
        torch.testing.assert_close(first.result, second.result, rtol=0, atol=0)
        models.append(read_model(str(tmp_path / name / "objects"))["state_dict"])
    torch.testing.assert_close(*models, rtol=0, atol=1e-6)


def test_pooled_rounds_give_a_device_and_a_cpu_one_model(device, tmp_path):
    ((first, second),) = device.run(pair, 1, DEVICE, tmp_path, ["resident", "cpu"], plans.pooled(lr=0.01))
    assert findings(first) == set()
    torch.testing.assert_close(first.result, second.result, rtol=0, atol=0)


def test_a_device_that_rounds_otherwise_differs_from_a_cpu_only_in_the_last_digits(device, tmp_path):
    ((first, second),) = device.run(pair, 1, DEVICE, tmp_path, ["rounds otherwise", "cpu"], plans.slow_link())
    assert " on far:0; " in first.said
    assert not torch.equal(first.result["tied"], second.result["tied"])
    assert findings(first) == set()
    torch.testing.assert_close(first.result, second.result, rtol=0, atol=1e-6)


def test_the_positions_of_a_sparse_message_are_checked_without_a_race(device, tmp_path):
    plan = plans.streaming_diloco(16, 2, 6, codec=dopt.ErrorFeedback(dopt.TopK(0.05)))
    ((first, _),) = device.run(pair, 1, DEVICE, tmp_path, ["resident", "cpu"], plan)
    assert " on far:0; " in first.said


def checked_by_a_worker(_):
    seen = []

    def work():
        SideStream(torch.device(DEVICE)).adopt_thread()
        later.check(torch.ones(1, device=DEVICE), seen.append)

    with later.holding([]), ThreadPoolExecutor(1) as pool:
        pool.submit(work).result()
    return seen


def test_a_worker_reads_its_numbers_on_its_own_stream(device):
    assert device.run(checked_by_a_worker, 1, DEVICE) == [[[1.0]]]


class OwnCodec(dopt.Int8):
    pass


def test_a_custom_codec_stays_on_the_host(device, tmp_path):
    plan = plans.diloco(8, codec=dopt.ErrorFeedback(OwnCodec()))
    ((first, _),) = device.run(pair, 1, DEVICE, tmp_path, ["resident", "cpu"], plan)
    assert "in host memory, since a custom component" in first.said


def uploads_to_shape(place):
    module = Layers(2, 16)
    module.table = torch.nn.Embedding(500, 8)
    strategy = dopt.SiteStrategy(place.folder / "run", plans.slow_link(8), offload=True)
    with mock.patch("lightning_dopt.sites.anchors.staging", wraps=staging) as watched:
        place.trainer(strategy, max_steps=20).fit(module, [0] * 30)
    return {tuple(call.args[0].shape) for call in watched.to.call_args_list}


def test_an_offloaded_machine_uploads_its_layers_together_and_no_table(device):
    assert device.run(uploads_to_shape, 1, DEVICE) == [{(2 * (16 * 16 + 16),)}]


def short_of_memory(place):
    gpu().set_capacity(20 * 32 * 128 * 128)
    lines = []
    with mock.patch("lightning_dopt.strategies.machine.rounds.rank_zero_info", lines.append):
        place.trainer(dopt.SiteStrategy(place.folder / "run"), max_steps=4).fit(Layers(32, 128), [0] * 10)
    return lines


def test_the_state_stays_on_the_host_if_training_leaves_no_room(device):
    (lines,) = device.run(short_of_memory, 1, DEVICE)
    assert any("in host memory, since training takes" in line for line in lines)


# ---------------------------------------------------------------------- MPS


def under_rules_of_mps(_, folder):
    del os.environ["LOCAL_RANK"]  # each machine is a job of its own

    def script(machine):
        if machine.number:
            importlib.import_module("tests.support.pretended_gpu.mps").follow_rules()
            with pytest.raises(TypeError, match="MPS has no float64"):
                torch.ones(2, device=DEVICE).double()
        seed_everything(0, verbose=False)
        module = Classifier()
        accelerator = DEVICE if machine.number else "cpu"
        fit = machine.trainer(
            [ModelCheckpoint("saved"), Progress()], accelerator=accelerator, max_steps=40, enable_progress_bar=True
        )
        fit.fit(module, loader(20), loader(1, seed=1))
        return {name: value.cpu() for name, value in module.state_dict().items()}

    return [(outcome.result, findings(outcome)) for outcome in hosted(script, folder)]


def test_a_machine_with_the_rules_of_mps_trains_with_a_cpu(device, tmp_path):
    (((on_cpu, _), (on_mps, found)),) = device.run(under_rules_of_mps, 1, DEVICE, tmp_path)
    torch.testing.assert_close(on_mps, on_cpu, rtol=0, atol=0)
    assert "state" not in found


def alone_under_rules_of_mps(place, task):
    importlib.import_module("tests.support.pretended_gpu.mps").follow_rules()
    made = task(place)
    trainer = place.trainer("slow_link", max_steps=20, callbacks=[Progress()], enable_progress_bar=True)
    trainer.fit(made.module, **made.fit)
    return trainer.global_step


@pytest.mark.parametrize("task", [tasks.vision, tasks.llm])
def test_a_recipe_trains_alone_with_the_rules_of_mps(device, task):
    pytest.importorskip("transformers")
    assert device.run(alone_under_rules_of_mps, 1, DEVICE, task) == [20]
