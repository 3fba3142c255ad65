"""What links do to training: a pipeline of four stages with compressed activations and gradients, at equal seeds.

``python -m benchmarks.strategies.pipeline.clapping`` trains a tanh network 32-32-32-32-1 to imitate another one with larger
weights: 1024 inputs from a normal distribution, noise of 0.05 on the labels, batches of 32, SGD at 0.05 with momentum 0.9 (and as
much dampening), one stage per layer in one process. Both directions are compressed, with a tenth of each row or with three
levels. Methods, with the probability of a new batch:

* ``none``: nothing is compressed; with p < 1 only batches are repeated;
* ``FU``, ``FC``: both variants of Clapping;
* ``AQ-SGD``: one buffer per sample for activations, their gradients packed directly;
* ``direct``: packed without a memory.

Printed are, over the seeds, mean and spread (least to largest) of the mean squared error on all data, the messages' share of
dense ones and what both ends of the links remember. ``--plot FILE`` draws the errors over steps and over bytes; ``--memory``
prints how memory grows with the number of samples. Deterministic on one machine.

``--one-pass`` is the case for which Clapping was made: no sample comes again in a later epoch. A byte GPT of four blocks, one per
stage, reads the Python standard library once, and all methods may send equally many bytes, ``--budget`` times those of an
uncompressed pass. Who sends more per batch sees less of the text. Takes about two minutes per seed.
"""

from __future__ import annotations

import argparse
import json
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from benchmarks.compress.budgets import BATCH as WINDOWS
from benchmarks.compress.budgets import CONTEXT, Text
from lightning_dopt.compress import BlockTopK, Compressor, TernGrad
from lightning_dopt.strategies.pipeline.runtime import (
    AQSGD,
    Clapping,
    Direct,
    LazyClock,
    Link,
    SimulatedPipeline,
    cut,
    gpipe,
)
from recipes.llm.model import ByteGPT
from recipes.plots import log_scale

WIDTH, STAGES, BATCH = 32, 4, 32
CODECS: dict[str, Compressor] = {"top": BlockTopK(0.1, block=WIDTH), "levels": TernGrad()}
METHODS: tuple[tuple[str, float], ...] = (
    ("none", 1.0),
    ("none", 0.5),
    ("none", 0.1),
    ("FU", 0.5),
    ("FU", 0.1),
    ("FC", 0.03),
    ("FC", 0.1),
    ("FC", 0.5),
    ("AQ-SGD", 1.0),
    ("direct", 1.0),
)
ONE_PASS = (("none", 1.0), ("FU", 0.5), ("FC", 0.5), ("AQ-SGD", 1.0), ("direct", 1.0))


@dataclass
class Result:
    """One run.

    Attributes:
        error: Mean squared error on all data at the end.
        share: Bytes of activations and gradients over those of dense ones.
        memory: Bytes that both ends of all links remember.
        curve: (step, bytes sent, error on all data).
    """

    error: float
    share: float
    memory: int
    curve: list[tuple[int, int, float]] = field(default_factory=list)


@dataclass
class Pass:
    """One run over the text.

    Attributes:
        loss: On held-out text at the end, in nats per byte.
        seen: Share of the text that was seen.
        steps: Number of steps.
        share: Bytes of activations and gradients over those of an uncompressed pass.
    """

    loss: float
    seen: float
    steps: int
    share: float


def network(seed: int, scale: float = 1.0) -> nn.Sequential:
    """Weights normal with standard deviation ``scale / sqrt(width)``, no biases at the start."""
    g = torch.Generator().manual_seed(seed)
    hidden = [nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh()) for _ in range(STAGES - 1)]
    made = nn.Sequential(*hidden, nn.Linear(WIDTH, 1))
    with torch.no_grad():
        for p in made.parameters():
            p.copy_(torch.randn(p.shape, generator=g) * scale / WIDTH**0.5 if p.dim() == 2 else torch.zeros(p.shape))
    return made


def links(name: str, probability: float, codec: Compressor) -> tuple[Link | None, Link | None]:
    """The links of an arm, of activations and of gradients."""
    if name == "none":
        return None, None
    if name == "AQ-SGD":
        return AQSGD(codec), Direct(codec)
    link = Direct(codec) if name == "direct" else Clapping(name, probability, codec)  # type: ignore[arg-type]
    return link, link


def train(name: str, probability: float, codec: Compressor, seed: int, steps: int, samples: int = 1024) -> Result:
    """One run of one arm; of all arms with a seed, weights, data and draws of batches are the same."""
    g = torch.Generator().manual_seed(1000 + seed)
    xs = torch.randn(samples, WIDTH, generator=g)
    with torch.no_grad():
        ys = network(500 + seed, 1.5)(xs) + 0.05 * torch.randn(samples, 1, generator=g)
    student, clock = network(seed), LazyClock(probability, seed)
    pipeline = SimulatedPipeline(
        cut(student, STAGES), gpipe(STAGES, 1), _loss, _inputs, *links(name, probability, codec)
    )
    optimizer = torch.optim.SGD(student.parameters(), lr=0.05, momentum=0.9, dampening=0.9)
    curve = []
    for step in range(steps):
        if clock.fresh(step):
            rows = torch.randint(samples, (BATCH,), generator=g)
        optimizer.zero_grad()
        pipeline.step((xs[rows], ys[rows]), clock.fresh(step), rows)
        optimizer.step()
        if (step + 1) % max(1, steps // 20) == 0:
            with torch.no_grad():
                curve.append((step + 1, _sent(pipeline), float((student(xs) - ys).square().mean())))
    dense = 2 * steps * (STAGES - 1) * BATCH * WIDTH * 4
    held = [t for r in pipeline.runners for memory in r.memories.values() for t in memory.values()]
    return Result(curve[-1][2], _sent(pipeline) / dense, sum(t.nbytes for t in held), curve)


def read(
    text: Text, method: tuple[str, float], codec: Compressor, seed: int, args: argparse.Namespace, budget: float
) -> Pass:
    """Train the byte GPT until the text or the bytes are used up."""
    torch.manual_seed(seed)
    clock = LazyClock(method[1], seed)
    batches = torch.randperm(len(text.train))[: args.batches * WINDOWS].view(args.batches, WINDOWS)
    model = ByteGPT(n_layer=STAGES, n_head=2, n_embd=2 * WIDTH, context=CONTEXT, tie_weights=False)
    pipeline = SimulatedPipeline(cut(model, STAGES), gpipe(STAGES, 1), _next_byte, _but_last, *links(*method, codec))
    optimizer = torch.optim.AdamW(model.parameters(), lr=args.lr, betas=(0.9, 0.95))
    dense = 2 * (STAGES - 1) * batches.numel() * CONTEXT * 2 * WIDTH * 4
    number, step = -1, 0
    while _sent(pipeline) < budget * dense:
        number += clock.fresh(step)
        if number == args.batches:
            break
        optimizer.param_groups[0]["lr"] = args.lr * min(1.0, (step + 1) / 50)
        optimizer.zero_grad()
        pipeline.step(text.train.__getitems__(batches[number].tolist()).long(), clock.fresh(step), batches[number])
        optimizer.step()
        step += 1
    with torch.no_grad():
        held_out = text.held_out()
        loss = float(_next_byte(model(_but_last(held_out)), held_out))
    return Pass(loss, min(number + 1, args.batches) / args.batches, step, _sent(pipeline) / dense)


def _next_byte(output: Tensor, part: Any) -> Tensor:
    return nn.functional.cross_entropy(output.flatten(0, 1), part[:, 1:].flatten())


def _but_last(part: Any) -> Tensor:
    tokens: Tensor = part[:, :-1]
    return tokens


def one_pass(codec: Compressor, args: argparse.Namespace) -> dict[str, list[Pass]]:
    """Print and return the runs of all methods."""
    text = Text()
    runs = {"none, without a limit": (("none", 1.0), 1.1)}
    runs |= {title(*method): (method, args.budget) for method in ONE_PASS}
    print("| | loss | minimum to maximum | text seen | steps | share of bytes |\n|---|---|---|---|---|---|")
    found = {}
    for label, (method, budget) in runs.items():
        found[label] = own = [read(text, method, codec, args.first_seed + k, args, budget) for k in range(args.seeds)]
        losses = [run.loss for run in own]
        seen, steps, share = (statistics.mean(getattr(run, key) for run in own) for key in ("seen", "steps", "share"))
        spread = f"{min(losses):.3f} to {max(losses):.3f}"
        print(
            f"| {label} | {statistics.mean(losses):.3f} | {spread} | {seen:.0%} | {steps:.0f} | {share:.2f} |",
            flush=True,
        )
    return found


def _loss(output: Tensor, part: Any) -> Tensor:
    return nn.functional.mse_loss(output, part[1])


def _inputs(part: Any) -> Tensor:
    x: Tensor = part[0]
    return x


def _sent(pipeline: SimulatedPipeline) -> int:
    entries = [ledger.entries for ledger in pipeline.ledgers]
    return sum(e[kind].bytes for e in entries for kind in ("activations", "gradients") if kind in e)


def title(name: str, probability: float) -> str:
    """An arm in words."""
    return name if probability == 1.0 else f"{name}, p = {probability:g}"


def table(results: Mapping[str, Sequence[Result]]) -> str:
    """Rows of a Markdown table."""
    rows = ["| | error | least to largest | of dense bytes | remembered |", "|---|---|---|---|---|"]
    for name, runs in results.items():
        errors = [run.error for run in runs]
        share, memory = statistics.mean(run.share for run in runs), max(run.memory for run in runs)
        spread = f"{min(errors):.3f} to {max(errors):.3f}"
        rows.append(f"| {name} | {statistics.mean(errors):.3f} | {spread} | {share:.2f} | {memory / 1024:.0f} KiB |")
    return "\n".join(rows)


def memory_table(codec: Compressor, sizes: Sequence[int]) -> str:
    """What links remember after four epochs over data sets of several sizes."""
    rows = ["| samples | " + " | ".join(map(str, sizes)) + " |", "|---|" + "---|" * len(sizes)]
    for name, probability in (("FU", 0.5), ("FC", 0.1), ("AQ-SGD", 1.0)):
        held = [train(name, probability, codec, 0, 4 * n // BATCH, n).memory // 1024 for n in sizes]
        rows.append(f"| {title(name, probability)} | " + " | ".join(f"{n} KiB" for n in held) + " |")
    return "\n".join(rows)


def draw(results: Mapping[str, Sequence[Result]], path: str) -> None:
    """Errors over steps and over bytes: the mean over the seeds, and from the least to the largest."""
    import matplotlib

    matplotlib.use("Agg")
    import matplotlib.pyplot as plt

    figure, panels = plt.subplots(1, 2, figsize=(11, 4), sharey=True)
    for name, runs in results.items():
        errors = [[point[2] for point in run.curve] for run in runs]
        columns = list(zip(*errors, strict=True))
        mean, low, high = ([f(column) for column in columns] for f in (statistics.mean, min, max))
        for panel, k in zip(panels, (0, 1), strict=True):
            x = [point[k] / (1 if k == 0 else 1e6) for point in runs[0].curve]
            (line,) = panel.plot(x, mean, label=name)
            panel.fill_between(x, low, high, color=line.get_color(), alpha=0.12)
    panels[0].set(xlabel="step", ylabel="mean squared error on all data")
    log_scale(panels[0], "y")
    panels[1].set(xlabel="megabytes between stages")
    log_scale(panels[1])
    panels[1].legend(fontsize=8)
    figure.tight_layout()
    figure.savefig(path, dpi=120)


def save(results: Mapping[str, Sequence[Result | Pass]], args: argparse.Namespace) -> None:
    """Write options and results to the file of ``--json``, if there is one."""
    if args.json:
        found = {name: [asdict(run) for run in runs] for name, runs in results.items()}
        Path(args.json).write_text(json.dumps({"options": vars(args), "runs": found}, indent=1) + "\n")


def main() -> None:
    p = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    p.add_argument("--steps", type=int, default=2000)
    p.add_argument("--seeds", type=int, default=0, help="default: 4, with --one-pass 3")
    p.add_argument("--codec", choices=sorted(CODECS), default="top")
    p.add_argument("--plot", default="", help="also draw a picture")
    p.add_argument("--memory", action="store_true", help="only tell how memory grows with the number of samples")
    p.add_argument("--first-seed", type=int, default=0)
    p.add_argument("--json", default="", metavar="FILE", help="also write the results of all runs")
    group = p.add_argument_group("one pass over a text")
    group.add_argument("--one-pass", action="store_true")
    group.add_argument("--batches", type=int, default=350, help=f"of {WINDOWS} windows with {CONTEXT} bytes")
    group.add_argument("--budget", type=float, default=0.12, help="bytes, in those of an uncompressed pass")
    group.add_argument("--lr", type=float, default=3e-3, help="of AdamW")
    args = p.parse_args()
    torch.set_num_threads(1)
    codec = CODECS[args.codec]
    args.seeds = args.seeds or (3 if args.one_pass else 4)
    if args.memory:
        print(memory_table(codec, (256, 512, 1024, 2048)))
        return
    if args.one_pass:
        save(one_pass(codec, args), args)
        return
    results = {
        title(name, probability): [train(name, probability, codec, seed, args.steps) for seed in range(args.seeds)]
        for name, probability in METHODS
    }
    print(table(results))
    save(results, args)
    if args.plot:
        draw(results, args.plot)
        print(args.plot)


if __name__ == "__main__":
    main()
