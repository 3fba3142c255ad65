"""Elastic workers on machines without names, and a worker that was cut off."""

from __future__ import annotations

import ctypes
import os
import socket

import pytest

import lightning_dopt as dopt
from lightning_dopt.strategies.elastic.runtime import outages
from lightning_dopt.strategies.elastic.runtime.workers import Lighthouse
from lightning_dopt_command import gloo_interface
from tests.support.broken import Processes, hang, no_environment
from tests.support.clock import until
from tests.support.machines import machines
from tests.support.trainer_tools import Regressor, regression, trainer

_NEW_HOST_NAME = 0x4000000


@pytest.mark.slow
@pytest.mark.parametrize("named", [True, False], ids=["host", "no host"])
def test_workers_start_where_no_other_machine_knows_their_names(tmp_path, named):
    pytest.importorskip("torchft")

    def job(rank):
        libc = ctypes.CDLL(None)
        with open(f"/run/netns/{pair[rank % 2]}") as namespace:
            assert libc.setns(namespace.fileno(), 0) == 0
        assert libc.unshare(_NEW_HOST_NAME) == 0
        socket.sethostname("localhost")
        os.environ.pop(gloo_interface.VARIABLE, None)
        if rank == 2:
            with Lighthouse("0.0.0.0:29510", 1, 60.0, 60.0):
                (tmp_path / "up").touch()
                hang()
        until((tmp_path / "up").exists)
        if named:
            os.environ["DOPT_HOST"] = f"10.77.0.{rank + 1}"
        strategy = dopt.ElasticDiLoCoStrategy(4, workers=2, worker=rank, lighthouse="http://10.77.0.1:29510")
        made = trainer(strategy, 1, max_steps=8)
        made.fit(Regressor(seed=rank), regression(64))
        assert made.callback_metrics["comm/workers"] == 2

    with machines(2) as pair, Processes(job, 3, environment=no_environment) as processes:
        ended = processes.join(150, [0, 1])
    assert [end.code for end in ended.values()] == [0, 0], [end.text for end in ended.values()]


@pytest.mark.parametrize(
    ("error", "seconds", "stuck"),
    [(TimeoutError(), 4, False), (TimeoutError(), 12, True), (ConnectionRefusedError(), 0, True)],
)
def test_only_a_worker_without_a_round_after_an_outage_is_stuck(error, seconds, stuck):
    returns = []
    watch = outages.Outages(1, ("lighthouse", 1), lambda: returns.append(True))
    with watch.asking():
        start = watch.asked
        watch.note(start, error)
        watch.note(start + seconds, error)
        assert not watch.is_stuck(start + 1000)  # a restart would not help yet
        watch.note(start + 20, None)
        assert not watch.is_stuck(start + 40)
        assert watch.is_stuck(start + 60) == bool(returns) == stuck
    with watch.asking():
        assert not watch.is_stuck(start + 1000)
