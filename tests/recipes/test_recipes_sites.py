"""Ranks with the same data or their own: every sample is read, and all samplers are equally long."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from recipes._common.data_sharing import PAD, Shares, on_every_rank
from recipes._common.errors import InputError
from tests.support.trainer_tools import on_ranks


def place(replica: int, replicas: int, world_size: int = 3) -> SimpleNamespace:
    return SimpleNamespace(
        world_size=world_size,
        distributed_sampler_kwargs={"rank": replica, "num_replicas": replicas},
        strategy=SimpleNamespace(root_device=SimpleNamespace(type="cpu")),
    )


def refusal(work) -> str:
    with pytest.raises(InputError) as caught:
        work()
    return str(caught.value)


@pytest.mark.slow
def test_three_ranks_at_two_sites() -> None:
    def read(rank: int) -> int:
        if rank == 1:
            raise OSError("no such\nfolder")
        return rank

    def job(rank: int) -> dict:
        trainer = place(rank, 3)
        shares = Shares(trainer, *[("a", 13), ("b", 2), ("a", 13)][rank])
        sampler, epochs = shares.training(), []
        for epoch in range(2):
            sampler.set_epoch(epoch)
            epochs.append(list(sampler))
        return {
            "epochs": epochs,
            "val": list(shares.validation()),
            "stages": list(Shares(place(0, 1), "a", 5).training()),
            "unlike stages": refusal(lambda: Shares(place(0, 1), "ab"[rank == 2], 5)),
            "few": refusal(Shares(trainer, *[("a", 1), ("b", 9), ("a", 1)][rank]).training),
            "failure": refusal(lambda: on_every_rank(trainer, lambda: read(rank))),
        }

    ranks = on_ranks(job, 3)
    assert {len(epoch) for rank in ranks for epoch in rank["epochs"]} == {5}
    first, own, third = ({*rank["epochs"][0], *rank["epochs"][1]} for rank in ranks)
    assert (sorted([*first, *third]), own) == (list(range(13)), {0, 1})
    assert [rank["val"] for rank in ranks] == [[*range(0, 13, 2)], [0, 1] + [PAD] * 5, [*range(1, 13, 2), PAD]]
    for rank in ranks:
        assert rank["stages"] == ranks[0]["stages"]
        assert sorted(rank["stages"]) == list(range(5))
        assert rank["unlike stages"].startswith("rank 2 has different data")
        assert rank["few"] == "too little data: 2 rank(s) would share 1 training sample(s)"
        assert rank["failure"] == "rank 1: no such folder"


def test_elastic_workers_read_all_their_data_in_orders_of_their_own() -> None:
    one, other = (list(Shares(place(worker, 2, world_size=1), "a", 20).training()) for worker in range(2))
    assert one != other
    assert sorted(one) == sorted(other) == list(range(20))
