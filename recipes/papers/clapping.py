"""``dopt recipes run clapping``: Clapping beside AQ-SGD and direct compression in a pipeline: error, bytes and memory.

It trains a tanh network 32-32-32-32-1 to imitate another one with larger
weights: 1024 inputs from a normal distribution, noise of 0.05 on the labels, batches of 32, SGD with momentum 0.9 (and as
much dampening), one stage per layer in one process. Both directions are compressed, with a tenth of each row or with three
levels. Methods, with the probability of a new batch:

* ``none``: nothing is compressed; with p < 1 only batches are repeated;
* ``FU``, ``FC``: both variants of Clapping;
* ``AQ-SGD``: one buffer per sample for activations, their gradients packed directly;
* ``direct``: packed without a memory.

The first seed chooses each method's learning rate, and Clapping's p. At equal steps FU keeps p = 0.5, since its best p would be 1,
which compresses nothing. So FU and uncompressed training also run with about the bytes of the others, where p is tuned.

The table has the mean squared error on all data, the messages' share of dense ones, and what both ends of the links remember.
The figure has the errors over steps and over bytes, and how memory grows
with the number of samples. Source: arXiv 2509.19029.

``--one-pass`` is the case for which Clapping was made: no sample comes again in a later epoch. A byte GPT of four blocks, one per
stage, reads the Python standard library once, and all methods may send equally many bytes, ``--budget`` times those of an
uncompressed pass. Who sends more per batch sees less of the text. Its whole grid has about 60 runs.
"""

from __future__ import annotations

import argparse
import json
import math
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from lightning_dopt.comparison import Sweep, spread, sweep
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
from .linked_layers import LinkedLayers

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
MAIN_METHODS = (("none", 1.0), ("FU", 0.5), ("FC", 0.03), ("AQ-SGD", 1.0), ("direct", 1.0))
_RATES = (0.001, 0.004, 0.016, 0.064, 0.256, 1.024)
_RATES_OF_ADAM = (3e-4, 1e-3, 3e-3, 1e-2, 3e-2)
_PROBABILITIES = {"FC": (0.01, 0.03, 0.1, 0.5), "FU": (0.1, 0.5, 1.0)}
_COMPRESSED = ("FC", "AQ-SGD", "direct")
_AT_EQUAL_STEPS = ("none", "FU, p = 0.5", *_COMPRESSED)
_AT_EQUAL_BYTES = ("none, equal bytes", "FU, equal bytes", *_COMPRESSED)
_UNLIMITED = "none, without a limit"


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


def train(
    name: str,
    probability: float,
    codec: Compressor,
    seed: int,
    steps: int,
    samples: int = 1024,
    *,
    lr: float | None = None,
    budget: float = math.inf,
) -> Result:
    """One run of one method; of all methods with a seed, weights, data and draws of batches are the same.

    It ends early once it has sent ``budget`` times the bytes of an uncompressed run. By default the learning rate is 0.05, and
    0.004 for FC with rare new batches.
    """
    if lr is None:
        lr = 0.004 if name == "FC" and probability < 0.1 else 0.05
    g = torch.Generator().manual_seed(1000 + seed)
    xs = torch.randn(samples, WIDTH, generator=g)
    with torch.no_grad():
        ys = network(500 + seed, 1.5)(xs) + 0.05 * torch.randn(samples, 1, generator=g)
    student, clock = network(seed), LazyClock(probability, seed)
    linked = LinkedLayers(student, *links(name, probability, codec))
    dense = 2 * steps * (STAGES - 1) * BATCH * WIDTH * 4
    optimizer = torch.optim.SGD(student.parameters(), lr=lr, momentum=0.9, dampening=0.9)
    curve = []
    for step in range(steps):
        if clock.fresh(step):
            rows = torch.randint(samples, (BATCH,), generator=g)
        optimizer.zero_grad()
        nn.functional.mse_loss(linked(xs[rows], clock.fresh(step), rows), ys[rows]).backward()
        optimizer.step()
        is_last = step + 1 == steps or linked.sent >= budget * dense
        if is_last or (step + 1) % max(1, steps // 50) == 0:
            with torch.no_grad():
                curve.append((step + 1, linked.sent, float((student(xs) - ys).square().mean())))
            if is_last or not math.isfinite(curve[-1][2]):
                break
    return Result(curve[-1][2], linked.sent / dense, linked.remembered, curve)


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


def one_pass(codec: Compressor, args: argparse.Namespace) -> Sweep:
    """Tune all methods on the text."""
    needed = args.batches * WINDOWS
    text: Any = TextFolder(path=args.text, max_bytes=max(2_000_000, 2 * needed * args.context), context=args.context)
    text.setup("fit")
    if len(text._train) < needed:
        raise RefusalError(
            f"--batches {args.batches}: the text has only {len(text._train) // WINDOWS}; name a longer --text"
        )

    def run(label: str, seed: int, lr: float, p: float = 1.0) -> list[dict[str, float]]:
        options = argparse.Namespace(**vars(args) | {"lr": lr})
        budget = math.inf if label == _UNLIMITED else args.budget
        return [asdict(read(text, (_link_of(label), p), codec, seed, options, budget))]

    return _tuned(run, [_UNLIMITED, "none", "FU", *_COMPRESSED], args.lr or _RATES_OF_ADAM, "loss", args)


def imitate(codec: Compressor, args: argparse.Namespace) -> Sweep:
    """Tune all methods on the teacher network."""
    fixed = {title(*method): method[1] for method in METHODS}

    def run(label: str, seed: int, lr: float, p: float = 1.0) -> list[dict[str, float]]:
        budget = args.budget if label.endswith("equal bytes") else math.inf
        found = train(_link_of(label), fixed.get(label, p), codec, seed, args.steps, lr=lr, budget=budget)
        totals = {"share of bytes": found.share, "KiB remembered": found.memory / 1024}
        return [{"step": step, "MB": sent / 1e6, "error": error, **totals} for step, sent, error in found.curve]

    labels = dict.fromkeys([*_AT_EQUAL_STEPS, *_AT_EQUAL_BYTES, *(fixed if args.all else ())])
    return _tuned(run, list(labels), args.lr or _RATES, "error", args)


def _link_of(label: str) -> str:
    return label.partition(",")[0]


def _tuned(
    run: Callable[..., Any], labels: list[str], rates: Sequence[float], metric: str, args: argparse.Namespace
) -> Sweep:
    with_free_p = [label for label in labels if label in ("FC", "FU", "FU, equal bytes")]
    return sweep(
        run,
        labels,
        {"lr": rates},
        range(args.first_seed, args.first_seed + args.seeds),
        metric=metric,
        own_axes={label: {"p": args.p or _PROBABILITIES[_link_of(label)]} for label in with_free_p},
        limits={"p": [1.0]},
        tuning_seeds=1,
        **figures.kept(args, "steps", "codec", "one_pass", "text", "batches", "layers", "width", "context", "budget"),
    )


def _sent(pipeline: SimulatedPipeline) -> int:
    entries = [ledger.entries for ledger in pipeline.ledgers]
    return sum(e[kind].bytes for e in entries for kind in ("activations", "gradients") if kind in e)


def title(name: str, probability: float) -> str:
    """A method in words."""
    return name if probability == 1.0 else f"{name}, p = {probability:g}"


def draw(results: Sweep, codec: Compressor, file: Path) -> None:
    """Draw the errors over steps and bytes with their range over the seeds, and the memory after four epochs."""
    by_step, by_bytes, memory = figures.panels(3, f"Clapping (FU, FC) in a pipeline of four stages. {figures.BANDS}")
    results.draw(by_step, methods=_AT_EQUAL_STEPS, color=color_of)
    results.draw(by_bytes, "MB", methods=_AT_EQUAL_BYTES, color=color_of)
    sizes = (128, 256, 512, 1024)
    for name, probability in MAIN_METHODS:
        if name not in ("none", "direct"):
            held = [train(name, probability, codec, 0, 4 * size // BATCH, size).memory / 1024 for size in sizes]
            memory.plot(sizes, held, "x--" if name == "FC" else "o-", color=color_of(name), label=name)
    by_step.set(title="Equal steps")
    by_bytes.set(title="Equal bytes", xlabel="megabytes between stages")
    memory.set(title="Memory", xlabel="samples in the data set", ylabel="KiB that the links remember", ylim=(0, None))
    for axes in (by_step, by_bytes):
        log_scale(axes, "y")
        axes.set_ylabel("mean squared error on all data")
    for axes in (by_step, by_bytes, memory):
        axes.legend(fontsize=7, ncols=2, loc="upper center", bbox_to_anchor=(0.5, -0.18))
    figures.save(memory, file)


def draw_passes(results: Sweep, file: Path) -> None:
    """Draw the final loss of each method and seed."""
    (axes,) = figures.panels(1, "Clapping (FU, FC): one pass over a text, at equal bytes")
    for name in results.grids:
        losses = results.scores(name)
        axes.plot(losses, [results.label(name)] * len(losses), "o", color=color_of(name))
    axes.set_xlabel("validation loss of each seed")
    figures.save(axes, file)


def _record(curve: list[dict[str, float]]) -> Result | Pass:
    last = curve[-1]
    if "loss" in last:
        return Pass(last["loss"], last["seen"], round(last["steps"]), last["share"])
    points = [(round(point["step"]), round(1e6 * point["MB"]), point["error"]) for point in curve]
    return Result(last["error"], last["share of bytes"], round(1024 * last["KiB remembered"]), points)


def save(results: Sweep, args: argparse.Namespace) -> None:
    """Write the options and the runs with the best settings to the file of ``--json``, if there is one."""
    if args.json:
        found: dict[str, list[dict[str, Any]]] = {}
        for name in results.grids:
            runs = found[title(name, results.best(name).get("p", 1.0))] = []
            for run in results.runs(name):
                outcome = {"diverged": run.diverged} if run.diverged else asdict(_record(run.curve))
                runs.append(run.setting | outcome)
        Path(args.json).write_text(
            json.dumps({"options": vars(args), "runs": found}, indent=1, default=str) + "\n", encoding="utf-8"
        )


def main(words: list[str] | None = None) -> None:
    """Measure, print and draw."""
    parser = figures.parser_for(
        "clapping", __doc__, "--one-pass with the blocks of GPT-2; the paper's exact sizes are unknown to us"
    )
    parser.add_argument("--steps", type=positive, default=1000)
    parser.add_argument("--seeds", type=positive, default=3)
    parser.add_argument("--lr", type=positive_float, nargs="+", help="learning rates to try")
    parser.add_argument("--p", type=positive_float, nargs="+", help="probabilities of a new batch to try")
    parser.add_argument("--budget", type=positive_float, default=0.12, help="bytes, in those of an uncompressed run")
    parser.add_argument("--keep", help=figures.KEEP)
    parser.add_argument("--first-seed", type=int, default=0)
    parser.add_argument("--codec", choices=sorted(CODECS), default="top")
    parser.add_argument("--all", action="store_true", help="also print other probabilities of a new batch")
    parser.add_argument("--json", default="", metavar="FILE", help="also write the runs with the best settings")
    group = parser.add_argument_group("one pass over a text")
    group.add_argument("--one-pass", action="store_true")
    group.add_argument("--text", help="a file; by default the sources of Python")
    for name, default in {"batches": 350, "layers": STAGES, "width": 64, "context": 64}.items():
        group.add_argument(f"--{name}", type=positive, default=default, help="default: %(default)s")
    group.add_argument("--device", default="cpu")
    args = figures.parse(
        parser, words, {"one_pass": True, "layers": 12, "width": 768, "context": 1024, "lr": [2e-4, 6e-4, 2e-3]}
    )
    codec = CODECS[args.codec]
    if args.p and max(args.p) > 1:
        parser.error(f"--p {max(args.p):g}: must be at most 1")
    results = one_pass(codec, args) if args.one_pass else imitate(codec, args)
    save(results, args)
    about = spread.about_seeds(args.seeds)
    if args.one_pass:
        figures.report(*results.table("seen", "steps", "share"), about, args.out / "one_pass.json")
        draw_passes(results, args.out / "one_pass.png")
    else:
        figures.report(*results.table("share of bytes", "KiB remembered"), about, args.out / "teacher.json")
        draw(results, codec, args.out / "clapping.png")


if __name__ == "__main__":
    main()
