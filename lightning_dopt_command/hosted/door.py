"""The checks of a machine's name and release, which the host's answer makes possible."""

from __future__ import annotations

import re
from collections.abc import Callable

from lightning_dopt_command.errors import RefusalError
from lightning_dopt_command.hosted.folder import Folder
from lightning_dopt_command.relay.messages import RELEASE
from lightning_dopt_command.relay.uplink import Uplink


def _series_of(release: str) -> list[int]:
    """Return the format and the first two numbers of the version. Releases that share them train together."""
    return [int(number) for number in re.findall(r"[0-9]+", release)[:3]]


def check_release(uplink: Uplink) -> None:
    """Compare the releases of this machine and of the host.

    Raises:
        ValueError: they differ; the line says which machine to update.
    """
    of_host = _series_of(uplink.view.release)
    own = _series_of(RELEASE)
    if of_host == own:
        return
    remedy = (
        "update this machine to the host's release" if of_host > own else "update the host to this machine's release"
    )
    raise RefusalError(
        f"this machine has lightning_dopt {RELEASE}, and the host has {uplink.view.release or 'an earlier one'}; {remedy}"
    )


def take_other_name(uplink: Uplink, folder: Folder, say: Callable[[str], None]) -> None:
    """Make a new machine of a folder that is a copy of a running one's.

    Raises:
        ValueError: the user has chosen the name.
    """
    taken = folder.name
    if folder.given_name is not None:
        raise RefusalError(f"--name {taken}: another machine of the run has this name; choose a different one")
    folder.become_new_machine()
    uplink.name = folder.name
    say(f"another machine is {taken}, so {folder.typed} seems to be a copy of its folder; this one takes a new name")
