"""``dopt status``: its arithmetic on known readings, and its counts against real runs."""

import asyncio
import json
import re
import subprocess
import sys
from dataclasses import replace

import pytest

from lightning_dopt.cli import main, report_page
from lightning_dopt.cli.report_page import Options, runs
from lightning_dopt.comm import Link
from lightning_dopt_command import overview, readings
from tests.support.hosts import Relay
from tests.support.ports import free_port
from tests.support.watched import BATCH, FIT, RESUMES, Programs, until


def machine(name, rate, waiting=0.0, dropped=0.0, first=0, last=100, state=readings.TRAINING):
    """The readings of a process in a run with two steps a second."""
    found = [
        readings.Reading(
            name,
            start=f"{name}{first}",
            time=first + seconds,
            step=2 * (first + seconds),
            last_step=1000,
            seconds=seconds,
            samples=rate * seconds,
            dropped=dropped * rate * seconds,
            waited=waiting * seconds,
            loss_sum=3.0 * seconds,
            losses=seconds,
            sent=10 * seconds,
        )
        for seconds in range(0, last - first + 1, 5)
    ]
    return [*found[:-1], replace(found[-1], state=state)]


@pytest.mark.parametrize(
    ("a", "b", "in_lockstep", "speedup", "cause"),
    [
        ({"rate": 90}, {"rate": 90}, False, 2.0, ""),
        ({"rate": 90}, {"rate": 30}, False, 4 / 3, "b computes 3.0 times slower than a"),
        ({"rate": 60, "waiting": 0.4}, {"rate": 70, "waiting": 0.3}, False, 1.3, "a waits for rounds 40% of the time"),
        ({"rate": 90}, {"rate": 90, "dropped": 0.5}, False, 1.5, "50% of the samples of b were not counted"),
        ({"rate": 90}, {"rate": 90, "last": 50}, False, 1.0, "b is away"),
        ({"rate": 25, "waiting": 0.75}, {"rate": 25}, True, 0.5, "b computes 4.0 times slower than a"),
        (
            {"rate": 20, "waiting": 0.8},
            {"rate": 20, "waiting": 0.8},
            True,
            0.4,
            "all machines wait for the link, at least 80% of the time",
        ),
    ],
)
def test_what_the_second_machine_is_worth(a, b, in_lockstep, speedup, cause):
    run = overview.overview_of("run", machine("a", **a) + machine("b", **b), 101, in_lockstep)
    assert (run.speedup, run.held_back_by) == (pytest.approx(speedup), cause)
    assert run.seconds_left == 400


def test_an_ended_run_counts_all_starts_and_no_pause_between_them():
    a = machine("a", 10, state="stopped") + machine("a", 10, first=300, last=400, state="finished")
    b = machine("b", 10, last=50) + machine("b", 10, first=345, last=395, state="finished")
    b[3] = replace(b[3], state=readings.ALONE)
    run = overview.overview_of("run", a + b, 10_000)
    assert (run.state, run.speedup, run.held_back_by) == ("finished", 1.5, "b was away for 50% of the time")
    assert [(each.share, each.sent_bytes) for each in run.machines] == [(2 / 3, 2000), (1 / 3, 1000)]
    assert {event.seconds: event.what for event in run.events if event.machine == "b"} == {
        0: "joined",
        15: "was cut off",
        20: "was connected again",
        50: "went silent",
        345: "returned",
        395: "finished",
    }


@pytest.mark.slow
def test_a_long_run_keeps_few_readings_with_the_same_facts():
    whole, kept = machine("a", 10, last=10_000), {}
    whole[77] = replace(whole[77], state=readings.ALONE)
    for number, reading in enumerate(whole):
        kept[number] = readings.Reading.parse(reading.encoded)
        readings.thin(kept, 50)
    assert len(kept) == 50
    assert {number // 200 for number in kept} == set(range(11))
    thinned, expected = (overview.overview_of("run", each, 10_000) for each in (kept.values(), whole))
    assert overview.terminal.as_text(thinned) == overview.terminal.as_text(expected)


@pytest.mark.slow
def test_damaged_readings_are_named_and_status_needs_no_torch(tmp_path):
    good = {"machine": "a\x1b[2J", "start": "s", "diverged": 1, "of_a_later_release": 1}
    bad = [[], {}, good | {"step": "1"}, good | {"time": float("nan")}, good | {"sent": 10**400}]
    (tmp_path / readings.FILE).write_text("\n".join([*map(json.dumps, [good, *bad]), '{"mach']))
    code = "import sys, lightning_dopt_command as c; c.main(); assert 'torch' not in sys.modules"
    text = subprocess.check_output([sys.executable, "-c", code, "status", tmp_path], text=True)
    assert "Damaged readings are left out: 6." in text
    assert "training loss  not finite" in text
    assert "\x1b" not in text


@pytest.mark.slow
def test_logs_without_readings_name_what_is_missing(tmp_path, capsys):
    pytest.importorskip("bokeh")
    (tmp_path / "metrics.csv").write_text("step,loss,comm/total_bytes,time/elapsed_s\n0,1.0,5,1\n")
    with pytest.raises(SystemExit, match="2"):
        main(["status", str(tmp_path)])
    assert "callbacks.RunStatus" in capsys.readouterr().err
    main(["report", str(tmp_path), "--mbit=20", "--ms=25", f"--output={tmp_path}/report.html"])
    assert "--mbit and --ms have no effect: time over the link needs comm/latencies" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.timeout(400)
@pytest.mark.parametrize("strategy", ["slow_link", "ddp"])
def test_two_machines_with_fixed_ranks_and_a_resume(strategy, tmp_path, monkeypatch):
    monkeypatch.setattr("lightning_dopt.callbacks.readings_file.LAST_SECONDS", 60.0)
    with Programs(tmp_path) as programs:
        for steps in (16, 32):
            job = f"{FIT} {RESUMES} --trainer.callbacks.dirpath {tmp_path}/saved --trainer.strategy {strategy}"
            job += f" --trainer.max_steps {steps} --trainer.num_nodes 2"
            master = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}
            for node in "01":
                programs.start(node, job, NODE_RANK=node, **master)
            said, _ = map(programs.finish, "01")
        run = programs.status("0/runs")
        text = programs.dopt("status 0/runs")
    assert f"Training 1,024 weights with {strategy} on 2 machines (here: CPU)" in said
    assert re.search(r"val/acc +0.25 -> 0.75\n", said)
    assert re.search(r"val/loss +(.* -> .*)", said)[1] == re.search(r"validation loss +(.*)", text)[1]
    assert "Finished at step 32 of 32" in text
    assert [(each["state"], each["share"]) for each in run["machines"]] == [("finished", 0.5)] * 2
    assert run["machines"][1]["round_trip_seconds"] is not None
    assert [event["step"] for event in run["events"] if event["what"] == "returned"] == [16, 16]
    lines = (tmp_path / "0/runs/lightning_logs/version_1" / readings.FILE).read_bytes().splitlines()
    assert readings.Reading.parse(lines[-1]).samples == 16 * BATCH
    (logged,) = runs([tmp_path / "0/runs"], Options(Link(20, 25)))
    assert logged.link_seconds
    if strategy == "ddp":  # it counts neither bytes nor waiting
        assert (run["sent_bytes"], run["speedup"]) == (None, None)
        return
    assert run["ddp_bytes"] == 2 * 32 * 4 * 1024
    # The logs lack what the first start has sent after its checkpoint.
    assert 1.0 <= run["machines"][0]["sent_bytes"] / logged.sent.last < 1.5
    assert 0 < run["speedup"] <= 2
    assert run["sync_every"] >= 8


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_the_bytes_of_both_machines_are_those_on_the_link(tmp_path, monkeypatch):
    monkeypatch.setattr("lightning_dopt.strategies.machine.features.reporter.LAST_READING_SECONDS", 60.0)
    job = "--model.width 512 --model.machines 2 --trainer.max_steps 32 --trainer.strategy sites"
    job += " --trainer.strategy.min_sites 2 --trainer.strategy.pace false"
    job += " --trainer.strategy.plan slow_link --trainer.strategy.plan.sync_every 8"

    async def train():
        async with Relay(programs.port) as relay:
            programs.train("home", job, relay.address)
            while programs.started["home"].poll() is None:
                await asyncio.sleep(0.05)
            return relay.bytes

    with Programs(tmp_path) as programs:
        programs.host("rented")
        programs.train("rented", job)
        until((tmp_path / "rented/trains").exists)
        wire = asyncio.run(train())
        assert re.search(r"link +\S+ Mbit/s, round trip \S+ ms", programs.finish("home"))
        said = programs.finish("rented")
        sent = {each["name"]: each["sent_bytes"] for each in programs.status("server/dopt_run")["machines"]}
    # The rest are headers, and the last message, which may be fetched after the host has counted.
    assert 0.8 < sent["rented"] / wire["down"] <= 1.0
    assert 0.7 < sent["home"] / wire["up"] <= 1.0
    assert f"{sent['rented'] / 1e6:.3g} MB by this machine; DDP would have sent " in said


@pytest.mark.slow
def test_a_host_that_trains_alone_sends_nothing(tmp_path, monkeypatch):
    monkeypatch.setattr("lightning_dopt.strategies.machine.features.reporter.LAST_READING_SECONDS", 60.0)
    with Programs(tmp_path) as programs:
        programs.host("rented")
        programs.train("rented", "--trainer.max_steps 16")
        assert " sent" not in programs.finish("rented")
        run = programs.status("server/dopt_run")
    assert (run["state"], run["sent_bytes"], run["ddp_bytes"]) == ("finished", 0, 0)
    assert [point["step"] for point in run["machines"][0]["val"]] == [0, 16]


@pytest.mark.parametrize(("other", "ending"), [(2.0, "2"), (3.0, "(of one machine only)")])
def test_a_validation_loss_that_is_not_merged_is_marked(other, ending):
    a = [replace(reading, val_loss=2.0, val_step=reading.step) for reading in machine("a", 10)]
    b = [replace(reading, val_loss=other, val_step=reading.step) for reading in machine("b", 10)]
    assert overview.wording.figures(overview.overview_of("run", a + b, 101))["validation loss"].endswith(ending)


def test_close_events_share_one_label():
    run = overview.overview_of("run", [reading for name in "abcd" for reading in machine(name, 10)], 101)
    marks = report_page.machines.columns(run)["events"]
    assert marks["text"][:4] == ["1-4", "", "", ""]
    assert len(marks["x"]) == len(run.events)
