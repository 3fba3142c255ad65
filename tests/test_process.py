"""The package leaves torch, Lightning and the process as they were, apart from the patches that the manual lists."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from lightning_dopt.callbacks import LowRank
from lightning_dopt.lightning import _private
from tests.support.repository import ROOT
from tests.support.versions import SHARDS

PATCHES = (ROOT / "docs" / "architecture.md").read_text(encoding="utf-8").partition("## Patches")[2]
AT_IMPORT = set(re.findall(r"^\| the import \|[^|`]*`([\w.]+)`", PATCHES, re.MULTILINE))
IN_USE = {
    "_CheckpointConnector._select_ckpt_path",
    "_CheckpointConnector.resume_start",
    "_AcceleratorConnector._check_config_and_set_final_flags",
    "BatchSizeFinder.setup",
    "tuning._check_scale_batch_size_configuration",
    *(f"DTensor.{name}" for name in ("item", "__float__", "__int__", "__bool__", "data", "__setitem__")),
}


@pytest.mark.slow
@pytest.mark.smoke
@SHARDS
def test_only_the_listed_patches_remain(tmp_path):
    command = [sys.executable, "-m", "tests.support.traces", str(tmp_path)]
    done = subprocess.run(
        command, capture_output=True, text=True, cwd=Path(__file__).parents[1], timeout=600, check=False
    )
    assert done.returncode == 0, done.stderr[-3000:]
    found = json.loads((tmp_path / "found.json").read_text())
    assert sorted(found.pop("import")) == sorted(AT_IMPORT)
    before, after = found.pop("norms of plain FSDP2")
    assert before == after
    assert len(found) >= 10
    assert {name: set(changed) - IN_USE for name, changed in found.items()} == {name: set() for name in found}
    assert all(name.rpartition(".")[2] in PATCHES for name in IN_USE)


@pytest.mark.parametrize("content", [{"callbacks": ["early stopping"]}, {"callbacks": {"other": {"best": 1.0}}}])
def test_only_a_checkpoint_of_low_rank_has_its_resume_explained(content, monkeypatch, tmp_path):
    patched = []
    monkeypatch.setattr(_private, "explain_failed_restores", patched.append)
    torch.save(content, tmp_path / "other.pt")
    assert torch.load(tmp_path / "other.pt", weights_only=True) == content
    assert not patched
    torch.save({"callbacks": {"LowRank": LowRank(2).state_dict()}}, tmp_path / "ours.pt")
    torch.load(tmp_path / "ours.pt", weights_only=True)
    assert patched
