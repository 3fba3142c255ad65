"""Options and fixtures of the suite. CONTRIBUTING.md explains the markers, the slices and the targets of ``make``."""

from __future__ import annotations

import gc
import importlib.util
import os
import sys
import zlib
from collections.abc import Iterator

os.environ.setdefault("OMP_NUM_THREADS", "1")
os.environ.setdefault(
    "DISABLE_MPS", "1"
)  # on a Mac, the accelerator "auto" would take it, and most strategies refuse it
gc.disable()  # importing torch and collecting tests create millions of objects that all stay

import pytest

pytest.register_assert_rewrite("tests.support")  # so that a failed assertion there shows its values

if sys.platform == "win32":
    pytest_plugins = ["tests.windows.skips"]
    importlib.import_module("tests.windows.skips").skip_forks()

from tests.support import isolation, startup, tools, versions
from tests.support.full import SLICES
from tests.support.rank_pools import RankPools

startup.prepare_for_forks()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--slice", type=int, choices=range(SLICES), help="of the slow cases, run only this tenth")
    parser.addoption("--all-extras", action="store_true", help="fail instead of skipping if a package is missing")


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("all_extras"):
        pytest.importorskip = _import_or_fail


def _import_or_fail(name: str, *_: object, **__: object) -> object:
    """Skip only for the packages that `make test` does not install here."""
    optional = ["torchft"]
    if sys.version_info < (3, 11):
        optional += ["trl", "mpe2", "ray"]
    package = name.partition(".")[0]
    if package in optional and importlib.util.find_spec(package) is None:
        tools.missing(f"needs the package {package}")
    return importlib.import_module(name)


@pytest.hookimpl(tryfirst=True)  # before ``-m`` selects by markers
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    versions.mark_shards(items)
    for item in items:
        if "ranks" in item.fixturenames:
            item.add_marker(pytest.mark.slow)
        # Several processes share each core, so a minute of work can take longer than the usual limit.
        if item.get_closest_marker("slow") and not item.get_closest_marker("timeout"):
            item.add_marker(pytest.mark.timeout(600))
    chosen = config.getoption("slice")
    if chosen is not None:
        config.hook.pytest_deselected(items=[item for item in items if not _is_in_slice(item, chosen)])
        items[:] = [item for item in items if _is_in_slice(item, chosen)]


def _is_in_slice(item: pytest.Item, chosen: int) -> bool:
    return not item.get_closest_marker("slow") or zlib.crc32(item.nodeid.encode()) % SLICES == chosen


def pytest_collection_finish(session: pytest.Session) -> None:
    """Keep the garbage collector away from modules and tests: it would search them again and again."""
    if len(session.items) > 20:
        startup.warm_up()
    gc.collect()
    gc.freeze()
    gc.set_threshold(50_000, 5, 5)
    gc.enable()


@pytest.fixture(scope="module")
def ranks() -> Iterator[RankPools]:
    """``ranks(function, n, *args)``: the results of ``function(world, *args)`` on ``n`` gloo ranks, in rank order.

    The function must be importable by name, and arguments and results picklable. Every call gets a fresh ``ProcessGroupWorld``.
    If a rank raises, or does not answer in time, the test fails with that rank's traceback, and the next call starts new ranks.
    """
    pools = RankPools()
    yield pools
    pools.close()


@pytest.fixture(autouse=True)
def _isolated() -> Iterator[None]:
    """Each test draws the same random numbers every time, and leaves nothing in the process."""
    isolation.seed()
    with isolation.leaving_nothing():
        yield
