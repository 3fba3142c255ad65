"""All features of a hosted run together, under mishaps. ``make chaos`` draws 300 such runs."""

import asyncio
from collections import Counter
from dataclasses import replace

import pytest

from lightning_dopt.sites import differences, fitting, returns
from lightning_dopt_command.store import log
from tests.support.crowd import BUCKET, Crowd
from tests.support.full import TURN
from tests.support.mishaps import Guest, Mishap, Scenario, Simulation, drawn
from tests.support.scaled_runs import RENTED

slow = pytest.mark.slow
LONG_OUTAGE = Scenario((Guest(),) * 4, (Mishap("outage", 0, 30, 60),), weights=30e6, steps=160, by_epochs=True)


@slow
@pytest.mark.parametrize("turn", range(4))
def test_a_drawn_run_keeps_its_promises_or_says_why_not(turn):
    faults = dict(Simulation(drawn((4 * TURN + turn) % 300)).faults())
    assert all(faults.values()), faults


@slow
def test_machines_wait_out_a_reboot_that_is_shorter_than_a_return():
    run = Simulation(Scenario((Guest(),) * 4, (Mishap("crash", 0, 60, 30),), steps=140))
    assert not any(record.returned for record in run.records)
    assert not list(run.faults())


@slow
@pytest.mark.parametrize(("guests", "method"), [(4, "slow_link"), (11, "slow_link"), (4, "pooled")])
def test_all_return_together_and_a_guest_reads_their_mean_unless_they_are_two(guests, method, monkeypatch):
    readers = Counter()
    download = returns.Returns._download

    def counted(self, terms, fragment):
        readers[self.member.number, self.record.step] += len(terms)
        return download(self, terms, fragment)

    monkeypatch.setattr(returns.Returns, "_download", counted)
    weights = 10e6 if method == "pooled" else LONG_OUTAGE.weights  # it needs short rounds
    run = Simulation(replace(LONG_OUTAGE, guests=(Guest(),) * guests, method=method, weights=weights))
    merged = [len(record.merged) for record in run.records if record.merged]
    assert sum(merged) == guests
    assert len(merged) <= 3  # a few uploads may end before most others, and a few after them
    summed = {record.step for record in run.records if record.sums_returns}
    assert summed >= {record.step for record in run.records if len(record.merged) > 2}
    assert summed
    assert all(files <= (0 if step in summed else 2 * 4) for (number, step), files in readers.items() if number)
    assert not list(run.faults())


@slow
def test_another_machine_stores_the_mean_if_the_first_does_not(monkeypatch):
    store = returns.Returns._store
    monkeypatch.setattr(
        returns.Returns, "_store", lambda self, *rest: asyncio.sleep(1e6) if self.member.hosts else store(self, *rest)
    )
    run = Simulation(LONG_OUTAGE)
    assert any(record.sums_returns for record in run.records)
    assert not list(run.faults())


@slow
def test_a_late_change_does_not_count_the_reading_of_a_machine_that_has_lost_its_disk_since():
    assert not list(Simulation(drawn(290)).faults())


@pytest.mark.parametrize("of_run", [0, 60])
def test_returning_models_count_by_the_samples_that_only_they_have_seen(of_run):
    samples, models = [10, 20, 30], [1.0, 5.0, -2.0]
    offers = [log.Offer(str(k), "", 0, samples_alone=own, share=own / (own + of_run)) for k, own in enumerate(samples)]
    offers = differences.together(offers)
    by_differences = by_turns = 7.0
    for model, term, turn in zip(models, differences.terms(offers), differences.in_turn(offers), strict=True):
        by_differences += term.factor * (model - 7.0)
        by_turns += turn.factor * (model - by_turns)
    assert [by_differences, by_turns] == pytest.approx([(7 * of_run + 10 + 100 - 60) / (60 + of_run)] * 2)


@slow
@pytest.mark.parametrize("store", [BUCKET, RENTED], ids=["bucket", "host"])
def test_a_long_run_at_a_bucket_spaces_its_records(store, monkeypatch):
    monkeypatch.setattr(fitting, "SHORT_RUN", 20)
    monkeypatch.setattr(Crowd, "WEIGHTS", 1e6)
    crowd = Crowd([RENTED] * 2, store, pieces=1).play(seconds=200)
    assert crowd.round_steps == (24 if store == BUCKET else 8)
