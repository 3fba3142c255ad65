"""Averaged optimizer states: the claims of DES-LOC, MT-DAO and SAVIC.

``python -m benchmarks.plans.desloc`` is about half of Local Adam's bytes at the same loss, and about ranks that join. It trains a
small byte-level transformer on the Python standard library with four simulated ranks under AdamW; half-way four more join, with
the mean model and, where states are averaged, their means. Methods:

* ``every step``: gradients averaged in every step (data parallel Adam);
* ``Local Adam``: parameters and both moments averaged every ``K`` steps;
* ``DES-LOC``: parameters every ``K``, first moments every ``3 K``, second ones every ``6 K``;
* ``local states``: parameters every ``K``, moments never;
* ``reset states``: the same, and moments start at zero in every round.

Printed are the bytes that a rank sends per step, the held-out loss of the mean model before the join, just after it and at the
end, each with its standard deviation over seeds. ``--plot FILE`` draws the losses. Deterministic on one machine.

``--optimizers`` compares inner optimizers instead, in rounds of ``--every`` steps, 16 by default: does slow momentum (MT-DAO) close
the gap between Local Adam and data parallel Adam, and does a scaling that stays fixed within rounds (SAVIC) help Local SGD? The
model has one hidden layer and predicts a byte from the eight before it. Each method has the learning rate out of three with which
its first seed ends best. About two minutes.
"""

from __future__ import annotations

import argparse
import copy
import json
import math
import statistics
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from pathlib import Path

import torch
from torch import Tensor
from torch.optim import Optimizer

from benchmarks.compress.budgets import Text, loss
from lightning_dopt import Every, Plan, Simulation, Sync, plans
from lightning_dopt.corrections import Restart
from lightning_dopt.optim import FrozenScaling, MultiMomentumAdam
from recipes._common.plots import color_of
from recipes.llm.model import ByteGPT, warmup_cosine

N = 4
MOMENTS = ("exp_avg", "exp_avg_sq")


def arms(every: int) -> dict[str, Plan]:
    """The plans; see above."""
    return {
        "every step": Plan([Sync(what="gradients")]),
        "Local Adam": plans.desloc(every, dict.fromkeys(MOMENTS, every)),
        "DES-LOC": plans.desloc(every),
        "local states": Plan([Sync(Every(every))]),
        "reset states": Plan([Sync(Every(every))], [Restart()]),
    }


@dataclass
class Curve:
    """Held-out loss of the mean model by step, and what a worker sent per step before the join."""

    losses: dict[int, float] = field(default_factory=dict)
    bytes_per_step: float = 0.0


def train(text: Text, plan: Plan, args: argparse.Namespace, seed: int) -> Curve:
    """Half of the steps with four workers, half with eight."""
    torch.manual_seed(seed)
    model = ByteGPT(n_layer=2, n_head=2, n_embd=args.width, context=64)
    start = {name: p.detach().clone() for name, p in model.named_parameters()}
    half, curve, held_out = args.steps // 2, Curve(), text.held_out()

    def simulation(n: int, weights: dict[str, Tensor], before: int) -> Simulation:
        def backward(rank: int, mine: dict[str, Tensor], step: int) -> None:
            batch = text.batch(rank + 8 * seed, before + step)
            gradients = torch.autograd.grad(loss(model, mine, batch), list(mine.values()))
            for p, g in zip(mine.values(), gradients, strict=True):
                p.grad = g

        return Simulation(
            plan, n, lambda rank: {k: t.clone() for k, t in weights.items()}, backward,
            lambda parameters: torch.optim.AdamW(parameters, lr=args.lr, betas=(0.9, 0.95)),
        )  # fmt: skip

    def mean(run: Simulation) -> dict[str, Tensor]:
        return {name: run.stacked(name).mean(0) for name in start}

    def measure(run: Simulation, before: int, steps: int) -> None:
        for _ in range(steps // args.every):
            run.run(args.every)
            step = before + run.engines[0].step
            if step % (6 * args.every) == 0 or step == half + args.every:
                with torch.no_grad():
                    curve.losses[step] = float(loss(model, mean(run), held_out))

    first = simulation(N, start, 0)
    measure(first, 0, half)
    curve.bytes_per_step = max(first.bytes) / half
    second = simulation(2 * N, mean(first), half)
    _hand_over(first, second, plan)
    measure(second, half, args.steps - half)
    return curve


def _hand_over(first: Simulation, second: Simulation, plan: Plan) -> None:
    """Those who stay keep their moments; those who join get the mean of those that the plan averages, and zeros of others."""
    averaged = {sync.what.key for sync in plan if sync.what.slot == "optimizer"}  # type: ignore[attr-defined]
    if any(sync.what.slot == "gradients" for sync in plan):
        averaged = set(MOMENTS)  # they are equal on all ranks
    old = [optimizer.state_dict() for optimizer in first.optimizers]
    for rank, optimizer in enumerate(second.optimizers):
        state = copy.deepcopy(old[rank % N])
        for number, values in state["state"].items() if rank >= N else ():
            for key in MOMENTS:
                every = torch.stack([o["state"][number][key] for o in old])
                values[key] = every.mean(0) if key in averaged else torch.zeros_like(every[0])
        optimizer.load_state_dict(state)


@dataclass(frozen=True)
class Method:
    """What ranks exchange, their optimizer by learning rate, and the learning rates to try."""

    plan: Plan
    optimizer: Callable[[Iterable[Tensor], float], Optimizer]
    lrs: tuple[float, ...]


def methods(every: int) -> dict[str, Method]:
    """The methods of ``--optimizers``."""
    gradients, both = Plan([Sync(what="gradients")]), dict.fromkeys(MOMENTS, every)

    def adam(parameters: Iterable[Tensor], lr: float) -> Optimizer:
        return torch.optim.AdamW(parameters, lr=lr, betas=(0.9, 0.95))

    def slow(parameters: Iterable[Tensor], lr: float) -> Optimizer:
        return MultiMomentumAdam(parameters, lr, (0.99,), (0.9,), 0.95, weight_decay=0.01)

    def scaled(parameters: Iterable[Tensor], lr: float) -> Optimizer:
        return FrozenScaling(parameters, lr, every)

    def relative(parameters: Iterable[Tensor], lr: float) -> Optimizer:
        return FrozenScaling(parameters, lr, every, floor=None)

    adams = (1e-2, 3e-2, 1e-1)
    return {
        "data parallel Adam": Method(gradients, adam, adams),
        "data parallel, slow momentum": Method(gradients, slow, adams),
        "Local Adam": Method(plans.desloc(every, both), adam, adams),
        "MT-DAO": Method(plans.mt_dao(every), slow, adams),
        "Local SGD": Method(plans.local_sgd(every), lambda ps, lr: torch.optim.SGD(ps, lr=lr), (0.5, 1.0, 2.0)),
        "SAVIC": Method(plans.savic(every), scaled, (1e-2, 3e-2, 1e-1)),
        "SAVIC, relative floor": Method(plans.savic(every), relative, (1e-3, 3e-3, 1e-2)),
    }


HISTORY, FEATURES, HIDDEN = 8, 16, 96


def small_model() -> dict[str, Tensor]:
    """A network that predicts a byte from the eight before it, with one hidden layer."""
    return {
        "embedding": torch.randn(256, FEATURES),
        "hidden": torch.randn(HISTORY * FEATURES, HIDDEN) / (HISTORY * FEATURES) ** 0.5,
        "bias": torch.zeros(HIDDEN),
        "output": torch.zeros(HIDDEN, 256),
    }


def small_loss(weights: dict[str, Tensor], windows: Tensor, every: int) -> Tensor:
    """Mean loss in nats per byte, for one byte out of ``every`` in the windows."""
    parts = windows.unfold(1, HISTORY + 1, every).flatten(0, 1)
    features = weights["embedding"][parts[:, :-1]].flatten(1)
    hidden = torch.tanh(features @ weights["hidden"] + weights["bias"])
    return torch.nn.functional.cross_entropy(hidden @ weights["output"], parts[:, -1])


def learn(text: Text, method: Method, lr: float, args: argparse.Namespace, seed: int) -> float:
    """Held-out loss of the mean model after all steps, with warm-up and cosine decay; infinite if training diverges."""
    torch.manual_seed(seed)
    start, optimizers = small_model(), list[Optimizer]()

    def backward(rank: int, mine: dict[str, Tensor], step: int) -> None:
        for own in optimizers[rank].param_groups:
            own["lr"] = lr * warmup_cosine(step - 1, args.steps // 10, args.steps)
        small_loss(mine, text.batch(rank + 8 * seed, step), HISTORY + 1).backward()

    def inner(parameters: Iterable[Tensor]) -> Optimizer:
        optimizers.append(method.optimizer(parameters, lr))
        return optimizers[-1]

    run = Simulation(method.plan, N, lambda rank: {k: t.clone() for k, t in start.items()}, backward, inner)
    try:
        run.run(args.steps)
    except FloatingPointError:  # parameters are not finite
        return math.inf
    with torch.no_grad():
        return float(small_loss({name: run.stacked(name).mean(0) for name in start}, text.held_out(), 1))


def compare_optimizers(text: Text, args: argparse.Namespace) -> dict[str, dict[str, list[float]]]:
    """Print and return the losses of all methods: by learning rate with the first seed, then by seed with the best one."""
    found = {}
    print(f"{'method':<30}{'loss':>20}{'learning rate':>15}   first seed by learning rate")
    for name, method in methods(args.every).items():
        if args.methods and name not in args.methods:
            continue
        first = [learn(text, method, lr, args, 0) for lr in method.lrs]
        best = min(range(len(first)), key=lambda k: first[k])
        losses = [first[best], *(learn(text, method, method.lrs[best], args, seed) for seed in range(1, args.seeds))]
        found[name] = {"by_lr": first, "by_seed": losses, "lrs": list(method.lrs)}
        said = f"{statistics.mean(losses):.4f} +- {statistics.stdev(losses) if len(losses) > 1 else 0:.4f}"
        print(f"{name:<30}{said:>20}{method.lrs[best]:>15g}   {' '.join(f'{x:.3f}' for x in first)}", flush=True)
    return found


def plot(curves: dict[str, list[Curve]], half: int, path: str) -> None:
    """Mean loss by step."""
    import matplotlib

    matplotlib.use("Agg")
    import matplotlib.pyplot as plt

    figure, panel = plt.subplots(figsize=(7, 4.2))
    for name, found in curves.items():
        steps = list(found[0].losses)
        losses = [statistics.mean(c.losses[s] for c in found) for s in steps]
        panel.plot(steps, losses, color=color_of(name), label=name)
    panel.axvline(half, color="grey", lw=0.8)
    panel.set(xlabel="steps; four more workers join at the line", ylabel="held-out loss (nats per byte)")
    panel.grid(alpha=0.3)
    panel.legend()
    figure.tight_layout()
    figure.savefig(path, dpi=130)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=0, help="default: 576, with --optimizers 320")
    parser.add_argument(
        "--every", type=int, default=0, help="steps between averages of the parameters (K); default: 8 or 16"
    )
    parser.add_argument("--width", type=int, default=48)
    parser.add_argument("--lr", type=float, default=3e-3)
    parser.add_argument("--seeds", type=int, default=2)
    parser.add_argument("--plot", default="", metavar="FILE")
    parser.add_argument("--optimizers", action="store_true", help="compare inner optimizers")
    parser.add_argument(
        "--methods", nargs="+", default=[], choices=list(methods(1)), metavar="NAME", help="only these of them"
    )
    parser.add_argument("--json", default="", metavar="FILE", help="with --optimizers: also write all losses")
    args = parser.parse_args()
    args.steps = args.steps or (320 if args.optimizers else 576)
    args.every = args.every or (16 if args.optimizers else 8)
    if args.optimizers:
        torch.set_num_threads(1)
        results = {"options": vars(args), "losses": compare_optimizers(Text(), args)}
        if args.json:
            Path(args.json).write_text(json.dumps(results, indent=1) + "\n")
        return
    if args.steps % (12 * args.every):
        parser.error(f"--steps {args.steps}: must be a multiple of {12 * args.every}, twelve times --every")
    torch.set_num_threads(1)
    text, half = Text(), args.steps // 2
    places = [half, half + args.every, args.steps]
    print(f"{'arm':<14}{'bytes/step':>12}" + "".join(f"{f'loss at {p}':>20}" for p in places))
    curves: dict[str, list[Curve]] = {}
    for name, plan in arms(args.every).items():
        curves[name] = found = [train(text, plan, args, seed) for seed in range(args.seeds)]
        line = f"{name:<14}{found[0].bytes_per_step:>12,.0f}"
        for place in places:
            values = [curve.losses[place] for curve in found]
            spread = statistics.stdev(values) if len(values) > 1 else 0.0
            line += f"{f'{statistics.mean(values):.4f} +- {spread:.4f}':>20}"
        print(line, flush=True)
    if args.plot:
        plot(curves, half, args.plot)


if __name__ == "__main__":
    main()
