"""The real launchers with commands that have several fits. The commands only report their progress, without torch."""

from pathlib import Path

import pytest

from tests.support.hosted_commands import machines as machines
from tests.support.hosted_commands import python

TELLS = """
from lightning_dopt_command.store import progress
def tell(fits, stage):
    progress.CommandProgress(fits=fits, stage=stage).write(here)
    if fits:
        join()
"""


@pytest.mark.slow
@pytest.mark.parametrize(("stage", "starts"), [("training", 4), ("refused", 1), ("finished", 1), ("starting", 1)])
def test_only_a_crash_in_training_is_restarted(machines, stage, starts):
    script = f"{TELLS}assert not (here / 'progress.json').exists(); count(); tell(1, {stage!r}); sys.exit(7)"
    assert machines.join(".", *python(script)).status() == 7
    assert len(Path("b/starts").read_text()) == starts
    assert Path("b/unfinished").exists()
    assert machines.join(".", *python("join()")).status() == 0
    assert not Path("b/unfinished").exists()


@pytest.mark.slow
def test_a_host_that_fails_after_its_fits_serves_a_machine_that_is_between_them(machines):
    host = machines.host(*python(f"{TELLS}until('b/joined'); tell(2, 'finished'); sys.exit(7)"))
    script = f"{TELLS}tell(1, 'finished'); until('next'); tell(2, 'finished'); until('end')"
    joiner = machines.join("a/invitation", "--name", "second", *python(script))
    host.says("still serves second;")
    Path("next").touch()
    assert host.status() == 7
    Path("end").touch()
    assert joiner.status() == 0


@pytest.mark.slow
@pytest.mark.parametrize("fits", [0, 1])
def test_no_machine_waits_for_a_fit_that_the_host_will_not_begin(machines, fits):
    patient = "import lightning_dopt_command.hosted.hosting as h; h.NOTICE_SECONDS = 100"
    host = machines.host(*python(f"{TELLS}until('b/starts'); tell({fits}, 'finished'); sys.exit(7)"), setting=patient)
    script = f"{TELLS}tell({fits}, 'finished'); count(); until('next'); tell({fits}, 'starting'); until('never')"
    joiner = machines.join("a/invitation", *python(script))
    assert host.status() == 7
    Path("next").touch()
    assert joiner.status() == 1
    assert f"the host's command has ended before fit {fits + 1}" in joiner.said


@pytest.mark.slow
def test_options_reach_the_command_and_hold_for_one_start(machines):
    script = "join(); sys.exit(sum(name in os.environ for name in ('DOPT_ALLOW_CHANGES', 'DOPT_LOCAL_FITS')))"
    options = ["--machines", "3", "--allow_changes", "--local_fits", "--restarts", "0"]
    assert machines.host(*options, *python(script)).status() == 2
    assert Path("a/objects/machines").read_text() == "3"
    assert machines.host(*python(script)).status() == 0
    assert not Path("a/objects/machines").exists()
