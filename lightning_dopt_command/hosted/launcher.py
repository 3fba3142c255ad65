"""Run the command as a machine of a run: pass signals on, and start it again when it has crashed."""

from __future__ import annotations

import asyncio
import os
import secrets
import signal
import time
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, asynccontextmanager, closing, suppress

from lightning_dopt_command.errors import RefusalError
from lightning_dopt_command.hosted.child import Child
from lightning_dopt_command.hosted.folder import Folder
from lightning_dopt_command.hosted.options import LauncherOptions
from lightning_dopt_command.hosted.rank_requests import answering
from lightning_dopt_command.hosted.ranks import Command, FixedRanks
from lightning_dopt_command.hosted.steps import Hang, Restarts
from lightning_dopt_command.relay.tasks import Tasks
from lightning_dopt_command.relay.uplink import Uplink
from lightning_dopt_command.run import python_path
from lightning_dopt_command.store import latest, places, seeds
from lightning_dopt_command.store.host import invitation
from lightning_dopt_command.system import power, signals, tree

GRACE = 120.0
"""Seconds in which the command's other processes may save and end, after its first one has."""
GRACE_AFTER_CRASH = 10.0
JOIN_SECONDS = 300.0
"""Time after which the user is told that the command has not joined the run. It may still be loading."""
HUNG_SECONDS = 120.0
"""Time without a step after which a host that has finished no longer waits for a command that hangs."""
_LOOK_SECONDS = 0.5
_STOPPED = (128 + signal.SIGINT, 128 + signal.SIGTERM)
"""Exit statuses of a command that was asked to end."""


class Launcher:
    """Runs the command. As a context manager it handles this process's signals, in the running event loop.

    Args:
        name: ``host`` or ``join``.
        folder: This machine's folder.
        options: The command and its restarts.
    """

    def __init__(self, name: str, folder: Folder, options: LauncherOptions) -> None:
        self._name = name
        self._folder = folder
        self._options = options
        self._started = time.time()
        self._child: Child | None = None
        self._uplink: Uplink | None = None
        self._ranks: FixedRanks | None = None
        self._restarts = Restarts(options.restarts)
        self.word = secrets.token_hex(8)
        """Tells this launcher from another with the same name."""
        self.is_lockstep = False
        """Whether this machine hosts with ``--lockstep``. The others learn that from the host."""
        self._signal = 0
        self._has_given_up = False
        self.stopped = asyncio.Event()
        """Set by a signal that asks to end."""

    def __enter__(self) -> Launcher:
        self._undo = ExitStack()
        self._undo.enter_context(power.kept_awake())
        handlers: list[tuple[list[int], Callable[[int], None]]] = [
            (signals.ending(), self._stop),
            (signals.of_users(), self._pass_on),
            (signals.suspending(), lambda _: tree.suspend(self._child)),
        ]
        for numbers, handler in handlers:
            for number in numbers:
                self._undo.callback(tree.handle(number, handler))
        return self

    def __exit__(self, *_: object) -> None:
        self._undo.close()

    @property
    def signal_status(self) -> int:
        """The exit status if a signal has ended this process before its command began."""
        return 128 + self._signal

    def say(self, text: str) -> None:
        """Print a line of the launcher itself."""
        with suppress(OSError):  # the terminal has gone, and the command must still be able to save
            os.write(2, os.fsencode(f"dopt {self._name}: {text}\n"))

    @asynccontextmanager
    async def connected(self, place: places.RunPlace) -> AsyncIterator[Uplink]:
        """Within the block, stay connected to a host, and let the command's ranks reach those of other machines."""
        assert place.invitation is not None
        self._uplink = Uplink(place.invitation, self._folder.name, self.word)
        self._ranks = FixedRanks(place, self._uplink, self._folder, self.say)
        tasks = Tasks()
        tasks.start(self._uplink.run())
        try:
            async with answering(self._ranks, self._folder):
                yield self._uplink
        finally:
            await tasks.cancel()

    async def train(self, place: places.RunPlace) -> int:
        """Run the command until it ends for good, and return its exit status."""
        seed = seeds.read(self._folder.path)
        while not self.stopped.is_set():
            self._folder.begin_command()
            if self._ranks is not None:
                self._ranks.begin_command()
            status = await self._run(self._environment(place) | {seeds.VARIABLE: str(seed), "_DOPT_SEEDED": ""})
            if self._has_given_up:
                status = 1
            self._folder.end_command(status)
            if self._ranks is not None:
                await self._ranks.end_command(status, self.stopped)
            if self.stopped.is_set() or self.has_taken_name:
                return status
            if not self._starts_again(status):
                return status if self._folder.joined.exists() else status or 1
        return self.signal_status

    @property
    def has_taken_name(self) -> bool:
        """Whether the host has said that another machine has this one's name."""
        return self._uplink is not None and self._uplink.taken_name == self._folder.name

    def _starts_again(self, status: int) -> bool:
        """Decide whether a command that has ended is restarted, and say why."""
        command = Command() if self._ranks is None else self._ranks.command
        progress = self._folder.progress()
        restarts = self._restarts
        reading = command.reading or latest.own(self._folder.path)
        if reading is not None:
            restarts.note_end(progress.fits, reading.step, reading.steps)
        if command.cause:
            self.say(f"{command.cause}; starting the command again, from the last checkpoint")
            return True
        if status in _STOPPED:
            return False
        if not self._folder.joined.exists():
            self._say_never_joined(status, command)
            return False
        if status == 0:
            return False
        if progress.stage == "too large":
            self.say(
                "the command has run out of memory in its first steps, and will not be restarted; lower the batch size or "
                "train fewer weights, and start it again with the same invitation"
            )
            return False
        if progress.stage != "training":
            when = "on invalid input in" if progress.stage == "refused" else "after"
            self.say(f"the command has {_how(status)} {when} fit {progress.fits}, and will not be restarted")
            return False
        if not restarts.take():
            self.say(f"the command has {_how(status)}, and will not be restarted (--restarts {restarts.allowed})")
            return False
        self.say(f"the command has {_how(status)}; starting it again ({restarts.used} of {restarts.allowed})")
        return True

    def give_up(self, reason: str) -> None:
        """End a command that waits in vain."""
        self.say(reason)
        self._has_given_up = True
        self._stop(signal.SIGTERM)

    def _say_never_joined(self, status: int, command: Command) -> None:
        if command.lacks_machines:
            self.say("the command's strategy has fixed ranks, so `dopt host` needs --machines N, with N at least 2")
        if status:
            self.say(f"the command has {_how(status)} before it joined the run, and will not be restarted")
        else:
            self.say(
                'the command has ended without joining the run: it must train with strategy="slow_link", '
                "or another of lightning_dopt"
            )

    def _say_if_not_joined(self) -> None:
        has_number = self._ranks is not None and self._ranks.command.number is not None
        if not (self._folder.joined.exists() or has_number):
            advice = "without a strategy of lightning_dopt it never will, and trains alone"
            self.say(f"the command has not joined the run after {JOIN_SECONDS:g} s; {advice}")

    def _environment(self, place: places.RunPlace) -> dict[str, str]:
        environment = dict(os.environ, DOPT_STORE=place.url, DOPT_SITE=self._folder.name)
        environment["DOPT_DIR"] = str(self._folder.path)
        environment["DOPT_STARTED"] = repr(self._started)
        for flag in ("allow_changes", "local_fits", "same_data"):
            if getattr(self._options, flag):
                environment[f"DOPT_{flag.upper()}"] = "1"
        if self._options.weight is not None:
            environment["DOPT_WEIGHT"] = self._options.weight
        if self.is_lockstep or (self._uplink is not None and self._uplink.view.is_lockstep):
            environment["DOPT_LOCKSTEP"] = "1"
        environment.setdefault("PYTHONHASHSEED", "0")  # a script may split a set of names
        environment["PYTHONPATH"] = python_path(environment)
        environment.pop(invitation.VARIABLE, None)
        if place.invitation is not None:
            environment[invitation.VARIABLE] = place.invitation.word
        return environment

    async def _run(self, environment: dict[str, str]) -> int:
        with closing(Child(self._options.command, environment, self._folder)) as child:
            self._child = child
            reminder = asyncio.get_running_loop().call_later(JOIN_SECONDS, self._say_if_not_joined)
            watches = Tasks()
            watches.start(self._watch_steps(child))
            if self._ranks is not None:
                watches.start(self._watch_ranks(self._ranks, child))
            status = await child.ends()
            await watches.cancel()
            reminder.cancel()
            grace = GRACE
            if self._signal not in (0, signal.SIGINT):
                child.send(signal.SIGTERM)  # a shell dies without telling its children
            elif status and not self._signal:
                child.send(signal.SIGTERM)
                grace = GRACE_AFTER_CRASH
            if not await child.rest_ends(2.0):
                self.say(f"the command has left processes behind; they are killed unless they end in {grace:g} s")
                await child.rest_ends(grace)
            self._child = None
        return status

    async def _watch_ranks(self, ranks: FixedRanks, child: Child) -> None:
        try:
            await ranks.until_interrupted()
        except RefusalError as error:
            self.give_up(str(error))
        child.kill()

    async def _watch_steps(self, child: Child) -> None:
        """Tell the user and the host of a command that hangs. End one that trains under the name of another machine."""
        hang = Hang()
        seconds = 0.0
        limit = self._options.kill_hung
        while not self.has_taken_name:
            await asyncio.sleep(_LOOK_SECONDS)
            was_hung = seconds > 0
            seconds = hang.seconds(latest.own(self._folder.path), _LOOK_SECONDS)
            if limit is not None and seconds >= 60 * limit:
                self.say(f"the command has taken no step for {seconds:.0f} s, and is killed (--kill_hung {limit:g})")
                break
            if seconds and not was_hung:
                self.say(f"the command has taken no step for {seconds:.0f} s, and seems to hang; see --kill_hung")
            if self._uplink is not None and self._uplink.report.is_hung != (seconds >= HUNG_SECONDS):
                self._uplink.tell(is_hung=seconds >= HUNG_SECONDS)
        child.kill()

    def _stop(self, number: int) -> None:
        self._signal = number
        self.stopped.set()
        self._pass_on(signal.SIGINT if number == signal.SIGINT else signal.SIGTERM)

    def _pass_on(self, number: int) -> None:
        if self._child is not None:
            self._child.send(number)


def _how(status: int) -> str:
    if status - 128 in set(signal.Signals):
        return f"died of {signal.Signals(status - 128).name}"
    return f"failed with status {status}"
