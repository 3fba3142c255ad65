"""The calendar of a run under outages, deaths and long rounds, on the virtual clock."""

import asyncio
import json
import math
import random
from types import SimpleNamespace

import pytest

from lightning_dopt import plans
from lightning_dopt.sites.features.calendar import SiteCalendar
from lightning_dopt.sites.site import Site
from lightning_dopt_command.store.calendar import AT_LIMIT, Forecast, LoopReport
from lightning_dopt_command.store.client import DamagedError
from lightning_dopt_command.store.log import Offer
from tests.support.virtual_host import HostLink, have_one_model, hosted_run, small
from tests.support.virtual_sites import Tensors, descend, until_killed
from tests.support.virtual_store import run_virtually

pytestmark = pytest.mark.slow

EPOCHS, LENGTH = 6, 50


async def machine(run, folder, noted, name, seconds=0.5, start=0.0, data="same", length=LENGTH, **link):
    """A loop that ends its epochs and itself by the calendar."""

    def report(step):
        passes = len(noted.steps) / length
        return LoopReport("6", max_epochs=EPOCHS, data=data, step=step, passes=passes, rate=1 / length, ends=AT_LIMIT)

    await asyncio.sleep(start + 0.01 * name)
    entry = await run.enter(name, HostLink(run.bucket, **link), folder=folder / str(name))
    calendar = SiteCalendar(report(0))
    site = noted.site = Site(entry, run.layout, Tensors(small()), features=[calendar])
    try:
        await site.join(wanted_since=0.0)
        while not site.ended:
            forecast = calendar.calendar.forecast
            epoch = forecast.whole_epochs_at(site.step)
            site.skip(forecast.step_at(epoch + 1))
            await asyncio.sleep(seconds)
            descend(name, site.weights.tensors, site.step)
            noted.steps.append(site.step)
            site.stepped(seconds)
            site.trained(4)
            calendar.take(report(site.step), skips=True)
            if forecast.whole_epochs_at(site.step) > epoch:
                noted.epoch_ends[epoch] = site.step
            if site.step >= forecast.step_at(EPOCHS):
                site.counter.end_here()
            if site.due:
                await site.sync()
        await site.finish()
    finally:
        site.close()


def train(folder, *machines, plan=None):
    run = hosted_run(plan or plans.slow_link(), math.inf)
    notes = [SimpleNamespace(steps=[], epoch_ends={}) for _ in machines]

    async def until_death(name, dies=5000, **options):
        await until_killed(machine(run, folder, notes[name], name, **options), asyncio.sleep(dies))

    async def story():
        await asyncio.gather(*(until_death(name, **options) for name, options in enumerate(machines)))

    run_virtually(story())
    living = [noted.site for noted, options in zip(notes, machines, strict=True) if "dies" not in options]
    assert have_one_model(run, living)
    # A machine that is cut off trains on until it hears of the end.
    assert min(site.step for site in living) == run.records[-1]["reached"]
    return notes


def passes(notes):
    return sum(len(noted.steps) for noted in notes) / LENGTH


@pytest.mark.parametrize(
    "plan", [plans.slow_link(), plans.slow_link(16), plans.diloco(10)], ids=["fit", "16", "diloco"]
)
@pytest.mark.parametrize(
    "second",
    [{}, {"seconds": 1.5}, {"start": 30}, {"latency": 3.0}, {"dies": 30}, {"outages": [(10, 50)]}],
    ids=str,
)
def test_all_machines_together_make_the_passes_that_were_asked_for(tmp_path, plan, second):
    first, other = train(tmp_path, {}, second, plan=plan)
    if "latency" in second:
        # Most changes of a machine that is always late are lost, and the run makes up for only some of them.
        assert passes([first, other]) == pytest.approx(EPOCHS, rel=0.15)
    else:
        assert first.site.head.samples / (4 * LENGTH) == pytest.approx(EPOCHS, rel=0.04)


def test_machines_of_any_speed_end_their_epochs_at_the_same_steps(tmp_path):
    first, *others = train(tmp_path, {}, {"seconds": 2.6}, {"seconds": 0.8, "start": 20, "latency": 0.2})
    assert len(first.epoch_ends) == EPOCHS
    for other in others:
        assert len(other.epoch_ends) >= 4
        assert other.epoch_ends.items() <= first.epoch_ends.items()


def test_the_run_keeps_its_length_when_the_larger_data_set_leaves(tmp_path):
    host, _ = train(tmp_path, {"data": "small", "length": 10}, {"dies": 30})
    assert len(host.steps) == pytest.approx(EPOCHS * LENGTH, abs=10)


@pytest.mark.parametrize("seed", range(6))
def test_random_outages_end_with_one_model_and_no_epoch_is_lost(tmp_path, seed):
    draw = random.Random(seed)

    def options():
        cut = draw.uniform(25, 70)
        outage = cut, cut + draw.uniform(3, 60)
        return {"seconds": draw.choice([0.5, 0.5, 1.2]), "start": draw.uniform(0, 20), "outages": [outage]}

    assert passes(train(tmp_path, options(), options(), options())) >= 0.97 * EPOCHS


def test_a_revised_forecast_keeps_the_steps_that_machines_rely_on_and_never_runs_backwards():
    draw = random.Random(0)
    forecast = Forecast(((0, 0.0),), 0.02)
    for step in range(10, 400, 2):
        truth = Forecast(((step, forecast.epochs_at(step) + draw.uniform(-0.1, 0.1)),), draw.uniform(0.01, 0.05))
        revised = forecast.revised(truth, step, 6)
        epochs = [revised.epochs_at(at) for at in range(step - 6, step + 100)]
        assert epochs[:13] == pytest.approx([forecast.epochs_at(at) for at in range(step - 6, step + 7)])
        assert epochs == sorted(epochs)
        assert revised.epochs_at(step + 300) == pytest.approx(truth.epochs_at(step + 300), rel=0.03)
        assert len(revised.points) <= 16
        forecast = revised


@pytest.mark.parametrize(
    "progress", [{"rate": -1}, {"passes": math.nan}, {"data": 3}, {"step": None}, {"other": 1}, []]
)
def test_an_offer_with_a_faulty_report_is_damaged(progress):
    offer = Offer("0-00000000", "a", 2, progress=LoopReport(rate=0.1))
    assert Offer.parse(json.dumps(offer.plain()).encode(), *offer.key) == offer
    with pytest.raises(DamagedError):
        Offer.parse(json.dumps(offer.plain() | {"progress": progress}).encode(), *offer.key)


@pytest.mark.parametrize("latency", [0.0, 20.0])
@pytest.mark.parametrize("before", ["ended", "died", "both died"])
def test_a_machine_that_continues_a_run_skips_no_step_that_was_not_sent(latency, before):
    run = hosted_run(plans.slow_link(), 200)
    taken = []

    async def story():
        names = range(2 if before == "both died" else 1)
        sites = [run.site(name, HostLink(run.bucket, latency=latency)) for name in names]
        await asyncio.gather(*(until_killed(site, reaches(math.inf if before == "ended" else 100)) for site in sites))
        await asyncio.sleep(100)
        offers = [key for key in run.bucket.keys("offers") if not key.endswith(".left")]
        reached = min(max(int(key.split("/")[1]) for key in offers), 200)
        await run.site(0, HostLink(run.bucket), steps=300, train=lambda number, tensors, step: taken.append(step))
        return reached

    async def reaches(step):
        while not any(site.step >= step for site in run.sites.values()):
            await asyncio.sleep(1)

    reached = run_virtually(story())
    assert [step for step in taken if step > reached] == list(range(reached + 1, 301))
