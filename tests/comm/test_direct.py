"""Direct collectives equal those of torch."""

import time

import pytest
import torch
import torch.distributed as dist

from lightning_dopt.comm import Ledger, direct, outside, plain
from lightning_dopt.strategies.base.gain import Gain
from tests.support.clock import until
from tests.support.trainer_tools import Regressor, on_ranks, regression, trainer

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


def test_no_rank_leaves_the_barrier_before_all_have_entered(tmp_path):
    def job(rank):
        assert direct.has_quicker_barrier()
        for late in range(3):
            if rank == late:
                until(lambda late=late: len(list(tmp_path.glob(f"{late}-*"))) == 2)
            (tmp_path / f"{late}-{rank}").touch()
            direct.barrier()
            assert len(list(tmp_path.glob(f"{late}-*"))) == 3

    on_ranks(job, 3)


def test_a_barrier_of_the_strategy_still_meets_one_of_torch_on_other_ranks():
    class Mixes(Regressor):
        def setup(self, stage):
            if self.global_rank == 0:
                self.trainer.strategy.barrier("download")
            else:
                dist.barrier()

    on_ranks(lambda _: trainer("slow_link", 3, max_steps=2, limit_val_batches=0).fit(Mixes(), regression()), 3)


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
