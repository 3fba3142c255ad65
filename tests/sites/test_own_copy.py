"""Every start begins from the machine's own copy, unless that is damaged or of another run."""

from __future__ import annotations

import os
import re
import time
from pathlib import Path

import pytest
import torch
from lightning.pytorch import Callback
from lightning.pytorch.demos.boring_classes import BoringModel
from torch.utils.data import DataLoader

from lightning_dopt import SiteStrategy, plans
from lightning_dopt.engine import host_memory
from lightning_dopt.processes.save_times import SaveTimes
from lightning_dopt.sites import own_copy, patience, reunion
from lightning_dopt.sites.model import read_model
from lightning_dopt.strategies.restarts.damaged import is_damaged
from lightning_dopt_command.store.client import now
from lightning_dopt_command.store.stores import FolderStore
from tests.support.hosted_scripts import hosted
from tests.support.scaled_runs import HOME, ScaledRun
from tests.support.virtual_host import have_one_model


@pytest.fixture
def world(tmp_path, monkeypatch):
    monkeypatch.setattr(own_copy, "EVERY", 8.0)
    return ScaledRun(3e6, 1.0, steps=70, folder=tmp_path)


def play(world, fault):
    """Train on two machines, with a fault after 14 steps."""

    async def story():
        world.start("host")
        world.start("home", HOME)
        await world.wait(14)
        await fault()
        return await world.end()

    assert have_one_model(world.run, world.play(story()))


@pytest.mark.slow
def test_work_alone_is_merged_after_a_restart_although_the_run_is_further(world):
    async def new_address():
        world.cut("home", 30)
        await world.wait(29)
        world.kill("home")
        await world.wait(10)
        world.start("home", HOME)

    play(world, new_address)
    (offer,) = world.returns()
    assert offer["samples_alone"] > 12


@pytest.mark.slow
@pytest.mark.parametrize("crash_after", [0, 16], ids=["before its rounds alone", "during them"])
def test_a_machine_starts_while_the_host_is_away(world, crash_after):
    async def crash():
        world.kill("host")
        world.cut("home", 45)
        await world.wait(crash_after)
        world.kill("home")
        world.start("home", HOME)
        await world.wait(45 - crash_after)
        world.start("host")

    play(world, crash)
    assert len(world.lines("trains on its own, from its copy")) == 1
    assert world.counted()["home"] > 62


@pytest.mark.slow
def test_a_machine_trains_if_the_link_fails_while_it_catches_up(world):
    async def crash():
        world.kill("home")
        await world.wait(6)
        world.start("home", (10, 1))
        await world.wait(2)
        world.cut("home", 20)
        await world.wait(19)
        assert world.times["home"][-1] > now() - 2

    play(world, crash)


@pytest.mark.slow
def test_work_for_a_run_that_was_taken_back_is_not_merged(world):
    async def replace_run():
        world.kill("home")
        world.cut("home", 20)
        world.start("home", HOME)
        world.disk.objects["model.json"] += b" "

    with pytest.raises(OSError, match="the run was replaced or taken back"):
        play(world, replace_run)
    assert not world.returns()


@pytest.mark.slow
def test_a_copy_brings_back_the_rounds_that_the_host_has_lost(world):
    async def power_cut():
        before = set(world.disk.objects)
        await world.wait(30)
        for name in ("host", "home"):
            world.kill(name)
        for key in set(world.disk.objects) - before:
            world.disk.delete(key)
        world.run.seen.clear()
        world.start("home", HOME)

    play(world, power_cut)
    (offer,) = world.returns()
    assert offer["share"] == 1.0
    assert offer["reached"] > 30


@pytest.mark.slow
@pytest.mark.parametrize("files", ["run.json", "rounds/*", "head/*/*", "parts/*/*/2.0", "**/*"])
def test_a_damaged_copy_is_passed_over_in_one_line_and_written_again(world, files):
    world.run.steps = 30

    async def power_cut():
        world.kill("home")
        for path in filter(Path.is_file, world.folder.glob(f"home/own/*/{files}")):
            path.write_bytes(bytes(path.stat().st_size // 2))
        world.start("home", HOME)
        await world.end()
        world.start("home", HOME)

    play(world, power_cut)
    assert len(world.lines("is damaged")) == 1


def test_a_checkpoint_with_a_hole_or_without_its_end_is_damaged(tmp_path):
    path = tmp_path / "last.ckpt"
    torch.save(torch.ones(4096), path)
    whole = path.read_bytes()
    assert not is_damaged(path, "")
    for content in (b"", whole[:-100], whole[:4096] + bytes(4096) + whole[8192:]):
        path.write_bytes(content)
        with pytest.warns(UserWarning, match="is damaged, so it is not used"):
            assert is_damaged(path, "it is not used")


class SilentUntil(Callback):
    """Cuts this process off from the run's folder, until it has reached a step."""

    def __init__(self, step):
        self.step = step
        self.is_silent = True
        FolderStore.silence = lambda store: 100.0 * self._blocks(store)
        for name in ("get", "put", "create", "keys"):
            setattr(FolderStore, name, self._failing(getattr(FolderStore, name)))

    def _blocks(self, store):
        return self.is_silent and store.url == os.environ["DOPT_STORE"]

    def _failing(self, request):
        async def failing(store, *arguments):
            if self._blocks(store):
                raise OSError("the host is away")
            return await request(store, *arguments)

        return failing

    def on_train_batch_start(self, trainer, *_):
        self.is_silent = trainer.global_step < self.step


@pytest.mark.slow
@pytest.mark.parametrize("damages_checkpoint", [False, True])
def test_a_trainer_restarts_without_the_host(tmp_path, damages_checkpoint):
    def script(machine):
        (tmp_path / "objects" / "founder").unlink(missing_ok=True)  # the host only serves
        own_copy.EVERY = 0.0
        own_copy.COST = 1e9
        SaveTimes.is_due = True
        if machine.start and damages_checkpoint:
            Path("dopt_run/restart/checkpoint/last.ckpt").write_bytes(b"")
        trainer = machine.trainer([SilentUntil(45)] if machine.start else [], max_steps=50)
        trainer.fit(BoringModel())
        return trainer.global_step

    (only,) = hosted(script, tmp_path, machines=1, crash_at=24)
    assert "trains on its own, from its copy" in only.said
    assert "its model was merged" in only.said
    assert only.said.count("last.ckpt is damaged") == damages_checkpoint
    assert only.batches[0].step > 0
    assert only.result == 50


@pytest.mark.slow
@pytest.mark.parametrize("batch_size", [1, 16], ids=["its own", "the run's"])
def test_a_dropped_model_is_kept_for_an_export(tmp_path, batch_size):
    class Counting(BoringModel):
        """Each step moves its weight by the same amount, in the direction of its machine."""

        def __init__(self, direction):
            super().__init__()
            self.direction = direction
            torch.nn.init.zeros_(self.layer.bias)

        def training_step(self, batch, index):
            time.sleep(0.02)
            return -0.01 * self.direction * self.layer.bias[0]

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 1.0)

    class Outage(SilentUntil):
        def on_train_batch_start(self, trainer, *_):
            self.is_silent = 8 <= trainer.global_step < 60
            if trainer.global_step == 59:
                while not (tmp_path / "far").exists():
                    time.sleep(0.01)

    class Waits(Callback):
        def on_train_batch_start(self, trainer, *_):
            if trainer.global_step >= 50:
                (tmp_path / "far").touch()
                time.sleep(0.0 if "reconnected" in (tmp_path / "said-1").read_text() else 0.5)

    def script(machine):
        reunion.FARTHEST = 20
        patience.LONGEST_WAIT = 0.0
        callback = Waits()
        if machine.number:
            callback = Outage(0)
            callback.is_silent = False
        loader = DataLoader(torch.zeros(1600, 32), batch_size if machine.number else 4)
        strategy = SiteStrategy(plan=plans.diloco(4, outer_lr=1.0, outer_momentum=0.0, nesterov=False), grace=0.5)
        machine.trainer([callback], max_steps=100, strategy=strategy).fit(Counting(1 - 2 * machine.number), loader)

    _, other = hosted(script, tmp_path)
    (folder,) = re.findall(r"keeps the dropped model; `dopt export (\S+)`", other.said)
    moved = read_model(folder)["state_dict"]["layer.bias"][0].item()
    assert ("its model replaces the shared model" in other.said) == (batch_size == 16)
    assert moved > 0.3 if batch_size == 16 else moved < -0.3


@pytest.mark.slow
def test_work_for_a_run_that_has_ended_is_kept_after_a_restart(world):
    async def story():
        world.start("host")
        world.start("home", HOME)
        await world.wait(14)
        world.cut("home", 30)
        await world.wait(29)
        world.kill("home")
        await world.end()
        (saved,) = world.folder.glob("home/own/*/rounds/*")
        world.start("home", HOME)
        await world.end()
        return saved.name

    step = world.play(story())
    assert [path.name for path in world.folder.glob("home/dropped/*/rounds/*")] == [step]
    assert world.lines("keeps the dropped model")


@pytest.mark.slow
def test_a_machine_without_memory_for_an_outage_is_refused_before_its_first_step(tmp_path):
    def script(machine):
        module = BoringModel()
        nbytes = 4 * sum(parameter.nbytes for parameter in module.parameters())
        host_memory._available_and_total = lambda: (nbytes, nbytes)
        machine.trainer(max_steps=1).fit(module)

    (only,) = hosted(script, tmp_path, machines=1, check=False)
    assert "its copy for an outage needs" in only.said
    assert not only.batches
