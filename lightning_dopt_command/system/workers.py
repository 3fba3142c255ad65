"""Workers of data loaders that outlast the signals for a whole job, so that their rank can train on until it has saved.

torchrun signals the process group of a rank, a terminal its foreground group, and SLURM every process of the job. A worker
stays in the group, so that a kill or Ctrl-Z still reaches it. It ends when its rank asks for that through a pipe, or has ended.
"""

from __future__ import annotations

import gc
import multiprocessing
import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from multiprocessing.connection import wait
from typing import Any

from lightning_dopt_command.system import signals

_JOB_SIGNALS = (signal.SIGINT, signal.SIGTERM, *signals.of_users())
_END_SECONDS = 5.0
"""Time after which a worker that was asked to end is killed. It cannot follow while an extension holds Python's lock."""

if sys.platform != "win32":
    from multiprocessing import forkserver

    _SERVER: Any = forkserver.ForkServer()
    """Starts only workers. A fork server keeps the blocked signals of its own start, and hands them to all its children."""

    @contextmanager
    def signals_held() -> Iterator[None]:
        """Within the block, the job's signals wait. In a process that starts here, they wait until :func:`initialize`."""
        _SERVER.set_forkserver_preload(forkserver._forkserver._preload_modules)  # type: ignore[attr-defined]
        connect = forkserver.connect_to_new_process
        before = signal.pthread_sigmask(signal.SIG_BLOCK, _JOB_SIGNALS)
        forkserver.connect_to_new_process = _SERVER.connect_to_new_process
        try:
            yield
        finally:
            forkserver.connect_to_new_process = connect
            signal.pthread_sigmask(signal.SIG_SETMASK, before)

    def initialize(requests: Any, then: Callable[[int], None] | None, worker: int) -> None:
        """A ``worker_init_fn`` that calls the user's afterwards. ``requests`` is the reading end of the pipe."""
        # The rank's garbage may hold CUDA events, and destroying one aborts a forked process.
        gc.freeze()
        for number in _JOB_SIGNALS:
            # Programs that a dataset starts would inherit SIG_IGN, and could not be terminated.
            signal.signal(number, lambda *_: None)
            signal.siginterrupt(number, False)
        threading.Thread(target=_end_with_rank, args=(requests,), daemon=True).start()
        signal.pthread_sigmask(signal.SIG_UNBLOCK, _JOB_SIGNALS)
        if then is not None:
            then(worker)


def _end_with_rank(requests: Any) -> None:
    rank = multiprocessing.parent_process()
    assert rank is not None
    wait([requests, rank.sentinel])
    os._exit(0)  # for any other status, torch raises an error in the rank


def terminate(popen: Any, pipe: tuple[Any, Any]) -> None:
    """End a worker, in place of SIGTERM. The rank keeps both ends of the pipe, so that the write cannot fail."""
    pipe[1].send_bytes(b"")
    if popen.wait(_END_SECONDS) is None:
        popen.kill()
