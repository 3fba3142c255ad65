"""The checks of a machine's name and release, which the host's answer makes possible."""

from __future__ import annotations

import re
from collections.abc import Callable

from lightning_dopt_command.errors import RefusalError
from lightning_dopt_command.hosted.folder import Folder
from lightning_dopt_command.relay.uplink import Uplink
from lightning_dopt_command.version import __version__


def series_of(release: str) -> list[int]:
    """Return the first two numbers of a release. Releases that share them train together in every way."""
    return [int(number) for number in re.findall(r"[0-9]+", release)[:2]]


def releases_in_words(uplink: Uplink) -> str:
    """Name the releases of this machine and of the host."""
    return f"this machine has lightning_dopt {__version__}, and the host has {uplink.view.release or 'an earlier one'}"


def check_release(uplink: Uplink, say: Callable[[str], None]) -> None:
    """Compare the releases. A later one can join the runs of an earlier one.

    Raises:
        ValueError: the host has a later release.
    """
    of_host = series_of(uplink.view.release)
    if of_host > series_of(__version__):
        raise RefusalError(f"{releases_in_words(uplink)}; update this machine to the host's release")
    if of_host < series_of(__version__):
        say(f"{releases_in_words(uplink)}; if the run refuses this machine, update the host")


def take_other_name(uplink: Uplink, folder: Folder, say: Callable[[str], None]) -> None:
    """Make a new machine of a folder that is a copy of a running one's.

    Raises:
        ValueError: the user has chosen the name.
    """
    taken = folder.name
    if folder.has_given_name:
        raise RefusalError(f"--name {taken}: another machine of the run has this name; choose a different one")
    folder.become_new_machine()
    uplink.name = folder.name
    say(f"another machine is {taken}, so {folder.typed} seems to be a copy of its folder; this one takes a new name")
