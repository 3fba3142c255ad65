"""One site of a run, as a training loop sees it."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections import deque
from collections.abc import Coroutine, Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import median, median_high
from typing import Any, Protocol

from torch import Tensor

from lightning_dopt.apply import Lerp, Replace
from lightning_dopt.sites import joining, log, snapshots, trees
from lightning_dopt.sites.anchors import Anchor
from lightning_dopt.sites.client import each, now
from lightning_dopt.sites.closer import Closer, Member, Messages
from lightning_dopt.sites.closing import Timing, turns
from lightning_dopt.sites.history import History
from lightning_dopt.sites.joining import Entry
from lightning_dopt.sites.layout import Fragment, Layout
from lightning_dopt.sites.log import Offer, Record, at, read_record, to_json
from lightning_dopt.sites.results import Result
from lightning_dopt.sites.standing import Standing

SLACK = 1.1
"""A site that is slower than the fastest by less than this factor takes all steps."""


class Weights(Protocol):
    """The live tensors of a site, however they are spread over its ranks."""

    async def read(self, names: Sequence[str]) -> Mapping[str, Tensor]:
        """Return whole tensors."""

    async def write(self, tensors: Mapping[str, Tensor]) -> None:
        """Overwrite tensors."""


@dataclass
class Work:
    """Training since a fragment was last sent."""

    samples: float = 0.0
    steps: int = 0


@dataclass
class _Pending:
    step: int
    sent: dict[Fragment, Tensor]
    outcome: asyncio.Future[tuple[Record, Result | None]]


class Site:
    """Takes part in the run in a store.

    .. code-block:: python

        await site.join()
        while not site.ended:
            site.skip()
            ...  # one optimizer step
            site.stepped(seconds)
            site.trained(samples)
            if site.due:
                await site.sync()
        await site.finish()

    Between these calls its event loop must run, for uploads and downloads.

    Args:
        entry: From :func:`~lightning_dopt.sites.joining.enter`.
        layout: Of the model.
        weights: The live tensors.
        end: The run's step at which this site ends.
        estimate: The steps that its loop will take otherwise. It becomes the end once the site has skipped steps.
    """

    member: Member
    history: History

    def __init__(
        self, entry: Entry, layout: Layout, weights: Weights, end: float = math.inf, estimate: float = math.inf
    ) -> None:
        self.estimate = estimate
        self.entry, self.layout, self.weights, self.end = entry, layout, weights, end
        self.client, self.options = entry.client, entry.options
        self.joined = self.created = False
        """Whether it has the run's anchors, and whether it has brought the model into the run."""
        self.spoiled = False
        """Whether the last sync has found weights that are not finite, and replaced them."""
        self.standing = Standing(layout.period, self.client.warn)
        self.step = 0
        """The step of the run that this site has reached."""
        self.work = {fragment: Work() for fragment in layout.fragments}
        self._seconds: deque[float] = deque(maxlen=min(max(layout.period, 5), 100))
        self._stride, self._upload_rate, self._loss = 1.0, 0.0, math.nan
        self._pending: _Pending | None = None
        self._upload: asyncio.Future[None] | None = None
        self._snapshot: asyncio.Future[None] | None = None
        self._watch: asyncio.Future[None] | None = None
        self._tasks: list[asyncio.Future[Any]] = []
        self._left = False
        self._flushed: tuple[int, int] | None = None
        self.payload = 0
        """Bytes of the messages that it has encoded."""
        self.skipped = 0
        """Steps of the run that it has not taken."""

    # ------------------------------------------------------------------ start

    async def join(self, frozen: str = "", start: int = 0, own: Mapping[str, Any] | None = None) -> dict[str, Any]:
        """Give the live tensors the run's anchors, and move :attr:`step` to the run's. A new run starts from them.

        Args:
            frozen: Hash of the weights that are not trained.
            start: The step of the checkpoint that it resumes from; a new run begins there.
            own: From :meth:`state_dict`. If the run has not moved since, the site continues exactly where it was.

        Returns:
            The description of the run's model.

        Raises:
            ValueError: the run has another model.
        """
        entry, end = self.entry, self.last_step
        about = {**self.layout.describe(), "frozen": frozen, "start": start, "end": end, "creator": entry.token}
        model = await joining.agree_on_model(entry, about)
        self.created = model["creator"] == entry.token
        self.member = Member(**vars(entry), layout=self.layout, start=model["start"])
        held = {fragment: Anchor(fragment, await self._read(fragment)) for fragment in self.layout.fragments}
        self.history = History(self.member, held, self.standing.settle)
        await self.history.begin(self.created)
        if start > self.layout.after(self.history.next_step):
            raise ValueError(
                f"{self.client.store.url}: the checkpoint is of step {start}, but the run is at step {self.head.reached}; "
                "leave the checkpoint out, or start a new run from it at another address"
            )
        self.step = start
        self._jump_to(self.head.reached)
        if own is not None and own["head"] == self.head.digest:
            for (fragment, anchor), saved in zip(held.items(), own["fragments"], strict=True):
                self.work[fragment] = Work(saved["samples"], saved["steps"])
                for name, residual in anchor.residuals.items():
                    residual.copy_(saved["residuals"][name])
                await self.weights.write(saved["live"] or fragment.tensors(anchor.values))
        else:
            await self.weights.write(self.anchors())
        self.joined = True
        self._watch_next(joins=self.head.step > self.member.start or self.options.min_sites == 1)
        return model

    async def lacks_constants(self) -> bool:
        """Return whether no site has stored what an exported model needs besides the anchors."""
        return not await self.client.names(log.CONSTANTS)

    async def store_constants(self, blob: bytes) -> None:
        """Upload that in the background."""
        self._spawn(snapshots.write_constants(self.client, self.member.site, blob))

    @property
    def head(self) -> Record:
        """The last record that this site has applied."""
        return self.history.head

    def anchors(self) -> dict[str, Tensor]:
        """Return the run's model after :attr:`head`, by name. The tensors change with the next round."""
        return {n: t for f, anchor in self.history.anchors.items() for n, t in f.tensors(anchor.values).items()}

    async def state_dict(self) -> dict[str, Any] | None:
        """Return what only this site knows; ``None`` while a round is pending, which moves the run anyway."""
        if self._pending is not None:
            return None
        fragments = []
        for fragment, anchor in self.history.anchors.items():
            work = self.work[fragment]
            moved = work.steps > 0 or not isinstance(fragment.merge, Replace)
            live = {n: t.clone() for n, t in (await self.weights.read(fragment.names)).items()} if moved else None
            residuals = {name: residual.clone() for name, residual in anchor.residuals.items()}
            fragments.append({"live": live, "residuals": residuals, **vars(work)})
        return {"head": self.head.digest, "step": self.step, "fragments": fragments}

    # ------------------------------------------------------------------ steps

    @property
    def ended(self) -> bool:
        """Whether there is nothing left to train."""
        return self.step >= self.end or self.head.stopped

    @property
    def last_step(self) -> int | None:
        """The step at which it expects to end, if that is known."""
        step = min(self.end, self.estimate)
        return int(step) if math.isfinite(step) else None

    @property
    def next_sync(self) -> int:
        """The next step after which :meth:`sync` is due."""
        step = self.history.next_step if self._pending is None else self._pending.step + self.layout.delay
        return int(min(step, self.end))

    @property
    def due(self) -> bool:
        """Whether :meth:`sync` must be called before the next step."""
        return self.step >= self.next_sync

    def skip(self, until: float = math.inf) -> int:
        """Leave out the steps before the next one that this site has no time for, and return their number.

        A slow site spreads as many steps over a round as fit into it. If the round has closed, it takes only one more.
        It never skips the step ``until``.
        """
        left = int(min(self.next_sync, self.estimate, until)) - self.step
        closed = self._pending is None and self._watch is not None and self._watch.done()
        takes = 1 if closed else max(1, math.floor(left / self._stride + 1e-9))
        skips = max(left - 1 - math.ceil((takes - 1) * self._stride - 1e-9), 0) if self.options.pace else 0
        self._jump_to(self.step + skips)
        return skips

    def _jump_to(self, step: int) -> None:
        if step > self.step:
            self.end = min(self.end, self.estimate)
            step = max(self.step, int(min(step, self.end)))
            self.skipped, self.step = self.skipped + step - self.step, step

    def stepped(self, seconds: float) -> None:
        """Count an optimizer step, and the time that it took."""
        self.step += 1
        self._seconds.append(seconds)
        for work in self.work.values():
            work.steps += 1

    def trained(self, samples: float, loss: float = math.nan) -> None:
        """Count the samples or tokens since the last call, which the site's weight follows, and note their mean loss."""
        self._loss = loss if samples else self._loss
        for work in self.work.values():
            work.samples += samples

    async def sync(self) -> None:
        """Apply the round that is due, and begin the next. :attr:`step` jumps if the run has moved on."""
        self._raise_errors()
        self.spoiled = False
        if self._pending is not None and self.due:
            await self._apply()
        while self._pending is None and self.step >= self.history.next_step and not self.head.stopped:
            await self._send()
            if not self.layout.delay:
                await self._apply()
        if self.ended:
            await self._flush()

    # ------------------------------------------------------------------ end

    async def finish(self) -> None:
        """Contribute the steps since the last round, leave the anchors in the live tensors, and see to a snapshot of them."""
        await self._flush()
        await self.leave()
        await self._ensure_snapshot()
        for task in (self._watch, self._upload):
            if task is not None:
                task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self._raise_errors()

    async def leave(self) -> None:
        """Say goodbye, so that no round waits for this site."""
        if self._left or not self.joined or self.head.last:
            return
        self._left = True
        steps = [self.history.next_step] + ([self.layout.after(self._pending.step)] if self._pending else [])
        for step in steps:
            await self.client.write(at("offers", step, self.member.site + log.LEFT), b"{}")

    def close(self) -> None:
        """Cancel what runs in the background."""
        for task in self._tasks:
            task.cancel()

    async def _flush(self) -> None:
        """Offer in the next round of each fragment, which takes the mean of the sites if all have ended."""
        self.end = min(self.end, self.step)
        if self._pending is not None:
            await self._apply()
        while not self.head.stopped and self._unsent(self.history.next_step):
            await self._send()
            await self._apply()
        if self._flushed != (self.head.step, self.step):  # hooks may have written weights since, such as the best ones
            self._flushed = self.head.step, self.step
            await self.weights.write(self.anchors())

    def _unsent(self, step: int) -> bool:
        """Return whether this site, at its end, has to take part in the round at a step."""
        keeps_own = any(isinstance(fragment.merge, Lerp) for fragment in self.layout.fragments)
        last = self.step + self.layout.period - (0 if keeps_own else 1)
        others_may = self.step > self.member.start and step <= last and not self.head.last
        return others_may or any(work.samples for work in self.work.values())

    async def _ensure_snapshot(self) -> None:
        """Wait for a snapshot at the head, and write it when it is this site's turn."""
        head, client = self.head, self.client
        if self._snapshot is not None:
            await self._snapshot

        async def found() -> bool | None:
            return any(step >= head.step for step, _ in await snapshots.complete(client, self.member.start)) or None

        rates = sorted(((offer.upload, site) for site, offer in head.on_time.items() if offer.upload), reverse=True)
        sites = [site for _, site in rates]
        place = sites.index(self.member.site) if self.member.site in sites else int(head.last and bool(sites))
        seconds = 2 * self.layout.snapshot_bytes / rates[0][0] + 5.0 if rates and head.last else 0.0
        if head.snapshot == self.member.site and self._snapshot is not None:
            return
        if not await joining.polled(client, found, "the last snapshot", seconds * turns(max(place, 1))):
            await self._write_snapshot(head.step, await self.history.blobs())

    # ------------------------------------------------------------------ a round

    async def _read(self, fragment: Fragment) -> Tensor:
        return fragment.flatten(await self.weights.read(fragment.names))

    async def _send(self) -> None:
        step, due = self.history.next_step, self.layout.due(self.history.next_step)
        if self._watch is not None:
            self._watch.cancel()
        work = self.work[due[0]]
        if (
            self._seconds and not work.samples and isinstance(due[0].merge, Lerp)
        ):  # it has kept a part of its own weights
            work = Work(1.0, self.layout.period)
        self.work |= {fragment: Work() for fragment in due}
        offer = Offer(
            site=self.member.site,
            name=self.options.name,
            step=step,
            reached=min(self.step, step),
            samples=work.samples,
            steps=work.steps,
            loss=self._loss if math.isfinite(self._loss) else None,
            step_seconds=median(self._seconds) if self._seconds else 0.0,
            dropped=self.standing.dropped,
            done=self.step >= self.end and not self._unsent(self.layout.after(step)),
            parent=self.head.digest,
            fingerprint=self.history.fingerprint(step),
        )
        live = {fragment: await self._read(fragment) for fragment in due}
        sent = {fragment: flat for fragment, flat in live.items() if fragment.merge.needs_sent}
        self._pending = _Pending(step, sent, self._spawn(self._round(offer, live)))

    async def _round(self, offer: Offer, live: dict[Fragment, Tensor]) -> tuple[Record, Result | None]:
        """Upload, wait for the record, and download its result; training may continue meanwhile."""
        client, messages = self.client, Messages()
        record = await read_record(client, offer.step)
        too_old = record is not None and await read_record(client, offer.step + self.layout.period) is not None
        busy = self._upload is not None and not self._upload.done()  # a second upload would make both too late
        if offer.samples and (too_old or busy):
            self.standing.drop(offer.samples)
            offer = replace(offer, samples=0.0)
        if offer.samples:
            offer, messages[offer.site, offer.step] = await asyncio.to_thread(self._encode, offer, live)
        live.clear()
        self.standing.offered(offer)
        pieces = messages.get((offer.site, offer.step), {})
        self.payload += sum(map(len, pieces.values()))
        if too_old:
            assert record is not None
            return record, await self.history.result(record, messages)
        uploaded = self._spawn(self._offer(offer, pieces))
        self._upload = uploaded if pieces else self._upload
        if record is None:
            record = await Closer(self.member, self.head, offer, messages, self._timing()).record(uploaded)
        return record, await self.history.result(record, messages)

    def _encode(self, offer: Offer, live: Mapping[Fragment, Tensor]) -> tuple[Offer, dict[int, Tensor]]:
        messages: dict[int, Tensor] = {}
        total = 0.0
        for fragment, flat in live.items():
            anchor = self.history.anchors[fragment]
            change = anchor.change(flat)
            if not math.isfinite(float(change.sum(dtype=change.dtype))):
                return replace(offer, problem=log.NOT_FINITE), {}
            pieces, square = anchor.encode(change, offer.step, self.member.number)
            messages |= pieces
            total += square
        if not total < 1e200:
            return replace(offer, problem=log.NOT_FINITE), {}
        return replace(offer, norm=math.sqrt(total)), messages

    async def _offer(self, offer: Offer, pieces: Mapping[int, Tensor]) -> None:
        async def upload(number: int) -> None:
            await self.client.write(at("data", offer.step, offer.site, number), trees.pack(pieces[number]))

        began = now()
        await each(upload, pieces, min(snapshots.UPLOADS, len(pieces)))
        if pieces:
            self._upload_rate = sum(map(len, pieces.values())) / max(now() - began, 1e-6)
        content = to_json(replace(offer, upload=self._upload_rate).plain())
        await self.client.write(at("offers", offer.step, offer.site), content)

    async def _apply(self) -> None:
        pending, history = self._pending, self.history
        assert pending is not None
        record, result = await pending.outcome
        self._pending = None
        own = record.on_time.get(self.member.site)
        self.spoiled |= self.standing.not_finite > 0
        sound = not self.standing.not_finite and (own is None or not own.problem)
        if await history.apply(record, result, compare=True):
            for fragment in self.layout.due(record.step):
                await self._merge(fragment, pending.sent.get(fragment), sound)
            if record.snapshot == self.member.site and (self._snapshot is None or self._snapshot.done() or record.last):
                self._snapshot = self._spawn(self._write_snapshot(record.step, await history.blobs()))
            if own is None:
                await history.catch_up()
        else:
            await history.catch_up()
        if self.head is not record:
            await self._restart()
        self._jump_to(self.head.reached)
        ratio = median(self._seconds) / self.head.step_seconds if self._seconds and self.head.step_seconds else 1.0
        if own is not None and self.head is record and self.head.step_seconds:  # both measured in the same round
            ratio = own.step_seconds / self.head.step_seconds
        self._stride = ratio if ratio > SLACK else 1.0
        self._watch_next()

    async def _merge(self, fragment: Fragment, sent: Tensor | None, sound: bool) -> None:
        anchor = self.history.anchors[fragment]
        if not sound:
            anchor.forget()
        if not sound or isinstance(fragment.merge, Replace):
            live = anchor.values
        else:
            live = await self._read(fragment)
            fragment.merge(live, anchor.values, sent)
        await self.weights.write(fragment.tensors(live))

    async def _restart(self) -> None:
        """Continue from the anchors, after the run has moved on without this site."""
        self.work = {fragment: Work() for fragment in self.work}
        await self.weights.write(self.anchors())

    async def _write_snapshot(self, step: int, blobs: list[bytes]) -> None:
        await snapshots.write(self.client, step, self.member.site, blobs)
        await snapshots.sweep(self.client, self.member.start, self.layout.period)

    def _timing(self) -> Timing:
        own = median(self._seconds) if self._seconds else 0.0
        seconds = (self.head.step_seconds or own) * (self.history.next_step - self.head.step)
        rates = [offer.upload for offer in self.head.counted if offer.upload] or [self._upload_rate or math.inf]
        seconds += sum(piece.nbytes for piece in self.layout.pieces(self.history.next_step)) / median_high(rates)
        return Timing.of(seconds, len(self.head.offers), self.options.grace)

    def _watch_next(self, joins: bool = False) -> None:
        """Look out for the end of the next round during training, in case this site is behind the others.

        A site that ``joins`` within a round is behind, and in the first round no speeds are known. So it looks for the offers of
        the others, who then need not wait for it.
        """

        async def watch(step: int) -> None:
            while True:
                timing = self._timing()
                await asyncio.sleep(
                    max((timing.round or 20.0) / (20 if joins else 4), timing.poll * (1 if joins else 10))
                )
                if joins:
                    offered = filter(log.SITE.fullmatch, await self.client.names(at("offers", step)))
                    nearly_done = self.head.step == self.member.start and 4 * (step - self.step) <= self.layout.period
                    if not nearly_done and any(log.number_of(site) != self.member.number for site in offered):
                        return
                elif await read_record(self.client, step) is not None:
                    return

        if self.options.pace:
            self._watch = self._spawn(watch(self.history.next_step))

    def _spawn(self, coroutine: Coroutine[Any, Any, Any]) -> asyncio.Future[Any]:
        self._tasks.append(asyncio.ensure_future(coroutine))
        return self._tasks[-1]

    def _raise_errors(self) -> None:
        done = [task for task in self._tasks if task.done()]
        self._tasks = [task for task in self._tasks if task not in done]
        for task in done:
            with contextlib.suppress(asyncio.CancelledError):
                task.result()
