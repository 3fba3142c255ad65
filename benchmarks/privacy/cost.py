"""What differential privacy costs: ``python -m benchmarks.privacy.cost``.

Two ranks share 1,437 of scikit-learn's digits, and train a network with 64 hidden units for 150 steps. The noise follows from
epsilon. Stores the accuracy on the validation digits and the bytes sent by each rank, and what the figures before 0.1.0 were worth.
"""

from __future__ import annotations

import argparse
import json
import logging
import math
import warnings
from statistics import mean
from typing import Any

import torch
from lightning.pytorch import Callback, LightningDataModule, Trainer
from opacus.accountants.utils import get_noise_multiplier
from torch.utils.data import DataLoader, TensorDataset

import lightning_dopt as dopt
from benchmarks.tables import RESULTS
from lightning_dopt.callbacks import DifferentialPrivacy
from lightning_dopt.data import PartitionedDataModule, PoissonSampler
from lightning_dopt.privacy.budget import Budget
from recipes.papers.shuffle_model import Classifier
from recipes.vision.files import digits

BATCH, DELTA, RANKS, STEPS = 256, 1e-4, 2, 150
PLANS = {
    "mean gradients": lambda: dopt.Plan([dopt.Sync(what="gradients")]),
    "gossip": lambda: dopt.plans.gossip(),
    "DiLoCo, 10 steps": lambda: dopt.plans.diloco(sync_every=10, outer_lr=0.7, outer_momentum=0.6),
}
CASES = [(plan, epsilon, epsilon < math.inf) for plan in PLANS for epsilon in (math.inf, 8.0, 3.0)]
CASES[3:3] = [("mean gradients", 1.0, True), ("mean gradients", 8.0, False), ("mean gradients", 3.0, False)]
COMMAND = "python -m benchmarks.privacy.cost"


def tensors(part: Any) -> TensorDataset:
    return TensorDataset(part.pictures.flatten(1).float() / 255, part.labels)


class Digits(LightningDataModule):
    def train_dataloader(self) -> DataLoader:
        return DataLoader(tensors(digits()[0]), batch_size=BATCH, shuffle=True)


def train(plan: str, epsilon: float, poisson: bool, seed: int) -> tuple[float, float, float]:
    """Accuracy, megabytes sent by a rank, and the epsilon that the run has logged."""
    torch.manual_seed(seed)
    callbacks: list[Callback] = []
    if epsilon < math.inf:
        # The ranks are forked, and find the accountant's results in its cache.
        rate = PoissonSampler(range(len(digits()[0].labels) // RANKS), BATCH).rate
        Budget(DELTA).noise_for(epsilon, rate, STEPS)
        callbacks = [DifferentialPrivacy(None, 1.0, DELTA, max_epsilon=epsilon, at_once=BATCH)]
    strategy = dopt.ReplicaStrategy(plan=PLANS[plan](), start_method="fork")
    module = Classifier()
    trainer = Trainer(
        strategy=strategy, devices=RANKS, accelerator="cpu", max_steps=STEPS, callbacks=callbacks, logger=False,
        enable_checkpointing=False, enable_progress_bar=False, enable_model_summary=False,
    )  # fmt: skip
    trainer.fit(module, PartitionedDataModule(Digits(), seed=seed, poisson=poisson))
    x, y = tensors(digits()[1]).tensors
    accuracy = float((module.net(x).argmax(1) == y).float().mean())
    logged = trainer.callback_metrics
    return accuracy, float(logged["comm/bytes"]) / 1e6, float(logged.get("privacy/epsilon", math.inf))


def accuracies(seeds: int) -> dict[str, Any]:
    rows = []
    for plan, epsilon, poisson in CASES:
        right, sent, logged = zip(*(train(plan, epsilon, poisson, seed) for seed in range(seeds)), strict=True)
        bound = "no bound" if epsilon == math.inf else f"{max(logged):.2f}"
        spread = f"{mean(right):.3f} ({min(right):.3f} to {max(right):.3f})"
        rows.append([plan, bound, "Poisson" if poisson else "shuffled", spread, f"{mean(sent):.2f}"])
        print(*rows[-1], sep=" | ", flush=True)
    return {
        "command": COMMAND,
        "hardware": "two CPU processes",
        "spread": f"mean, lowest and highest of {seeds} runs",
        "columns": ["plan", "logged epsilon", "loader", "accuracy", "MB sent by each rank"],
        "rows": rows,
    }


def with_known_draws(samples: int, batch: int, steps: int, noise: float, delta: float) -> list[str]:
    """Epsilon as logged before 0.1.0, and for the median and the most used sample of the batches that its default seed drew."""
    sampler, uses = PoissonSampler(range(samples), batch, seed=0), torch.zeros(samples)
    for step in range(steps):
        epoch, index = divmod(step, len(sampler) // batch)
        sampler.set_epoch(epoch)
        numbers, places = sampler._draw(index)
        uses[places[numbers < sampler.rate]] += 1
    counted = [(sampler.rate, steps), (1.0, float(uses.median())), (1.0, float(uses.max()))]
    return [f"{Budget(delta).epsilon((noise, rate, count)):.1f}" for rate, count in counted]


def earlier() -> dict[str, Any]:
    rows = []
    for name, samples, batch, steps, epsilon, delta in [
        ("table of digits", 718, BATCH, STEPS, 3.0, DELTA),
        ("table of digits", 718, BATCH, STEPS, 8.0, DELTA),
        ("example of the guide", 50_000, 1024, 10_000, 8.0, 1e-5),
    ]:
        rate = PoissonSampler(range(samples), batch).rate
        noise = get_noise_multiplier(
            target_epsilon=epsilon, target_delta=delta, sample_rate=rate, steps=steps, accountant="rdp"
        )
        rows.append([name, f"{samples:,}", f"{steps:,}", *with_known_draws(samples, batch, steps, noise, delta)])
        print(*rows[-1], sep=" | ", flush=True)
    return {
        "command": COMMAND,
        "hardware": "any; computed by the accountant",
        "spread": "none; the draws of rank 0 with the default seed",
        "columns": ["run", "samples of a rank", "steps", "stated epsilon", "median sample", "most used sample"],
        "rows": rows,
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=3)
    options = parser.parse_args()
    for name in ("lightning.pytorch", "lightning.fabric"):
        logging.getLogger(name).setLevel(logging.ERROR)
    warnings.filterwarnings("ignore")
    tables = {"accuracy": accuracies(options.seeds), "earlier": earlier()}
    (RESULTS / "privacy.json").write_text(json.dumps(tables, indent=1) + "\n")


if __name__ == "__main__":
    main()
