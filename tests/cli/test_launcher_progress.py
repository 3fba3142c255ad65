"""Launchers check a machine before its command starts, and then follow its steps. The commands have no torch."""

import re
import shutil
from pathlib import Path

import pytest

from lightning_dopt_command.hosted.steps import Hang, Restarts
from lightning_dopt_command.readings import FINISHED, Reading
from lightning_dopt_command.relay.messages import RELEASE
from tests.support.hosted_commands import machines as machines
from tests.support.hosted_commands import python

pytestmark = pytest.mark.slow
REPORTS = """
def report(**fields):
    (here / "reading.json").write_text(json.dumps({"machine": "m", "start": "s", **fields}))
(here / "name").write_text(os.environ["DOPT_SITE"])
join()
"""
HANGS = "report(state='hung', idle=200); until('never')"


def with_own_copy(folder):
    Path(folder, "own/0123/rounds").mkdir(parents=True)
    Path(folder, "own/0123/rounds/0000000008").touch()


def test_rare_crashes_do_not_use_up_the_restarts(machines):
    script = REPORTS + "n = count(); report(step=50 * n, steps=50); sys.exit(n < 4)"
    assert machines.join(".", "--restarts", "1", *python(script)).status() == 0
    assert Path("b/starts").read_text() == "...."


@pytest.mark.parametrize("ends", [[(500, 500), (500, 200)], [(100, 2), (900, 2)]])
def test_crashes_at_one_step_or_after_few_steps_do(ends):
    restarts = Restarts(1)
    granted = []
    for step, steps in ends:
        restarts.note_end(1, step, steps)
        granted.append(restarts.take())
    assert granted == [True, False]


def test_a_process_without_readings_hangs_unless_it_has_finished():
    for reading, expected in [(Reading("m", "s"), 80), (Reading("m", "s", state=FINISHED), 0), (None, 0)]:
        hang = Hang()
        assert [hang.seconds(reading, 40) for _ in range(3)] == [0, 0, expected]


def test_a_finished_host_names_a_hung_machine_and_ends(machines):
    host = machines.host(*python("join(); until('end')"))
    machines.join("a/invitation", "--name", "home", *python(REPORTS + HANGS)).says("seems to hang")
    Path("end").touch()
    assert host.status() == 0
    assert "training on home hangs" in host.said


def test_a_hung_command_is_restarted_on_request(machines):
    joiner = machines.join(".", "--kill_hung", "3", *python(f"{REPORTS}if count() == 1: {HANGS}"))
    assert joiner.status() == 0
    assert Path("b/starts").read_text() == ".."


def test_the_port_stays_open_after_the_command_of_the_host_has_failed(machines):
    host = machines.host("--restarts", "0", *python("join(); until('fail'); sys.exit(7)"))
    joiner = machines.join("a/invitation", "--name", "home", *python("join(); until('end')")).says("reached")
    Path("fail").touch()
    host.says("no longer trains, and still serves home")
    Path("end").touch()
    assert (joiner.status(), host.status()) == (0, 7)


def test_copies_of_folders_get_names_of_their_own(machines):
    script = python(REPORTS + "count(); until('end')")
    started = [machines.host(*script)]
    machines.has("a/starts")
    with_own_copy("a")
    for original, copy in ("ab", "bc"):
        shutil.copytree(original, copy, ignore=shutil.ignore_patterns("starts", "uploads", ".*"))
        started.append(machines.start("join", "a/invitation", "--dir", copy, *script).says("takes a new name"))
        machines.has(f"{copy}/starts")
    names = [Path(folder, "name").read_text() for folder in "abc"]
    assert len(set(names)) == 3
    assert not Path("b/own").exists()
    named = machines.start("join", "a/invitation", "--dir", "d", "--name", names[0], *script)
    assert named.status() == 2
    assert "another machine of the run has this name" in named.said
    Path("end").touch()
    assert [each.status() for each in started] == [0, 0, 0]
    assert [path.read_text() for path in Path().glob("*/starts")] == ["."] * 3


@pytest.mark.parametrize(
    ("setting", "line"),
    [
        ("roster.RELEASE = 'format 99 (version 0.1.0)'", "(version 0.1.0); update this machine to the host's release"),
        ("roster.RELEASE = '0.8.0'", "the host has 0.8.0; update the host to this machine's release"),
        ("messages.PATH = '/unknown'", "the host has an earlier one; update the host to this machine's release"),
    ],
)
def test_another_release_is_refused_with_the_machine_to_update(machines, setting, line):
    machines.host(setting=f"from lightning_dopt_command.relay import messages, roster; {setting}")
    joiner = machines.join("a/invitation", *python(REPORTS))
    assert joiner.status() == 2
    assert joiner.said.endswith(line + "\n")
    assert not Path("b/name").exists()


def test_the_launcher_of_an_earlier_release_takes_the_host_for_a_later_one():
    """Up to 0.8.0, it refuses a host if the first two numbers of that release are larger than its own."""
    assert [int(number) for number in re.findall(r"[0-9]+", RELEASE)[:2]] > [0, 8]


def test_a_machine_with_its_own_copy_starts_while_the_host_is_away(machines):
    host = machines.host()
    assert machines.join("a/invitation", *python("join()")).status() == 0
    with_own_copy("b")
    host.process.kill()
    host.status()
    impatient = "import lightning_dopt_command.hosted.joining as j; j.PATIENCE = 0"
    joiner = machines.join("a/invitation", *python(REPORTS), setting=impatient)
    assert joiner.status() == 0
    assert "starts from this machine's own copy" in joiner.said
