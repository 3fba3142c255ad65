"""Private namespaces for network, mounts and processes.

When their first process ends, even by SIGKILL, the kernel ends all others and removes all interfaces and mounts. So there is
nothing to clean up.
"""

from __future__ import annotations

import os
import signal
import sys
import traceback
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from lightning_dopt_command import system
from lightning_dopt_command.slow import kernel
from lightning_dopt_command.slow.kernel import SetupError
from lightning_dopt_command.slow.output import say
from lightning_dopt_command.system.signals import ending

SETUP_FAILED = 125
"""Exit status if the command could not be started, as with ``env`` and ``timeout``."""


def run(job: Callable[[list[int]], int]) -> int:
    """Run ``job`` as the first process of private namespaces, and return its exit status.

    The job gets a list to which SIGTERM, Ctrl-C and a hang-up of the calling process are appended as they arrive.
    """
    if not system.IS_LINUX:
        say(f"needs Linux, not {system.NAME}; `dopt simulate` forecasts a slow link on any system")
        return SETUP_FAILED

    def first_process() -> int:
        signals: list[int] = []
        for number in ending():
            signal.signal(number, lambda number, _: signals.append(number))
        signal.pthread_sigmask(signal.SIG_UNBLOCK, ending())
        try:
            kernel.isolate_mounts()
        except OSError as error:
            raise SetupError(f"cannot mount a private /proc ({error.strerror}): {_RIGHTS}") from error
        return job(signals)

    def outside() -> int:
        os.setsid()  # or a terminal's Ctrl-C would arrive twice, and the second one stops ranks without saving
        _unshare()
        kernel.die_with_parent()  # a new user namespace has reset it
        return _in_child(first_process)

    return _in_child(outside)


def exit_status(waited: int) -> int:
    """Convert a result of ``waitpid`` to an exit status as a shell has it."""
    code = os.waitstatus_to_exitcode(waited)
    if code < 0:
        return 128 - code
    return code


_RIGHTS = "run as root, or allow unprivileged user namespaces; a Docker container needs --privileged"


def _unshare() -> None:
    user, group = os.geteuid(), os.getegid()
    flags = kernel.NEW_NETWORK | kernel.NEW_MOUNTS | kernel.NEW_PROCESSES
    if user:
        flags |= kernel.NEW_USERS
    try:
        kernel.unshare(flags)
        if user:
            for name, text in (("setgroups", "deny"), ("uid_map", f"0 {user} 1"), ("gid_map", f"0 {group} 1")):
                Path("/proc/self", name).write_text(text)
    except OSError as error:
        raise SetupError(f"cannot make namespaces ({error.strerror}): {_RIGHTS}") from error


def _in_child(job: Callable[[], int]) -> int:
    """Run ``job`` in a child that ends with this process; pass signals on to it, and return its exit status."""
    sys.stdout.flush()
    sys.stderr.flush()
    signal.pthread_sigmask(signal.SIG_BLOCK, ending())  # until parent and child have their handlers
    child = os.fork()
    if child == 0:
        status = SETUP_FAILED
        try:
            kernel.die_with_parent()
            status = job()
        except SetupError as error:
            say(str(error))
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(status)

    def forward(number: int, _: object) -> None:
        with suppress(ProcessLookupError):
            os.kill(child, number)

    before = {number: signal.signal(number, forward) for number in ending()}
    signal.pthread_sigmask(signal.SIG_UNBLOCK, ending())
    try:
        return exit_status(os.waitpid(child, 0)[1])
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
