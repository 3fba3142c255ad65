"""Direct collectives equal those of torch."""

import time

import pytest
import torch
import torch.distributed as dist

from lightning_dopt.comm import Ledger, direct, outside, plain
from lightning_dopt.strategies.base.gain import Gain
from tests.support.trainer_tools import on_ranks

pytestmark = [pytest.mark.slow, pytest.mark.smoke]


@pytest.mark.parametrize("size", [2, 3])
def test_sums_reductions_and_plain_data_of_any_length(size):
    def job(rank):
        for length in (1, 2, 7):
            own = torch.arange(1.0, length + 1) * (rank + 1)
            for operation in (dist.ReduceOp.MAX, dist.ReduceOp.MIN, dist.ReduceOp.SUM):
                dist.all_reduce(expected := own.clone(), operation)
                assert direct.can_reduce(own, operation, None)
                assert direct.reduce_(own.clone(), operation, None).equal(expected)
            direct.DirectSum(own, (1, 2), dist.group.WORLD).wait()
            assert own.equal(expected)
        for length in range(0, 1200, 32):
            assert plain.all_gather("x" * length * rank) == ["x" * length * other for other in range(size)]
            assert plain.broadcast("x" * length * rank, 1) == "x" * length

    on_ranks(job, size)


def test_nested_waits_count_once_and_the_users_own_collectives_never():
    def job(_):
        outside.begin()
        Gain(Ledger(), 0)
        dist.barrier(async_op=True).wait()
        dist.all_reduce(torch.ones(1))
        assert outside.tally().waited == 0.0
        began = time.perf_counter()
        with outside.waiting(), outside.waiting():
            time.sleep(0.2)
        assert 0.2 < outside.tally().waited < time.perf_counter() - began

    on_ranks(job)
