"""An error that the user can mend takes one line, on every rank. Any other keeps its traceback."""

from __future__ import annotations

import errno
import io
from datetime import timedelta

import pytest

from lightning_dopt.errors import Refusal, RefusalError, as_refusal
from lightning_dopt.sites import snapshots
from lightning_dopt.strategies.machine.leader import Leader
from lightning_dopt_command import main
from lightning_dopt_command.store.client import Client, DamagedError
from tests.support.site_fits import site
from tests.support.trainer_tools import Regressor, on_ranks, regression, trainer
from tests.support.virtual_store import Bucket, VirtualStore, run_virtually

INSIDE = {
    "status": "overview.sources.source_of",
    "stop": "overview.commands.status.connect",
    "host": "hosted.parse_host",
    "join": "hosted.parse_join",
}


def raising(error):
    def fail(*_):
        raise error

    return fail


@pytest.mark.slow
def test_an_error_of_the_leader_is_a_refusal_on_all_ranks_or_on_none(tmp_path):
    cases = [
        (RefusalError("text"), ValueError),
        (as_refusal(TimeoutError("text")), TimeoutError),
        (DamagedError("text"), OSError),
        (ValueError("text"), ValueError),
        (OSError("text"), OSError),
    ]

    class Fails(Regressor):
        def on_train_start(self):
            leader = Leader(timedelta(seconds=100), lambda: False)
            self.refusals = []
            for error, kind in cases:
                with pytest.raises(kind, match=r"^text$") as raised:
                    leader.run(raising(error))
                self.refusals.append(isinstance(raised.value, Refusal))
            leader.close(failed=False)

    def work(rank):
        module = Fails()
        trainer(site(tmp_path), max_steps=1).fit(module, regression())
        return module.refusals

    assert on_ranks(work) == [[True, True, True, False, False]] * 2


@pytest.mark.parametrize("command", INSIDE)
@pytest.mark.parametrize("kind", [ValueError, OSError])
def test_a_bug_in_a_command_keeps_its_traceback(command, kind, monkeypatch, tmp_path):
    monkeypatch.setattr(f"lightning_dopt_command.{INSIDE[command]}", raising(kind("a bug")))
    with pytest.raises(kind, match="a bug"):
        main([command, str(tmp_path)])


@pytest.mark.parametrize("command", INSIDE)
@pytest.mark.parametrize("error", [RefusalError("is refused"), PermissionError(errno.EACCES, "is denied", "a")])
def test_a_refusal_and_an_error_of_the_system_take_one_line(command, error, monkeypatch, tmp_path, capsys):
    monkeypatch.setattr(f"lightning_dopt_command.{INSIDE[command]}", raising(error))
    with pytest.raises(SystemExit, match="2"):
        main([command, str(tmp_path)])
    assert capsys.readouterr().err == f"dopt {command}: {error}\n"


def test_a_full_folder_for_temporary_files_is_refused(monkeypatch):
    class Full(io.BytesIO):
        write = writelines = raising(OSError(errno.ENOSPC, "No space left on device"))

    client = Client(VirtualStore(Bucket()), 10.0, print)
    run_virtually(snapshots.write_blobs(client, "index", "parts", [snapshots.Blob.of([b"weights"], print)]))
    monkeypatch.setattr(snapshots, "IN_MEMORY", 0)
    monkeypatch.setattr("tempfile.TemporaryFile", Full)
    with pytest.raises(Refusal, match=r"No space left.*set TMPDIR"):
        snapshots.Blob.of([b"weights"], print)
    with pytest.raises(Refusal, match=r"No space left.*set TMPDIR"):
        run_virtually(snapshots.download(client, "index"))
