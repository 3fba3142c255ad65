"""A feature needs only its hooks and a line in the list."""

from dataclasses import replace
from pathlib import Path

import pytest
import torch
from lightning.pytorch import LightningModule

from lightning_dopt.sites.features.base import SiteFeature, attachment_key
from lightning_dopt.sites.options import SiteOptions
from lightning_dopt.strategies.machine.features import FEATURES, features_of
from lightning_dopt.strategies.machine.features.base import Feature
from tests.support.hosted_scripts import hosted

LAUNCHED = SiteOptions("a", folder=Path("run"))


class SiteGreetings(SiteFeature):
    """Sends a machine's steps as a note, and its name as an attachment."""

    name = "greetings"

    def __init__(self):
        self.own_steps, self.steps, self.names = 0, {}, set()

    def before_send(self, offer, fragments):
        return replace(offer, notes={**(offer.notes or {}), self.name: self.own_steps})

    async def attachments(self, offer, fragments):
        return {self.name: offer.name.encode()}

    def downloads(self, record, fragments):
        async def read(offer):
            self.names.add((await self.site.client.read_expected(attachment_key(offer, self.name))).decode())

        return [read(offer) for offer in record.counted]

    async def after_record(self, result):
        self.steps |= {offer.name: (offer.notes or {}).get(self.name) for offer in result.record.counted}


class Greetings(Feature):
    """Shows them to the module on every rank."""

    def __init__(self, rounds, saved):
        super().__init__(rounds, saved)
        self.at_site = SiteGreetings()

    def after_step(self):
        self.at_site.own_steps += 1

    def for_ranks(self):
        return self.at_site.steps, sorted(self.at_site.names)

    def follow(self, data):
        self.rounds.loop.module.greetings = data


class Line(LightningModule):
    def __init__(self):
        super().__init__()
        self.net = torch.nn.Linear(4, 1)

    def training_step(self, batch):
        return self.net(batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.01)


@pytest.mark.slow
def test_a_feature_is_added_through_its_hooks_alone(tmp_path, monkeypatch):
    monkeypatch.setitem(FEATURES, Greetings, lambda rules: rules.has_launcher)

    def script(machine):
        module = Line()
        machine.trainer(max_steps=24).fit(module, torch.utils.data.DataLoader(torch.randn(200, 4), 4))
        return module.greetings

    for outcome in hosted(script, tmp_path):
        assert outcome.result == ({"machine0": 24, "machine1": 24}, ["machine0", "machine1"])


def test_a_launched_machine_has_all_features():
    assert features_of(LAUNCHED) == list(FEATURES)
