"""The notebooks of the documentation run: in a kernel if they start processes from it, or with ``FULL=1``."""

from __future__ import annotations

import json
import os
import re
import sys
import tempfile
from pathlib import Path

import pytest

from tests.support import tiny_lm
from tests.support.forked import run
from tests.support.full import FULL

GPU_CHECK = Path(__file__).parents[2] / "docs" / "notebooks" / "gpu_check.ipynb"
"""It has a test of its own, and stores no output, since it has not run on a GPU."""
NOTEBOOKS = sorted(set(GPU_CHECK.parent.glob("*.ipynb")) - {GPU_CHECK})
SHORTER = {
    "diloco": {"max_steps=200": "max_steps=40"},
    "gossip": {"in range(30)": "in range(2)", "range(20, 601, 20)": "range(20, 41, 20)"},
}
"""What is put in the place of what, unless ``FULL=1``."""


@pytest.mark.slow
@pytest.mark.timeout(300)  # a new interpreter takes its time to import where processes share few cores
@pytest.mark.parametrize("path", NOTEBOOKS, ids=lambda path: path.stem)
def test_notebook_runs(path: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    nbformat, nbclient = pytest.importorskip("nbformat"), pytest.importorskip("nbclient")
    root = str(path.parents[2])
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(filter(None, (root, os.environ.get("PYTHONPATH")))))
    text = path.read_text()
    for long, short in SHORTER[path.stem].items():
        assert text.count(long) == 1
        text = text if FULL else text.replace(long, short)
    notebook = nbformat.reads(text, 4)
    if not FULL and ".fit(" not in text:  # a new kernel imports for ten seconds
        script = tmp_path / "cells.py"
        script.write_text("\n".join(cell.source for cell in notebook.cells if cell.cell_type == "code"))
        run([sys.executable, script], tmp_path, os.environ | {"MPLBACKEND": "Agg"})
        return
    client = nbclient.NotebookClient(notebook, timeout=200, resources={"metadata": {"path": str(tmp_path)}})
    with tempfile.TemporaryDirectory() as sockets:  # ranks of other tests can take a port before the kernel binds it
        client.config.KernelManager.merge({"transport": "ipc", "ip": f"{sockets}/kernel"})
        client.execute()


@pytest.mark.parametrize("path", NOTEBOOKS, ids=lambda path: path.stem)
def test_notebook_shows_its_results(path: Path) -> None:
    """They are read on the web, too, where nothing runs."""
    cells = [cell for cell in json.loads(path.read_text())["cells"] if cell["cell_type"] == "code"]
    kinds = [output["output_type"] for cell in cells for output in cell["outputs"]]
    assert "display_data" in kinds
    assert "error" not in kinds


@pytest.mark.slow
@pytest.mark.timeout(1200)
def test_the_check_of_a_gpu_runs_on_a_cpu_and_reports_every_step(tmp_path: Path) -> None:
    tiny_lm.save_model(tmp_path / "model")
    cells = json.loads(GPU_CHECK.read_text())["cells"]
    code = "\n".join("".join(cell["source"]) for cell in cells if cell["cell_type"] == "code")
    smaller = {
        "HuggingFaceTB/SmolLM2-135M-Instruct": str(tmp_path / "model"),
        "STEPS = 100": "STEPS = 16",
        'prefix="gpu_check_"': f"dir={str(tmp_path)!r}",
    }
    for long, short in smaller.items():
        assert code.count(long) == 1
        code = code.replace(long, short)
    (tmp_path / "cells.py").write_text(code)
    plain = {name: value for name, value in os.environ.items() if not name.endswith(("RANK", "WORLD_SIZE"))}

    variables = {"DEVICE": "cpu", "HF_DEACTIVATE_ASYNC_LOAD": "1"}  # in a fork, new threads race for torch's pool
    report = run([sys.executable, "cells.py"], tmp_path, plain | variables, timeout=1000)

    passed = re.findall(r"^--- (.+): exit status 0$", report, re.MULTILINE)
    assert passed == ["make gpu", "host", "join", "status", "export", "chat"], report
    (invitation,) = tmp_path.glob("*/first/dopt_run/invitation")
    assert invitation.read_text().strip() not in report
