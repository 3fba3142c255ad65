"""``dopt host`` and ``dopt join``: run a command as one machine of a run. Imports no torch.

The command gets these variables:

| the command's variable | value |
|---|---|
| ``DOPT_STORE`` | ``dopt://HOST:PORT``, or the address of the bucket |
| ``DOPT_INVITATION`` | the invitation |
| ``DOPT_SITE``, ``DOPT_DIR`` | the machine's name, and the absolute path of its folder |
| ``DOPT_ALLOW_CHANGES``, ``DOPT_LOCAL_FITS``, ``DOPT_SAME_DATA``, ``DOPT_LOCKSTEP`` | ``1`` with the flag of that name |
| ``DOPT_WEIGHT`` | the value of ``--weight`` |
| ``DOPT_STARTED`` | the time at which the launcher started |

Besides locks and notes for the next start, the folder of a machine has these entries:

| entry | holds |
|---|---|
| ``machine.json`` | the machine's name, and its invitation or bucket |
| ``seed`` | the run's seed for a script without one |
| ``own/`` | its own copy of the model, saved at the end and at most once a minute before |
| ``restart/`` | the checkpoint for a restart, which ``DOPT_SECRET`` does not encrypt |
| ``runs/0002/`` and so on | ``own/`` and ``restart/`` of later fits |
| ``copied/`` | the earlier state, if this is a copy of a running machine's folder. The copy takes a new name |
| ``ranks/`` | the checkpoints of fixed ranks |
| ``invitation``, ``identity.pem`` | the host's invitation, and its key, certificate and secret |
| ``objects/`` | the host's store for all fits. ``packed-rounds/`` in it has the records of old rounds, compressed |
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from lightning_dopt_command.errors import BadInputError, is_for_user
from lightning_dopt_command.hosted.folder import Folder
from lightning_dopt_command.hosted.hosting import host
from lightning_dopt_command.hosted.joining import find_run, join
from lightning_dopt_command.hosted.launcher import Launcher
from lightning_dopt_command.hosted.options import parse_host, parse_join
from lightning_dopt_command.store import places

__all__ = ["main"]


def main(name: str, words: Sequence[str]) -> int:
    """Run ``dopt host`` or ``dopt join`` with the words after its name, and return its exit status.

    Raises:
        BadInputError: a bad option, a folder or port in use, or a host that refuses this machine.
    """
    try:
        if name == "host":
            return asyncio.run(_host(words))
        return asyncio.run(_join(words))
    except (ValueError, OSError) as error:
        if not is_for_user(error):
            raise
        raise BadInputError(places.without_invitation(str(error))) from None


async def _host(words: Sequence[str]) -> int:
    options = parse_host(words)
    with Folder(options.dir, options.name) as folder, Launcher("host", folder, options) as launcher:
        return await host(options, folder, launcher)


async def _join(words: Sequence[str]) -> int:
    options = parse_join(words)
    place = find_run(options)
    with Folder(options.dir, options.name) as folder, Launcher("join", folder, options) as launcher:
        return await join(place, folder, launcher)
