"""Requests to stop a run. It stays stopped for as long as one is in the store."""

from __future__ import annotations

import secrets
from contextlib import suppress

from lightning_dopt_command.errors import as_refusal
from lightning_dopt_command.store.client import Client, DamagedError
from lightning_dopt_command.store.log import STOP


async def request(client: Client) -> str:
    """Ask the sites to end after the round that is open. Return a line for the user."""
    await client.decide(f"{STOP}/{secrets.token_hex(4)}", b"{}", alone=True)
    return f"{client.store.url}: all machines end after the next round; `dopt stop --undo` lets the run continue"


async def is_requested(client: Client) -> bool:
    """Return whether a request is there and whole, which with a secret means that its writer knows it."""
    for name in await client.names(STOP):
        with suppress(DamagedError):
            if await client.read(f"{STOP}/{name}") is not None:
                return True
    return False


async def undo(client: Client) -> str:
    """Withdraw all requests.

    Raises:
        OSError: the store keeps one.
    """
    names = await client.names(STOP)
    await client.delete([f"{STOP}/{name}" for name in names])
    if await is_requested(client):
        raise as_refusal(OSError(f"{client.store.url}: {STOP}/ cannot be deleted; check the permissions of these keys"))
    if not names:
        return f"{client.store.url}: the run is not stopped"
    return f"{client.store.url}: the run continues when its machines start"
