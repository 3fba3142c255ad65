"""``dopt slow --hosted``: node 0 hosts a run, and the others join it."""

from __future__ import annotations

import sys
from pathlib import Path

from lightning_dopt_command.slow.kernel import SetupError
from lightning_dopt_command.slow.links import address
from lightning_dopt_command.slow.options import PORT, Options


def launchers(options: Options) -> tuple[list[list[str]], dict[str, str]]:
    """Return the command line of each node, and the variable with the invitation, which is made before any node starts.

    Raises:
        SetupError: the host's folder cannot be written.
    """
    from lightning_dopt_command.hosted.options import FOLDER  # only now, since aiohttp takes long to import
    from lightning_dopt_command.store.host import identity, invitation

    if options.disks is None:
        folders = [Path(FOLDER, f"node{node}") for node in range(options.nodes)]
        of_host = folders[0]
    else:
        folders = [Path(FOLDER)] * options.nodes
        of_host = options.disks / "node0" / FOLDER
    try:
        own = identity.HostIdentity.of(of_host)
    except OSError as error:
        raise SetupError(f"--hosted: {error}") from error
    port = options.open_ports[0] if options.open_ports else PORT
    word = invitation.Invitation(address(0), port, own.fingerprint, own.secret).word
    roles = [["host", "--port", str(port), "--address", address(0)]] + [["join"]] * (options.nodes - 1)
    if options.machines > 1:
        roles[0] += ["--machines", str(options.machines)]
    dopt = [sys.executable, "-m", "lightning_dopt_command"]
    command = [options.program, *options.command[1:]]
    lines = [[*dopt, *role, "--dir", str(folder), "--", *command] for role, folder in zip(roles, folders, strict=True)]
    return lines, {invitation.VARIABLE: word}
