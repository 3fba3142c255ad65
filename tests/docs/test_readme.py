"""The README's examples run as they stand. Needs nothing but an installed package and README.md beside this folder."""

from __future__ import annotations

import os
import re
import sys
from pathlib import Path

import pytest

from tests.support.forked import run

README = (Path(__file__).parents[2] / "README.md").read_text()


def blocks(language: str) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```", README, flags=re.MULTILINE | re.DOTALL)


ENVIRONMENT = {k: v for k, v in os.environ.items() if k not in ("RANK", "LOCAL_RANK", "WORLD_SIZE")}
DOPT = [sys.executable, "-m", "lightning_dopt.cli"]


def test_readme_has_the_blocks_tested_here() -> None:
    assert len(blocks("python")) == 2
    assert len(blocks("yaml")) == 1


@pytest.mark.parametrize("index", range(2))
def test_python_block_runs_as_a_script(index: int, tmp_path: Path) -> None:
    script = tmp_path / "example.py"
    script.write_text(blocks("python")[index])
    out = run([sys.executable, script], tmp_path, ENVIRONMENT)
    if index == 0:
        assert "has sent 77 bytes of payload" in out


def test_yaml_block_trains(tmp_path: Path) -> None:
    (tmp_path / "config.yaml").write_text(blocks("yaml")[0])
    run([*DOPT, "fit", "-c", "config.yaml"], tmp_path, ENVIRONMENT)
