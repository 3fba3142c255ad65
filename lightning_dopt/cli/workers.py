"""``dopt workers``: start the workers of an elastic run, and restart them when they fail."""

from __future__ import annotations

import math
import signal
from collections.abc import Sequence
from contextlib import ExitStack

from lightning_dopt.cli import names
from lightning_dopt.cli.parsers import OneLine, count, one_line
from lightning_dopt.strategies.elastic.runtime.loopback import LOOPBACK
from lightning_dopt.strategies.elastic.runtime.workers import Lighthouse, Workers
from lightning_dopt_command.errors import BadInputError


def workers_command(arguments: Sequence[str]) -> int:
    """Run ``dopt workers``; returns 0 if the run finished, 1 if workers failed for good, 130 if it was interrupted."""
    words = list(arguments)
    cut = words.index("--") if "--" in words else len(words)
    parser = OneLine(
        prog="dopt workers",
        description="Start workers of an elastic run, and restart each when it fails: dopt workers -n 4 -- python train.py",
    )
    parser.add_argument("-n", type=count, required=True, help="workers to start on this machine")
    parser.add_argument("--first", type=int, default=0, help="index of the first worker on this machine")
    parser.add_argument("--total", type=count, help="workers on all machines, if there are others")
    parser.add_argument(
        "--lighthouse", type=str, help="address of a running lighthouse, instead of a new one on this machine"
    )
    listens = "address of a new lighthouse (default: port 29510, only on loopback unless there are other machines)"
    parser.add_argument("--bind", type=str, help=listens)
    parser.add_argument("--host", type=str, help="host name of this machine for other machines")
    parser.add_argument("--min_workers", type=count, default=1, help="smallest number of workers in a round")
    parser.add_argument("--wait", type=float, default=60.0, help="seconds that a round waits for late workers")
    parser.add_argument(
        "--dead_after", type=float, default=5.0, help="seconds without a heartbeat after which a worker has failed"
    )
    parser.add_argument("--max_restarts", type=int, default=100, help="largest number of restarts of each worker")
    parser.add_argument(
        "--spare",
        type=bool,
        default=True,
        help="whether to keep a spare process with its imports done, for faster restarts",
    )
    parser.add_argument(
        "--own_gpu", type=bool, default=True, help="whether each worker sees only one of the visible GPUs, in turn"
    )
    given = parser.parse_args(names.options(words[:cut]))
    command = words[cut + 1 :]
    if not command:
        raise BadInputError("add the command of each worker after --: dopt workers -n 4 -- python train.py")
    total = given.total if given.total is not None else given.first + given.n
    if given.first < 0 or given.first + given.n > total:
        raise BadInputError(
            f"--first={given.first} -n={given.n} --total={total}: workers are numbered from 0 to total - 1"
        )
    if given.max_restarts < 0 or not 0 < given.dead_after < math.inf or not 0 <= given.wait < math.inf:
        raise BadInputError("--max_restarts and --wait must be at least 0, --dead_after more than 0")
    if given.min_workers > total:
        raise BadInputError(f"--min_workers={given.min_workers}: there are only {total} workers")
    has_others = total > given.n or given.host or given.lighthouse
    bind = given.bind or f"{'0.0.0.0' if has_others else LOOPBACK}:29510"
    host = LOOPBACK if not has_others and bind.startswith(f"{LOOPBACK}:") else given.host
    numbers, gpus = range(given.first, given.first + given.n), None if given.own_gpu else ()
    try:
        with ExitStack() as stack:
            before = signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that it stops the workers, too
            stack.callback(signal.signal, signal.SIGTERM, before)
            address = given.lighthouse
            if address is None:
                lighthouse = Lighthouse(bind, given.min_workers, given.wait, given.dead_after, host)
                address = stack.enter_context(lighthouse).address
            workers = Workers(command, numbers, total, address, host, given.max_restarts, given.spare, gpus=gpus)
            workers.log(f"lighthouse: {address}")
            return workers.run()
    except KeyboardInterrupt:
        return 130
    except ImportError as error:
        raise BadInputError(f"needs torchft, pip install torchft 'opentelemetry-sdk<1.46' ({error})") from error
    except (OSError, RuntimeError) as error:
        raise BadInputError(one_line(str(error))) from error
