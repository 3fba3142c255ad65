"""The job under DDP, as torchrun's manual asks: save checkpoints, and load the last one at every start."""

from __future__ import annotations

from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from benchmarks.hosted.scripts import job

ROUND = 5
"""Optimizer steps between two checkpoints."""
TIMEOUT = timedelta(seconds=10)
"""With the default of 30 minutes, a rank would sit out every outage."""


def main() -> None:
    parser = job.parser()
    parser.add_argument("--checkpoint", type=Path, required=True, help="a file that both machines see")
    parser.add_argument("--accumulate", type=int, default=1, help="batches of this machine in an optimizer step")
    options = parser.parse_args()
    model = job.Job(options.machine, options.seconds)
    optimizer = model.optimizer()
    dist.init_process_group("gloo", timeout=TIMEOUT)
    if options.checkpoint.exists():
        saved = torch.load(options.checkpoint)
        model.load_state_dict(saved["model"])
        optimizer.load_state_dict(saved["optimizer"])
        model.round = saved["round"]
    replica = DistributedDataParallel(model)
    while model.round < job.last_round():
        for _ in range(ROUND):
            optimizer.zero_grad()
            with replica.no_sync():
                for _ in range(options.accumulate - 1):
                    replica().backward()
            replica().backward()
            optimizer.step()
        model.round += 1
        if dist.get_rank() == 0:
            part = options.checkpoint.with_suffix(".part")
            torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict(), "round": model.round}, part)
            part.replace(options.checkpoint)
    model.finish()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
