"""On the pretended GPU: what the host waits for, in which order messages leave, and what happens when a rank or a number fails."""

from __future__ import annotations

import contextlib
import io
import time
import warnings
from datetime import timedelta
from functools import partial
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from lightning.pytorch import Callback, seed_everything
from torch.utils.data import DataLoader, DistributedSampler

import lightning_dopt as dopt
from benchmarks.gpu.life import weights_of
from benchmarks.gpu.models import Classifier, loader, sgd
from lightning_dopt import plans
from lightning_dopt._utils import later as _later
from lightning_dopt.comm import groups
from lightning_dopt.engine import drift, side_stream
from lightning_dopt.outer.isotropic import Isotropic
from tests.support.device_tools import DEVICE, MARKS, device_ranks, waits

pytestmark = MARKS
SLOW_LINK = {"link": dopt.Link(mbit=0.01), "link_step_seconds": 0.1}


@pytest.fixture(scope="module")
def device():
    yield from device_ranks(__name__)


class After(Callback):
    def __init__(self, action):
        self.action = action

    def on_train_batch_end(self, trainer, module, *_):
        self.action(trainer, module)


def fit(place, strategy, steps, action=lambda *_: None, module=None, **options):
    seed_everything(0, verbose=False)
    module = module or Classifier(sgd, norm=False)
    options["callbacks"] = [After(action), *options.get("callbacks", ())]
    place.trainer(strategy, max_steps=steps, log_every_n_steps=50, **options).fit(module, loader(32))
    return module


# ---------------------------------------------------------------------- the instrument


def refused(place):
    dist.init_process_group("nccl", rank=0, world_size=1)
    said = []
    for action in (
        lambda: dist.all_reduce(torch.zeros(1)),
        lambda: dist.all_reduce(torch.zeros(1, dtype=torch.int16, device=DEVICE)),
        lambda: dist.all_reduce(torch.zeros(2, 2, device=DEVICE).T),
        lambda: torch.zeros(2, device=DEVICE) + torch.zeros(2),
        lambda: torch.rand(2, device=DEVICE, generator=torch.Generator()),
        dist.barrier,
    ):
        with pytest.raises((RuntimeError, TypeError, ValueError)) as error:
            action()
        said.append(str(error.value))
    return said


def test_the_rules_are_enforced(device):
    words = ["device type cpu", "no torch.int16", "contiguous", "same device", "for generator", "guess the GPU"]
    (said,) = device.run(refused, 1, DEVICE)
    assert all(word in text for word, text in zip(words, said, strict=True)), said


# ---------------------------------------------------------------------- collectives


def without_a_bound_device(place):
    """A loop of torch alone, as Lightning before 2.5.5 creates its group, too."""
    dist.init_process_group("nccl", rank=place.rank, world_size=place.size)
    world = dopt.ProcessGroupWorld()
    steps = dopt.zeroth_order.ZerothOrder(world)
    x = torch.ones(4, device=DEVICE)
    steps.train({"x": x}, [0])
    steps.measure(lambda: float(x.square().sum() * (1 + place.rank)))
    world.run(steps.step([(0.1, 0.0)]))
    return x.tolist()


def test_a_world_knows_its_device(device):
    one, other = device.run(without_a_bound_device, 2, DEVICE)
    assert one == other != [1.0] * 4


def host_tensors(place, make):
    found = []

    def reduce(trainer, module):
        own = torch.tensor([1.0 + place.rank])
        found.extend(
            [trainer.strategy.all_gather(own).tolist(), trainer.strategy.reduce(own, reduce_op="sum").tolist()]
        )

    fit(place, make(), 1, reduce)
    return found


@pytest.mark.parametrize("make", [dopt.DiLoCoStrategy, dopt.ShardedStrategy, dopt.ZerothOrderStrategy])
def test_collectives_take_tensors_of_the_host(device, make):
    assert device.run(host_tensors, 2, DEVICE, make) == [[[[1.0], [2.0]], [3.0]]] * 2


def unseeded_pair(place):
    torch.manual_seed(0)
    module = Classifier(sgd, norm=False)
    torch.far.manual_seed_all(place.rank)
    place.trainer(dopt.ZerothOrderStrategy(parallel_passes=True), max_steps=2).fit(module, loader(4))
    return torch.rand(2, device=DEVICE).tolist()


def test_parallel_passes_share_the_generator_of_the_device(device):
    one, other = device.run(unseeded_pair, 2, DEVICE)
    assert one == other


# ---------------------------------------------------------------------- waiting and order


def ordinary_step(place, strategy):
    counts = []
    with mock.patch.object(dist, "all_reduce", wraps=dist.all_reduce) as reduces:
        fit(place, strategy, 6, lambda *_: counts.append((*waits(), reduces.call_count)))
    return [after - before for before, after in zip(counts[3], counts[4], strict=True)]


@pytest.mark.parametrize(
    ("strategy", "reduces"),
    [
        (dopt.DiLoCoStrategy(100), 0),
        (dopt.CompressedDDPStrategy(dopt.ErrorFeedback(dopt.Int8())), 1),  # the flags; the message is gathered
        (dopt.CompressedDDPStrategy(dopt.Identity()), 2),
    ],
    ids=["between rounds", "compressed", "uncompressed"],
)
def test_the_host_does_not_wait_in_an_ordinary_step(device, strategy, reduces):
    assert device.run(ordinary_step, 2, DEVICE, strategy) == [[0, 0, reduces]] * 2


def sent_labels(place, plan):
    labels, launch = [], dopt.engine.channel.Channel.launch

    def noted(channel, *args):
        labels.append(channel.label)
        return launch(channel, *args)

    with mock.patch.object(dopt.engine.channel.Channel, "launch", noted):
        fit(place, dopt.ReplicaStrategy(plan=plan), 4, module=Classifier())
    return labels


@pytest.mark.parametrize("plan", [plans.eager_diloco(2), plans.streaming_diloco(4, 1, 2)], ids=["eager", "streaming"])
def test_buffers_do_not_queue_behind_a_delayed_message(device, plan):
    for labels in device.run(sent_labels, 2, DEVICE, plan):
        assert labels
        assert [label == "buffers" for label in labels] == [True, False] * (len(labels) // 2)


def checked_on_a_side_stream(place):
    side, seen = side_stream.SideStream(torch.device(DEVICE)), []
    with side.work():
        _later.check(torch.ones(1, device=DEVICE), seen.append)
    _later.flush()
    early = list(seen)
    side.join()
    _later.flush()
    return early, seen


def test_numbers_of_a_side_stream_are_read_after_its_join(device):
    assert device.run(checked_on_a_side_stream, 1, DEVICE) == [([], [[1.0]])]


def read_on_a_side_stream(place):
    """Four ranks send in two phases, and check the first one on the side stream."""
    places, read = [], _later.read
    plan = plans.eager_diloco(2, codec=dopt.ErrorFeedback(dopt.Int8()))

    def backward(rank, weights, step):
        weights["x"].grad = weights["x"].detach() + rank

    with mock.patch.object(_later, "read", lambda *args: places.append(bool(_later._thread.held)) or read(*args)):
        dopt.Simulation(plan, 4, lambda _: {"x": torch.ones(64, 64, device=DEVICE)}, backward, sgd).run(6).finish()
    return places


def test_delayed_messages_queue_no_number_on_their_stream(device):
    (places,) = device.run(read_on_a_side_stream, 1, DEVICE)
    assert places
    assert not any(places)


# ---------------------------------------------------------------------- failures


def spoiled(place):
    finite = []

    class Spoil(Callback):
        def on_before_optimizer_step(self, trainer, module, optimizer):
            if place.rank == 1 and trainer.global_step == 1:
                module.model.head.weight.grad.fill_(float("nan"))

        def on_exception(self, trainer, module, error):
            finite.append(bool(weights_of(module).isfinite().all()))

    strategy = dopt.DiLoCoStrategy(2, timeout=4)
    with pytest.raises((FloatingPointError, dopt.SyncError)) as error:
        fit(place, strategy, 4, callbacks=[Spoil()])
    return finite, str(error.value)


def test_parameters_that_are_not_finite_are_not_sent(device):
    (finite, missed), (_, said) = device.run(spoiled, 2, DEVICE)
    device.renew()
    assert finite == [True]
    assert "rank 1, which failed at step" in missed
    assert "not finite and are not sent" in said


def late_for_a_round(place):
    """Rank 1 stays away for longer than rank 0 waits, but not until the backend's own timeout."""
    errors = []

    class Note(Callback):
        def on_exception(self, trainer, module, error):
            errors.append(str(error))
            (place.folder / "raised").touch()

    def sleep(trainer, module):
        if trainer.global_step == 1:
            return  # ranks compare what they have logged after the first batch, and that is no round
        while place.rank == 1 and not (place.folder / "raised").exists():
            time.sleep(0.05)
        if place.rank == 1:
            raise InterruptedError

    with mock.patch.object(groups, "patience", return_value=0.2), pytest.raises((dopt.SyncError, InterruptedError)):
        fit(place, dopt.DiLoCoStrategy(3, timeout=600), 4, sleep, callbacks=[Note()])
    return errors


def test_a_rank_that_misses_a_round_is_named_before_the_backend_gives_up(device):
    (error,), _ = device.run(late_for_a_round, 2, DEVICE)
    device.renew()
    assert "from rank(s) 1 (hanging or out of step)" in error
    assert groups.patience(timedelta(minutes=30)) == 30 * 60 - 30


def stuck_on_the_device(place):
    """The device of rank 0 never gets past a message, while its host continues."""
    printed = io.StringIO()

    def wait(trainer, module):
        deadline = time.monotonic() + 30
        while not (place.folder / "printed").exists() and time.monotonic() < deadline:
            time.sleep(0.05)
            if "\n" in printed.getvalue():
                (place.folder / "printed").touch()

    with (
        mock.patch.object(groups, "patience", return_value=0.5),
        mock.patch.object(groups, "complete", lambda work, timeout: work.wait()),
        mock.patch.object(torch.far.Event, "query", return_value=place.rank != 0),
        mock.patch.object(dopt.comm.ledger.Ledger, "stalled_between"),
        contextlib.redirect_stderr(printed),
    ):
        fit(place, dopt.GossipStrategy(), 1, wait)
    return printed.getvalue()


def test_a_device_that_waits_is_reported_before_the_backend_gives_up(device):
    assert "1 rank(s) wait for rank(s) 1 at step 1, sync 'parameters'" in device.run(stuck_on_the_device, 2, DEVICE)[0]


# ---------------------------------------------------------------------- unlike models of GPUs


def drifting(place, plan, error):
    """Rank 1 has other QR and SVD. Returns what must be equal on all ranks, and the number of warnings."""
    qr, svd, kept = torch.linalg.qr, torch.linalg.svd, []
    factor = 1.0 + error * place.rank

    def other_qr(*args, **options):
        q, r = qr(*args, **options)
        return torch.return_types.linalg_qr((q * factor, r))

    def other_svd(*args, **options):
        u, s, vh = svd(*args, **options)
        return torch.return_types.linalg_svd((u * factor, s, vh))

    class Keep(Callback):
        def on_before_optimizer_step(self, trainer, module, optimizer):
            anchors = [lane.anchor.cpu() for runner in trainer.strategy.engine.runners for lane in runner.lanes]
            kept[:] = [torch.cat(anchors) if anchors else weights_of(module)]

    strategy = dopt.ReplicaStrategy(plan=plan)
    with (
        mock.patch.multiple(torch.linalg, qr=other_qr, svd=other_svd),
        mock.patch.object(drift, "EVERY", 4),
        warnings.catch_warnings(record=True) as caught,
    ):
        warnings.simplefilter("always")
        fit(place, strategy, 4, callbacks=[Keep()])
    return kept[0], sum("drifted apart" in str(warning.message) for warning in caught)


LOW_RANK = dopt.ErrorFeedback(dopt.LowRank(1))


@pytest.mark.parametrize(
    "plan",
    [
        plans.diloco(2, codec=LOW_RANK),
        dopt.Plan([dopt.Sync(when=dopt.Every(2), outer=Isotropic())]),
        plans.compressed_ddp(LOW_RANK),
    ],
    ids=["QR", "SVD", "parameters"],
)
def test_ranks_that_drift_apart_are_united(device, plan):
    (one, warned), (other, _) = device.run(drifting, 2, DEVICE, plan, 0.01)
    (alone, _), (apart, _) = device.run(drifting, 2, "cpu", plan, 0.01)
    assert (alone - apart).norm() > 1e-5
    assert one.equal(other)
    assert warned == 1
    assert device.run(drifting, 2, DEVICE, plan, 0.0)[0][1] == 0


# ---------------------------------------------------------------------- the default device, and streams


def with_a_default_device(place, strategy, default):
    seed_everything(0, verbose=False)
    module, samples = Classifier(norm=False), loader(32).dataset
    # Torch's own sampler cannot shuffle under another default device.
    batches = DataLoader(samples, 4, sampler=DistributedSampler(samples, place.size, place.rank, shuffle=False))
    torch.set_default_device(default)
    try:
        trainer = place.trainer(strategy(), max_steps=12, enable_checkpointing=True)
        trainer.fit(module, batches, batches)
    finally:
        torch.set_default_device(None)
    return weights_of(module)


@pytest.mark.parametrize(
    "strategy",
    [
        partial(dopt.SlowLinkStrategy, **SLOW_LINK),
        partial(dopt.SlowLinkStrategy, 4, bits=1, process_group_backend="gloo"),
        partial(dopt.CompressedDDPStrategy, "adaptive", **SLOW_LINK),
        partial(dopt.CompressedDDPStrategy, dopt.LowRank(2)),
        partial(dopt.GossipStrategy, codec="rounded", outer_step=True),
        partial(dopt.PooledStrategy, 4),
    ],
    ids=["slow_link", "one bit over gloo", "adaptive_ddp", "low rank", "fast_gossip", "pooled"],
)
def test_the_default_device_changes_no_weight(device, strategy):
    usual, other = (device.run(with_a_default_device, 2, DEVICE, strategy, default) for default in ("cpu", DEVICE))
    torch.testing.assert_close(other, usual, rtol=0, atol=1e-6)


def streams_of_fragments(place):
    with mock.patch.object(torch.far, "stream", wraps=torch.far.stream) as entered:
        fit(place, dopt.SlowLinkStrategy(8, fragments=4, process_group_backend="gloo"), 16)
    return len({id(call.args[0]) for call in entered.call_args_list})


def test_all_fragments_share_one_stream(device):
    assert device.run(streams_of_fragments, 2, DEVICE) == [1, 1]
