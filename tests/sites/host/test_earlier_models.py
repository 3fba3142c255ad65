"""Earlier models, the way back to them, and a folder after a power cut. A Trainer fills the folder through the port."""

import asyncio
import json
import shutil
from contextlib import contextmanager
from itertools import pairwise

import pytest
import torch
from lightning.pytorch.callbacks import LambdaCallback
from safetensors.torch import load_file

from lightning_dopt import attach
from lightning_dopt.sites import closing
from lightning_dopt.sites.model import read_model
from lightning_dopt_command import main
from lightning_dopt_command.store import kept, log, packs, places, status
from lightning_dopt_command.store.client import Client
from lightning_dopt_command.store.host import needs, repair, rewind
from lightning_dopt_command.store.host.invitation import VARIABLE
from lightning_dopt_command.store.host.server import Host
from lightning_dopt_command.store.stores import RewoundError
from tests.support.hosts import LOOPBACK, client
from tests.support.trainer_tools import Regressor, regression, trainer

pytestmark = pytest.mark.slow
STEPS = 240


class Counting(Regressor):
    """Has a buffer that no round averages."""

    def __init__(self):
        super().__init__()
        self.register_buffer("batches", torch.tensor(0))

    def on_train_batch_end(self, *_):
        self.batches += 1


@contextmanager
def serving(folder):
    host = Host(folder, 0, LOOPBACK)
    host.start()
    try:
        yield host.invitation(LOOPBACK)
    finally:
        host.stop()


@contextmanager
def launched(folder):
    with serving(folder) as invitation, pytest.MonkeyPatch.context() as patch:
        variables = {"DOPT_DIR": folder, "DOPT_STORE": invitation.url, "DOPT_SITE": "pc", VARIABLE: invitation.word}
        for name, value in variables.items():
            patch.setenv(name, str(value))
        patch.setattr("lightning_dopt.sites.proposal.Proposal._needs_snapshot", every_ten_rounds)
        patch.setattr("lightning_dopt.sites.pace.Pace.with_times", lambda _, offer: offer)
        (folder / "progress.json").write_bytes(bytes(20))  # as after a power cut
        yield


def fit(folder, steps, checkpoint=None):
    """Train as the host's own machine, and return the step and the state with which it has begun."""
    began = []

    def note(fitting, module, *_):
        if not began:
            began.extend([fitting.global_step, {name: t.clone() for name, t in module.state_dict().items()}])

    with launched(folder):
        callback = LambdaCallback(on_train_batch_start=note)
        fitting = trainer("slow_link", 1, max_steps=steps, max_epochs=-1, callbacks=[callback])
        fitting.fit(Counting(), regression(), ckpt_path=checkpoint)
        fitting.save_checkpoint(folder / "last.ckpt")
    return began


def every_ten_rounds(_, record):
    return record.last or record.tail_rounds >= closing.SNAPSHOT_ROUNDS


def stored_steps(folder):
    return log.steps_in(path.name for path in folder.glob("objects/snapshots/*"))


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    folder = tmp_path_factory.mktemp("host")
    (folder / "objects").mkdir()
    (folder / "objects" / "founder").write_text("pc")
    (folder / places.MACHINE).write_text(places.MachineFile("pc", "", True).to_text())
    return folder


@pytest.fixture
def folder(trained, tmp_path):
    if not stored_steps(trained):
        fit(trained, STEPS)
    return shutil.copytree(trained, tmp_path / "run")


def test_a_week_leaves_models_of_the_last_hours_of_yesterday_and_of_its_first_days():
    steps = []
    for minute in range(2, 7 * 1440, 2):
        steps = kept.thinned([*steps, minute], kept.MOST, 0, minute + 2)
        hours = [(minute + 2 - step) / 60 for step in steps]
        if minute > 2 * 1440:
            assert len(hours) == kept.MOST
            assert hours[0] >= 24
            assert all(older <= 4 * (newer + 1) for older, newer in pairwise([*hours, 0]))


@pytest.mark.parametrize("models", [0, 3])
def test_earlier_models_stay_within_the_budget(folder, models):
    def size(pattern):
        return sum(path.stat().st_size for path in folder.glob(f"objects/{pattern}/**/*") if path.is_file())

    assert len(stored_steps(folder)) > 8
    state = max(folder.glob("objects/state-parts/*"), key=lambda path: size(f"state-parts/{path.name}"))
    one = size(f"parts/{stored_steps(folder)[-1]:010}") + size(f"state-parts/{state.name}")
    needs.set_budget(folder, (models + 0.5) * one / 1e9)
    fit(folder, STEPS + 8)
    assert len(stored_steps(folder)) == len(list(folder.glob("objects/parts/*"))) == models + 2


@pytest.mark.parametrize("packed", [False, True])
def test_the_run_continues_from_the_model_that_an_export_of_the_step_has(folder, tmp_path, capsys, packed):
    step = stored_steps(folder)[3]
    last = read_model(str(folder))["state_dict"]
    if packed:
        packs.write(folder / "objects", packs.loose(folder / "objects")[1:-9])
    main(["status", str(folder)])
    assert f" {step}, " in capsys.readouterr().out.partition("earlier models")[2]
    main(["export", str(folder), str(tmp_path / "model"), "--step", str(step + 1)])
    assert f"has the model of step {step} " in capsys.readouterr().out
    earlier = load_file(tmp_path / "model" / "model.safetensors")
    assert 0 < earlier["batches"] <= step + 2
    assert not any(torch.equal(earlier[name], last[name]) for name in last)

    main(["rewind", str(folder), "--step", str(step)])
    began, state = fit(folder, step + 16, folder / "last.ckpt")
    assert began == step
    torch.testing.assert_close(state, earlier, rtol=0, atol=0)
    assert read_model(str(folder))["step"] == step + 16
    torch.testing.assert_close(read_model(str(folder / "before-rewind-1"))["state_dict"], last, rtol=0, atol=0)


def test_a_plain_loop_resumes_only_checkpoints_from_after_the_rewind(tmp_path):
    def loop(steps):
        model = torch.nn.Linear(4, 4)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        with launched(tmp_path), attach(model, optimizer, "slow_link") as run:
            resumed = run.resume(tmp_path / "last.pt")
            for _ in run.steps(steps):
                model(torch.ones(1, 4)).square().sum().backward()
                optimizer.step()
                optimizer.zero_grad()
            run.save(tmp_path / "last.pt")
        return resumed

    assert [loop(8), loop(32)] == [0, 8]
    main(["rewind", str(tmp_path), "--step", "8"])
    assert [loop(16), loop(24)] == [0, 16]


def test_a_machine_of_the_old_history_can_neither_write_nor_read_after_a_rewind(folder):
    step = stored_steps(folder)[1]

    async def story(invitation):
        async with client(invitation) as machine, client(invitation) as watcher:
            training = Client(machine, 100, print)
            training.establish(log.RUN)
            watching = Client(watcher, 100, print)
            assert await training.names("rounds") == await watching.names("rounds")
            await asyncio.to_thread(asyncio.run, rewind.rewind(str(folder), step))
            with pytest.raises(RewoundError):
                await training.create(log.at("rounds", 999), b"")
            with pytest.raises(RewoundError):
                await training.names("rounds")
            assert log.steps_in(await watching.names("rounds"))[-1] == step

    with serving(folder) as invitation:
        asyncio.run(story(invitation))


def test_a_missing_or_damaged_model_is_refused_and_the_run_stays(folder, capsys):
    steps = stored_steps(folder)
    next(folder.glob(f"objects/parts/{steps[0]:010}/*/0.0")).write_bytes(b"")
    for step, line in [(-1, f"its stored steps: {steps[0]}, "), (steps[0], "is damaged")]:
        for words in (["rewind", str(folder)], ["export", str(folder), str(folder / "out")]):
            with pytest.raises(SystemExit, match="2"):
                main([*words, f"--step={step}"])
            assert line in capsys.readouterr().err
    assert stored_steps(folder) == steps


@pytest.mark.parametrize("kinds", ["rounds", "parts", "snapshots data", "state-parts readings names"])
def test_the_run_continues_after_a_power_cut_has_damaged_its_newest_files(folder, kinds):
    assert asyncio.run(repair.repair(folder)) == ""
    for kind in kinds.split():
        file = max(path for path in (folder / "objects" / kind).rglob("*") if path.is_file())
        file.write_bytes(file.read_bytes()[:10] + bytes(50))
    (folder / places.MACHINE).write_bytes(b"")
    assert asyncio.run(repair.repair(folder)).startswith(f"ignoring {len(kinds.split())} damaged file")
    began, _ = fit(folder, STEPS + 16)
    assert began >= STEPS - 8
    assert read_model(str(folder))["step"] == STEPS + 16


def test_the_host_states_its_disk_and_its_traffic(folder):
    async def read():
        reader, _ = await status.connect(str(folder))
        return json.loads(await reader.read(log.MODEL)), await status.summary(reader)

    model, summary = asyncio.run(read())
    # Four machines send 21 MB in each of 2,700 rounds a day.
    large = vars(summary) | {"message_bytes": 21e6, "sync_every": 8, "head": log.Record(0, step_seconds=4.0)}
    large["machines"] = [status.MachineCounts(name, last=log.Offer("", name, 0)) for name in "abcd"]
    for host, receivers in [("a", 3), ("server", 4)]:
        expected = pytest.approx(receivers * 3 * 21e6 * 2700, rel=1e-3)
        assert needs.daily_traffic(model, status.Summary(**large), host) == (4, expected)
    line = needs.disk_line({"pieces": [[10**9, 0, 0]]}, budget=20e9, free=60e9)
    assert "up to 70 GB of disk, 20 GB of it for earlier models" in line
    assert "12 GB for each further machine" in line
    assert "only 60 GB are free" in line
