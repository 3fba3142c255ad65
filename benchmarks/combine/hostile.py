"""What one broken worker of eight costs, and what protection from it costs: held-out loss by rule and attack.

``python -m benchmarks.combine.hostile`` trains a small byte-level transformer on the Python standard library with simulated
workers, which compute what processes do. One of them sends, in place of its own change since the last message: the opposite, ten
times as much, or giant numbers. Printed is the mean loss of the others' models in nats per byte. With ``non-IID`` each worker
reads an eighth of the text of its own. Deterministic on one machine; about ten minutes on one core.
"""

from __future__ import annotations

import argparse
import statistics
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from benchmarks.compress.budgets import Text, loss
from lightning_dopt import Clipped, Every, Exponential, Median, Mixing, Plan, Simulation, Sync, Trimmed, outer
from lightning_dopt.combine import Combine
from recipes.llm.model import ByteGPT, warmup_cosine

WORKERS, BROKEN, BATCH, LR = 8, 3, 4, 3e-3
ATTACKS = {"none": 1.0, "opposite": -1.0, "tenfold": 10.0, "giant": 1e9}
RULES: dict[str, Callable[[], Combine]] = {"mean": Mixing, "trimmed": Trimmed, "median": Median, "clipped": Clipped}
METHODS: dict[str, tuple[int, Callable[[Combine], Plan]]] = {
    "diloco": (10, lambda rule: Plan([Sync(Every(10), signal="delta", combine=rule, outer=outer.Nesterov(0.7, 0.5))])),
    "gossip": (1, lambda rule: Plan([Sync(topology=Exponential(), combine=rule)])),
}


class Worker(torch.optim.AdamW):
    """AdamW with warm-up and decay; once in ``every`` steps the change since then is multiplied by ``factor``."""

    def __init__(self, parameters: list[Tensor], steps: int, every: int, factor: float) -> None:
        super().__init__(parameters, LR, betas=(0.9, 0.95))
        self.steps, self.every, self.factor, self.taken = steps, every, factor, 0
        self.start: list[Tensor] = []

    def step(self, closure: Any = None) -> Any:
        """One step."""
        held = self.param_groups[0]["params"]
        self.param_groups[0]["lr"] = LR * warmup_cosine(self.taken, self.steps // 10, self.steps)
        if self.factor != 1.0 and self.taken % self.every == 0:
            self.start = [p.detach().clone() for p in held]
        super().step(closure)
        self.taken += 1
        if self.factor != 1.0 and self.taken % self.every == 0:
            with torch.no_grad():
                for p, start in zip(held, self.start, strict=True):
                    p.copy_(start + self.factor * (p - start))


def train(text: Text, method: str, rule: Combine, factor: float, own: bool, steps: int) -> float:
    """The mean held-out loss of the honest workers' models; not a number if training broke down."""
    torch.manual_seed(0)
    every, plan = METHODS[method]
    model = ByteGPT(n_layer=1, n_head=2, n_embd=32, context=64)
    start = {name: p.detach().clone() for name, p in model.named_parameters()}
    share = len(text.train) // WORKERS

    def backward(rank: int, mine: dict[str, Tensor], step: int) -> None:
        g = torch.Generator().manual_seed(1000 * step + rank)
        places = torch.randint(share if own else len(text.train), (BATCH,), generator=g) + rank * share * own
        batch = text.train.__getitems__(places.tolist()).long()
        for p, gradient in zip(
            mine.values(), torch.autograd.grad(loss(model, mine, batch), list(mine.values())), strict=True
        ):
            p.grad = gradient

    made: list[Worker] = []

    def optimizer(parameters: list[Tensor]) -> Worker:
        made.append(Worker(parameters, steps, every, factor if len(made) == BROKEN else 1.0))
        return made[-1]

    try:
        run = Simulation(plan(rule), WORKERS, lambda rank: start, backward, optimizer).run(steps)
    except FloatingPointError:
        return float("nan")
    held_out = text.held_out()
    with torch.no_grad():
        return statistics.fmean(float(loss(model, r, held_out)) for k, r in enumerate(run.replicas) if k != BROKEN)


def main() -> None:
    """Print a table per method."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=200)
    steps, text = parser.parse_args().steps, Text()
    torch.set_num_threads(1)
    columns = [(name, False) for name in ATTACKS] + [(name, True) for name in ("none", "opposite")]
    for method in METHODS:
        print(f"\n{method:8}" + "".join(f"{name + ', non-IID' * own:>20}" for name, own in columns))
        for name, rule in RULES.items():
            losses = [train(text, method, rule(), ATTACKS[attack], own, steps) for attack, own in columns]
            print(f"{name:8}" + "".join(f"{value:20.3f}" for value in losses), flush=True)


if __name__ == "__main__":
    main()
