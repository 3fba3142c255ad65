"""One of three nodes under ``dopt slow --nat``. The joining ones reset their connections often, and the last dies once."""

import json
import os
import re
import sys
from pathlib import Path

import lightning_dopt  # noqa: F401  (so that the forks have it)
from tests.support.hosted_commands import until
from tests.support.relayed_ranks import Machines, bad_link

OPEN_PORT = 29500


def main():
    name, job = "abc"[int(os.environ["RANK"])], json.loads(sys.argv[1])
    for variable in filter(
        re.compile("RANK|WORLD_SIZE|MASTER_|TORCHELASTIC|SOCKET_IFNAME|_DOPT").search, list(os.environ)
    ):
        del os.environ[variable]
    machines = Machines(Path.cwd())
    if name == "a":
        machines.launch(name, ["host", "--port", OPEN_PORT, "--machines", 3], job).ends()
        return
    until(Path("a/dopt_run/invitation").exists)
    with bad_link(OPEN_PORT, reset_every=100_000, host="node0") as link:
        if name == "c":
            doomed = machines.join(name, job | {"faults": {"gossip 4": "wait"}}, "--address", link.address)
            doomed.says("fault: wait").process.kill()
            doomed.process.wait()
        machines.join(name, job, "--address", link.address).ends()
    assert link.resets >= 5


if __name__ == "__main__":
    main()
