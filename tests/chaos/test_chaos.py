"""A few of the attacks of ``make chaos``, which tries all of them on all strategies."""

from __future__ import annotations

import pytest

from tests.chaos.trials import Trials
from tests.support.versions import SHARDS


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "event"),
    [
        ("diloco", "kill one"),
        ("compressed_ddp", "Ctrl-C"),
        ("streaming", "one group"),
        ("gossip", "full disk"),
        pytest.param("sharded", "SIGTERM", marks=SHARDS),
    ],
)
def test_an_attack_loses_nothing(name: str, event: str) -> None:
    assert Trials(seed=1).run(name, event) == ""
