"""Control variates at a site, where machines come and go; see :mod:`lightning_dopt.engine.variates`.

The variates of a fragment add up to zero over the machines of their last update, the **holders**. So they are updated only in
rounds that count all holders, and all begin at zero again once a holder has left or has lost its own. Each offer names the last
update of its variates, from which all machines draw the same conclusion.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import Any

import torch
from torch import Tensor
from typing_extensions import override

from lightning_dopt.engine.variates.evidence import FIRST_STEPS, THRESHOLD, opposes, places_in
from lightning_dopt.engine.variates.replica import REPORT_EVERY, ControlVariates, report, report_length
from lightning_dopt.outer.pooled import LONGEST_ROUND
from lightning_dopt.sites import remainders, trees
from lightning_dopt.sites.anchors import message_of
from lightning_dopt.sites.features.base import Listener, SiteFeature, attachment_key
from lightning_dopt.sites.fragments import FlatFragment, StoredPiece
from lightning_dopt.sites.results import Result
from lightning_dopt_command.store.client import DamagedError
from lightning_dopt_command.store.log import Offer, Record

PATIENCE = 4
"""Rounds of a fragment that a holder may miss."""
WEIGHT_RATE = 0.25
"""How fast a machine's usual weight follows its weight in each round."""
MOST_REPORTS = 8
"""Reports of a round that are read."""
REPORT = "scales"
"""The name of an offer's report in the store."""


@dataclass
class _Standing:
    """What the holders of a fragment's variates agree on."""

    step: int = 0
    """The step of the last update; 0 if the variates are zero."""
    holders: list[int] = field(default_factory=list)
    updates: int = 0
    missed: int = 0
    common: Tensor | None = None
    """The mean of the last reports."""
    weight: float = 0.0
    """This machine's usual weight, in units of an equal share."""


class SentMessage:
    """Keeps a message as the other machines decode it: the sample at ``places``, or all of it.

    Args:
        fragment: The fragment of the message.
        places: ``None`` keeps all.
        summaries: The sizes of the gradients, if the offer has a report.
    """

    def __init__(self, fragment: FlatFragment, places: Tensor | None, summaries: Tensor | None) -> None:
        self.fragment = fragment
        self.places = places
        self.summaries = summaries
        length = fragment.numel if places is None else len(places)
        self.values = torch.zeros(
            length, dtype=fragment.dtype, device=fragment.state_device if places is None else "cpu"
        )
        self.common: Tensor | None = None
        """The mean of the reports of its round, if that has any."""

    def add(self, piece: StoredPiece, decoded: Tensor) -> None:
        """Take a piece."""
        if self.places is None:
            self.values[piece.start : piece.stop] = decoded
            return
        inside = (self.places >= piece.start) & (self.places < piece.stop)
        self.values[inside] = decoded[self.places[inside] - piece.start].cpu()


class SiteVariates(SiteFeature):
    """Follows the rounds of a site.

    Args:
        variates: Those of this machine.
    """

    name = "variates"

    def __init__(self, variates: ControlVariates) -> None:
        self.variates = variates
        self.changed: set[str] = set()
        """The variates that the machine's other devices have yet to get."""
        self._standings: dict[str, _Standing] = {}
        self._sent: dict[FlatFragment, SentMessage] = {}
        self._places: dict[FlatFragment, Tensor] = {}
        self._has_compared_classes = False

    def _standing(self, fragment: FlatFragment) -> _Standing:
        return self._standings.setdefault(fragment.names[0], _Standing())

    def _sent_in(self, fragments: Sequence[FlatFragment]) -> SentMessage | None:
        return next((self._sent[fragment] for fragment in fragments if fragment in self._sent), None)

    # ------------------------------------------------------------------ while training waits

    @override
    def before_send(self, offer: Offer, fragments: Sequence[FlatFragment]) -> Offer:
        """Prepare to keep the message of an offer, and return the offer with what it says of the variates."""
        variates = self.variates
        fragment = next((each for each in fragments if variates.watched_in(each.fields)), None)
        if fragment is None:
            return offer
        fields = variates.fields_in(fragment.fields)
        if variates.is_forced:
            variates.switch_on()
        if not variates.is_on:
            if fragment not in self._places:
                self._places[fragment] = places_in(variates.watched_in(fragment.fields))
            is_first = offer.step <= FIRST_STEPS and not self._has_compared_classes
            keeps_all = is_first and variates.classifier_in(fragment.fields) is not None
            self._sent[fragment] = SentMessage(fragment, None if keeps_all else self._places[fragment], None)
            return offer
        if not fields:
            self._sent.pop(fragment, None)
            return replace(offer, variates=0)
        standing = self._standing(fragment)
        # The first report may have seen no gradient.
        reports = standing.updates < 2 or standing.updates % REPORT_EVERY == 0
        summaries = variates.summaries(fields).cpu() if reports else None
        self._sent[fragment] = SentMessage(fragment, None, summaries)
        offer = remainders.asking_for(offer, {each.name for each in fields}, fragments)
        return replace(offer, variates=standing.step, reports=reports)

    @override
    async def after_record(self, result: Result) -> None:
        await asyncio.to_thread(self._received, result)

    def _received(self, result: Result) -> None:
        record = result.record
        sent = self._sent_in(result.round.fragments)
        if sent is None:
            return
        fragment = sent.fragment
        del self._sent[fragment]
        own = record.on_time.get(self.site.member.site)
        if record.is_written:
            self._clear(fragment)
            return
        # Late messages, and those that a mean has dropped, would keep the departures from adding up to zero.
        is_whole = all(offer.step == record.step for offer in record.counted) and not result.left_out
        if own is None or own not in record.counted or len(record.counted) < 2 or not is_whole or record.is_tail:
            self._miss(fragment)
        elif own.variates is not None:
            self._update(sent, own, record, result.directions[fragment])
        elif not self.variates.is_on:
            self._decide(sent, own, record, result.directions[fragment])

    def _data_differ(self, sent: SentMessage, own: Offer, record: Record, mean: Tensor) -> bool:
        fragment, sample = sent.fragment, sent.values
        places = self._places[fragment]
        classifier = self.variates.classifier_in(fragment.fields)
        if sent.places is None and classifier is not None:
            self._has_compared_classes = True
            if opposes(classifier, sent.values.cpu(), mean.cpu(), own.weight * own.stretch):
                self.variates.suits_pooled = self.site.history.round.period <= LONGEST_ROUND
                return True
            sample = sent.values[places].cpu()
        # The inner momentum of a slow machine lasts for more rounds.
        steps = min(offer.steps for offer in record.counted)
        self.variates.evidence.add(fragment.names[0], sample, mean[places].cpu(), max(steps, 1))
        return float(self.variates.evidence.cosine) > THRESHOLD

    def _decide(self, sent: SentMessage, own: Offer, record: Record, mean: Tensor) -> None:
        others_correct = any(offer.variates is not None for offer in record.counted)
        if others_correct or self._data_differ(sent, own, record, mean):
            self.variates.switch_on()
            self.site.client.say(f"step {record.reached}: {self.variates.notice}")

    def _update(self, sent: SentMessage, own: Offer, record: Record, mean: Tensor) -> None:
        fragment = sent.fragment
        standing = self._standing(fragment)
        steps = {offer.number: offer.variates for offer in record.counted if offer.variates is not None}
        if len(steps) < len(record.counted) or not steps.keys() >= set(standing.holders):
            self._miss(fragment)
            return
        newest = max(steps.values())
        if any(steps[holder] != newest for holder in standing.holders):
            self._clear(fragment)
        has_reports = any(offer.reports for offer in record.counted)
        common = sent.common if has_reports else standing.common
        if common is None:
            self._miss(fragment)
            return
        fields = self.variates.fields_in(fragment.fields)
        # The weights of rounds differ, as after an outage. These factors keep the sum at zero under the usual weights.
        weight = own.weight * len(steps)
        before = standing.weight or weight
        usual = before + WEIGHT_RATE * (weight - before)
        self.variates.update(fields, sent.values.mul_(own.stretch), mean, common, before / usual, weight / usual)
        self.changed.update(each.name for each in fields)
        # After a change of the holders all count from zero, so that they report in the same rounds.
        updates = standing.updates if len(set(steps.values())) == 1 else 0
        self._standings[fragment.names[0]] = _Standing(
            record.step, sorted(steps), updates + 1, common=common, weight=usual
        )

    def _miss(self, fragment: FlatFragment) -> None:
        standing = self._standing(fragment)
        standing.missed += 1
        if standing.missed > PATIENCE:
            self._clear(fragment)

    def _clear(self, fragment: FlatFragment) -> None:
        self.changed.update(self.variates.values.keys() & fragment.names)
        self.variates.clear(fragment.names)
        self._standings.pop(fragment.names[0], None)

    @override
    def reset(self) -> None:
        """Forget all variates. Those of a machine that trains alone would push it one way for ever."""
        self.changed.update(self.variates.values)
        self.variates.clear(self.variates.values)
        self._standings.clear()

    # ------------------------------------------------------------------ in the background

    @override
    def listener(self, fragment: FlatFragment) -> Listener | None:
        return self._sent[fragment].add if fragment in self._sent else None

    @override
    async def attachments(self, offer: Offer, fragments: Sequence[FlatFragment]) -> dict[str, bytes]:
        content = await asyncio.to_thread(self._report, fragments) if offer.reports else None
        return {} if content is None else {REPORT: content}

    def _report(self, fragments: Sequence[FlatFragment]) -> bytes | None:
        sent = self._sent_in(fragments)
        if sent is None or sent.summaries is None:
            return None
        fields = self.variates.fields_in(sent.fragment.fields)
        return trees.pack(report(fields, sent.summaries, sent.values).view(torch.uint8))

    @override
    def downloads(self, record: Record, fragments: Sequence[FlatFragment]) -> list[Awaitable[None]]:
        has_reports = any(offer.reports for offer in record.counted)
        return [self._read_reports(record, fragments)] if has_reports else []

    async def _read_reports(self, record: Record, fragments: Sequence[FlatFragment]) -> None:
        """Download the reports of a round. If one is missing or damaged, the round changes no variates."""
        sent = self._sent_in(fragments)
        offers = [offer for offer in record.counted if offer.reports][:MOST_REPORTS]
        if sent is None or sent.places is not None or not offers:
            return
        nbytes = 2 * report_length(self.variates.fields_in(sent.fragment.fields))
        try:
            keys = [attachment_key(offer, REPORT) for offer in offers]
            contents = await asyncio.gather(*map(self.site.client.read, keys))
            messages = [message_of(content or b"", nbytes) for content in contents]
        except DamagedError:
            return
        sent.common = torch.stack(messages).view(torch.bfloat16).float().mean(0)

    # ------------------------------------------------------------------ state

    @override
    def state_dict(self) -> dict[str, Any]:
        """Return the state while no round is pending."""
        standings = {name: asdict(standing) for name, standing in self._standings.items()}
        return {**self.variates.state_dict(), "standings": standings}

    @override
    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from saved state."""
        self.variates.load_state_dict(state)
        self._standings = {name: _Standing(**saved) for name, saved in state["standings"].items()}
        self.changed.update(self.variates.values)
