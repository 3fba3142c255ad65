"""The job under torchft's DiLoCo. Each machine is a replica group, and one that returns gets its state from the other."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

import torch
from torchft import Manager, ProcessGroupGloo
from torchft.local_sgd import DiLoCo

from benchmarks.hosted.scripts import job

TIMEOUT = timedelta(seconds=10)
"""Of collectives and connections."""
QUORUM_TIMEOUT = timedelta(seconds=30)
"""It must be longer than a round of the slowest machine."""


def main() -> None:
    parser = job.parser()
    parser.add_argument("--sync-every", type=int, required=True)
    options = parser.parse_args()
    model = job.Job(options.machine, options.seconds)
    optimizer = model.optimizer()
    outer = torch.optim.SGD(model.parameters(), lr=0.7, momentum=0.9, nesterov=True)

    def state_dict() -> dict[str, Any]:
        return {"model": model.state_dict(), "optimizer": optimizer.state_dict()}  # DiLoCo adds its own state

    def load_state_dict(state: dict[str, Any]) -> None:
        model.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])

    manager = Manager(
        pg=ProcessGroupGloo(timeout=TIMEOUT),
        state_dict=state_dict,
        load_state_dict=load_state_dict,
        min_replica_size=1,
        use_async_quorum=False,
        replica_id=f"machine{options.machine}",
        timeout=TIMEOUT,
        connect_timeout=TIMEOUT,
        quorum_timeout=QUORUM_TIMEOUT,
        quorum_retries=3,
    )
    with DiLoCo(manager, [model], optimizer, outer, sync_every=options.sync_every, use_bucketization=True):
        while model.round < job.last_round():
            optimizer.zero_grad()
            model().backward()
            optimizer.step()
            model.round = manager.current_step()
    model.finish()
    manager.shutdown(wait=False)


if __name__ == "__main__":
    main()
