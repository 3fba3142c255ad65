"""The engine with large models: memory, weights of 16 bits, and means in parts or in three bits."""

from types import SimpleNamespace

import pytest
import torch

import lightning_dopt as dopt
from lightning_dopt import plans
from lightning_dopt.comm import lockstep
from lightning_dopt.engine import host_memory as memory
from lightning_dopt.engine import mean, placement, shared_model
from lightning_dopt.engine.flight import Flight

BILLION = {str(k): torch.empty(250_000_000, dtype=torch.bfloat16, device="meta") for k in range(4)}
ONE_BIT = plans.slow_link(8, bits=1)
APART = ("rows", "vector")


@pytest.fixture
def machine(monkeypatch, tmp_path):
    """Sets the gigabytes of the device, the host, and the container."""

    def describe(device, host, container=None):
        monkeypatch.setattr(placement, "device_memory", lambda _: placement.DeviceMemory(device * 10**9, 12 * 10**9))
        monkeypatch.setattr(
            "psutil.virtual_memory", lambda: SimpleNamespace(total=host * 10**9, available=host * 10**9)
        )
        memory._LIMITS[0].write_text("max\n" if container is None else f"{container * 10**9}\n")

    monkeypatch.delenv("LOCAL_WORLD_SIZE", raising=False)
    monkeypatch.setattr("psutil.swap_memory", lambda: SimpleNamespace(total=0, free=0))
    monkeypatch.setattr(memory, "_LIMITS", (tmp_path / "memory.max", tmp_path / "absent"))
    return describe


@pytest.mark.parametrize(
    ("device", "host", "on_host", "pinned"), [(24, 64, True, True), (24, 16, True, False), (80, 64, False, False)]
)
def test_state_begins_on_the_host_and_moves_to_a_device_with_room(machine, device, host, on_host, pinned):
    machine(device, host)
    place = placement.Placement("auto", plans.slow_link(), BILLION)
    assert (place.on_host, place.pinned) == (True, False)
    place.settle()
    assert (place.on_host, place.pinned) == (on_host, pinned)
    assert "(12 GB)" in place.notice


def test_a_lack_of_memory_is_told_before_the_first_step(machine):
    machine(16, 512, container=8)
    with pytest.raises(ValueError, match="needs 14 GB of host memory, and 8 GB are available; train LoRA"):
        placement.Placement("auto", plans.slow_link(), BILLION)
    with pytest.warns(UserWarning, match="will not fit .* set offload='auto'"):
        placement.Placement(False, plans.slow_link(), BILLION)
    machine(16, 32)
    with pytest.raises(ValueError, match="44 GB of host memory for 4 ranks"):
        placement.Placement("auto", plans.slow_link(within=4), BILLION)
    machine(24, 8)
    assert "stay on meta, because offloading needs" in placement.Placement("auto", plans.slow_link(), BILLION).notice


def simulation(plan, n=2, dtype=torch.float32):
    """Weights of size 0.02 learn a target that is 0.002 away; the last of each tensor has no gradient."""
    generator = torch.Generator().manual_seed(0)
    start = {name: (0.02 * torch.randn(4096, generator=generator)).to(dtype) for name in "ab"}
    target = {name: x + 0.002 * torch.randn(4096, generator=generator) for name, x in start.items()}

    def backward(rank, weights, step):
        for name, x in weights.items():
            x.grad = (x.detach() - target[name] + 0.001 * torch.randn(4096, generator=generator)).to(dtype)
            x.grad[-1] = 0.0

    run = dopt.Simulation(plan, n, lambda _: start, backward, lambda xs: torch.optim.Adam(xs, 1e-5))
    return run, lambda: sum(float((run.stacked(name).float().mean(0) - target[name]).square().sum()) for name in "ab")


@pytest.mark.slow
def test_bfloat16_weights_learn_in_one_bit_what_they_learn_under_ddp():
    def learned(plan):
        run, loss = simulation(plan, dtype=torch.bfloat16)
        before = loss()
        run.run(400).finish()
        return before - loss(), run.bytes[0]

    ours, sent = learned(plans.slow_link(48, overlap=12, bits=1))
    assert ours > 0.9 * learned(dopt.Plan([dopt.Sync(what="gradients")]))[0]
    assert 8 * sent / 8192 / (400 / 48) < 1.3


def test_anchors_that_drift_apart_are_united_a_round_later():
    run, _ = simulation(plans.slow_link(4, fragments=1))
    one, other = (engine.runners[0].lanes[0].anchor for engine in run.engines)
    for engine in run.engines:
        engine._rounds.drift._active = True  # as on a GPU
    other.mul_(1.001)
    run.run(7)
    assert not torch.equal(one, other)
    with pytest.warns(UserWarning, match="step 8, .* drifted apart"):
        run.run(1)
    assert torch.equal(one, other)


def test_a_mean_travels_in_parts(monkeypatch):
    whole, in_parts = (simulation(ONE_BIT)[0].run(3) for _ in range(2))
    distance = whole.distance()
    monkeypatch.setattr(mean, "PART_BYTES", 1024)
    assert in_parts.distance() == distance
    assert in_parts.worlds[0].ledger.entry("consensus").messages == 8192 * 4 // 1024 + 1


@pytest.mark.parametrize(("n", "within"), [(2, 1), (4, 1), (4, 2)])
def test_the_parts_of_a_compressed_mean_travel_while_others_are_packed(n, within, monkeypatch):
    def compressed_means():
        found = [{} for _ in range(n)]
        lockstep([mean_of(engine, parts) for engine, parts in zip(run.engines, found, strict=True)])
        return [torch.cat([parts[name] for name in sorted(parts)]) for parts in found]

    def mean_of(engine, parts):
        def take(part, values):
            parts.update({field.name: field.of(values).flatten() for field in part.fields})

        average = shared_model.CompressedMean(engine)
        return engine.mean.consensus(engine.flat.lanes, engine.buffers, "consensus", take, average=average)

    def backward(rank, weights, step):
        for weight in weights.values():
            weight.grad = torch.randn_like(weight)

    start = {name: torch.zeros(size) for name, size in {"a": 2048, "b": 8192, "c": 2048}.items()}
    run = dopt.Simulation(plans.slow_link(16, within=within), n, lambda _: start, backward, torch.optim.SGD).run(2)
    whole = compressed_means()
    for module in (mean, shared_model):
        monkeypatch.setattr(module, "PART_BYTES", 2048 * 4)
    events = []
    channel, finish = shared_model.CompressedMean.channel, Flight.finish
    monkeypatch.setattr(shared_model.CompressedMean, "channel", lambda *args: events.append("sent") or channel(*args))
    monkeypatch.setattr(Flight, "finish", lambda flight: events.append("awaited") or finish(flight))
    torch.testing.assert_close(compressed_means(), whole, rtol=0, atol=0)
    assert events[:3] == ["sent", "sent", "awaited"]


@pytest.mark.parametrize(("n", "within"), [(2, 1), (4, 1), (4, 2)])
def test_the_compressed_mean_is_near_the_exact_one_and_leaves_unmoved_weights(n, within):
    run, _ = simulation(plans.slow_link(16, within=within), n)
    lanes = [engine.flat.lanes[0] for engine in run.engines]
    start = lanes[0].live.clone()
    run.run(5)
    exact = torch.stack([lane.live for lane in lanes]).mean(0)
    first, *others = lockstep(
        [shared_model.CompressedMean(e)(lane) for e, lane in zip(run.engines, lanes, strict=True)]
    )
    assert all(torch.equal(first, other) for other in others)
    assert (first - exact).norm() < 0.2 * (start - exact).norm()
    assert first[-1] == start[-1]
    sites = n // within
    sent = run.worlds[0].ledger.entry(shared_model.LABEL).bytes
    assert sent == 2 * (sites - 1) / sites * shared_model.compressed_bytes(4096 // within)
