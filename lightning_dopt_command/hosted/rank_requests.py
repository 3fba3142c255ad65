"""The port on loopback at which a launcher answers its own ranks. :mod:`lightning_dopt_command.relay.client` asks."""

from __future__ import annotations

import asyncio
import hmac
import json
import secrets
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager, suppress
from typing import Any

from lightning_dopt_command import readings
from lightning_dopt_command.errors import RefusalError
from lightning_dopt_command.hosted.folder import Folder
from lightning_dopt_command.hosted.ranks import FixedRanks
from lightning_dopt_command.relay import client, layout, streams
from lightning_dopt_command.relay.tasks import Tasks


@asynccontextmanager
async def answering(ranks: FixedRanks, folder: Folder) -> AsyncIterator[None]:
    """Within the block, answer the processes that can read the token in the machine's folder."""
    token = secrets.token_hex(16)
    tasks = Tasks()

    def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        ranks.requests.start(_serve(ranks, token, reader, writer))

    server = await asyncio.start_server(accept, client.LOOPBACK, 0, limit=client.LONGEST_LINE)
    try:
        folder.write(layout.LAUNCHER, json.dumps({"port": server.sockets[0].getsockname()[1], "token": token}))
        tasks.start(ranks.readings.keep_taking())
        tasks.start(ranks.readings.keep_writing())
        yield
    finally:
        server.close()
        await tasks.cancel()
        (folder.path / layout.LAUNCHER).unlink(missing_ok=True)


async def _serve(ranks: FixedRanks, token: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with ExitStack() as stack, suppress(OSError, ValueError, TypeError):
        stack.callback(writer.close)
        shown, name, arguments = json.loads(await reader.readline())
        if not hmac.compare_digest(shown, token):
            return
        if name == "store":
            _connect_to_store(ranks, arguments["is_shared"], reader, writer)
            stack.pop_all()
            return
        try:
            answer = {"value": await _answer(ranks, name, arguments)}
        except RefusalError as error:
            answer = {"refusal": str(error)}
        writer.write(client.as_line(answer))


def _connect_to_store(
    ranks: FixedRanks, is_shared: bool, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
) -> None:
    relay = ranks.streams
    if not is_shared:
        relay.tasks.start(relay.own_store.serve(reader, writer))
    elif ranks.command.number == 0:
        relay.tasks.start(relay.shared_store.serve(reader, writer))
    else:
        relay.tasks.start(relay.dial(0, streams.STORE, reader, writer))


async def _answer(ranks: FixedRanks, name: str, arguments: dict[str, Any]) -> Any:
    match name:
        case "number":
            return await ranks.take_number()
        case "ready":
            return await ranks.await_others(**arguments)
        case "announce":
            ranks.streams.announced.add(arguments["port"])
        case "withdraw":
            ranks.streams.announced.discard(arguments["port"])
        case "forward":
            return ranks.streams.forward(**arguments)
        case "carried":
            return ranks.streams.carried
        case "failure":
            ranks.note_failure(**arguments)
        case "reading":
            ranks.note_reading(readings.Reading.parse(arguments["text"].encode()))
        case "is_stopped":
            return ranks.readings.is_stopped
    return None
