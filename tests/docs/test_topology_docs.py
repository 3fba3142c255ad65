"""The generated parts of the topologies page: every named graph, its figures and its picture."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from docs import hooks
from lightning_dopt.topology import by_name, names, summary

DOCS = Path(__file__).parents[2] / "docs"


def test_the_table_has_a_row_per_name_and_a_cell_per_size() -> None:
    rows = {
        line.split("|")[1].strip(" `"): [c.strip() for c in line.split("|")[2:-1]]
        for line in hooks.table((4, 6)).splitlines()[2:]
    }
    assert list(rows) == names()
    assert rows["complete"] == ["3 / 3 / exact in 1", "5 / 5 / exact in 1"]
    assert rows["ring"] == ["2 / 2 / 0.667", f"2 / 2 / {summary(by_name('ring'), 6).spectral_gap:.3f}"]
    assert rows["hypercube"] == ["2 / 2 / 0.667", "-"]
    assert rows["base_graph"] == ["1 / 1 / exact in 2", "1 / 0.75 / exact in 4"]


@pytest.mark.slow
def test_the_page_is_filled() -> None:
    page = (DOCS / "reference" / "api_components.md").read_text()
    assert page.count(hooks.TABLE) == page.count(hooks.PICTURES) == 1
    found = hooks.on_page_markdown(page)
    assert hooks.TABLE not in found
    assert hooks.PICTURES not in found
    shown = re.findall(r"!\[(\w+)\]\(\.\./pictures/(\w+)\.svg\)", found)
    assert [a for a, _ in shown] == [b for _, b in shown] == names()
    assert "python no-run" not in hooks.on_page_markdown("```python no-run\npass\n```\n")


@pytest.mark.slow
def test_pictures_are_drawn(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("matplotlib")
    monkeypatch.setattr(hooks, "names", lambda: ["ring", "hypercube", "alternating_ring"])
    assert {name: path.name for name, path in hooks.pictures(tmp_path, 6).items()} == {
        "ring": "ring.svg",
        "alternating_ring": "alternating_ring.svg",
    }
    assert "<svg" in (tmp_path / "ring.svg").read_text()
