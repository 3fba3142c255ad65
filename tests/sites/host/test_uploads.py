"""The host writes the small blocks of an upload together, and loses none of them with a connection."""

import asyncio
import math
import os
from unittest import mock

import pytest

from lightning_dopt_command.store.host import uploads, wire
from lightning_dopt_command.store.host.objects import Objects


def test_an_interrupted_upload_keeps_all_blocks_in_few_writes(tmp_path, monkeypatch):
    monkeypatch.setattr(uploads, "GATHER_SECONDS", math.inf)
    content = os.urandom(2 * wire.BLOCK)
    cut = wire.BLOCK + 4096

    async def blocks(start, end):
        for first in range(start, end, 1024):
            yield content[first : first + 1024]
        if end < len(content):
            raise ConnectionResetError

    async def story():
        upload = uploads.Upload(Objects(tmp_path), "piece", len(content), replace=True)
        with mock.patch.object(upload, "add", wraps=upload.add) as add:
            with pytest.raises(ConnectionResetError):
                await upload.receive(0, blocks(0, cut))
            assert upload.arrived.count == cut
            await upload.receive(cut, blocks(cut, len(content)))
        assert add.call_count == 3

    asyncio.run(story())
    assert (tmp_path / "objects" / "piece").read_bytes() == content
