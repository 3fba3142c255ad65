"""The package leaves torch, Lightning and the process as they were, apart from the patches that the manual lists."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.repository import ROOT
from tests.support.versions import SHARDS

AT_IMPORT = {"torch.load", "saving.pl_load", "_CheckpointConnector._select_ckpt_path"}
AFTER_FITS = AT_IMPORT | {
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
    assert set(found.pop("import")) == AT_IMPORT
    before, after = found.pop("norms of plain FSDP2")
    assert before == after
    assert len(found) >= 10
    assert {name: set(changed) - AFTER_FITS for name, changed in found.items()} == {name: set() for name in found}
    patches = (ROOT / "docs" / "architecture.md").read_text().partition("## Patches")[2]
    assert all(name.rpartition(".")[2] in patches for name in AFTER_FITS)
