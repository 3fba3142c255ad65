"""Every method on the pretended GPU, simulated: it equals the CPU, resumes from the host, and reads no number in a step."""

from __future__ import annotations

import io
from unittest import mock

import pytest
import torch

import lightning_dopt as dopt
from benchmarks.compress.compressors import COMPRESSORS
from lightning_dopt import optim
from lightning_dopt.comm import lockstep
from lightning_dopt.compress.quantize import Dither
from lightning_dopt.engine.checks import ParameterChecks
from lightning_dopt.engine.distance import sketch
from lightning_dopt.engine.drift import Drift
from lightning_dopt.engine.variates.replica import REPORT_EVERY
from lightning_dopt.outer import BoundedNesterov
from lightning_dopt.strategies.pipeline.runtime.links import AQSGD, Clapping, Direct, MessageInfo, Plain, Spec
from tests.support.device_plans import PARTS, accepted, plan_of, world_size
from tests.support.device_tools import DEVICE, MARKS, device_ranks, waits
from tests.support.published_plans import MADE

pytestmark = MARKS
SHAPES = {"body.weight": (48, 40), "body.bias": (48,), "head.weight": (16, 48)}
READS = {"l-greco", "byte budget", "choco budget", "l_greco", "dilocox", "fedce", "fedzip"}
"""Methods that choose by values, which the host reads once per round."""
DECIDES_ONCE = {"slow_link"}
"""Methods in which each rank reads one number after the first round, to see if the classes differ."""


@pytest.fixture(scope="module")
def device():
    yield from device_ranks(__name__)


def drawn(shape, seed, device):
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed)).to(device, non_blocking=True)


def simulation(plan, device):
    def init(rank):
        return {name: 0.1 * drawn(shape, 0, device) for name, shape in SHAPES.items()}

    def backward(rank, weights, step):
        for p in weights.values():
            p.grad = p.detach() + drawn(p.shape, 100 * step + rank, device)

    return dopt.Simulation(plan, world_size(plan), init, backward, accepted(plan))


def decoded_into(place, codec, count):
    payload = codec.encode(drawn((count,), 0, "cpu"))
    expected, found = torch.zeros(count), torch.full((count,), torch.nan, device=DEVICE)
    codec.decode_add(payload, expected, 1 / 3)
    codec.decode_into(payload.to(DEVICE), found, 1 / 3)
    return expected.equal(found.cpu())


@pytest.mark.parametrize("count", [5, 512, 777])
@pytest.mark.parametrize("codec", [dopt.Int8(), dopt.Int4()], ids=repr)
def test_a_device_that_writes_a_message_gets_the_bits_of_a_host_that_adds_it(device, codec, count):
    assert device.run(decoded_into, 1, DEVICE, codec, count) == [True]


def devices_of_noise(place, dtype):
    return {tensor.device.type for tensor in Dither(0, torch.device(DEVICE)).tiles(3, 8, dtype)}


@pytest.mark.parametrize("dtype", [torch.float32, torch.int32])
def test_compiled_loops_get_their_noise_on_the_device(device, dtype):
    assert device.run(devices_of_noise, 1, DEVICE, dtype) == [{DEVICE}]


def by_host(state):
    """As Lightning loads a checkpoint."""
    file = io.BytesIO()
    torch.save(state, file)
    file.seek(0)
    return torch.load(file, map_location="cpu", weights_only=False)


def resumed_midway(plan, device):
    """The weights at the end, and the reads of the host in steps, except the checks that belong to rounds."""
    run, half = simulation(plan, device), 1 if all(s.when.due(1) and s.when.due(2) for s in plan) else 2
    checked, finite = [], ParameterChecks.finite

    def counted(self, lanes, label, step, rare=False):
        before = waits()[0]
        finite(self, lanes, label, step, rare)
        checked.append(rare * (waits()[0] - before))

    with mock.patch.object(ParameterChecks, "finite", counted):
        run.run(half)
        lockstep([engine.wait_pending() for engine in run.engines])
        for engine in run.engines:
            engine.load_state_dict(by_host(engine.state_dict()))
        checked.clear()
        with mock.patch.object(Drift, "in_anchors", return_value=False):
            before = waits()[0]
            run.run(half + 1)
            reads = waits()[0] - before - sum(checked)
    run.finish()
    return torch.cat([p.detach().cpu().flatten() for replica in run.replicas for p in replica.values()]), reads


def on_both(place, name):
    return [resumed_midway(plan_of(name), device) for device in (DEVICE, "cpu")]


@pytest.mark.parametrize("name", [*PARTS, *(name for name in MADE if name not in PARTS)])
def test_methods(device, name):
    (((there, reads), (here, _)),) = device.run(on_both, 1, DEVICE, name)
    torch.testing.assert_close(there, here, rtol=0, atol=1e-5)
    if name in DECIDES_ONCE:
        assert reads == world_size(plan_of(name))
    else:
        assert reads == 0 or name in READS


def reads_of_the_default(rounds, **options):
    """The reads of each rank in later rounds of four steps."""
    plan = dopt.plans.slow_link(4, fragments=1, outer=BoundedNesterov(**options))
    run = simulation(plan, DEVICE)
    run.run(4 * REPORT_EVERY)
    before = waits()[0]
    run.run(4 * rounds)
    return (waits()[0] - before) / world_size(plan)


def reads_for_variates(place, rounds):
    return reads_of_the_default(rounds) - reads_of_the_default(rounds, control_variates=False)


def test_watching_for_different_data_takes_one_read_in_several_rounds(device):
    assert device.run(reads_for_variates, 1, DEVICE, 3 * REPORT_EVERY) == [3]


def optimized(place, name):
    ends = []
    for device in (DEVICE, "cpu"):
        weights = [drawn(shape, 0, device).requires_grad_() for shape in ((48, 40), (48,))]
        inner = [torch.optim.SGD([p], lr=0.1, momentum=0.9, foreach=False) for p in weights]
        arguments = {"Combined": inner, "Dion2": [weights[:1]], "RandomScaling": inner[:1]}.get(name, [weights])
        optimizer, reads = getattr(optim, name)(*arguments), 0
        for step in range(3):
            for p in weights:
                p.grad = drawn(p.shape, step + 1, device)
            before = waits()[0]
            optimizer.step()
            reads += waits()[0] - before
            optimizer.load_state_dict(by_host(optimizer.state_dict()))
        ends.append((torch.cat([p.detach().cpu().flatten() for p in weights]), reads))
    return ends


@pytest.mark.parametrize("name", optim.__all__)
def test_optimizers(device, name):
    (((there, reads), (here, _)),) = device.run(optimized, 1, DEVICE, name)
    torch.testing.assert_close(there, here)
    assert reads == 0


def passed(place, link):
    ends = []
    for device in (DEVICE, "cpu"):
        sender, receiver, before = {}, {}, waits()[0]
        for step in range(3):
            x, info = drawn((8, 48), step, device), MessageInfo(0, fresh=not step, samples=torch.arange(8), seed=step)
            got = link.decode(link.encode(x, sender, info), Spec((8, 48), x.dtype, x.device), receiver, info)
        assert got.device == x.device
        ends.append((waits()[0] - before, got.cpu()))
    return ends


@pytest.mark.parametrize(
    "link", [Plain(), Direct(dopt.Int8()), Clapping("FU", 0.5, dopt.TopK(0.1)), AQSGD(dopt.Int4())], ids=repr
)
def test_pipeline_messages(device, link):
    (((reads, there), (_, here)),) = device.run(passed, 1, DEVICE, link)
    torch.testing.assert_close(there, here)
    assert reads == 0


def on_unlike_models(place):
    """For each codec, what two models of GPU decode of one message; then their sketches of one vector, and the CPU's."""
    from tests.support.pretended_gpu import set_model

    x, found = drawn((48, 40), 0, DEVICE), {}
    payloads = {codec: codec.encode(x, 5) for codec in COMPRESSORS}
    try:
        for model in (0, 7):
            set_model(model)
            for codec, payload in payloads.items():
                found.setdefault(repr(codec), []).append(codec.decode(payload, x.shape, x.dtype, 5).cpu())
            found.setdefault("sketch", []).append(sketch([x.flatten()], 1).cpu())
            found.setdefault("own", []).append(
                torch.rand(4, device=DEVICE, generator=torch.Generator(DEVICE).manual_seed(1)).cpu()
            )
    finally:
        set_model(0)
    found["sketch"].append(sketch([x.flatten().cpu()], 1))
    return found


def test_shared_random_numbers_do_not_depend_on_the_model_of_the_gpu(device):
    (found,) = device.run(on_unlike_models, 1, DEVICE)
    assert not torch.equal(*found.pop("own"))
    assert [name for name, (first, *others) in found.items() if not all(map(first.equal, others))] == []
