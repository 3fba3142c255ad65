"""``python -m recipes.demo`` finds the time of one machine for the loss of two hosted ones."""

import asyncio
import math
from types import SimpleNamespace

import pytest

from recipes import demo
from recipes._common.demo_link import Direction
from recipes._common.demo_machines import Training
from tests.support.virtual_store import run_virtually


def test_table_and_sentence_have_the_same_figures():
    found = demo.Comparison(
        hosted=Training(300, 30.0, 1.8, sent=25_000_000),
        ddp=Training(300, 35.0, 1.9, sent=1_000_000_000),
        plain=[Training(600, 64.0, 1.9), Training(900, 100.0, 1.7)],
        outer=[Training(450, 45.0, 1.85)],
    )
    sentence = "in 30 s. For the same loss, one machine needs 80 s, or more than 45 s with our outer step"
    assert sentence in found.sentence()
    assert ["one machine", "1.80", "80 s", ""] in found.rows()
    assert ["two machines with DDP", "1.90", "at least 400 s", "1,000 MB"] in found.rows()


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
