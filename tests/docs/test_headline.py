"""The headline of the README and of the manual is the result of ``make run``."""

import json
from dataclasses import asdict

import pytest
import yaml

from benchmarks import headline
from recipes import demo
from recipes.llm import ByteGPT


@pytest.mark.parametrize("page", headline.PAGES, ids=lambda page: page.stem)
def test_the_headline_is_not_stale(page):
    result = json.loads(headline.RESULT.read_text())
    assert result["command"] == "make run"
    assert headline.filled(page, result) == page.read_text(), "run python -m benchmarks.headline --redraw"


def test_table_sentence_and_plot_have_the_same_figures(tmp_path, monkeypatch):
    monkeypatch.setattr(demo, "OUT", tmp_path)
    ours = demo.Training("slow_link", 400, val_loss=1.7, val=[(400, 1.7)], sent={400: 25_000_000}, elapsed={400: 50.0})
    ddp = demo.Training("ddp", 400, val_loss=1.8, val=[(400, 1.8)], elapsed={400: 45.0})
    alone = demo.Training("alone", 400, val_loss=2.1, val=[(400, 2.1)], elapsed={400: 40.0})
    shape = {"n_layer": 1, "n_embd": 32}
    ours.folder.mkdir()
    (ours.folder / "config.yaml").write_text(yaml.safe_dump({"model": {"init_args": shape}}))

    demo.count_bytes(ours, ddp)

    assert ddp.bytes_per_worker == 401 * 4 * sum(p.numel() for p in ByteGPT(**shape).parameters())
    ddp_seconds = 45 + ddp.bytes_per_worker / 2.5e6
    assert f"60 s {ddp_seconds:.0f} s 40 s" in " ".join(demo.table(ours, ddp, alone).split())
    stored = json.dumps([asdict(run) for run in (ours, ddp, alone)])
    result = {"command": "make run", "cores": 2, "python": "3.11", "runs": json.loads(stored)}
    for page in headline.PAGES:
        assert f"forecast for a 20 Mbit/s link is 60 s against DDP's {ddp_seconds:.0f} s" in headline.filled(
            page, result
        )
    ends = [line.get_xydata()[-1].tolist() for line in headline.plot(result).axes[0].lines]
    assert ends == [[60, 1.7], [pytest.approx(ddp_seconds), 1.8], [40, 2.1]]
