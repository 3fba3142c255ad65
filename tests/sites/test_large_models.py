"""Large models stay off a slow link, and no work is lost on the way; scaled up on the virtual clock."""

from __future__ import annotations

import io

import pytest
import torch

from benchmarks.hosted import large_models, week
from lightning_dopt.sites import compact, differences, reunion, snapshots, trees
from lightning_dopt.sites.anchors import Anchor
from lightning_dopt.sites.model import model_in
from lightning_dopt_command.store.client import Client, now
from lightning_dopt_command.store.log import open_run
from tests.support.scaled_runs import HOME, HOUR, LENGTH, MINUTE, ScaledRun, first_weights, loss_of
from tests.support.virtual_host import have_one_model
from tests.support.virtual_store import VirtualStore


@pytest.mark.parametrize(("bits", "error"), [(16, 1e-4), (8, 0.02), (4, 0.2)])
@pytest.mark.parametrize("scale", [1e-30, 1.0, 1e15])
def test_rounded_values_are_stored_without_loss(bits, error, scale):
    values = scale * torch.randn(301, 999, generator=torch.Generator().manual_seed(0))
    values[:2] = values[:, 0] = 0.0
    assert compact.exactly(values, bits) is values
    rounded = values.clone()
    compact.round_(rounded, bits)
    stored = b"".join(trees.stream(compact.exactly(rounded, bits)))
    assert len(stored) == pytest.approx(values.numel() * compact.bytes_per_value(bits), rel=0.01)
    assert torch.equal(compact.unpacked(trees.read(io.BytesIO(stored))), rounded)
    for near in (rounded, compact.unpacked(compact.roughly(values, bits))):
        assert (near - values).double().norm() < error * values.double().norm()
        assert not near[values == 0].any()


def test_frozen_and_infinite_weights_are_not_rounded():
    fragment = ScaledRun(1e9, 1.0).run.layout.fragments[0]
    values = torch.randn(fragment.numel)
    values[-1] = -torch.inf
    anchor = Anchor(fragment, values.clone())
    anchor.round(exact=fragment.names[:1])
    assert torch.equal(anchor.values, values)


@pytest.mark.slow
def test_the_work_of_an_outage_counts_within_two_minutes(tmp_path):
    seconds, steps = large_models.outage(tmp_path)
    assert seconds < 2 * MINUTE
    assert steps > 600 - 2 * seconds  # it has first waited about as long as the return takes


@pytest.mark.slow
def test_a_late_join_takes_three_bytes_a_weight_and_shows_its_progress(tmp_path):
    seconds, nbytes, lines = large_models.late_join(tmp_path)
    assert seconds < 10 * MINUTE
    assert nbytes < 3
    assert any("machine home: downloads" in line and "[#####" in line for line in lines)


@pytest.mark.slow
def test_a_machine_counts_from_the_start_at_a_host_at_home(tmp_path):
    assert large_models.host_at_home(tmp_path) > 0.8


@pytest.mark.slow
def test_a_run_at_a_host_that_only_serves_ends_soon(tmp_path):
    assert large_models.only_serving(tmp_path, steps=160) < 5 * MINUTE


@pytest.mark.slow
def test_a_restart_downloads_only_rounds(tmp_path):
    assert large_models.restart(tmp_path) < 1


@pytest.mark.slow
def test_machines_train_during_the_first_snapshot_and_the_export_needs_no_last_one():
    world = ScaledRun(135e6, 0.5, steps=100)

    async def story():
        world.start("one", HOME)
        world.start("two", HOME)
        sites = await world.end()
        assert now() - world.times["one"][-1] < 3 * MINUTE
        client = Client(VirtualStore(world.disk), 20.0, print)
        aliases = {name: [name, [LENGTH], "float32"] for name in first_weights()}
        constants = trees.pack({"about": None, "aliases": aliases, "rest": {}})
        await snapshots.write_constants(client, "0-00000000", constants)
        return sites, await model_in(client, await open_run(client, None))

    sites, model = world.play(story())
    assert max(times[0] for times in world.times.values()) < 5
    assert len(world.disk.keys("snapshots")) == 1
    assert have_one_model(world.run, sites)
    torch.testing.assert_close(model["state_dict"], sites[0].weights.tensors, rtol=0, atol=0)


@pytest.mark.slow
def test_differences_from_one_model_give_the_mean_and_not_the_sum(monkeypatch):
    world = ScaledRun(135e6, 2.0)
    brought = []
    difference_of = differences.of

    def noting(own, shared, bits):
        if own.fragment.slot == 0:
            brought.append((own.values.clone(), shared.values.clone()))
        world.schedule = lambda step: 0.0
        return difference_of(own, shared, bits)

    async def story():
        for name in "abc":
            world.start(name, HOME)
        await world.wait(20)
        for name in "abc":
            world.cut(name, 200)
        await world.wait(HOUR, lambda: len(world.lines("was merged")) == 3)

    monkeypatch.setattr(differences, "of", noting)
    world.play(story())
    assert [len(offer.get("corrections", ())) for offer in world.returns()] == [0, 0, 0]
    mean = torch.stack([own for own, _ in brought]).mean(0)
    history = max((site.history for site in world.run.sites.values()), key=lambda history: history.head.step)
    merged = next(iter(history.anchors.values())).values
    assert (merged - mean).norm() < 0.15 * (brought[0][1] - mean).norm()


@pytest.mark.slow
def test_steps_during_the_upload_count_if_no_other_machine_has_taken_them():
    def trained(outage):
        world = ScaledRun(1e9, 8.0, steps=120, pretrained=True)

        async def story():
            world.start("home", HOME)
            await world.wait(100)
            world.cut("home", outage)
            return await world.end()

        (site,) = world.play(story())
        return world, loss_of(site.weights.tensors)

    world, loss = trained(outage=200)
    assert world.returns()[0]["samples_alone"] < 40
    assert world.counted()["home"] == pytest.approx(120, abs=4)
    assert loss < 1.1 * trained(outage=0)[1]


@pytest.mark.slow
def test_the_counter_does_not_jump_over_dropped_steps(monkeypatch):
    monkeypatch.setattr(reunion, "share_of", lambda *_: (0.0, "it has too few samples"))
    world = ScaledRun(1e5, 1.0, steps=100)

    async def story():
        world.start("host", slower=2)
        world.start("home", HOME)
        await world.wait(10)
        world.cut("home", 70)
        return await world.end()

    assert have_one_model(world.run, world.play(story()))
    assert world.lines("waiting for the run to get from step")
    assert not any("returned" in record for record in world.run.records)
    assert world.counted().total() >= 100


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_a_day_with_each_kind_of_fault_ends_with_one_good_model(tmp_path):
    """The faults are three times as frequent as in the week of the benchmark."""
    day = week.simulate(tmp_path, seed=1, days=1.0, pause=1.5 * HOUR)
    assert day.faults >= 8
    assert day.has_one_model
    assert day.counted > 0.8
    assert day.loss < 0.1
    assert 0 < day.kept_bytes <= week.KEPT_BYTES
    assert day.peak_bytes < 60 * week.WEIGHTS + day.kept_bytes
