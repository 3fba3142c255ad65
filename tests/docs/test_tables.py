"""Tables of measurements are drawn from stored results, and none is stale."""

import json
import re

import pytest

from benchmarks import tables

PAGE = "Above.\n\n<!-- table: speed/small -->\n<!-- end -->\n\nBelow.\n"
FOUND = {"command": "make it", "hardware": "2 cores", "spread": "one run", "columns": ["a", "b"], "rows": [[1, None]]}


@pytest.mark.parametrize("page", tables.pages(), ids=lambda page: f"{page.parent.name}/{page.stem}")
def test_no_table_is_stale(page):
    text = page.read_text()
    assert text.count("<!-- table:") == len(tables.MARKED.findall(text)), "a table lacks its <!-- end -->"
    assert tables.filled(text) == text, "run python -m benchmarks.tables"


@pytest.mark.parametrize("page", sorted(tables.DOCS.glob("measurements/*.md")), ids=lambda page: page.stem)
def test_no_measurement_is_typed_into_its_page(page):
    if page.stem != "index":  # it has a list of pages, and what `make gpu` writes
        assert "\n|" not in tables.MARKED.sub("", page.read_text())


def test_each_verdict_leads_to_its_figures():
    page = (tables.DOCS / "claims.md").read_text()
    verdicts = [line.split(" | ")[-1] for line in page.splitlines() if line.startswith("| ")]
    assert len(verdicts) > 70
    for verdict in set(verdicts) - {"verdict |"}:
        stored = [tables.table(name) for name in re.findall(r"`([\w/]+)`(?=[,)])", verdict)]
        assert stored or "](measurements/" in verdict, verdict


def test_each_result_that_a_page_names_is_stored_with_its_method():
    manual = "".join(page.read_text() for page in tables.pages())
    names = re.findall(r"\[`([\w/]+)`\]\(\S+#stored-results\)", manual)
    assert len(names) > 15
    for name in names:
        assert not tables.described(name).startswith("|"), name


def test_a_table_follows_its_file(tmp_path, monkeypatch):
    monkeypatch.setattr(tables, "RESULTS", tmp_path)
    (tmp_path / "speed.json").write_text(json.dumps({"small": FOUND}))
    page = tables.filled(PAGE)
    assert "| a | b |\n|---|---|\n| 1 |  |\n" in page
    assert "Command: `make it`. Hardware: 2 cores. Spread: one run." in page
    assert tables.filled(page) == page
    (tmp_path / "speed.json").write_text(json.dumps({"small": FOUND | {"rows": [[2, 3]]}}))
    assert tables.filled(page) == page.replace("| 1 |  |", "| 2 | 3 |")


@pytest.mark.parametrize("wrong", [{"command": ""}, {"hardware": None}, {"spread": ""}, {"rows": [[1]]}])
def test_a_table_without_its_origin_or_with_missing_cells_is_refused(wrong):
    with pytest.raises(ValueError, match=r"needs|cells"):
        tables.Table(**FOUND | wrong)
