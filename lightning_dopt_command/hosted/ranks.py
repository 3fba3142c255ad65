"""A launcher's part in a run with fixed ranks: the commands of all machines begin together, and end together."""

from __future__ import annotations

import asyncio
import os
import secrets
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass, replace

from lightning_dopt_command import readings, system
from lightning_dopt_command.errors import RefusalError
from lightning_dopt_command.hosted import door
from lightning_dopt_command.hosted.child import TICK, until
from lightning_dopt_command.hosted.folder import Folder
from lightning_dopt_command.hosted.rank_readings import RankReadings
from lightning_dopt_command.relay.channels import Channels
from lightning_dopt_command.relay.messages import FAILED, FINISHED, INTERRUPTED, Report
from lightning_dopt_command.relay.streams import MOST, Streams
from lightning_dopt_command.relay.tasks import Tasks
from lightning_dopt_command.relay.uplink import Uplink
from lightning_dopt_command.store import log, places
from lightning_dopt_command.system import limits

GRACE = 5.0
"""Seconds in which a command may notice by itself that another has failed."""
GRACE_AFTER_ERROR = 30.0
"""Seconds that a command gets to end, once it has reported an error."""
LINGER_SECONDS = 120.0
"""Time for which a machine that has finished waits for others that are away."""
FIRST_REMINDER, REMIND_SECONDS = 5.0, 60.0


@dataclass
class Command:
    """The state of one start of the command."""

    number: int | None = None
    lacks_machines: bool = False
    """Whether it has made a strategy of fixed ranks under a host without ``--machines``."""
    failure: str = ""
    """How its first error has ended it: ``FAILED`` or ``INTERRUPTED``."""
    cause: str = ""
    """The failure of another machine that has interrupted it, in words."""
    first_step: int = 0
    reading: readings.Reading | None = None


class FixedRanks:
    """Does nothing until the command's strategy asks for a number.

    Args:
        place: The host.
        uplink: The connection to it.
        folder: This machine's folder.
        say: Prints a line.
    """

    def __init__(self, place: places.RunPlace, uplink: Uplink, folder: Folder, say: Callable[[str], None]) -> None:
        self._uplink = uplink
        self._folder = folder
        self._say = say
        self._streams: Streams | None = None
        self._last_attempt = ""
        self.readings = RankReadings(place, folder)
        self.command = Command()
        self.requests = Tasks()
        """Answer the ranks of the present command."""

    @property
    def streams(self) -> Streams:
        """The connections of the present attempt."""
        if self._streams is None:
            raise ConnectionResetError
        return self._streams

    # ------------------------------------------------------------------ requests of the ranks

    async def take_number(self) -> tuple[int, int] | None:
        """Return the number of this machine, and that of all; ``None`` if the host has no ``--machines``.

        Raises:
            ValueError: the run has no place for this machine.
        """
        uplink = self._uplink
        await until(lambda: uplink.view.release or uplink.has_old_host)
        if len(uplink.view.names) < 2:
            self.command.lacks_machines = True
            return None
        # Elsewhere gloo has another transport, whose addresses the launcher cannot replace.
        if not system.IS_LINUX:
            raise RefusalError(
                f'fixed ranks need Linux, not {system.NAME}; use strategy="slow_link", without --lockstep'
            )
        door.check_release(uplink)
        uplink.tell(wants_number=True)
        await until(lambda: uplink.name in uplink.view.names + uplink.view.surplus)
        names = uplink.view.names
        if uplink.name not in names:
            raise RefusalError(
                f"the run already has its {len(names)} machines ({', '.join(names)}); "
                "to replace one, join with a copy of its folder, or restart `dopt host` with a larger --machines"
            )
        self.command.number = names.index(uplink.name)
        return self.command.number, len(names)

    async def await_others(self, strategy: str) -> list[str]:
        """Return the names of all machines, once their ranks are ready too.

        Raises:
            ValueError: they never will be.
        """
        uplink = self._uplink
        if self._streams is None:
            await self._refuse_other_runs()
        if not (uplink.report.is_ready or self._last_attempt):
            self._say(
                f"{strategy} trains with fixed ranks on {len(uplink.view.names)} machines: all wait for the slowest and "
                "during an outage, and all restart from the last checkpoint if one fails"
            )
        uplink.tell(is_ready=True)
        while uplink.report.start not in uplink.view.starts:
            self._refuse_vain_wait()
            await asyncio.sleep(TICK)
        if not uplink.report.attempt:
            self._begin_attempt()
        return uplink.view.names

    async def _refuse_other_runs(self) -> None:
        if await self.readings.has_rounds():
            raise RefusalError(
                'the host has a run of "slow_link", which fixed ranks cannot join; use that strategy, or a new --dir'
            )
        await self.readings.look_for_stop()
        if self.readings.is_stopped:
            raise RefusalError(f"the run is stopped; `dopt stop {self._folder.typed} --undo` lets it continue")

    def _refuse_vain_wait(self) -> None:
        view = self._uplink.view
        ended = view.ended(FINISHED) if view.attempt == self._last_attempt else []
        if view.is_closed or ended:
            who = ", ".join(ended) or "the host"
            raise RefusalError(f"the command of {who} has ended; see its output, and start all machines again")

    def _begin_attempt(self) -> None:
        uplink = self._uplink
        view = uplink.view
        number = view.starts.index(uplink.report.start)
        limits.allow_open_files(2 * MOST)  # a socket for each pair of ranks in each group
        secret = os.environ.get(log.SECRET, "")
        uplink.channels = Channels(view.attempt, number, len(view.names), uplink.has_news.set, secret)
        self._streams = Streams(uplink.channels)
        self._last_attempt = view.attempt
        uplink.tell(attempt=view.attempt)
        line = f"all machines are ready: {', '.join(view.names)}"
        if number:
            line += f"; the progress is shown on {view.names[0]}, and by `dopt status {self._folder.typed}`"
        self._say(line)

    def note_failure(self, is_own: bool) -> None:
        """Note the error of a rank. It is not the rank's own if it only follows from the end of another."""
        command = self.command
        command.failure = FAILED if is_own else command.failure or INTERRUPTED

    def note_reading(self, reading: readings.Reading) -> None:
        """Note the present state of training."""
        command = self.command
        if self.readings.last is None or self.readings.last.start != reading.start:
            command.first_step = reading.step
        # A run is known by the name of its first machine.
        self.readings.take(
            replace(reading, run=self._uplink.view.names[0], steps=reading.step - command.first_step),
            self._folder.progress().fits,
        )

    # ------------------------------------------------------------------ the course of a command

    def begin_command(self) -> None:
        """Tell the host of a new start."""
        self.command = Command()
        self._uplink.tell(**asdict(Report(start=secrets.token_hex(8))))

    async def until_interrupted(self) -> None:
        """Return when the command must be ended because of another machine.

        Raises:
            ValueError: another machine has a different secret.
        """
        command = self.command
        await self._follow_attempt()
        await asyncio.sleep(GRACE)
        if command.failure:
            await asyncio.sleep(GRACE_AFTER_ERROR)
        if self._has_finished():
            # The script may continue on its own. If it needs the others, it gets an error.
            await self._close()
            await until(lambda: not self._has_finished())
        command.failure = command.failure or INTERRUPTED

    async def _follow_attempt(self) -> None:
        """Say for whom the ranks wait, until the attempt has failed."""
        uplink = self._uplink
        due = time.monotonic() + FIRST_REMINDER
        while not (self._cause() or (uplink.report.attempt and INTERRUPTED in uplink.view.ends)):
            await asyncio.sleep(4 * TICK)
            if uplink.channels is not None and uplink.channels.unreadable:
                name = uplink.view.names[min(uplink.channels.unreadable)]
                raise RefusalError(f"{name} has a different {log.SECRET}; set the same one on all machines that train")
            awaited = self._awaited()
            if not awaited:
                due = time.monotonic() + FIRST_REMINDER
            elif time.monotonic() > due:
                self._say(f"waiting for {awaited}")
                due = time.monotonic() + REMIND_SECONDS

    def _awaited(self) -> str:
        uplink = self._uplink
        view = uplink.view
        if not uplink.report.is_ready or self._has_finished():
            return ""
        if not uplink.is_connected:
            return "the host, which is unreachable; training continues when it is back"
        if uplink.report.attempt:
            away = ", ".join(name for name in view.ended("") if name not in view.present)
            return away and f"{away}: not connected; if that machine has died, run the same `dopt join` there again"
        missing = [name for name in view.names if name and name not in view.ready]
        if "" in view.names:
            missing.append(f"{view.names.count('')} more of {len(view.names)} machines")
        return ", ".join(missing)

    def _cause(self) -> str:
        """Say why this command cannot continue through no fault of its own; nothing if that is not known."""
        uplink = self._uplink
        view = uplink.view
        number = self.command.number
        if number is not None and view.names[number : number + 1] not in ([uplink.name], [""]):
            return "the machines have new numbers"
        if not uplink.report.attempt:
            return ""
        if view.attempt != uplink.report.attempt:
            return "the host has been restarted"
        failed = ", ".join(name for name in view.ended(FAILED) if name != uplink.name)
        return failed and f"training on {failed} has ended early"

    def _has_finished(self) -> bool:
        own = self._folder.progress()
        return own.fits > 0 and own.stage == "finished"

    async def end_command(self, status: int, stopped: asyncio.Event) -> None:
        """Deliver the command's last bytes, and tell the others how it has ended. ``stopped`` cuts long waits short."""
        command = self.command
        uplink = self._uplink
        await self.requests.cancel()
        command.reading, self.readings.last = self.readings.last, None
        end = command.failure or (FAILED if status else FINISHED)
        if self._has_finished():
            end = FINISHED
        elif stopped.is_set():
            end = FAILED
        if uplink.report.attempt:
            await until(lambda: self.readings.is_written and not self._dependent(), GRACE)
        uplink.tell(end=end)
        if uplink.report.attempt:
            await until(lambda: uplink.name not in uplink.view.ended(""), GRACE)
        if end == FINISHED:
            await self._linger(stopped)
        elif end == INTERRUPTED:
            # The command that has failed first may be the last to end.
            await until(lambda: self._cause() or all(uplink.view.ends) or stopped.is_set(), 2 * GRACE_AFTER_ERROR)
            command.cause = self._cause()
            if not command.cause and not all(uplink.view.ends):
                command.cause = "another machine is unreachable"
        await self._close()

    def _dependent(self, on_store: bool = False) -> list[str]:
        """Return the machines with running commands that still need this one's bytes, or its store."""
        view = self._uplink.view
        if self._streams is None or view.attempt != self._uplink.report.attempt:
            return []
        running = [k for k, end in enumerate(view.ends) if not end and view.names[k] != self._uplink.name]
        return [view.names[k] for k in running if on_store or not self._streams.is_flushed(k)]

    async def _linger(self, stopped: asyncio.Event) -> None:
        uplink = self._uplink
        seen = time.monotonic()
        while time.monotonic() - seen < LINGER_SECONDS and not stopped.is_set():
            names = self._dependent(on_store=self.command.number == 0)
            if not names:
                return
            if uplink.is_connected and set(names) & set(uplink.view.present):
                seen = time.monotonic()
            await asyncio.sleep(TICK)

    async def _close(self) -> None:
        streams, self._streams = self._streams, None
        self._uplink.channels = None
        if streams is not None:
            await streams.close()
