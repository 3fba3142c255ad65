"""``dopt status``, ``stop`` and ``export`` find a hosted run by a machine's folder or by the invitation."""

import shutil
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from lightning_dopt_command import main
from lightning_dopt_command.store import status
from tests.support.hosted_commands import machines, python, until  # noqa: F401
from tests.support.trainer_tools import Regressor, regression, trainer


@pytest.mark.slow
def test_all_names_of_a_run_lead_to_it(machines, monkeypatch, capsys):  # noqa: F811
    def said(*words):
        capsys.readouterr()
        main(words)
        return capsys.readouterr().out

    host = machines.host()
    assert machines.join("a/invitation", *python("join()")).status() == 0
    assert "Training has not started yet" in said("status", "a")
    word, module = machines.word(), Regressor()
    with monkeypatch.context() as launched:
        launched.setenv("DOPT_DIR", str(machines.folder / "b"))
        launched.setenv("DOPT_STORE", f"dopt://127.0.0.1:{machines.port}")
        launched.setenv("DOPT_INVITATION", word)
        trainer("slow_link", 1, max_steps=12).fit(module, regression())

    for number, run in enumerate(["a", "b", "a/invitation", word]):
        assert "step 12 of 12" in said("status", run)
        assert word not in said("export", run, f"model{number}")
        torch.testing.assert_close(load_file(f"model{number}/model.safetensors"), dict(module.state_dict()))
        said("stop", run)
        until(lambda: "asked to stop" in said("status", word))
        said("stop", "--undo", run)
        until(lambda: "asked to stop" not in said("status", word))

    host.process.kill()
    host.status()
    assert "step 12 of 12" in said("status", "a")
    assert "model of step 12, from this machine's own copy (dopt://" in said("export", "b", "own")
    torch.testing.assert_close(load_file("own/model.safetensors"), dict(module.state_dict()))
    own = said("status", "b")
    assert "Finished at step 12 of 12" in own
    assert "only this machine's last report" in own
    assert "forwarded" not in own + said("export", "b", "again")

    for folder in Path("b/own").glob("*/readings"):  # a machine that was killed has left none
        shutil.rmtree(folder)
    monkeypatch.setattr(status, "TIMEOUT", 0.1)
    with pytest.raises(SystemExit):
        said("status", "b")
    assert "`dopt export b FOLDER` reads this machine's own copy" in capsys.readouterr().err


@pytest.mark.parametrize("command", [["status"], ["stop"], ["export", "model"]], ids=" ".join)
@pytest.mark.parametrize("word", ["dopt1" + "ab" * 50, "pt1" + "ab" * 50, "dopt1" + "ab" * 200], ids=len)
def test_a_mistyped_invitation_is_not_repeated(command, word, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(SystemExit):
        main([command[0], word, *command[1:]])
    (line,) = capsys.readouterr().err.splitlines()
    assert "invitation" in line
    assert "abab" not in line
    assert not list(Path().iterdir())
