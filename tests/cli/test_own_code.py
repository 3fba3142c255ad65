"""A file in the working directory replaces an installed package only in the user's own project."""

import sys
from importlib.machinery import PathFinder
from pathlib import Path

import pytest

from lightning_dopt.cli.own_code import add_working_directory


@pytest.mark.parametrize(
    ("words", "mode", "replaces"),
    [
        (["-c", "llm/finetune"], 0o700, False),
        (["--model", "net.Net"], 0o755, True),
        (["--config=own.yaml"], 0o755, True),
        (["-c", "own.yaml"], 0o775, False),
        (["--model=net.Net"], 0o1777, False),
    ],
)
def test_installed_packages_come_first(words, mode, replaces, tmp_path, monkeypatch):
    (tmp_path / "net.py").touch()
    (tmp_path / "torchmetrics.py").touch()
    (tmp_path / "own.yaml").write_text("model: {class_path: net.Net}")
    tmp_path.chmod(mode)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [entry for entry in sys.path if entry])
    add_working_directory(words)
    assert Path(PathFinder.find_spec("net").origin).parent == tmp_path
    assert (Path(PathFinder.find_spec("torchmetrics").origin).parent == tmp_path) == replaces
