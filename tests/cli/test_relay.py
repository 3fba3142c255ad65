"""The relay between launchers, without ranks: a real host on loopback, and sockets in the place of gloo."""

import asyncio
import json
import random
import socket
import struct
from contextlib import asynccontextmanager

import pytest

from lightning_dopt_command.relay import messages
from lightning_dopt_command.relay.channels import Channels
from lightning_dopt_command.relay.messages import Report
from lightning_dopt_command.relay.roster import Roster
from lightning_dopt_command.relay.streams import Streams
from lightning_dopt_command.relay.switchboard import Switchboard
from lightning_dopt_command.relay.tasks import Tasks
from lightning_dopt_command.relay.uplink import Uplink
from lightning_dopt_command.store.host.server import Host
from tests.support.hosts import LOOPBACK, Relay, until

ATTEMPT = "0123456789abcdef"


@asynccontextmanager
async def two_machines(folder):
    """Yield the streams of two machines, and the link of the second."""
    switchboard = Switchboard(Roster(folder / "machines.json", 2, "a"), "a", "a")
    host = Host(folder, 0, LOOPBACK, routes={("GET", messages.PATH): switchboard.answer})
    host.start()
    tasks, streams = Tasks(), []
    async with Relay(host.port) as link:
        uplinks = [Uplink(host.invitation(LOOPBACK), "a", "a"), Uplink(host.invitation(link.address), "b", "b")]
        try:
            for uplink in uplinks:
                uplink.tell(start=uplink.name, wants_number=True, is_ready=True)
                tasks.start(uplink.run())
            await until(lambda: all(uplink.view.attempt for uplink in uplinks))
            for number, uplink in enumerate(uplinks):
                uplink.channels = Channels(uplink.view.attempt, number, 2, uplink.has_news.set)
                uplink.tell(attempt=uplink.view.attempt)
                streams.append(Streams(uplink.channels))
            yield *streams, link
        finally:
            for each in streams:
                await each.close()
            await tasks.cancel()
            host.stop()


@asynccontextmanager
async def echo():
    """Yield a port that sends everything back, and the list of its connections."""
    accepted = []

    async def serve(reader, writer):
        accepted.append(writer)
        while data := await reader.read(1 << 16):
            writer.write(data)

    server = await asyncio.start_server(serve, LOOPBACK, 0)
    yield server.sockets[0].getsockname()[1], accepted
    for each in (server, *accepted):
        each.close()


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["resets", "new address"])
def test_a_connection_does_not_notice_a_broken_link(tmp_path, monkeypatch, fault):
    monkeypatch.setattr(messages, "WINDOW", 1 << 20)
    monkeypatch.setattr(messages, "SILENCE", 2.0)
    content = random.Random(0).randbytes(3 << 20)

    async def main():
        async with two_machines(tmp_path) as (first, second, link), echo() as (port, accepted):
            first.announced.add(port)
            if fault == "resets":
                link.reset_every = 400_000
            reader, writer = await asyncio.open_connection(LOOPBACK, second.forward(0, port))
            writer.write(content)
            head = await reader.readexactly(1000)
            if fault == "new address":
                link.forget()
            assert head + await reader.readexactly(len(content) - 1000) == content
            assert link.connections > len(accepted) == 1
            writer.close()
            await until(lambda: first.is_flushed(1) and second.is_flushed(0))

    asyncio.run(main())


def test_the_last_bytes_of_a_rank_arrive_although_it_resets_its_connection(tmp_path, monkeypatch):
    monkeypatch.setattr(messages, "CHUNK", 10)

    async def main():
        async with two_machines(tmp_path) as (first, second, _):
            accepted = asyncio.Future()
            server = await asyncio.start_server(lambda *ends: accepted.set_result(ends), LOOPBACK, 0)
            port = server.sockets[0].getsockname()[1]
            first.announced.add(port)
            with socket.create_connection((LOOPBACK, second.forward(0, port))) as rank:
                reader, writer = await accepted
                rank.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                rank.sendall(bytes(1000))
            assert await reader.read() == bytes(1000)
            writer.close()
            server.close()

    asyncio.run(main())


def test_only_announced_ports_are_reached(tmp_path):
    async def main():
        async with two_machines(tmp_path) as (_, second, _), echo() as (port, accepted):
            reader, writer = await asyncio.open_connection(LOOPBACK, second.forward(0, port))
            assert await reader.read() == b""
            assert not accepted
            writer.close()

    asyncio.run(main())


def test_a_sender_waits_when_the_receiver_uses_nothing():
    async def main():
        sender, receiver = (Channels(ATTEMPT, number, 2, bool) for number in range(2))

        async def send():
            while True:
                await sender.to[1].send(bytes(messages.CHUNK))

        async def exchange():
            count = 0
            for _ in range(1000):
                await asyncio.sleep(0)
                if frame := receiver.next_frame():
                    sender.take(frame)
                if frame := sender.next_frame():
                    receiver.take(frame)
                    count += 1
            return count

        sending = asyncio.create_task(send())
        assert await exchange() == messages.WINDOW // messages.CHUNK - 1
        for _ in range(100):
            await receiver.to[0].receive()
        assert await exchange() == 100
        sending.cancel()

    asyncio.run(main())


@pytest.mark.slow
def test_the_host_can_neither_read_nor_change_a_sealed_frame():
    async def main():
        sender, receiver = (Channels(ATTEMPT, number, 2, bool, "secret") for number in range(2))
        await sender.to[1].send(b"weights")
        frame = sender.next_frame()
        assert b"weights" not in frame
        receiver.take(frame[:-1] + bytes([frame[-1] ^ 1]))
        assert receiver.unreadable == {0}
        receiver.take(frame)
        assert await receiver.to[0].receive() == b"weights"

    asyncio.run(main())


def arrive(roster, names):
    for name in names:
        roster.hear(name, Report(start=name, wants_number=True, is_ready=True))
    return roster.view()


def test_numbers_are_kept_from_the_first_attempt_on(tmp_path):
    roster = Roster(tmp_path / "file", 3, "a")
    arrive(roster, "xb")
    roster.lose("x")
    assert arrive(roster, "ca").names == ["a", "c", "b"]
    view = arrive(Roster(tmp_path / "file", 3, "a"), "xbac")
    assert (view.names, view.surplus) == (["a", "c", "b"], ["x"])


@pytest.mark.parametrize("content", [b"", b"\0\xff", b"{}", b"[1, 2]"])
def test_damaged_numbers_are_given_again(tmp_path, content):
    (tmp_path / "file").write_bytes(content)
    assert arrive(Roster(tmp_path / "file", 2, ""), "ba").names == ["b", "a"]


@pytest.mark.parametrize("given", [[], {"start": 1}, {"end": "\x1b[2J"}, {"start": "x" * 81}])
def test_a_malformed_report_is_refused(given):
    with pytest.raises(ValueError, match="a message"):
        messages.parse(Report, json.dumps(given))
