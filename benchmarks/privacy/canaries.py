"""An audit of the logged epsilon by canaries: ``python -m benchmarks.privacy.canaries``.

Each sample has a gradient along an axis of its own, or none, by a coin. An observer reads every message and guesses which.
How well that works gives a lower bound of the true epsilon (Jagielski et al., arXiv 2006.07709). The axes are independent, so one
run gives a trial for each sample.
"""

from __future__ import annotations

import json
import logging
import math
import warnings
from contextlib import ExitStack
from typing import Any, NamedTuple
from unittest import mock

import torch
from lightning.pytorch import LightningDataModule, LightningModule, Trainer
from scipy.stats import beta
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

from benchmarks.tables import RESULTS
from lightning_dopt.callbacks import DifferentialPrivacy
from lightning_dopt.data import PartitionedDataModule, poisson
from lightning_dopt.privacy.mechanism import Mechanism

DELTA = 1e-5
THRESHOLDS = (0.5, 1.0, 1.5, 2.0, 2.5, 3.0)
"""Of the observer's score, in deviations of the messages."""
CASES = {"as shipped": None, "without the secret of the draws": "secret", "without noise": "noise"}


class Audit(NamedTuple):
    logged: float
    lower_bound: float
    recognized: float
    """Share of the members with a score above 2.5."""
    false_alarms: float


class Marks(LightningModule):
    """Sample ``i`` has the gradient ``e_i`` if it is a member. Keeps what a strategy would send."""

    def __init__(self, samples: int) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(samples))
        self._sent: list[Tensor] = []

    def training_step(self, batch: list[Tensor], batch_idx: int) -> Tensor:
        return (self.weight[batch[0]] * batch[1]).mean()

    def on_before_optimizer_step(self, optimizer: Any) -> None:
        assert self.weight.grad is not None
        self._sent.append(self.weight.grad.clone())

    def configure_optimizers(self) -> Any:
        return torch.optim.SGD(self.parameters(), lr=0.0)


class Canaries(LightningDataModule):
    def __init__(self, members: Tensor, batch: int) -> None:
        super().__init__()
        self.members, self.batch = members, batch

    def train_dataloader(self) -> DataLoader:
        return DataLoader(TensorDataset(torch.arange(len(self.members)), self.members.float()), self.batch)


def messages(members: Tensor, noise: float, batch: int, steps: int, without: str | None) -> tuple[Tensor, float]:
    """The gradients of a private run, one row for each step, and the epsilon that it has logged."""
    module = Marks(len(members))
    trainer = Trainer(
        accelerator="cpu", devices=1, max_steps=steps, callbacks=[DifferentialPrivacy(noise, 1.0, DELTA)], logger=False,
        enable_checkpointing=False, enable_progress_bar=False, enable_model_summary=False,
    )  # fmt: skip
    with ExitStack() as faults:
        if without == "secret":
            counter = iter(range(2**30))
            faults.enter_context(mock.patch.object(poisson, "secrets", mock.Mock(randbits=lambda _: next(counter))))
        if without == "noise":
            faults.enter_context(mock.patch.object(Mechanism, "_add_noise"))
        trainer.fit(module, PartitionedDataModule(Canaries(members, batch), poisson=True))
    return torch.stack(module._sent), float(trainer.callback_metrics["privacy/epsilon"])


def audit(without: str | None, samples: int, batch: int, steps: int, noise: float, risk: float) -> Audit:
    """Attack a run with two scores: the sum of all messages, and of those in which a rehearsal has drawn the sample.

    Args:
        without: ``"secret"`` or ``"noise"`` takes that out of the run on purpose.
        samples: Number of canaries.
        batch: Samples in a batch.
        steps: Number of steps of the run.
        noise: The noise multiplier.
        risk: Probability with which the lower bound may be too high.
    """
    rehearsed = messages(torch.ones(samples), 0.0, batch, steps, without)[0] != 0
    members = torch.rand(samples, generator=torch.Generator().manual_seed(0)) < 0.5
    sent, logged = messages(members, noise, batch, steps, without)
    sent = sent / sent.std()
    scores = [sent.sum(0) / math.sqrt(steps), (sent * rehearsed).sum(0) / rehearsed.sum(0).clamp(min=1).sqrt()]
    guesses = [score > threshold for score in scores for threshold in THRESHOLDS]
    bound = max(lower_bound(guess[members], guess[~members], risk / len(guesses)) for guess in guesses)
    best = max((score > 2.5 for score in scores), key=lambda guess: int(guess[members].sum()))
    return Audit(logged, bound, float(best[members].float().mean()), float(best[~members].float().mean()))


def lower_bound(found: Tensor, wrong: Tensor, risk: float) -> float:
    """The least epsilon that allows these guesses on members and on others, by Clopper-Pearson intervals."""
    hits, alarms = int(found.sum()), int(wrong.sum())
    least = beta.ppf(risk / 2, hits, len(found) - hits + 1) if hits else 0.0
    most = beta.ppf(1 - risk / 2, alarms + 1, len(wrong) - alarms) if alarms < len(wrong) else 1.0
    return math.log(max(1.0, (least - DELTA) / most))


def main() -> None:
    logging.getLogger("lightning.pytorch").setLevel(logging.ERROR)
    warnings.filterwarnings("ignore")
    rows = []
    for name, without in CASES.items():
        found = audit(without, samples=6000, batch=128, steps=240, noise=1.0, risk=0.05)
        shares = [f"{100 * share:.1f} %" for share in (found.recognized, found.false_alarms)]
        rows.append([name, f"{found.logged:.2f}", f"{found.lower_bound:.2f}", *shares])
        print(*rows[-1], sep=" | ", flush=True)
    table = {
        "command": "python -m benchmarks.privacy.canaries",
        "hardware": "one CPU core",
        "spread": "one run each; the lower bound holds with 95 % confidence",
        "columns": ["run", "logged epsilon", "measured lower bound", "members recognized", "false alarms"],
        "rows": rows,
    }
    (RESULTS / "privacy_audit.json").write_text(json.dumps(table, indent=1) + "\n")


if __name__ == "__main__":
    main()
