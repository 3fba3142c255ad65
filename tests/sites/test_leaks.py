"""A leak of validation samples ends the machine that has brought it, and no other."""

import asyncio
from dataclasses import replace
from itertools import count
from types import SimpleNamespace

import pytest

from lightning_dopt.sites.features.outcome.exchange import CheckExchange
from lightning_dopt.sites.features.outcome.observations import Observations, Report
from lightning_dopt_command.store.client import Client
from lightning_dopt_command.store.stores import FolderStore

ROWS = {
    "usual": (range(100), range(100, 120)),
    "trains on theirs": (range(120), range(200, 220)),
    "validates on theirs": (range(300, 400), range(20)),
    "own rows": (range(500, 600), range(600, 620)),
    "trains on those own rows": (range(600, 700), range(700, 720)),
}
LEAKS = ["trains on theirs", "validates on theirs"]


class Run:
    def __init__(self, folder):
        self._client = Client(FolderStore(folder), 0.0, print)
        self._tokens = count()
        self._machines = {}

    def start(self, number, data, step, is_first=False, allows_leak=False):
        """Start a machine, or start it again."""
        options = SimpleNamespace(name=f"machine{number}")
        entry = SimpleNamespace(client=self._client, options=options, number=number, token=f"{next(self._tokens):08}")
        exchange = CheckExchange(entry, allows_leak)
        trained, validation = map(frozenset, ROWS[data])
        report = Report(options.name, validation=validation, data=data, since=step)
        exchange.own = Observations(report, trained=trained, validates=True, has_validated=True)

        async def start():
            await exchange.start(is_first)
            await exchange.close()

        asyncio.run(start())
        self._machines[number] = exchange

    def exchange(self, number):
        asyncio.run(self._machines[number]._exchange())

    def leave(self, number):
        del self._machines[number]

    def ended(self):
        """Let all machines exchange their reports, and return the numbers of those that a leak ends."""
        for number in [*self._machines] * 3:
            self.exchange(number)
        ended = {number for number, exchange in self._machines.items() if exchange.leak}
        for number in ended:
            self.leave(number)
        return ended


@pytest.fixture
def run(tmp_path):
    made = Run(tmp_path)
    made.start(5, "usual", 0, is_first=True)
    assert not made.ended()
    return made


@pytest.mark.parametrize("step", [0, 30])
@pytest.mark.parametrize("data", LEAKS)
def test_the_later_machine_ends_until_its_data_are_mended(run, data, step):
    for _ in range(2):
        run.start(1, data, step)
        assert run.ended() == {1}
    run.start(1, "usual", 60)
    assert not run.ended()


@pytest.mark.parametrize("data", LEAKS)
def test_the_user_may_allow_a_leak(run, data):
    run.start(1, data, 30, allows_leak=True)
    assert not run.ended()


@pytest.mark.parametrize("data", LEAKS)
def test_a_machine_with_the_data_of_the_first_does_not_pay_for_the_leak_of_another(run, data):
    run.start(1, data, 30)
    run.start(2, "usual", 40)
    for number in (2, 1, 2):
        run.exchange(number)
    assert run.ended() == {1}


def test_data_that_were_turned_away_end_no_further_machine(run):
    run.start(1, "validates on theirs", 30)
    assert run.ended() == {1}
    run.start(2, "usual", 40)
    own = run._machines[2].own
    run._machines[2].own = replace(own, report=replace(own.report, data="the same rows in another order"))
    assert not run.ended()


def test_a_restart_with_the_same_data_keeps_its_place(run):
    run.start(2, "own rows", 10)
    assert not run.ended()
    run.leave(2)
    run.start(1, "trains on those own rows", 20)
    run.start(2, "own rows", 30)
    assert run.ended() == {1}


@pytest.mark.parametrize("data", LEAKS)
def test_the_first_machine_keeps_its_place_after_a_restart(run, data):
    run.start(1, data, 20)
    run.start(5, "usual", 30, is_first=True)
    assert run.ended() == {1}


def test_a_restart_with_other_data_is_the_later_machine(run):
    run.start(1, "own rows", 10)
    assert not run.ended()
    run.start(5, "trains on those own rows", 30, is_first=True)
    assert run.ended() == {5}


def test_a_machine_that_returns_does_not_end_the_first(run):
    run.start(1, "own rows", 10)
    assert not run.ended()
    run.leave(1)
    run.start(5, "trains on those own rows", 30, is_first=True)
    assert not run.ended()
    run.start(1, "own rows", 40)
    assert not run.ended()
    assert "validation" in run._machines[1].verdict.findings
