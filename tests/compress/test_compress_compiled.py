"""Compiled loops write the same bytes and decode the same bits as the tiles, and say so when they cannot be made."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor

from lightning_dopt.compress import DRIVE, E3M0, FP8, QSGD, Compressor, Int4, Int8, Natural, Sign, TernGrad, TopK
from lightning_dopt.compress import _fused as fused
from lightning_dopt.compress import _native as native
from tests.support import tools
from tests.support.full import FULL

COMPRESSORS: list[Compressor] = [
    Int8(64),
    Int8(64, stochastic=True),
    Int4(64),
    Int4(64, stochastic=True),
    FP8(block=64),
    FP8("e5m2", block=64),
    FP8(block=64, scale="power"),
    E3M0(64),
    E3M0(64, stochastic=True),
    Natural(),
    QSGD(7, 64),
    QSGD(1, 64),
    TernGrad(64),
    TernGrad(64, clip=2.0),
    Sign(64),
]


def signals(d: int) -> dict[str, Tensor]:
    g = torch.Generator().manual_seed(d)
    x = torch.randn(d, generator=g)
    wide = x * 2.0 ** torch.randint(-60, 60, (d,), generator=g)
    return {
        "gauss": x,
        "wide": wide,
        "zeros between": x * (torch.rand(d, generator=g) < 0.1),
        "tiny": x * 1e-39,
        "huge": x.clamp(-3, 3) * 1e38,
        "ties": (x * 8).round() / 8,
    }


def same(c: Compressor, x: Tensor, seed: int, on: Callable[[], None], off: Callable[[], None]) -> None:
    """The same message and the same sum, with and without compiled loops."""
    off()
    message, start = c.encode(x, seed), torch.linspace(-1.0, 1.0, x.numel())
    there = start.clone()
    c.decode_add(message, there, -0.3, seed)
    on()
    assert torch.equal(c.encode(x, seed), message)
    c.decode_add(message, start, -0.3, seed)
    assert torch.equal(start, there)


@pytest.fixture
def switches(monkeypatch: pytest.MonkeyPatch) -> tuple[Callable[[], None], Callable[[], None]]:
    monkeypatch.setitem(fused._state, "broken", False)
    monkeypatch.setattr(fused, "_compiled", {})
    return (lambda: monkeypatch.setenv("DOPT_COMPILE", "1")), (lambda: monkeypatch.setenv("DOPT_COMPILE", "0"))


@pytest.mark.slow
@pytest.mark.parametrize("c", COMPRESSORS, ids=repr)
def test_the_expressions_say_what_the_tiles_do(c: Compressor, switches: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without a compiler: whole tiles, a shorter one and a block that is not full."""
    used: list[str] = []

    def plain(loop: Callable[..., None], *arguments: Tensor) -> None:
        used.append(loop.__name__)
        loop(*arguments)

    monkeypatch.setattr(fused, "run", plain)
    for name, x in signals(3 * (1 << 18) + 70_001).items():
        same(c, x, 5, *switches)
        assert used, name
    assert not isinstance(c, Natural) or set(used) == {"naturals", "add_powers"}


@pytest.mark.slow
@pytest.mark.filterwarnings("error:DOPT_COMPILE")
def test_compiled_loops_give_the_same_bits(switches: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """The compiler takes longer than most files of tests: all loops with ``FULL=1``."""
    from torch._inductor import config

    if not FULL:
        monkeypatch.setattr(config.cpp, "vec_isa_ok", True)  # else a new interpreter tries each instruction set
        if hasattr(config, "cpp_cache_precompile_headers"):
            monkeypatch.setattr(config, "cpp_cache_precompile_headers", False)  # pays off for more loops
    loops = {Int8(64, stochastic=True): {"peaks", "dithered", "add_codes"}}
    if FULL:
        loops |= {
            Int8(64): {"rounded"},
            FP8(block=64): {"cast", "add_e4m3"},
            E3M0(64, stochastic=True): {"dithered_powers", "add_e3m0"},
            Natural(): {"naturals", "add_powers"},
            QSGD(7, 64): set(),
        }
    for c in loops:
        for d in (2 * (1 << 18) + 64, 3 * (1 << 18) + 11):
            same(c, signals(d)["wide"], 2, *switches)
    assert {loop.__name__ for loop in fused._compiled} == set().union(*loops.values())


@pytest.mark.slow
@tools.needs_program("cc")
@pytest.mark.parametrize("c", [Int8(), Int4(), Int8(1), Int4(7), Int4(10**6)], ids=repr)
def test_whole_messages_in_c_give_the_same_bits(c: Compressor, monkeypatch: pytest.MonkeyPatch) -> None:
    native.build()
    switches = (lambda: monkeypatch.delenv("DOPT_COMPILE")), (lambda: monkeypatch.setenv("DOPT_COMPILE", "0"))
    for d in (native.LEAST, native.LEAST + 1):
        for x in signals(d).values():
            same(c, x, 0, *switches)
    assert native.available(x)
    for bad in (torch.nan, torch.inf):
        x[3] = bad
        assert not c.roundtrip(x)[3].isfinite()


@pytest.mark.slow
@tools.needs_program("cc")
def test_loops_in_c_give_the_same_bits(monkeypatch: pytest.MonkeyPatch) -> None:
    native.build()
    switches = (lambda: monkeypatch.delenv("DOPT_COMPILE")), (lambda: monkeypatch.setenv("DOPT_COMPILE", "0"))
    used: set[str] = set()
    run = native.run
    monkeypatch.setattr(native, "run", lambda name, *arguments: (used.add(name), run(name, *arguments)))
    for c in (Int8(64), Int4(64), E3M0(64), E3M0(60), QSGD(7, 64), Sign(64), Sign(60), DRIVE(), DRIVE(8), TopK(0.01)):
        for name, x in signals(3 * (1 << 18) + 70_001).items():
            if name != "zeros between" or not isinstance(c, TopK):  # ties
                same(c, x, 5, *switches)
    for d in (native.LEAST, native.LEAST + 24):  # no short block, and one of whole bytes
        same(Sign(64), signals(d)["gauss"], 5, *switches)
    assert used == {"peaks", "powers", "add_codes", "add_e3m0", "pack_signs", "add_signs", "add_rotated"}


def test_without_a_c_compiler_nothing_changes(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.delenv("DOPT_COMPILE", raising=False)
    monkeypatch.setenv("PATH", "")
    monkeypatch.setattr(native, "_state", {})
    monkeypatch.setattr(native, "library", lambda: tmp_path / "loops.so")
    x = torch.randn(1 << 17)
    message = Int8().encode(x)
    native._state["build"].join()
    assert not native.available(x)
    assert torch.equal(Int8().encode(x), message)


def test_a_failing_compiler_is_said_once(switches: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    def fails(loop: object, **options: object) -> Callable[..., None]:
        def call(*arguments: Tensor) -> None:
            raise RuntimeError("\nno C++ compiler here\nand more")

        return call

    monkeypatch.setattr(torch, "compile", fails)
    x = torch.randn(1 << 17)
    message = Int8(64).encode(x)
    switches[0]()
    with pytest.warns(UserWarning, match=r"^DOPT_COMPILE=1: compressors run uncompiled, .*: no C\+\+ compiler here$"):
        assert torch.equal(Int8(64).encode(x), message)
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        assert torch.equal(Int8(64).encode(x), message)


def test_the_variable_is_0_or_1(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DOPT_COMPILE", "yes")
    with pytest.raises(ValueError, match=r"^DOPT_COMPILE=yes: must be 0 or 1$"):
        Int8().encode(torch.randn(1 << 17))
