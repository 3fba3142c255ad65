"""The job that every library trains: a small network whose step sleeps, and whose weights tell which steps they contain.

Each step of each machine has a mark: two weights that start at 0, and that only this step pushes apart. So a mark that is not 0
in a model shows that the step has reached this model, however the library averages, restarts or drops work. A single weight
would not do, since a codec of signs also moves weights without a gradient. It moves two neighbors alike.
"""

from __future__ import annotations

import argparse
import json
import math
import time
from pathlib import Path

import torch
from torch import Tensor, nn

BATCH = 8
WIDTH = 128
LEARNING_RATE = 0.01
MOST_STEPS = 4096
"""Of one machine."""
LEAST_MARK = 0.01
"""A step is in a model if at least this part of its update is."""


def parser() -> argparse.ArgumentParser:
    """Return a parser with the options that all scripts share."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--machine", type=int, required=True)
    parser.add_argument("--seconds", type=float, required=True, help="the sleep of a step")
    return parser


def last_round() -> float:
    """Return the round after which to end. It is infinite until the benchmark has named one."""
    path = Path("last_round")
    return int(path.read_text()) if path.exists() else math.inf


class Job(nn.Module):
    """The model. A forward pass makes up a batch, sleeps, returns the loss, and adds a line to the file ``steps``."""

    def __init__(self, machine: int, seconds: float) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(4)))
        self.marks = nn.ParameterList(torch.zeros(2 * MOST_STEPS) for _ in range(2))
        self.machine = machine
        self.seconds = seconds
        self.round = 0
        """The library's own count of its progress, which the script keeps up to date."""
        self._log = Path("steps").open("a", buffering=1)  # noqa: SIM115
        self._step = Path("steps").read_text().count("\n")  # continues after a restart
        torch.manual_seed(2 * self._step + machine)

    def forward(self) -> Tensor:
        time.sleep(self.seconds)
        inputs = torch.randn(BATCH, WIDTH)
        loss = (self.layers(inputs) - inputs).square().mean()
        other = 1 - self.machine
        loss = loss - self._marks_of(self.machine)[self._step] + 0 * self.marks[other].sum()  # DDP wants all gradients
        newest = max(self._steps_of(other)[-1:].tolist(), default=None)
        self._log.write(json.dumps({"time": time.time(), "round": self.round, "newest_of_other": newest}) + "\n")
        self._step += 1
        return loss

    def optimizer(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), LEARNING_RATE)

    def finish(self) -> None:
        """Write the final model to the file ``model``."""
        weights = nn.utils.parameters_to_vector(self.parameters()).tolist()
        steps = [self._steps_of(machine).tolist() for machine in range(len(self.marks))]
        Path("model.part").write_text(json.dumps({"weights": weights, "steps": steps}))
        Path("model.part").replace("model")

    def _marks_of(self, machine: int) -> Tensor:
        return self.marks[machine][0::2] - self.marks[machine][1::2]

    def _steps_of(self, machine: int) -> Tensor:
        whole = 2 * LEARNING_RATE
        return (self._marks_of(machine).detach() > LEAST_MARK * whole).nonzero().flatten()
