"""One timed fit, with Lightning's default checkpoints, logger and sanity check. ``python -m benchmarks.stopwatch`` starts it."""

from __future__ import annotations

import argparse
import json
import logging
import math
import time
from collections import defaultdict
from logging.handlers import BufferingHandler
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

import torch
from lightning.pytorch import Callback, LightningModule, Trainer, seed_everything
from lightning.pytorch.strategies import DDPStrategy
from torch import Tensor
from torch.nn import functional
from torch.utils.data import DataLoader

import lightning_dopt  # noqa: F401
from benchmarks.stopwatch.baselines import ONE_BUCKET, PowerSGD
from benchmarks.stopwatch.jobs import ALL_JOBS, HELD_OUT, Job

ALONE = "one"
LIMIT = "limit"
"""One machine with half of each batch. Two of these at once take the least time that two machines can."""
KEPT = "slow_link with whole batches"
"""Each machine keeps the batch of one, so that the same epochs have half the steps."""
TRIAL = "trial"
"""``slow_link`` on one machine, which prints the command of a forecast."""
HOOK = "hook"
DDP = "ddp"


class Method(NamedTuple):
    """A row of the table.

    Attributes:
        name: A strategy, :data:`ALONE`, :data:`LIMIT`, :data:`KEPT`, :data:`TRIAL` or :data:`HOOK`.
        setting: The rank of the hook, or the batches that DDP accumulates.
    """

    name: str
    setting: int = 1

    @property
    def accumulated(self) -> int:
        """The batches of an optimizer step."""
        return self.setting if self.name == DDP else 1

    @property
    def machines(self) -> int:
        """The machines that talk to each other."""
        return 1 if self.name in (ALONE, LIMIT, TRIAL) else 2


class Module(LightningModule):
    def __init__(self, job: Job, rate: float) -> None:
        super().__init__()
        self.rate = rate
        self.model = job.model()

    def training_step(self, samples: list[Any]) -> Tensor:
        return functional.cross_entropy(*self.model(samples))

    def validation_step(self, samples: list[Any]) -> None:
        logits, targets = self.model(samples)
        accuracy = 100.0 * (logits.argmax(-1) == targets).float().mean()
        scores = {"loss": functional.cross_entropy(logits, targets), "accuracy": accuracy}
        self.log_dict(scores, sync_dist=True, batch_size=len(samples))

    def configure_optimizers(self) -> Any:
        optimizer = torch.optim.AdamW(self.parameters(), self.rate)
        steps = int(self.trainer.estimated_stepping_batches)
        schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, self.rate, steps, cycle_momentum=False)
        return [optimizer], [{"scheduler": schedule, "interval": "step"}]


class Stopwatch(Callback):
    """Counts seconds from its creation."""

    def __init__(self) -> None:
        self._began = time.monotonic()
        self._batch_began = 0.0
        self._step = 0
        self.start = 0.0
        self.steps: defaultdict[int, float] = defaultdict(float)
        """The time in the batches of each optimizer step."""
        self.curve: list[tuple[float, float]] = []
        """The time and the loss of each validation."""

    @property
    def now(self) -> float:
        return time.monotonic() - self._began

    def on_train_start(self, *_: Any) -> None:
        self.start = self.now

    def on_train_batch_start(self, trainer: Trainer, *_: Any) -> None:
        self._step = trainer.global_step
        self._batch_began = self.now

    def on_train_batch_end(self, *_: Any) -> None:
        self.steps[self._step] += self.now - self._batch_began

    def on_validation_end(self, trainer: Trainer, module: LightningModule) -> None:
        if not trainer.sanity_checking:
            self.curve.append((round(self.now, 2), round(float(trainer.callback_metrics["loss"]), 4)))


def _strategy(method: Method) -> Any:
    if method.name == HOOK:
        return DDPStrategy(bucket_cap_mb=ONE_BUCKET)
    return {ALONE: "auto", LIMIT: "auto", KEPT: "slow_link", TRIAL: "slow_link"}.get(method.name, method.name)


def timed_fit(job: Job, method: Method, seed: int, folder: Path, max_steps: int = -1) -> dict[str, Any] | None:
    """Return the times and the held-out scores on rank 0."""
    data = job.data()
    seed_everything(seed, verbose=False)
    # Adam's best learning rate grows with about the square root of the batch size.
    module = Module(job, job.rate * math.sqrt(method.accumulated))
    batch_size = job.batch_size if method.name in (ALONE, KEPT, TRIAL) else job.batch_size // 2
    training = DataLoader(data.training, batch_size, shuffle=True, collate_fn=list)
    held_out = DataLoader(data.held_out[: HELD_OUT : 2 if method.name == LIMIT else 1], 25, collate_fn=list)
    trainer = Trainer(
        accelerator="cpu",
        strategy=_strategy(method),
        devices=1,
        num_nodes=method.machines,
        max_epochs=job.epochs,
        max_steps=max_steps,
        limit_train_batches=job.batches // 2 if method.name == KEPT else job.batches,
        accumulate_grad_batches=method.accumulated,
        callbacks=[PowerSGD(method.setting)] if method.name == HOOK else [],
        default_root_dir=folder,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    watch = Stopwatch()
    trainer.callbacks.insert(0, watch)
    notices = BufferingHandler(capacity=10_000)
    logger = logging.getLogger("lightning.pytorch.utilities.rank_zero")
    logger.addHandler(notices)
    trainer.fit(module, training, held_out)
    logger.removeHandler(notices)
    if not trainer.is_global_zero:
        return None
    times = {"seconds": watch.now, "start": watch.start, "in batches": sum(watch.steps.values())}
    result: dict[str, Any] = {name: round(seconds, 2) for name, seconds in times.items()}
    result["fastest step"] = round(min(watch.steps.values()), 3)
    result["median step"] = round(median(watch.steps.values()), 3)
    if method.name == TRIAL:
        lines = (line.strip() for record in notices.buffer for line in record.getMessage().splitlines())
        (result["command"],) = (line for line in lines if line.startswith("dopt simulate"))
    if watch.curve:
        result |= {name: round(float(trainer.callback_metrics[name]), 4) for name in ("loss", "accuracy")}
    return result | {"curve": watch.curve}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("job", choices=ALL_JOBS)
    parser.add_argument("method")
    parser.add_argument("setting", type=int)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--max-steps", type=int, default=-1)
    parser.add_argument("--json", type=Path, required=True, help="gets the result; its folder gets the checkpoints")
    given = parser.parse_args()
    method = Method(given.method, given.setting)
    result = timed_fit(ALL_JOBS[given.job], method, given.seed, given.json.parent, given.max_steps)
    if result is not None:
        given.json.write_text(json.dumps(result))
    if torch.distributed.is_initialized():
        # Otherwise a thread of gloo may abort the process while Python exits.
        torch.distributed.destroy_process_group()


if __name__ == "__main__":
    main()
