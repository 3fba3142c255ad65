"""Loss of local updates at equal tokens: DDP, methods of the DiLoCo family, and methods with one bit per parameter.

``python -m benchmarks.plans.equal_tokens`` trains a byte-level transformer on the Python standard library with simulated ranks,
which compute what processes do, once for each method and seed, and prints the held-out loss of the mean model. Inner optimizer
AdamW, warm-up and cosine decay; DDP and DiLoCo have the inner learning rate of 3e-3 and 6e-3 that was better over 2000 steps, all
others DiLoCo's. Deterministic on one machine; one training of 6000 steps takes about seven minutes on a core. Several processes
with different ``--methods`` may share the file of ``--json``.
"""

from __future__ import annotations

import argparse
import statistics
from collections.abc import Callable, Iterable
from copy import deepcopy
from dataclasses import dataclass
from functools import partial
from itertools import cycle
from pathlib import Path

import torch
from torch import Tensor
from torch.optim import Optimizer

from benchmarks.compress.budgets import Text, loss
from benchmarks.support.runs import Result, Runs, Tuned
from lightning_dopt import ErrorFeedback, Plan, Simulation, Sync, plans
from lightning_dopt.compress import E3M0
from lightning_dopt.optim import Combined
from recipes._common.options import Options
from recipes._common.plots import color_of
from recipes.llm.model import ByteGPT, warmup_cosine

PIECES = 10
"""How often the loss is measured."""


@dataclass(frozen=True)
class Method:
    """A way to train.

    Args:
        plan: Returns the plan, given the steps per round.
        lr: Inner learning rate at its peak.
        muon: Whether Muon trains the matrices of the blocks, with steps as long as those of AdamW, which trains the rest.
    """

    plan: Callable[[int], Plan]
    lr: float
    muon: bool = False


METHODS = {
    "DDP": Method(lambda every: Plan([Sync(what="gradients")]), 3e-3),
    "DiLoCo": Method(lambda every: plans.diloco(every, 0.5, 0.5), 6e-3),
    "Streaming E3M0": Method(
        lambda every: plans.streaming_diloco(
            every, 2, 3, 0.5, 0.5, 0.5, "balanced", codec=ErrorFeedback(E3M0()), transport="two_phase"
        ),
        6e-3,
    ),
    "DiLoCo E3M0": Method(lambda every: plans.diloco(every, 0.5, 0.5, codec=ErrorFeedback(E3M0())), 6e-3),
    "SparseLoCo": Method(lambda every: plans.sparseloco(every), 6e-3),
    "MuLoCo": Method(lambda every: plans.muloco(every, 0.5, 0.5), 6e-3, muon=True),
    "IsoLoCo": Method(lambda every: plans.isoloco(every, 0.5, 0.5), 6e-3),
    "Local SGD": Method(plans.local_sgd, 6e-3),
    "QSR": Method(lambda every: plans.qsr(0.0175, every, warmup=600), 6e-3),  # longer than needed: changes little
    "AdLoCo": Method(lambda every: plans.adloco([[0, 1], [2, 3]], every, merge_every=20), 6e-3),
    "DiLoCoX": Method(lambda every: plans.dilocox(every, 16, outer_momentum=0.3), 6e-3),
    "DRIVE": Method(lambda every: plans.drive(two_phase=True), 6e-3),
    "Efficient-Adam": Method(lambda every: plans.efficient_adam(), 6e-3),
    "1-bit Adam": Method(lambda every: plans.one_bit_adam(300), 3e-3),
    "Lion": Method(lambda every: plans.distributed_lion(beta2=0.95), 1e-3),
    "DeMo": Method(lambda every: plans.demo(), 2.5e-3),
    "Dion": Method(lambda every: plans.dion(rank=32), 6e-3),
}


class Training:
    """A byte GPT on simulated ranks. The plan may change between steps.

    Args:
        args: ``layers`` and ``width`` of the model, ``workers``, and the ``steps`` of the learning rate schedule.
        lr: Inner learning rate at its peak.
        seed: Seed of weights and batches.
        muon: See :class:`Method`.
    """

    def __init__(self, args: argparse.Namespace, lr: float, seed: int, muon: bool = False) -> None:
        torch.set_num_threads(1)
        torch.manual_seed(seed)
        self.args, self.lr, self.seed, self.muon = args, lr, seed, muon
        self.model = ByteGPT(n_layer=args.layers, n_head=4, n_embd=args.width, context=64)
        self.text = Text()
        self.weights = {name: p.detach().clone() for name, p in self.model.named_parameters()}
        self.optimizer_state = self._optimizer(self.weights.values()).state_dict()
        self.step = 0
        self.losses: list[float] = []
        """Held-out loss of the mean model after each tenth of the steps."""

    def run(self, plan: Plan, ranks: int, until: int) -> int:
        """Continue from the mean model and the optimizer of rank 0, up to a step. Return the bytes that a rank sent."""
        run, steps = Simulation(plan, ranks, lambda _: self.weights, self._backward, self._optimizer), self.args.steps
        for optimizer in run.optimizers:
            optimizer.load_state_dict(deepcopy(self.optimizer_state))
        while self.step < until:
            for group in (g for optimizer in run.optimizers for g in optimizer.param_groups):
                group["lr"] = self.lr * warmup_cosine(self.step, steps // 10, steps)
            self.step += 1
            run.run(1)
            if self.step % (steps // PIECES) == 0:
                self.losses.append(float(loss(self.model, self._mean(run), self.text.held_out())))
        self.weights = self._mean(run)
        self.optimizer_state = run.optimizers[0].state_dict()
        return run.bytes[0]

    def result(self, sent: int) -> Result:
        """The losses so far, and the bytes that a rank sent."""
        losses = [round(value, 4) for value in self.losses]
        return {"loss": losses[-1], "bytes": sent, "losses": losses}

    def _mean(self, run: Simulation) -> dict[str, Tensor]:
        return {name: run.stacked(name).detach().mean(0) for name in self.weights}

    def _backward(self, rank: int, weights: dict[str, Tensor], _: int) -> None:
        batch = self.text.batch(rank + self.args.workers * 2 * self.seed, self.step)
        gradients = torch.autograd.grad(loss(self.model, weights, batch), list(weights.values()))
        for p, g in zip(weights.values(), gradients, strict=True):
            p.grad = g

    def _optimizer(self, parameters: Iterable[Tensor]) -> Optimizer:
        own = dict(zip(self.weights, parameters, strict=True))
        hidden = [p for name, p in own.items() if self.muon and p.dim() == 2 and name.startswith("blocks.")]
        rest = [p for p in own.values() if not any(p is other for other in hidden)]
        groups = [
            {"params": [p for p in rest if p.dim() >= 2], "weight_decay": 0.1},
            {"params": [p for p in rest if p.dim() < 2], "weight_decay": 0.0},
        ]
        adamw = torch.optim.AdamW(groups, lr=self.lr, betas=(0.9, 0.95))
        if not hidden:
            return adamw
        return Combined(torch.optim.Muon(hidden, lr=self.lr, weight_decay=0.1, adjust_lr_fn="match_rms_adamw"), adamw)


def train(method: Method, args: argparse.Namespace, lr: float, seed: int) -> Result:
    """Train one method with one seed."""
    training = Training(args, lr, seed, method.muon)
    return training.result(training.run(method.plan(args.sync_every), args.workers, args.steps))


def table(rows: dict[str, Tuned], setting: str) -> str:
    """One line per method, in Markdown.

    Args:
        rows: Results by method. The first is the baseline.
        setting: Heading of the column of settings.
    """
    name, base = next(iter(rows.items()))
    lines = [f"| method | {setting} | loss | against {name} | MB per rank | times fewer |", "|" + 6 * "---|"]
    for name, row in rows.items():
        sent = row.results[0]["bytes"]
        fewer = f"{base.results[0]['bytes'] / sent:,.0f}" if sent else "-"
        more = 100 * (row.loss / base.loss - 1)
        lines.append(f"| {name} | {row.setting} | {row} | {more:+.1f} % | {sent / 1e6:,.1f} | {fewer} |")
    return "\n".join(lines)


def plot(rows: dict[str, Tuned], steps: int, path: str) -> None:
    """Mean loss by step, from the second measurement on."""
    import matplotlib

    matplotlib.use("Agg")
    import matplotlib.pyplot as plt

    figure, panel = plt.subplots(figsize=(7, 4.2))
    places = [steps // PIECES * (k + 1) for k in range(PIECES)]
    for (name, row), style in zip(rows.items(), cycle(["o-", "s--", "^:"])):
        curves = [result["losses"] for result in row.results]
        losses = [statistics.mean(values) for values in zip(*curves, strict=True)]
        panel.plot(places[1:], losses[1:], style, color=color_of(name), label=name)
    panel.set(xlabel="steps, with equal batches per rank", ylabel="held-out loss (nats per byte)")
    panel.grid(alpha=0.3)
    panel.legend()
    figure.tight_layout()
    figure.savefig(path, dpi=130)


def main() -> None:
    parser = Options(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--methods", nargs="+", choices=list(METHODS), default=list(METHODS), metavar="METHOD")
    parser.add_argument("--steps", type=int, default=6000)
    parser.add_argument("--sync-every", type=int, default=8, help="steps per round")
    parser.add_argument("--workers", type=int, default=4)
    parser.add_argument("--layers", type=int, default=2)
    parser.add_argument("--width", type=int, default=96, help="96 with 2 layers: 0.25 million parameters")
    parser.add_argument("--lr", type=float, nargs="+", help="inner learning rates, of which the first seed chooses")
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--json", type=Path, help="keeps results; what it has is not trained again")
    parser.add_argument("--plot", metavar="FILE")
    args = parser.parse_args()
    if args.steps < PIECES or args.steps % PIECES:
        parser.error(f"--steps {args.steps}: must be a multiple of {PIECES}")
    for option in ("sync_every", "workers", "layers", "width", "seeds"):
        if getattr(args, option) < 1:
            parser.error(f"--{option.replace('_', '-')} {getattr(args, option)}: must be at least 1")
    options = ("steps", "sync_every", "workers", "layers", "width")
    runs = Runs(args.json, {name: getattr(args, name) for name in options})
    rows = {}
    for name in args.methods:
        method = METHODS[name]
        rows[name] = runs.tuned(name, args.lr or [method.lr], args.seeds, partial(train, method, args))
    print(table(rows, "inner rate"))
    if args.plot:
        plot(rows, args.steps, args.plot)


if __name__ == "__main__":
    main()
