"""A command with all its processes. None of them outlives the block, or the process that has started them."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path

from lightning_dopt_command.system import signals


def handle(number: int, handler: Callable[[int], None]) -> Callable[[], object]:
    """Call a function for a signal, in the running event loop. Return a function that undoes this."""
    loop = asyncio.get_running_loop()
    if sys.platform == "win32":
        usual = signal.signal(number, lambda *_: loop.call_soon_threadsafe(handler, number))
        return lambda: signal.signal(number, usual)
    loop.add_signal_handler(number, handler, number)
    return lambda: loop.remove_signal_handler(number)


if sys.platform == "win32":
    import psutil

    from lightning_dopt_command.system.job import Job

    _SUSPENDED = 0x4
    _CTRL_C_STATUS = 0xC000013A
    _MOST_REQUESTS = 2

    class Tree:
        """See the class for other systems. A job holds the processes, and a file carries their signals."""

        def __init__(self, command: Sequence[str], environment: Mapping[str, str], folder: Path, lock: int) -> None:
            self._requests = folder / "stop-requests"
            self._requests.write_bytes(b"")
            signals.request_when_console_closes(str(self._requests))
            self._interrupts = 0
            with ExitStack() as stack:
                self._job = stack.enter_context(Job())
                self._process = subprocess.Popen(
                    command,
                    env={**environment, signals.REQUESTS: str(self._requests)},
                    creationflags=subprocess.CREATE_NEW_PROCESS_GROUP | _SUSPENDED,
                )
                stack.callback(self._process.kill)
                # It must be in the job before it can start others.
                self._job.add(self._process.pid)
                psutil.Process(self._process.pid).resume()
                self._open = stack.pop_all()

        def close(self) -> None:
            """Kill what is left."""
            self.kill()
            self._process.wait()
            self._open.close()

        def send(self, number: int) -> None:
            """Ask the Python processes to stop. A third Ctrl-C kills a command that does not listen."""
            signals.request(str(self._requests), number)
            self._interrupts += number == signal.SIGINT
            if self._interrupts > _MOST_REQUESTS:
                self._job.end(128 + signal.SIGINT)

        def kill(self) -> None:
            """Kill all processes."""
            self._job.end(1)

        def status(self) -> int | None:
            """Return the exit status of the first process; ``None`` while it runs."""
            code = self._process.poll()
            return 128 + signal.SIGINT if code == _CTRL_C_STATUS else code

        def is_alive(self) -> bool:
            """Return whether any process is left."""
            return self._job.count() > 0

    def suspend(tree: Tree | None) -> None:
        """Do nothing: Windows has no Ctrl-Z."""

else:
    from lightning_dopt_command.system import guard

    class Tree:
        """Starts a command in a session of its own.

        Otherwise a terminal's Ctrl-C would reach it twice, and the second one stops training without saving.

        Args:
            command: Its words.
            environment: Its whole environment.
            folder: For files that last as long as the command.
            lock: A file descriptor that stays open for as long as the command may run.

        Raises:
            OSError: the command cannot be started.
        """

        def __init__(self, command: Sequence[str], environment: Mapping[str, str], folder: Path, lock: int) -> None:
            self._guard = subprocess.Popen(
                [sys.executable, guard.__file__],
                stdin=subprocess.PIPE,
                bufsize=0,
                pass_fds=[lock],
                start_new_session=True,
            )
            with ExitStack() as undo:
                undo.callback(self._guard.communicate)
                self._process = subprocess.Popen(command, env=environment, start_new_session=True)
                undo.pop_all()
            assert self._guard.stdin is not None
            self._guard.stdin.write(str(self._process.pid).encode())

        def close(self) -> None:
            """Kill what is left."""
            self._guard.communicate()
            self._process.wait()

        def send(self, number: int) -> None:
            """Send SIGTERM and the user's signals to the first process, and those of a terminal to all, as a terminal does.

            Workers of a data loader that die of SIGTERM would make training fail before it has saved.
            """
            to_first = number in (signal.SIGTERM, *signals.of_users())
            if to_first and self._process.poll() is None:
                self._process.send_signal(number)
            else:
                guard.signal_group(self._process.pid, number)

        def kill(self) -> None:
            """Kill all processes."""
            guard.kill(self._process.pid)

        def status(self) -> int | None:
            """Return the exit status of the first process as a shell has it; ``None`` while it runs."""
            code = self._process.poll()
            # A negative code is the signal that has ended the process.
            return 128 - code if code is not None and code < 0 else code

        def is_alive(self) -> bool:
            """Return whether any process is left."""
            return bool(guard.processes(self._process.pid))

    def suspend(tree: Tree | None) -> None:
        """Handle Ctrl-Z: stop together with a command, and continue together."""
        if tree is not None:
            tree.send(signal.SIGSTOP)
        os.kill(os.getpid(), signal.SIGSTOP)
        if tree is not None:
            tree.send(signal.SIGCONT)
