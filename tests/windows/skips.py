"""On Windows, skip the tests whose own code needs what only other systems have. The same error in the package fails its test."""

import multiprocessing
import re
from pathlib import Path

import pytest

_TESTS = Path(__file__).parents[1]
_LACKING = re.compile(
    r"module '(?:os|signal|socket|select|time)' has no attribute '\w+'|has no attribute 'HashStore'|"
    r"No module named '(?:fcntl|resource|pty|termios)'"
)

_REASONS = {
    "Windows has no modes that show a file or a folder to be private": (
        "test_own_code.py::test_installed_packages_come_first",
        "test_store.py::test_the_folder_is_a_folder_store_and_the_invitation_survives_a_restart",
    ),
    "Windows cannot flush a folder": ("test_whole_files.py::test_a_file_gets_its_folder_and_is_on_disk",),
    "Wine makes no symbolic links, and Windows needs a privilege": ("test_whole_files.py::test_links_are_followed",),
    "Windows has no /dev/fd": ("test_text.py::test_a_pipe_is_read_once",),
    "fixed ranks by invitation and `dopt slow` need Linux": (
        "test_fixed_ranks",
        "test_dopt_slow",
    ),
}
"""Parts of the names of further tests that cannot pass."""


class _Forks:
    """Stands for the context of ``multiprocessing`` that forks. Modules ask for that when they are imported."""

    def __getattr__(self, name):
        if name.startswith("_"):
            raise AttributeError(name)
        pytest.skip("the test forks")


def skip_forks():
    """Call this before any module of the tests is imported."""
    usual = multiprocessing.get_context
    multiprocessing.get_context = lambda method=None: _Forks() if method == "fork" else usual(method)


def pytest_collection_modifyitems(items):
    for item in items:
        for reason, names in _REASONS.items():
            if any(name in item.nodeid for name in names):
                item.add_marker(pytest.mark.skip(reason=reason))


def _reason(error):
    """Return what a test lacks; ``None`` for a real failure."""
    error = error.__cause__ if isinstance(error, pytest.Collector.CollectError) and error.__cause__ else error
    if "Windows cannot fork" in str(error):
        return "the test forks"
    found = _LACKING.search(str(error))
    frame = error.__traceback__
    while frame is not None and frame.tb_next is not None:
        frame = frame.tb_next
    if found and frame is not None and Path(frame.tb_frame.f_code.co_filename).is_relative_to(_TESTS):
        return f"the test needs POSIX: {found[0]}"
    return None


def _skip(report, path, error):
    if report.failed and (reason := _reason(error)):
        report.outcome = "skipped"
        report.longrepr = (str(path), 0, f"Skipped: {reason}")
    return report


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item, call):
    report = yield
    return report if call.excinfo is None else _skip(report, item.path, call.excinfo.value)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    report = yield
    call = getattr(report, "call", None)
    return report if call is None or call.excinfo is None else _skip(report, collector.path, call.excinfo.value)
