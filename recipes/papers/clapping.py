"""``dopt recipes run clapping``: Clapping beside AQ-SGD and direct compression in a pipeline: error, bytes and memory.

It trains a tanh network 32-32-32-32-1 to imitate another one with larger
weights: 1024 inputs from a normal distribution, noise of 0.05 on the labels, batches of 32, SGD at 0.05 with momentum 0.9 (and as
much dampening), one stage per layer in one process. Both directions are compressed, with a tenth of each row or with three
levels. Methods, with the probability of a new batch:

* ``none``: nothing is compressed; with p < 1 only batches are repeated;
* ``FU``, ``FC``: both variants of Clapping;
* ``AQ-SGD``: one buffer per sample for activations, their gradients packed directly;
* ``direct``: packed without a memory.

Printed are, over the seeds, mean and spread (least to largest) of the mean squared error on all data, the messages' share of
dense ones and what both ends of the links remember. The figure has the errors over steps and over bytes, and how memory grows
with the number of samples. Source: arXiv 2509.19029.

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

from lightning_dopt.compress import BlockTopK, Compressor, TernGrad
from lightning_dopt.errors import RefusalError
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

from .._common.options import positive, positive_float
from .._common.plots import color_of, log_scale
from ..llm import ByteGPT, TextFolder
from . import figures

WIDTH, STAGES, BATCH = 32, 4, 32
WINDOWS = 8
"""Windows of text in a batch."""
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
MAIN_METHODS = (("none", 1.0), ("FU", 0.5), ("FC", 0.5), ("AQ-SGD", 1.0), ("direct", 1.0))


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
    """The links of a method, of activations and of gradients."""
    if name == "none":
        return None, None
    if name == "AQ-SGD":
        return AQSGD(codec), Direct(codec)
    link = Direct(codec) if name == "direct" else Clapping(name, probability, codec)  # type: ignore[arg-type]
    return link, link


def train(name: str, probability: float, codec: Compressor, seed: int, steps: int, samples: int = 1024) -> Result:
    """One run of one method; of all methods with a seed, weights, data and draws of batches are the same."""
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
    text: Any, method: tuple[str, float], codec: Compressor, seed: int, args: argparse.Namespace, budget: float
) -> Pass:
    """Train the byte GPT until the text or the bytes are used up."""
    torch.manual_seed(seed)
    clock = LazyClock(method[1], seed)
    batches = torch.randperm(len(text._train))[: args.batches * WINDOWS].view(args.batches, WINDOWS)
    heads = max(2, args.width // 64)
    model = ByteGPT(args.layers, heads, args.width, args.context, tie_weights=False).to(args.device)
    pipeline = SimulatedPipeline(cut(model, STAGES), gpipe(STAGES, 1), _next_byte, _but_last, *links(*method, codec))
    optimizer = torch.optim.AdamW(model.parameters(), lr=args.lr, betas=(0.9, 0.95))
    dense = 2 * (STAGES - 1) * batches.numel() * args.context * args.width * 4
    number, step = -1, 0
    while _sent(pipeline) < budget * dense:
        number += clock.fresh(step)
        if number == args.batches:
            break
        optimizer.param_groups[0]["lr"] = args.lr * min(1.0, (step + 1) / 50)
        optimizer.zero_grad()
        pipeline.step(
            text._train.__getitems__(batches[number].tolist()).long().to(args.device),
            clock.fresh(step),
            batches[number],
        )
        optimizer.step()
        step += 1
    with torch.no_grad():
        held_out = text._val.__getitems__(list(range(min(256, len(text._val))))).long().to(args.device)
        losses = [float(_next_byte(model(_but_last(part)), part)) * len(part) for part in held_out.split(WINDOWS)]
    loss = sum(losses) / len(held_out)
    return Pass(loss, min(number + 1, args.batches) / args.batches, step, _sent(pipeline) / dense)


def _next_byte(output: Tensor, part: Any) -> Tensor:
    return nn.functional.cross_entropy(output.flatten(0, 1), part[:, 1:].flatten())


def _but_last(part: Any) -> Tensor:
    tokens: Tensor = part[:, :-1]
    return tokens


def one_pass(codec: Compressor, args: argparse.Namespace) -> dict[str, list[Pass]]:
    """Print and return the runs of all methods."""
    needed = args.batches * WINDOWS
    text: Any = TextFolder(path=args.text, max_bytes=max(2_000_000, 2 * needed * args.context), context=args.context)
    text.setup("fit")
    if len(text._train) < needed:
        raise RefusalError(
            f"--batches {args.batches}: the text has only {len(text._train) // WINDOWS}; name a longer --text"
        )
    runs = {"none, without a limit": (("none", 1.0), 1.1)}
    runs |= {title(*method): (method, args.budget) for method in MAIN_METHODS}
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
    """A method in words."""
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


def draw(results: Mapping[str, Sequence[Result]], codec: Compressor, file: Path) -> None:
    """Draw the errors over steps and bytes with their range over the seeds, and the memory after four epochs."""
    by_step, by_bytes, memory = figures.panels(3, "Clapping (FU, FC) in a pipeline of four stages")
    for method in MAIN_METHODS:
        name = title(*method)
        curves = torch.tensor([run.curve for run in results[name]])
        steps, sent, errors = curves.mean(0).T
        for axes, x in ((by_step, steps), (by_bytes, sent / 1e6)):
            axes.plot(x, errors, color=color_of(name), label=name.replace("none", "no compression"))
            axes.fill_between(x, *curves[..., 2].aminmax(dim=0), color=color_of(name), alpha=0.12)
        if results[name][0].memory:
            sizes = (128, 256, 512, 1024)
            held = [train(*method, codec, 0, 4 * size // BATCH, size).memory / 1024 for size in sizes]
            memory.plot(sizes, held, "x--" if method[0] == "FC" else "o-", color=color_of(name), label=name)
    by_step.set(xlabel="step", ylabel="mean squared error on all data")
    by_bytes.set(xlabel="megabytes between stages")
    memory.set(xlabel="samples in the data set", ylabel="KiB that the links remember", ylim=(0, None))
    log_scale(by_step, "y")
    log_scale(by_bytes, "y")
    log_scale(by_bytes)
    by_bytes.legend(fontsize=8)
    memory.legend(fontsize=8)
    figures.save(memory, file)


def draw_passes(results: Mapping[str, Sequence[Pass]], file: Path) -> None:
    """Draw the final loss of each method."""
    (axes,) = figures.panels(1, "Clapping (FU, FC): one pass over a text, at equal bytes")
    for name, runs in results.items():
        axes.barh(name, statistics.mean(run.loss for run in runs), color=color_of(name))
    axes.set_xlabel("validation loss")
    figures.save(axes, file)


def save(results: Mapping[str, Sequence[Result | Pass]], args: argparse.Namespace) -> None:
    """Write options and results to the file of ``--json``, if there is one."""
    if args.json:
        found = {name: [asdict(run) for run in runs] for name, runs in results.items()}
        Path(args.json).write_text(
            json.dumps({"options": vars(args), "runs": found}, indent=1, default=str) + "\n", encoding="utf-8"
        )


def main(words: list[str] | None = None) -> None:
    """Measure, print and draw."""
    parser = figures.parser_for(
        "clapping", __doc__, "--one-pass with the blocks of GPT-2; the paper's exact sizes are unknown to us"
    )
    parser.add_argument("--steps", type=positive, default=1000)
    parser.add_argument("--seeds", type=positive, help="default: 1, with --one-pass 3")
    parser.add_argument("--first-seed", type=int, default=0)
    parser.add_argument("--codec", choices=sorted(CODECS), default="top")
    parser.add_argument("--all", action="store_true", help="also print other probabilities of a new batch")
    parser.add_argument("--json", default="", metavar="FILE", help="also write the results of all runs")
    group = parser.add_argument_group("one pass over a text")
    group.add_argument("--one-pass", action="store_true")
    group.add_argument("--text", help="a file; by default the sources of Python")
    for name, default in {"batches": 350, "layers": STAGES, "width": 64, "context": 64}.items():
        group.add_argument(f"--{name}", type=positive, default=default, help="default: %(default)s")
    group.add_argument("--budget", type=positive_float, default=0.12, help="bytes, in those of an uncompressed pass")
    group.add_argument("--lr", type=positive_float, default=3e-3, help="of AdamW")
    group.add_argument("--device", default="cpu")
    args = figures.parse(parser, words, {"one_pass": True, "layers": 12, "width": 768, "context": 1024, "lr": 6e-4})
    codec = CODECS[args.codec]
    args.seeds = args.seeds or (3 if args.one_pass else 1)
    if args.one_pass:
        passes = one_pass(codec, args)
        save(passes, args)
        draw_passes(passes, args.out / "one_pass.png")
        return
    seeds = range(args.first_seed, args.first_seed + args.seeds)
    methods = METHODS if args.all else MAIN_METHODS
    results = {title(*method): [train(*method, codec, seed, args.steps) for seed in seeds] for method in methods}
    print(table(results))
    save(results, args)
    draw(results, codec, args.out / "clapping.png")


if __name__ == "__main__":
    main()
