"""Writes to a part of a sharded weight end as on a plain one."""

from __future__ import annotations

import os
from operator import setitem

import pytest
import torch

from lightning_dopt import ShardedStrategy
from tests.contracts.table import whole
from tests.support.trainer_tools import Regressor, quiet, regression, trainer
from tests.support.versions import SHARDS

pytestmark = pytest.mark.slow

WRITES = {
    "row": lambda w: setitem(w, 6, 5.0),
    "element of data": lambda w: setitem(w.data, (6, 1), 7.0),
    "rows on two ranks": lambda w: setitem(w, [1, 6], torch.arange(4.0)),
    "column": lambda w: setitem(w, (slice(None), 1), 5.0),
    "column in place": lambda w: w[:, 1].zero_(),
    "another row": lambda w: setitem(w, 6, w[1] * 2),
    "mask": lambda w: setitem(w, w > 0.1, 0.0),
}


def written(world, options):
    os.environ["LOCAL_RANK"] = str(world.rank)
    quiet()
    module = Regressor()
    trainer(ShardedStrategy(**options), max_steps=1).fit(module, regression())
    weight = module.net[0].weight
    with torch.no_grad():
        for name, write in WRITES.items():
            before, expected = whole(weight), whole(weight)
            write(expected)
            write(weight)
            assert torch.equal(whole(weight), expected), name
            assert not torch.equal(before, expected), name
        plain = Regressor()
        for parameter, value in zip(module.parameters(), plain.parameters(), strict=True):
            parameter.data = value.mul_(2).clone()
        torch.testing.assert_close(module.net(torch.ones(1, 4)), plain.net(torch.ones(1, 4)))


@pytest.mark.parametrize(
    "options", [{}, {"split": "tensor", "layers": {"net.0": "colwise", "net.2": "rowwise"}}], ids=["shards", "tensor"]
)
@SHARDS
def test_writes_reach_the_shards(options, ranks):
    ranks(written, 2, options)
