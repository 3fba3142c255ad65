"""One site of a run, as a training loop sees it."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

from torch import Tensor

from lightning_dopt.apply import Lerp, Replace

from . import joining, log, snapshots, stopping
from .anchors import Anchor
from .closer import Member
from .heartbeats import Heartbeats
from .history import History
from .joining import Entry
from .layout import Fragment, Layout
from .log import Offer, Record, at
from .pace import Pace
from .pretrained import Lookup, nothing
from .results import Result
from .sender import Sender
from .snapshot_writer import SnapshotWriter
from .standing import Company, Standing
from .tasks import Tasks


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
    written: bool = False
    """Whether the user's code has overwritten the weights."""


@dataclass
class _Pending:
    step: int
    written: bool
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
        entry: The result of :func:`~.joining.enter`.
        layout: Layout of the model.
        weights: The live tensors.
        end: The run's step at which this site ends.
        estimate: The steps that the training loop will take otherwise. It becomes the end once the site has skipped steps.
    """

    member: Member
    history: History
    pace: Pace
    sender: Sender
    _snapshots: SnapshotWriter
    _beating: asyncio.Future[None]

    def __init__(
        self, entry: Entry, layout: Layout, weights: Weights, end: float = math.inf, estimate: float = math.inf
    ) -> None:
        self.estimate = estimate
        self.entry, self.layout, self.weights, self.end = entry, layout, weights, end
        self.client, self.options = entry.client, entry.options
        self.joined = self.created = False
        """Whether this site has the run's anchors, and whether it has brought the model into the run."""
        self.spoiled = False
        """Whether the last sync has found weights that are not finite, and replaced them."""
        self.standing = Standing(layout.period, self.client.warn)
        self.step = 0
        """The step of the run that this site has reached."""
        self.work = {fragment: Work() for fragment in layout.fragments}
        self._loss = math.nan
        self._pending: _Pending | None = None
        self._tasks = Tasks()
        self._left = False
        self._company = Company(entry.number, layout.period, self.client.say)
        self._continues: Record | None = None
        """The record that had stopped the run, if that was undone."""
        self._flushed: tuple[int, int] | None = None
        self.skipped = 0
        """Steps of the run that this site has not taken."""

    # ------------------------------------------------------------------ start

    async def join(
        self,
        frozen: str = "",
        start: int = 0,
        own: Mapping[str, Any] | None = None,
        more: Mapping[str, Any] | None = None,
        pretrained: Callable[[], Lookup] = lambda: nothing,
    ) -> dict[str, Any]:
        """Give the live tensors the run's anchors, and move :attr:`step` to the run's. A new run starts from them.

        Args:
            frozen: Hash of the weights that are not trained.
            start: The step of the checkpoint that this site resumes from; a new run begins there.
            own: From :meth:`state_dict`. If the run has not moved since, the site continues exactly where it was.
            more: Entries for the description of the model, such as ``facts``.
            pretrained: See :attr:`History.pretrained`.

        Returns:
            The description of the run's model.

        Raises:
            ValueError: the run has another model.
        """
        entry, end = self.entry, self.last_step
        about = {"frozen": frozen, "start": start, "end": end, "creator": entry.token, **(more or {})}
        model = await joining.model_of_run(entry, self.layout.describe() | about)
        self.layout = self.layout.as_in(model)  # a run of an earlier release keeps its own layout
        self.work = {fragment: Work() for fragment in self.layout.fragments}
        joining.check_model(self.client, model, self.layout.describe() | about)
        self.created = model["creator"] == entry.token
        self.member = Member(**vars(entry), layout=self.layout, start=model["start"])
        held = {fragment: Anchor(fragment, await self._read(fragment)) for fragment in self.layout.fragments}
        self.history = History(self.member, held, self._settle)
        self.history.pretrained = pretrained
        await self.history.begin(self.created)
        if self.head.stopped and not await stopping.is_requested(self.client):
            self._continues = self.head
        if start > self.layout.after(self.history.next_step):
            raise ValueError(
                f"{self.client.store.url}: the checkpoint is of step {start}, but the run is at step {self.head.reached}; "
                "leave the checkpoint out, or start a new run from it at another address"
            )
        self.step = start
        self._jump_to(self.head.reached)
        if own is not None and own["head"] == self.head.digest:
            for (fragment, anchor), saved in zip(held.items(), own["fragments"], strict=True):
                self.work[fragment] = Work(saved["samples"], saved["steps"], saved.get("written", False))
                for name, residual in anchor.residuals.items():
                    residual.copy_(saved["residuals"][name])
                await self.weights.write(saved["live"] or fragment.tensors(anchor.values))
        else:
            await self.weights.write(self.anchors())
        if not self.ended:
            await self._return()
        self._start_tasks()
        self.joined = True
        return model

    async def _return(self) -> None:
        """Withdraw the notes that this site has ended, from its earlier starts."""
        ended = set(filter(log.SITE.fullmatch, await self.client.names(log.ENDED)))
        own = {site for site in ended if log.number_of(site) == self.member.number}
        await self.client.delete([f"{log.ENDED}/{site}" for site in sorted(own)])
        self.member.ended_before = ended - own

    def _settle(self, result: Result) -> None:
        self.standing.settle(result)
        if self.joined:
            self._company.settle(result.record)

    def _start_tasks(self) -> None:
        heartbeats = Heartbeats(self.client, self.member.site)
        self.pace = pace = Pace(self.history, heartbeats, self._tasks, lambda: self.step)
        self.sender, self._snapshots = Sender(pace, self.standing), SnapshotWriter(self.history, self._tasks)
        self._beating = self._tasks.spawn(heartbeats.beat(pace.step, pace.beat, pace.heartbeats_wanted))
        pace.watch(joins=self.head.step > self.member.start or self.options.min_sites == 1)

    async def lacks_constants(self) -> bool:
        """Return whether no site has stored what an exported model needs besides the anchors."""
        return not await self.client.names(log.CONSTANTS)

    async def store_constants(self, blob: bytes) -> None:
        """Upload what an exported model needs besides the anchors, asynchronously."""
        self._tasks.spawn(snapshots.write_constants(self.client, self.member.site, blob))

    @property
    def head(self) -> Record:
        """The last record that this site has applied."""
        return self.history.head

    def make_room(self) -> None:
        """Free as much memory as a copy of the model takes, until the next outer step."""
        for anchor in self.history.anchors.values():
            anchor.offload()
        self.layout.fragments[0].pieces[0].release()

    def anchors(self) -> dict[str, Tensor]:
        """Return the run's model after :attr:`head`, by name. The tensors change with the next round."""
        return {n: t for f, anchor in self.history.anchors.items() for n, t in f.tensors(anchor.values).items()}

    async def state_dict(self, copies: bool = True, copies_live: bool = False) -> dict[str, Any] | None:
        """Return the state that only this site has; ``None`` while a round is pending, which moves the run anyway.

        Without ``copies`` its tensors change with the next step, except for the live ones with ``copies_live``.
        """
        if self._pending is not None:
            return None
        fragments = []
        for fragment, anchor in self.history.anchors.items():
            work = self.work[fragment]
            moved = work.steps > 0 or work.written or not isinstance(fragment.merge, Replace)
            live = await self.weights.read(fragment.names) if moved else {}
            live = {name: t.clone() if copies or copies_live else t for name, t in live.items()}
            residuals = {name: t.clone() if copies else t for name, t in anchor.residuals.items()}
            fragments.append({"live": live or None, "residuals": residuals, **vars(work)})
        return {"head": self.head.digest, "step": self.step, "fragments": fragments}

    # ------------------------------------------------------------------ steps

    @property
    def ended(self) -> bool:
        """Whether there is nothing left to train."""
        return self.step >= self.end or self.stopped

    @property
    def stopped(self) -> bool:
        """Whether ``dopt stop`` has ended the run."""
        return self.head.stopped and self.head != self._continues

    @property
    def last_step(self) -> int | None:
        """The step at which this site expects to end, if that is known."""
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

        It never skips the step ``until``.
        """
        skips = self.pace.skips(int(min(self.next_sync, self.estimate, until)) - self.step)
        self._jump_to(self.step + skips)
        return skips

    def _jump_to(self, step: int) -> None:
        if step > self.step:
            # The loop counts its own batches, and would train past the run's end.
            self.end = min(self.end, self.estimate)
            step = max(self.step, int(min(step, self.end)))
            self.skipped, self.step = self.skipped + step - self.step, step

    def stepped(self, seconds: float) -> None:
        """Count an optimizer step, and the time that it took."""
        self.step += 1
        self.pace.stepped(seconds)
        for work in self.work.values():
            work.steps += 1

    def trained(self, samples: float, loss: float = math.nan) -> None:
        """Count the samples or tokens since the last call, which the site's weight follows, and note their mean loss."""
        self._loss = loss if samples else self._loss
        for work in self.work.values():
            work.samples += samples

    def overwritten(self) -> None:
        """Note that the user's code has overwritten the weights. The next round of each fragment offers them as they are."""
        if self._flushed is not None:
            self.client.warn(
                "weights that were written after the last round stay at this site; `dopt export` lacks them"
            )
            return
        for work in self.work.values():
            work.written = True

    async def sync(self) -> None:
        """Apply the round that is due, and begin the next. :attr:`step` jumps if the run has moved on."""
        self._tasks.raise_errors()
        self.layout.fragments[0].pieces[0].release()  # the copies of a validation or a checkpoint
        self.spoiled = False
        if self._pending is not None and self.due:
            await self._apply()
        while self._pending is None and self.step >= self.history.next_step and not self.stopped:
            await self._send()
            if not self.layout.delay:
                await self._apply()
        if self.ended:
            await self._flush()

    # ------------------------------------------------------------------ end

    async def finish(self) -> None:
        """Contribute the steps since the last round, leave the anchors in the live tensors, and see to a snapshot of them."""
        await self._flush()
        await self.leave()  # after the last offer: no round waits for a site that has left
        self._tasks.spawn(self.client.decide(f"{log.ENDED}/{self.member.site}", b"{}", alone=True))
        await self._snapshots.ensure()
        self.pace.rest()
        self.sender.cancel()
        self._beating.cancel()
        await self._tasks.wait()
        await self.pace.heartbeats.withdraw()

    async def leave(self) -> None:
        """Announce that this site leaves, so that no round waits for it."""
        if self._left or not self.joined or self.head.last:
            return
        self._left = True
        # A pending round has this site's offer, so the next one would expect it.
        steps = [self.history.next_step] + ([self.layout.after(self._pending.step)] if self._pending else [])
        for step in steps:
            await self.client.write(at("offers", step, self.member.site + log.LEFT), b"{}")

    def close(self) -> None:
        """Cancel what runs in the background."""
        self._tasks.cancel()

    async def _flush(self) -> None:
        """Offer in the next round of each fragment, which takes the mean of the sites if all have ended."""
        self.end = min(self.end, self.step)
        if self._pending is not None:
            await self._apply()
        while not self.stopped and self._unsent(self.history.next_step):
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
        return others_may or any(work.samples or work.written for work in self.work.values())

    # ------------------------------------------------------------------ a round

    async def _read(self, fragment: Fragment) -> Tensor:
        return fragment.flatten(await self.weights.read(fragment.names))

    async def _send(self) -> None:
        step, due = self.history.next_step, self.layout.due(self.history.next_step)
        self.pace.rest()
        work = self.work[due[0]]
        keeps_own = self.pace.has_stepped and isinstance(due[0].merge, Lerp)
        if not work.samples and (keeps_own or work.written):  # its weights differ from the anchors without training
            work = Work(1.0, self.layout.period, work.written)
        self.work |= {fragment: Work() for fragment in due}
        offer = Offer(
            site=self.member.site,
            name=self.options.name,
            step=step,
            reached=min(self.step, step),
            samples=work.samples,
            steps=work.steps,
            loss=self._loss if math.isfinite(self._loss) else None,
            step_seconds=self.pace.step_seconds,
            dropped=self.standing.dropped,
            done=self.step >= self.end and not self._unsent(self.layout.after(step)),
            written=work.written,
            parent=self.head.digest,
            fingerprint=self.history.fingerprint(step),
        )
        live = {fragment: await self._read(fragment) for fragment in due}
        sent = {fragment: flat for fragment, flat in live.items() if fragment.merge.needs_sent}
        self._pending = _Pending(step, work.written, sent, self._tasks.spawn(self.sender.round(offer, live)))

    async def _apply(self) -> None:
        pending, history = self._pending, self.history
        assert pending is not None
        record, result = await pending.outcome
        self._pending = None
        own = record.on_time.get(self.member.site)
        self.spoiled |= self.standing.not_finite > 0
        sound = not self.standing.not_finite and (own is None or not own.problem)
        if pending.written or record.is_written:  # weights from before and after a write must not be mixed
            sound = own is not None and own.weight > 0
        if await history.apply(record, result, compare=True):
            for fragment in self.layout.due(record.step):
                if not self.work[fragment].written:  # else the result is older than the live tensors
                    await self._merge(fragment, pending.sent.get(fragment), sound)
            await self._snapshots.follow_order()
            if own is None:
                await history.catch_up()
        else:
            await history.catch_up()
        if self.head is not record:
            await self._restart()
        if pending.written and not (sound and self.head is record):
            self.client.warn(
                f"step {record.step}: its written weights were not counted; it continues from the run's model"
            )
        self._jump_to(self.head.reached)
        self.pace.compare(own if self.head is record else None)
        self.pace.watch(late=own is None)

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
        for fragment, anchor in self.history.anchors.items():
            if not self.work[fragment].written:
                self.work[fragment] = Work()
                await self.weights.write(fragment.tensors(anchor.values))
