"""``dopt recipes run crnet``: CR-Net beside dense and low-rank models, and the rank of differences between layers.

The first part takes a pretrained model. It approximates each layer's output at a low rank, alone and with the help of the same
layer's output one block earlier. The second part trains small LLaMA-style models on bytes. All but the dense one have CR-Net's
number of parameters, and each takes its best learning rate. The method is ``lowrank.CRNet``, from arXiv 2509.18993.
"""

from __future__ import annotations

import argparse
from typing import Any

from torch import Tensor

from .._common.options import positive, positive_float
from ..llm import TextFolder, TokenFiles
from . import figures
from .llm import low_rank

_COMPARED = ("CR-Net", "dense", "dense, narrow", "CoLA", "plain low rank")
_SMALL = {
    "layers": 4,
    "heads": 2,
    "width": 48,
    "hidden": 128,
    "context": 32,
    "batch": 8,
    "steps": 300,
    "val_batches": 32,
}
_PAPER = {"layers": 8, "heads": 8, "width": 512, "hidden": 1376, "context": 256, "batch": 512, "steps": 10_000}


def _observe(args: argparse.Namespace, by_rank: Any, by_layer: Any) -> None:
    from .llm.layer_ranks import QUARTER, SHARES, observe

    found = observe(args.model, args.observed_tokens)
    print(f"{args.model}: relative error at a quarter of the full rank")
    print(f"{'layer':<22}{'output':>8}{'difference':>12}{'ratio':>8}")
    for kind, errors in found.items():
        alone, helped = errors[:, QUARTER].tolist()
        print(f"{kind:<22}{alone:>8.3f}{helped:>12.3f}{helped / alone:>8.2f}", flush=True)
    for k, (label, color) in enumerate([("low-rank output", "gray"), ("previous block + low-rank difference", "C0")]):
        mean = sum(errors[k] for errors in found.values()) / len(found)
        by_rank.plot(SHARES, mean, color=color, linestyle=("-", "--")[k], label=label)
        places = [place + 0.4 * k - 0.2 for place in range(len(found))]
        by_layer.barh(places, [float(errors[k, QUARTER]) for errors in found.values()], 0.4, color=color)
    by_rank.set(title=args.model, xlabel="share of the full rank", ylabel="relative error, mean of all layers")
    by_rank.legend(fontsize=8)
    by_layer.set_yticks(range(len(found)), list(found))
    by_layer.set(title="At a quarter of the full rank", xlabel="relative error")


def _text(args: argparse.Namespace) -> tuple[Tensor, Tensor]:
    data: Any
    if args.tokens:
        data = TokenFiles(args.tokens[0], args.tokens[1], args.context, vocabulary=args.vocabulary)
    else:
        data = TextFolder(context=args.context, max_bytes=2_000_000)
    data.setup("fit")
    return data._train.text, data._val.text


def _train(args: argparse.Namespace, text: tuple[Tensor, Tensor], axes: Any) -> None:
    print(f"{'model':<16}{'parameters':>12}{'learning rate':>15}{'validation loss':>17}")
    for name in _COMPARED:
        method = low_rank.METHODS[name]
        curves: dict[float, dict[int, float]] = {lr: {} for lr in args.lr}
        ends = {lr: low_rank.train(method, lr, args, args.seed, text, args.steps, curves[lr])["loss"] for lr in curves}
        best = min(ends, key=lambda lr: ends[lr])
        size = sum(p.numel() for p in low_rank.make(method, args, 0).parameters())
        print(f"{name:<16}{size:>12,}{best:>15g}{ends[best]:>17.3f}", flush=True)
        axes.plot(list(curves[best]), list(curves[best].values()), marker=".", label=f"{name} ({size:,})")
    axes.set(title="Training from random weights", xlabel="step", ylabel="validation loss")
    axes.legend(title="model (parameters)", fontsize=8)


def main(words: list[str] | None = None) -> None:
    """Measure, print and draw."""
    parser = figures.parser_for("crnet", __doc__, "observe GPT-2, and train the paper's 60M model on --tokens")
    parser.add_argument("--only", choices=("observation", "training"), help="training downloads nothing")
    parser.add_argument("--model", default="distilbert/distilgpt2", help="the pretrained model to observe")
    parser.add_argument("--observed_tokens", type=positive, default=1024)
    parser.add_argument("--tokens", nargs=2, metavar=("TRAIN", "VAL"), help="files of tokens, such as those of C4")
    for name, default in (_SMALL | {"vocabulary": 256}).items():
        parser.add_argument(f"--{name}", type=positive, default=default, help="default: %(default)s")
    parser.add_argument("--rank", type=positive_float, default=0.25, help="as a share of the width")
    parser.add_argument("--lr", type=positive_float, nargs="+", default=[3e-3, 6e-3], help="learning rates to try")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--device", default="cpu")
    paper = _PAPER | {"vocabulary": 32_000, "rank": 96 / 512, "model": "openai-community/gpt2"}
    args = figures.parse(parser, words, paper)
    args.warmup = max(1, args.steps // 10)
    if args.paper and not args.tokens and args.only != "observation":
        parser.error("--paper: trains on C4 with a vocabulary of 32,000; name its token files with --tokens TRAIN VAL")
    count = {"training": 1, "observation": 2, None: 3}[args.only]
    row = figures.panels(count, "CR-Net: low-rank differences between blocks")
    if args.only != "training":
        _observe(args, row[0], row[1])
    if args.only != "observation":
        _train(args, _text(args), row[-1])
    figures.save(row[0], args.out / "crnet.png")


if __name__ == "__main__":
    main()
