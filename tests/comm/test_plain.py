"""What ranks tell each other is plain data, read without running code."""

from __future__ import annotations

import os
import pathlib
import pickle
import re

import numpy as np
import pytest
import torch

from lightning_dopt.comm import plain
from tests.support.trainer_tools import Regressor, on_ranks, regression, trainer

PACKAGE = pathlib.Path(plain.__file__).parents[1]


class Evil:
    """Runs code when it is unpickled."""

    def __reduce__(self) -> object:
        return os.putenv, ("DOPT_TEST", "ran")


def test_plain_data_arrives_as_it_was() -> None:
    value = {"a": (1, 2.5, None, True), "b": ["x", b"y"], 3: torch.arange(3), "path": pathlib.Path("a/b")}
    back = plain.unpack(plain.pack(value))
    assert str(back) == str(value)
    for array in (np.float64(1.5), np.arange(3), np.bool_(True), np.array(["a"])):
        assert np.array_equal(plain.unpack(plain.pack(array)), array)


@pytest.mark.parametrize("value", [Evil(), lambda: 0, re.compile("x")])
def test_anything_else_is_refused_where_it_is_sent(value: object) -> None:
    with pytest.raises(TypeError, match="cannot be sent: ranks take only plain data from each other") as error:
        plain.pack(value)
    assert "\n" not in str(error.value)


def test_code_that_arrives_does_not_run(tmp_path: pathlib.Path) -> None:
    torch.save([Evil()], tmp_path / "sent")
    for sent in ((tmp_path / "sent").read_bytes(), pickle.dumps(Evil())):
        with pytest.raises((TypeError, RuntimeError)):
            plain.unpack(torch.frombuffer(bytearray(sent), dtype=torch.uint8))


@pytest.mark.slow
@pytest.mark.smoke
def test_no_module_unpickles_what_peers_send() -> None:
    """Not by itself, nor through those functions of torch that do."""
    calls = re.compile(r"pickle\.loads?\(|(gather|broadcast|scatter|send|recv)_object|weights_only=False\)")
    lines = (
        line.strip()
        for path in PACKAGE.parent.glob("lightning_dopt*/**/*.py")
        for line in path.read_text().splitlines()
    )
    assert sorted(filter(calls.search, lines)) == [
        # This writes a checkpoint.
        "Trainer.save_checkpoint(self.trainer, self.path, weights_only=False)",
        # These take the place of a function of torch that unpickles. The list travels as plain data too.
        "_c10d.broadcast_object_list(box, src_rank, group)",
        '_replace("_broadcast_object", _broadcast_object, zero)',
        # This reads a file that the machine's own ModelCheckpoint has written.
        'checkpoint: dict[str, Any] = torch.load(own_path, map_location="cpu", mmap=True, weights_only=False)',
        # This is the replacement that the lines above install.
        "def _broadcast_object(value: Any, src_rank: int, group: Any = None, device: Any = None) -> Any:",
        # This reads the machine's own checkpoint, in order to send it without pickle.
        'state = torch.load(whole_files.real(path), map_location="cpu", mmap=True, weights_only=False)',
    ]


@pytest.mark.slow
def test_broadcast_and_gather() -> None:
    def job(rank: int) -> tuple[object, object]:
        fitter = trainer("local_sgd", max_epochs=2)
        fitter.fit(Regressor(), regression())
        told = fitter.strategy.broadcast({"rank": rank}, src=1)
        return told, plain.all_gather("x" * rank)

    assert on_ranks(job) == [({"rank": 1}, ["", "x"])] * 2
