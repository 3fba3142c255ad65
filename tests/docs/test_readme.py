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


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_the_example_trains_without_a_warning_of_the_package(tmp_path: Path) -> None:
    (example,) = blocks("python")
    script = tmp_path / "example.py"
    script.write_text(example)
    out = run([sys.executable, script], tmp_path, ENVIRONMENT, timeout=280)
    assert list(tmp_path.rglob("*step=200.ckpt"))
    (loss,) = re.findall(r"validation loss: (\S+)", out)
    assert float(loss) < 3.0  # guessing a byte has 5.5
    # Lightning's own advice depends on the machine: its cores, its GPUs and its installed loggers.
    assert not re.findall(r"(?:lightning_dopt\S*|example\.py):\d+: .*", out)
