"""Fixed ranks on two ordinary machines: they find each other, and say what they wait for and what has gone wrong."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import time
from contextlib import contextmanager, nullcontext
from datetime import timedelta
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from lightning.fabric import Fabric
from lightning.pytorch.callbacks import ModelCheckpoint

import lightning_dopt as dopt
from lightning_dopt.comm import groups, reminder
from lightning_dopt.comm.point_to_point import no_answer
from lightning_dopt.processes import contact, rendezvous, speeds
from lightning_dopt.processes.acknowledge import Acknowledgment
from lightning_dopt_command import gloo_interface, interfaces
from tests.support.broken import Processes, Troubled, hang, say
from tests.support.clock import until
from tests.support.machines import DEVICE, machines
from tests.support.ports import free_port
from tests.support.trainer_tools import Regressor, mlp, regression, sgd, trainer
from tests.support.two_machines import (
    SOON,
    as_torchrun,
    break_connection_to_store,
    on_machines,
    succeeds,
)


@pytest.fixture
def pair():
    with machines(2) as names:
        yield names


def fit(module=None, callbacks=(), steps=16, path=None, strategy=None):
    options = {"callbacks": list(callbacks), "enable_checkpointing": bool(callbacks), "max_steps": steps}
    made = trainer(strategy or dopt.SlowLinkStrategy(4), 1, num_nodes=2, **options)
    made.fit(module or Regressor(), regression(256), ckpt_path=path)


def with_attach(rank):
    as_torchrun(rank)
    model = mlp()
    dopt.attach(model, sgd(model.parameters()), "slow_link").finish()


def with_fabric(rank):
    fabric = Fabric(accelerator="cpu", devices=1, num_nodes=2, strategy=dopt.FabricStrategy("slow_link"))
    fabric.launch()
    fabric.barrier()


def with_another_library(rank):
    """As transformers does, which connects the ranks between the import of this package and ``attach_trainer``."""
    as_torchrun(rank)
    gloo_interface.choose_from_environment()
    dist.init_process_group("gloo")
    assert rendezvous.apart(2)
    dist.barrier()


def with_checked_start(rank):
    as_torchrun(rank)
    with dopt.checked_start():
        dist.init_process_group("gloo")
    dist.barrier()


STARTS = [lambda rank: fit(), with_attach, with_fabric, with_checked_start]


# ---------------------------------------------------------------------- the start


@pytest.mark.slow
@pytest.mark.parametrize("job", [*STARTS, with_another_library])
def test_the_interface_follows_the_route_to_the_first_machine(pair, job):
    def checked(rank):
        job(rank)
        assert os.environ[gloo_interface.VARIABLE] == DEVICE

    succeeds(on_machines(pair, checked))


def test_the_interface_of_the_user_stays(monkeypatch):
    monkeypatch.setattr(socket, "gethostname", lambda: "localhost")
    monkeypatch.setenv(gloo_interface.VARIABLE, "mine0")
    gloo_interface.choose(None)
    assert os.environ[gloo_interface.VARIABLE] == "mine0"


@pytest.mark.parametrize(
    ("named", "expected"),
    [
        ("ib", "ib10"),
        ("=ib1", "ib1"),
        ("ib,eth", "eth0"),
        ("^docker,lo", "eth0"),
        ("^=eth0,docker0,ib10", "ib1"),
        ("=ib", None),
        ("lo", None),
        ("", None),
    ],
)
def test_gloo_takes_an_interface_that_is_named_for_nccl(monkeypatch, named, expected):
    own = {"docker0": ["172.17.0.1"], "eth0": ["10.0.0.2"], "ib10": ["10.2.0.2"], "ib1": ["10.1.0.2"]}
    monkeypatch.setattr(os, "environ", {"NCCL_SOCKET_IFNAME": named})
    monkeypatch.setattr(interfaces, "addresses", lambda _: own | {"lo": ["127.0.0.1"]})
    monkeypatch.setattr(interfaces, "running", lambda: ["ib_without_address", *own])
    monkeypatch.setattr(interfaces, "by_widest_route", lambda: ["eth0", "docker0"])
    monkeypatch.setattr(gloo_interface, "resolve", lambda _: "10.0.0.2")
    gloo_interface.choose(None)
    assert os.environ.get(gloo_interface.VARIABLE) == expected


def test_512_ranks_may_open_the_sockets_of_three_groups(monkeypatch):
    resource = pytest.importorskip("resource")
    limit = [1024, 2**19]
    monkeypatch.setattr(resource, "getrlimit", lambda _: tuple(limit))
    monkeypatch.setattr(resource, "setrlimit", lambda _, new: limit.__setitem__(slice(None), new))
    with rendezvous.connecting(rendezvous.Place(1, 512, "127.0.0.1", 1, True), timedelta(1), needs_gloo=True):
        assert limit[0] > 1024 + 3 * 512


@pytest.mark.parametrize(("has_gpus", "needs_gloo"), [(True, True), (True, False), (False, True)])
def test_a_failed_start_over_gloo_names_the_way_back_to_nccl(monkeypatch, has_gpus, needs_gloo):
    monkeypatch.setattr(rendezvous, "_NetworkCheck", lambda *_: mock.Mock(try_ports=lambda _: ""))
    monkeypatch.setattr(torch.cuda, "is_available", lambda: has_gpus)
    place = rendezvous.Place(1, 2, "127.0.0.1", 1, False)
    with pytest.raises(dopt.SyncError) as caught, rendezvous.connecting(place, timedelta(1), needs_gloo):
        raise dist.DistNetworkError("Connection reset by peer")
    assert ('process_group_backend="nccl"' in str(caught.value)) == (has_gpus and needs_gloo)


def test_torch_connects_only_once_rank_0_listens(monkeypatch):
    """Its own pauses between tries would delay the start by up to a minute."""
    place = rendezvous.Place(1, 2, "127.0.0.1", free_port(), False)
    monkeypatch.setattr(os, "environ", dict(os.environ))
    monkeypatch.setattr(rendezvous, "rendezvous", mock.Mock(side_effect=StopIteration))
    with (
        pytest.raises(dopt.SyncError, match=f"could not connect to the others at {place}"),
        rendezvous.connecting(place, timedelta(0), needs_gloo=True),
    ):
        pass
    rendezvous.rendezvous.assert_not_called()
    with socket.create_server((place.address, place.port)), pytest.raises(StopIteration):
        rendezvous._NetworkCheck(place, timedelta(0))


@pytest.mark.slow
@pytest.mark.parametrize(("rank", "whom"), [(0, "rank 1 to connect to 10.77.0.1:"), (1, "rank 0 at 10.77.0.1:")])
def test_a_machine_alone_says_for_whom_it_waits(pair, monkeypatch, rank, whom):
    monkeypatch.setattr(reminder, "FIRST", 0.0)
    with on_machines(pair, lambda rank: fit(), [rank]) as processes:
        processes.wait_for(rank, f" s for {whom}", SOON)


@pytest.mark.parametrize(("size", "is_advised"), [(2, False), (4, True)])
def test_both_waits_of_the_start_advise_routes(monkeypatch, size, is_advised):
    """In a star all reach rank 0 and its ports, and only the connections among the others hang."""
    waits = []
    monkeypatch.setattr(rendezvous, "waiting_for", lambda _, whom: nullcontext(waits.append(whom)))
    monkeypatch.setattr(rendezvous, "_NetworkCheck", lambda *_: mock.Mock(try_ports=lambda _: ""))
    monkeypatch.setattr(dist, "is_initialized", lambda: False)
    with rendezvous.connecting(rendezvous.Place(1, size, "127.0.0.1", 1, False), timedelta(1), needs_gloo=True):
        pass
    assert ["ip route add" in whom for whom in waits] == [is_advised] * 2


@pytest.mark.slow
@pytest.mark.parametrize("start", STARTS)
def test_closed_ports_are_named_on_both_machines(pair, monkeypatch, start):
    monkeypatch.setattr(rendezvous, "_PROBE", 0.5)

    def job(rank):
        if rank == 1:  # a firewall: it sends only to the port of the store
            for rule in (
                f"pref 1 ipproto tcp dport {os.environ['MASTER_PORT']} lookup main",
                "pref 2 ipproto tcp blackhole",
            ):
                subprocess.run(["ip", "rule", "add", *rule.split()], check=True)
        start(rank)

    with on_machines(pair, job) as processes:
        for end in processes.join(SOON).values():
            (error,) = end.errors
            assert "rank 0 cannot reach the ports of rank 1 at 10.77.0.2, nor rank 1 those of rank 0" in error
            assert "dopt host" in error


# ---------------------------------------------------------------------- during training


@pytest.mark.slow
def test_a_rank_says_for_whom_it_waits_in_a_step(pair, monkeypatch):
    monkeypatch.setattr(reminder, "FIRST", 0.0)
    monkeypatch.setattr(reminder, "AGAIN", 0.0)
    monkeypatch.setattr(contact, "MISSED", SOON)
    strategy = dopt.LocalSGDStrategy(4)
    with on_machines(pair, lambda rank: fit(Troubled(hang, 1, 3), strategy=strategy)) as processes:
        processes.wait_for(0, " s for rank 1 at 10.77.0.2 (step 4, ", SOON)


@pytest.mark.slow
def test_both_machines_report_a_link_that_drops_packets_and_continue_after_it(pair, monkeypatch, tmp_path):
    monkeypatch.setattr(reminder, "FIRST", 0.0)
    monkeypatch.setattr(contact, "_BEAT", 0.0)
    monkeypatch.setattr(contact, "MISSED", 1.0)
    queue = ["ip", "netns", "exec", pair[1], "tc", "qdisc"]

    def job(rank):
        def pause():
            watch = module.trainer.strategy._watch
            until(lambda: watch._contact._heard)
            say("paused")
            until((tmp_path / "back").exists)

        fit(module := Troubled(pause, rank, 3))

    processes = on_machines(pair, job)
    try:
        for rank in (0, 1):
            processes.wait_for(rank, "paused", SOON)
        subprocess.run([*queue, "add", "dev", DEVICE, "root", "pfifo", "limit", "0"], check=True)
        for rank in (0, 1):
            processes.wait_for(rank, f"for any answer from rank {1 - rank} at 10.77.0.{2 - rank}", SOON)
        subprocess.run([*queue, "del", "dev", DEVICE, "root"], check=True)
    finally:
        (tmp_path / "back").touch()
        succeeds(processes)


@pytest.mark.slow
def test_the_other_side_of_a_lost_connection_notices_saves_and_resumes(pair, tmp_path):
    """As when a NAT router forgets the connections: rank 1 gets an error, and no packet tells rank 0."""

    def lose():
        groups.disconnect = lambda group: None
        break_connection_to_store()
        hang()

    def train(module, path=None):
        fit(module, [ModelCheckpoint(tmp_path, save_last=True, every_n_train_steps=100)], 24, path)

    with on_machines(pair, lambda rank: train(Troubled(lose, 1, 9))) as processes:
        (error,) = processes.join(SOON, [0])[0].errors
    assert " rank 1 at 10.77.0.2, which has lost its connection to this machine" in error
    step = torch.load(tmp_path / "interrupted-rank0.ckpt", weights_only=False)["global_step"]
    assert step >= 6

    class Resumed(Regressor):
        def on_train_start(self):
            assert self.global_step == step

    succeeds(on_machines(pair, lambda rank: train(Resumed(), "last")))


@pytest.mark.slow
def test_a_lost_connection_is_not_the_end_of_rank_0(pair):
    def job(rank):
        fit(Troubled(hang if rank == 0 else break_connection_to_store, rank, 9), steps=64)

    with on_machines(pair, job) as processes:
        (error,) = processes.join(SOON, [1])[1].errors
    assert " rank 0 at 10.77.0.1, which still runs: the connection to it was lost" in error


@pytest.mark.slow
def test_both_machines_stop_and_save_in_the_middle_of_a_long_round(pair, tmp_path):
    def job(rank):
        def lose():
            if rank == 1:
                break_connection_to_store()
            until(lambda: module.trainer.strategy._watch._missing)

        module = Troubled(lose, rank, 8)
        strategy = dopt.DiLoCoStrategy(100, codec=dopt.Int4())
        fit(module, [ModelCheckpoint(tmp_path, save_last=True, every_n_train_steps=100)], 200, strategy=strategy)

    with on_machines(pair, job) as processes:
        ended = processes.join(SOON)
    for rank in (0, 1):
        (error,) = ended[rank].errors
        assert f"cannot continue without rank {1 - rank} at 10.77.0.{2 - rank}" in error
        assert torch.load(tmp_path / f"interrupted-rank{rank}.ckpt", weights_only=False)["global_step"] == 9


@pytest.mark.slow
@pytest.mark.parametrize("lost", [0, 1])
def test_a_rank_saves_if_only_the_connection_of_gloo_is_lost(pair, tmp_path, lost):
    """One rank gets an error, and its connection stays open for the other. The store still answers."""

    def lose():
        watch = module.trainer.strategy._watch
        watch.failed(dopt.comm.SyncError(no_answer(lost, 9, "a sync", "some rank", 0.0, OSError("reset"))), 9)
        watch.saving = True
        hang()

    module = Troubled(lose, lost, 9)
    with on_machines(pair, lambda rank: fit(module, [ModelCheckpoint(tmp_path, save_last=True)], 24)) as processes:
        (error,) = processes.join(SOON, [1 - lost])[1 - lost].errors
    assert f" rank {lost} at 10.77.0.{lost + 1}, which has stopped waiting: its connection was lost" in error
    assert (tmp_path / f"interrupted-rank{1 - lost}.ckpt").exists()


@pytest.mark.slow
def test_a_plain_loop_names_its_wait_and_a_lost_connection(pair, monkeypatch, tmp_path):
    monkeypatch.setattr(reminder, "FIRST", 0.0)
    monkeypatch.setattr(reminder, "AGAIN", 0.0)
    monkeypatch.setattr(contact, "MISSED", SOON)

    def job(rank):
        as_torchrun(rank)
        model = torch.nn.Linear(2, 1)
        optimizer = sgd(model.parameters())
        with dopt.attach(model, optimizer, dopt.plans.local_sgd(4)):
            for step in range(1, 9):
                if (rank, step) == (1, 7):
                    until((tmp_path / "seen").exists)
                    groups.disconnect = lambda group: None
                    break_connection_to_store()
                    hang()
                model(torch.ones(2)).backward()
                optimizer.step()

    with on_machines(pair, job) as processes:
        processes.wait_for(0, " s for rank 1 at 10.77.0.2 (step 7, agreement between steps", SOON)
        (tmp_path / "seen").touch()
        (error,) = processes.join(SOON, [0])[0].errors
    assert "from rank 1 at 10.77.0.2, which has lost its connection to this machine" in error


def test_lines_about_one_wait_repeat_and_usual_waits_become_quieter(capfd):
    for usual, expected in ((False, [10, 70, 130, 190, 260]), (True, [10, 70, 190])):
        now = 0
        each = reminder.Reminder(lambda: now // 250, lambda wait, seconds: str(now), 10.0, usual)  # noqa: B023
        for now in range(300):
            each.check(now)
        assert list(map(int, capfd.readouterr().err.split())) == expected


# ---------------------------------------------------------------------- unequal machines


def test_the_numbers_of_a_slower_machine():
    assert "in 0.90 s, and rank 0 in 0.30 s" in speeds.describe([("a", 0.3), ("b", 0.9)])
    assert "0.67 times" in speeds.describe([("a", 0.3), ("b", 0.9)])
    assert "0.42 times" in speeds.describe([("b", 0.9), *[("a", 0.3)] * 4])
    assert speeds.describe([("a", 0.3), ("b", 0.4)]) == ""
    assert speeds.describe([("a", 0.3), ("a", 0.9)]) == ""


@pytest.mark.slow
def test_a_slower_machine_is_named(pair, tmp_path):
    def job(rank):
        speeds.median = lambda _: (0.3, 0.9)[rank]  # in place of the measured times
        fit(Troubled(lambda: until((tmp_path / "seen").exists), rank, 14), strategy=dopt.DiLoCoStrategy(4))

    with on_machines(pair, job) as processes:
        processes.wait_for(0, "rank 1 at 10.77.0.2 computes a step in 0.90 s", SOON)


# ---------------------------------------------------------------------- signals


@pytest.mark.slow
def test_sigterm_is_acknowledged_while_the_rank_waits_for_another(pair):
    strategy = dopt.LocalSGDStrategy(1)
    with on_machines(pair, lambda rank: fit(Troubled(hang, 1, 3), strategy=strategy)) as processes:
        processes.wait_for(1, "hanging", SOON)
        time.sleep(0.5)  # lets rank 0 enter gloo, where no handler runs; the line must come either way
        os.kill(processes.pid(0), signal.SIGTERM)
        processes.wait_for(0, "SIGTERM received", SOON)


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="forks")
def test_the_signal_of_a_forked_process_is_not_acknowledged():
    def job(rank):
        signal.signal(signal.SIGUSR1, lambda *_: None)
        signal.signal(signal.SIGUSR2, lambda *_: None)
        Acknowledgment({signal.SIGUSR1: "of the child", signal.SIGUSR2: "of the rank"})
        if not (child := os.fork()):
            signal.raise_signal(signal.SIGUSR1)
            os._exit(0)
        os.waitpid(child, 0)
        signal.raise_signal(signal.SIGUSR2)
        hang()

    with Processes(job, 1) as processes:
        processes.wait_for(0, "of the rank", SOON)
        assert "of the child" not in processes.text(0)


@pytest.mark.slow
def test_a_machine_that_has_reached_the_first_still_says_that_it_waits_for_a_third(monkeypatch):
    """It needs no answer to choose its interface, so its first wait for the others is that for their ports."""
    waits, waited_within = [], []

    @contextmanager
    def waiting_for(_, whom):
        waits.append(whom)
        yield
        waits.pop()

    def get(key):
        waited_within.extend(waits)
        raise dist.DistNetworkError("no third machine has come")

    store = mock.Mock(add=lambda *_: 1, get=get)
    monkeypatch.setattr(os, "environ", dict(os.environ, GLOO_SOCKET_IFNAME="lo"))
    monkeypatch.setattr(dist, "is_initialized", lambda: False)
    monkeypatch.setattr(gloo_interface, "resolve", lambda name: name)
    monkeypatch.setattr(rendezvous, "waiting_for", waiting_for)
    monkeypatch.setattr(rendezvous, "_wait_for_store", lambda *_: None)
    monkeypatch.setattr(rendezvous, "rendezvous", lambda *_, **__: iter([(store, 1, 3)]))
    place = rendezvous.Place(1, 3, "127.0.0.1", 1, False)
    with pytest.raises(dopt.SyncError), rendezvous.connecting(place, timedelta(1), needs_gloo=True):
        pass
    (whom,) = waited_within
    assert "other ranks to connect" in whom
