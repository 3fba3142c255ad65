"""``dopt status`` of runs with rounds that fit the link, against what their sites have done on the virtual clock."""

import json
import re

import pytest

from lightning_dopt import plans
from lightning_dopt.sites.layout import Layout
from lightning_dopt_command.overview import Overview, terminal
from lightning_dopt_command.store import log, status
from lightning_dopt_command.store.client import Client
from tests.support.status import samples_of
from tests.support.virtual_host import HostBucket, hosted_run, train_at_host
from tests.support.virtual_sites import Run, content, start
from tests.support.virtual_store import VirtualStore, run_virtually


def shown(run, rounds=10_000):
    async def ask():
        client = Client(VirtualStore(run.bucket), 1.0, print)
        return terminal.as_text(Overview("run"), await status.summary(client, rounds))

    return run_virtually(ask())


def samples(text):
    return list(samples_of(text).values())


@pytest.mark.slow
def test_samples_are_counted_once_although_the_rounds_change():
    run = hosted_run(plans.slow_link(), 200)
    train_at_host(run, [0.05, 0.05], [{}, {"latency": 0.2}])
    assert len({record["setting"]["turn"] for record in run.records[1:]}) > 1
    text = shown(run)
    trained = [4 * round(run.busy[site] / 0.05) for site in range(2)]
    assert samples(text) == [trained[0], pytest.approx(trained[1], rel=0.1)]  # some work of the far site came too late
    assert f" {4 * run.records[-1]['setting']['turn']} steps, 4 bits" in text
    assert 0 < samples(shown(run, rounds=2))[0] < trained[0]


@pytest.mark.slow
def test_samples_from_an_outage_count_when_their_site_returns():
    run = hosted_run(plans.slow_link(), 200)
    train_at_host(run, [0.5, 0.5], [{}, {"outages": [(10, 80)]}])
    text = shown(run)
    for site, counted in enumerate(samples(text)):  # when two models merge, both sites drop their open round
        assert 0 <= run.busy[site] / 0.5 - counted / 4 <= 8
    assert re.search(r"step \d+: 1 returned from training alone; its model was merged with a weight of \d\d%", text)


@pytest.mark.slow
def test_the_traffic_of_signs_is_that_of_the_stored_messages(monkeypatch):
    sent = []

    def size(key, length):
        return 100 * length if key.startswith("data") else length

    class Counting(HostBucket):
        def write(self, key, data):
            super().write(key, data)
            if key.startswith("data/"):
                sent.append(len(content(self.objects, key)))

    shapes = {f"h.{k}.w": (64, 128) for k in range(4)}
    run = Run(plans.slow_link(), 600, tensors=lambda: start(shapes), bucket=Counting())
    train_at_host(run, [0.05, 0.05], [{"rate": 4e5, "size": size}] * 2)
    assert run.records[-1]["setting"]["bits"] == 1
    assert " steps, 1 bit\n" in shown(run)

    monkeypatch.setattr(status, "as_bytes", round)
    model = json.loads(content(run.bucket.objects, log.MODEL))
    records = [log.parse_record(content(run.bucket.objects, log.at("rounds", each["step"]))) for each in run.records]
    records[0] = log.Record(0)  # the run has taken no real time
    uploaded = int(re.search(r"uploaded (\d+)", status._traffic(model, records))[1])
    assert uploaded == pytest.approx(sum(sent), rel=0.1)  # each message has a header


def test_signs_have_the_length_that_the_codec_gives_them():
    shapes = {f"h.{k}.w": (70, 33) for k in range(4)}
    layout = Layout(plans.slow_link(), shapes, {"mean": (300,)}, fitted=True)
    pieces = [piece.in_signs() for fragment in layout.fragments for piece in fragment.pieces]
    assert status._message(layout.describe(), signs=True) == pytest.approx(sum(p.nbytes for p in pieces), rel=0.01)
