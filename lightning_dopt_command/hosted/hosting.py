"""``dopt host``: serve a run on one port, and train as one of its machines."""

from __future__ import annotations

import asyncio
import os

from lightning_dopt_command.errors import RefusalError
from lightning_dopt_command.hosted import addresses, findings, host_end
from lightning_dopt_command.hosted.child import until
from lightning_dopt_command.hosted.folder import STARTING, Folder
from lightning_dopt_command.hosted.launcher import Launcher
from lightning_dopt_command.hosted.options import HostOptions
from lightning_dopt_command.relay import layout, messages
from lightning_dopt_command.relay.roster import Roster
from lightning_dopt_command.relay.switchboard import Switchboard
from lightning_dopt_command.relay.tasks import is_set_within
from lightning_dopt_command.store import client, log, places, seeds
from lightning_dopt_command.store.host import false_start, needs, repair, server
from lightning_dopt_command.system import held, terminal

INVITATION = "invitation"
FOUNDER = f"{places.OBJECTS}/founder"
"""Names the only machine that may bring the first model. Without it, the first one to join does."""
MACHINES = f"{places.OBJECTS}/{log.MACHINES}"
LINGER_SECONDS = 120.0
"""Time without a sign of any unfinished machine, after which a host that has finished stops serving."""
NOTICE_SECONDS = 5.0
"""Time in which the other machines can learn that the host's command has ended without a run."""


async def host(options: HostOptions, folder: Folder, launcher: Launcher) -> int:
    """Serve until the command and the other machines have finished, or until a signal; return the exit status.

    Raises:
        ValueError: an address is not valid.
        OSError: the port cannot be opened.
    """
    inside = addresses.from_inside(options.bind)
    if options.command and false_start.remove(folder.path):
        launcher.say("the last command has ended before its first round, so the run starts from the beginning")
    _keep_kind_of_run(options, folder)
    launcher.is_lockstep = options.lockstep
    if repaired := await repair.repair(folder.path):
        launcher.say(repaired)
    budget = needs.set_budget(folder.path, options.keep_gb)
    if options.command:
        folder.write(FOUNDER, folder.name)
    else:
        held.remove(folder.path / FOUNDER)
    if options.machines > 1:
        folder.write(MACHINES, str(options.machines))
    else:
        held.remove(folder.path / MACHINES)
    host_end.withdraw(folder)
    roster = Roster(folder.path / layout.MACHINES, options.machines, folder.name if options.command else "")
    if not any((folder.path / name).exists() for name in (seeds.FILE, places.MACHINE)):
        seeds.write(folder.path, seeds.draw())
    switchboard = Switchboard(roster, folder.name, launcher.word, options.lockstep, seeds.read(folder.path))
    routes = {("GET", messages.PATH): switchboard.answer}
    service = server.Host(folder.path, options.port, options.bind, name=folder.name, routes=routes)
    service.start()
    announcing = asyncio.ensure_future(needs.announce(folder.path, folder.name, budget, launcher.say))
    try:
        place = places.RunPlace.of(service.invitation(inside))
        folder.remember(place, hosts=True)
        _invite(service, options, folder, launcher)
        if not options.command:
            with client.running(findings.repeat(folder.path, launcher.say)):
                await launcher.stopped.wait()
            return 0
        async with launcher.connected(place):
            status = await launcher.train(place)
        progress = folder.progress()
        # After a signal the others train alone or wait, until the host is back.
        if launcher.stopped.is_set():
            return status
        roster.is_closed = True
        await host_end.announce(place, progress.fits)
        if progress.fits:
            has_failed = bool(status) and progress.stage in ("training", "too large")
            await _linger(service, switchboard, folder, launcher, has_failed)
        else:
            await until(lambda: service.visitors().keys() <= {folder.name} or launcher.stopped.is_set(), NOTICE_SECONDS)
        return status
    finally:
        announcing.cancel()
        service.stop()


def _keep_kind_of_run(options: HostOptions, folder: Folder) -> None:
    """Refuse to add or remove ``--lockstep`` in the folder of a run: the command would begin at step 0 without a word."""
    mark = folder.path / layout.LOCKSTEP
    if options.lockstep and (folder.path / places.OBJECTS / log.RUN).exists():
        raise RefusalError(
            f"--lockstep: the run in {folder.typed} began without it; remove it, or use a different --dir"
        )
    if options.lockstep:
        folder.write(layout.LOCKSTEP, "")
    elif mark.exists() and layout.fit_folder(folder.path, 1).exists():
        raise RefusalError(f"the run in {folder.typed} began with --lockstep; add that, or use a different --dir")
    else:
        held.remove(mark)


def _invite(service: server.Host, options: HostOptions, folder: Folder, launcher: Launcher) -> None:
    """Print the line for the other machines, and keep the invitation in the folder."""
    try:
        public = service.invitation(options.address or addresses.from_outside(options.bind))
    except RefusalError as error:
        raise RefusalError(f"--address {options.address}: {error}") from None
    folder.write(INVITATION, public.word + "\n")
    launcher.say(f"serving at {public.address}; the invitation is in {folder.typed / INVITATION}, keep it secret")
    watch = terminal.join(["dopt", "watch", str(folder.typed)])
    launcher.say(f"`{watch}` shows all machines in a browser; on each other machine, run:")
    command = terminal.join(options.command) or "python train.py"
    # Any other output may end in a log that other users can read.
    word = public.word if os.isatty(1) else "INVITATION"
    print(f"\n  dopt join {word} -- {command}\n", flush=True)
    if options.address is None:
        advice = addresses.advice(public.host, public.port)
        if advice:
            launcher.say(advice)


async def _linger(
    service: server.Host, switchboard: Switchboard, folder: Folder, launcher: Launcher, has_failed: bool
) -> None:
    """Keep serving for the machines that have not finished; they need the last rounds."""
    told = False
    while not launcher.stopped.is_set():
        silences = {name: seconds for name, seconds in service.visitors().items() if name != folder.name}
        view = switchboard.view
        silences |= {name: 0.0 for name in view.present if name != folder.name}
        if not silences:
            if told:
                launcher.say("the other machines have finished")
            return
        names = ", ".join(sorted({name.removesuffix(STARTING) for name in silences}))
        awake = {name.removesuffix(STARTING) for name, seconds in silences.items() if seconds < LINGER_SECONDS}
        if awake and awake <= set(view.hung):
            hung = ", ".join(sorted(awake))
            launcher.say(f"training on {hung} hangs, so the host is shutting down; run `dopt host` to serve again")
            return
        if not awake:
            launcher.say(
                f"no sign of {names} for {LINGER_SECONDS:g} s, so the host is shutting down; run `dopt host` to serve again"
            )
            return
        if not told:
            limit = f"or after {LINGER_SECONDS:g} s without progress; Ctrl-C stops it now"
            own = "no longer trains" if has_failed else "has finished"
            launcher.say(f"this machine {own}, and still serves {names}; it stops when they finish, {limit}")
            told = True
        await is_set_within(launcher.stopped, 0.2)
