"""Machines that several workers or users share: their GPUs, and their cache directory."""

from __future__ import annotations

import os
from unittest import mock

import pytest

from lightning_dopt.compress import _native
from lightning_dopt.strategies.elastic.runtime.workers import Workers
from tests.support import tools


def gpus_of(numbers, **options):
    workers = Workers(["true"], numbers, 8, "http://localhost:1", **options)
    return [workers.environment(number).get("CUDA_VISIBLE_DEVICES") for number in numbers]


def test_workers_get_the_visible_gpus_in_turn(monkeypatch):
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    with mock.patch("torch.cuda.device_count", return_value=0):
        assert gpus_of(range(2)) == [None, None]
    with mock.patch("torch.cuda.device_count", return_value=4):
        assert gpus_of(range(5, 8)) == ["0", "1", "2"]
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "2, GPU-b")
    assert gpus_of(range(3)) == ["2", "GPU-b", "2"]
    assert gpus_of(range(2), gpus=()) == ["2, GPU-b"] * 2


@pytest.mark.skipif(os.name != "posix", reason="the loops are built on POSIX only")
@pytest.mark.parametrize(
    ("own", "mode", "loads"), [(True, 0o755, True), (False, 0o755, False), (True, 0o777, False), (True, 0o775, False)]
)
def test_a_library_that_another_user_could_have_written_is_not_loaded(own, mode, loads, tmp_path, monkeypatch):
    (tmp_path / "loops.so").touch(0o755)
    tmp_path.chmod(mode)
    monkeypatch.setattr(_native, "library", lambda: tmp_path / "loops.so")
    monkeypatch.setattr(_native, "_state", {})
    with mock.patch("os.getuid", return_value=os.getuid() + (not own)), mock.patch("ctypes.CDLL") as load:
        _native._load()
    assert load.called == loads
    assert (_native._state["library"] is not None) == loads


@pytest.mark.slow
@tools.needs_program("cc")
def test_the_library_is_built_for_its_user_alone_whatever_the_umask(tmp_path, monkeypatch):
    monkeypatch.setattr(_native, "library", lambda: tmp_path / "cache" / "loops.so")
    monkeypatch.setattr(_native, "_state", {})
    before = os.umask(0o002)
    try:
        _native.build()
    finally:
        os.umask(before)
    assert {path.stat().st_mode & 0o777 for path in tmp_path.rglob("*")} == {0o700}
    _native._load()
    assert _native._state["library"] is not None
