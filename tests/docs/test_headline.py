"""The manual's comparison of two hosted machines with one is the result of ``make headline``."""

import asyncio
import json
import math
from dataclasses import asdict, replace
from types import SimpleNamespace

import pytest

from benchmarks import headline, tables
from recipes import demo
from recipes._common.demo_link import Direction
from recipes._common.demo_machines import Training
from tests.support.virtual_store import run_virtually


def test_the_headline_is_not_stale():
    result = json.loads(headline.RESULT.read_text())
    assert result["command"] == "make headline"
    assert headline.filled(result) == headline.PAGE.read_text(), "run python -m benchmarks.headline --redraw"


def test_the_ranges_of_the_readme_are_those_of_the_stored_table():
    stored = {row[0]: row[-2:] for row in tables.table("same_loss_tables/times").rows}
    section = (tables.DOCS.parent / "README.md").read_text().partition("## How much faster")[2].partition("\n## ")[0]
    rows = [line.strip("| ").split(" | ") for line in section.splitlines() if line.startswith("| ")][1:]
    assert rows
    for name, *ranges in rows:
        times = [sorted(cell.split(" / "), key=float) for cell in stored[name]]
        assert ranges == [f"{each[0]} to {each[-1]}" for each in times]


def test_table_sentence_and_plot_have_the_same_figures():
    found = demo.Comparison(
        hosted=Training(300, 30.0, 1.8, sent=25_000_000),
        ddp=Training(300, 35.0, 1.9, sent=1_000_000_000),
        plain=[Training(600, 64.0, 1.9), Training(900, 100.0, 1.7)],
        outer=[Training(450, 45.0, 1.85)],
    )
    lucky, unlucky = (replace(found, hosted=Training(300, seconds, 1.8)) for seconds in (15.0, 50.0))
    runs = json.loads(json.dumps([asdict(each) for each in (lucky, unlucky, found)]))
    result = {"command": "make headline", "cores": 2, "python": "3.11", "runs": runs}
    text = headline.filled(result)
    assert "in 30 s. For the same loss, one machine needs 80 s, or more than 45 s with our outer step" in text
    assert "median of 3 runs, in which two machines were 0.90 to 3.00 times as fast" in text
    assert "| one machine | 1.80 | 80 s |" in text
    assert "| two machines with DDP | 1.90 | at least 400 s | 1,000 MB |" in text
    ends = [line.get_xydata()[-1].tolist() for line in headline.plot(result).axes[0].lines[:3]]
    assert ends == [[100, 1.7], [45, 1.85], [30, 1.8]]


@pytest.mark.parametrize(
    ("needed", "said"), [(50, "50 s"), (200, "200 s"), (10, "at most 30 s"), (900, "more than 338 s")]
)
def test_the_search_finds_the_time_for_a_loss(needed, said):
    async def train(steps):
        return Training(steps, seconds=steps, loss=-math.log(steps))

    target = asyncio.run(train(needed))
    trainings = asyncio.run(demo.enclose(target.loss, 100, train))
    assert demo.Comparison(target, target, trainings, trainings).time_of(trainings) == said


def test_connections_share_the_bandwidth_of_the_link():
    content = bytes(range(250)) * 4000
    direction = Direction(mbit=8, delay=0.5)

    async def connection():
        reader = asyncio.StreamReader()
        reader.feed_data(content)
        reader.feed_eof()
        received = bytearray()
        writer = SimpleNamespace(write=received.extend, drain=lambda: asyncio.sleep(0), close=lambda: None)
        await direction.carry(reader, writer)
        return received

    async def both():
        assert await asyncio.gather(connection(), connection()) == [content, content]
        return asyncio.get_running_loop().time()

    assert run_virtually(both()) == pytest.approx(2.5, abs=0.01)
    assert direction.bytes == 2 * len(content)
