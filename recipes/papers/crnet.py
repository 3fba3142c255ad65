"""``dopt recipes run crnet``: CR-Net beside dense and low-rank models, and the rank of differences between layers.

The first part takes a pretrained model. It approximates each layer's output at a low rank, alone and with the help of the same
layer's output one block earlier. The second part trains small LLaMA-style models on bytes. All but the dense one have CR-Net's
number of parameters, and each takes its best learning rate. Low-rank factors also try a quarter of that rate.
The method is ``lowrank.CRNet``, from arXiv 2509.18993.
"""

from __future__ import annotations

import argparse
from typing import Any

from torch import Tensor

from lightning_dopt.comparison import spread, sweep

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
    "steps": 200,
    "val_batches": 16,
}
_PAPER = {
    "layers": 8,
    "heads": 8,
    "width": 512,
    "hidden": 1376,
    "context": 256,
    "batch": 512,
    "steps": 10_000,
    "val_batches": 32,
}


def _observe(args: argparse.Namespace, by_rank: Any, by_block: Any) -> None:
    from .llm.layer_ranks import QUARTER, SHARES, observe_pairs

    rows = []
    for kind, errors in observe_pairs(args.model, args.observed_tokens).items():
        alone, helped = errors.unbind(1)
        ratios = helped / alone
        rows.append([kind, *(spread.cell(each[:, QUARTER].tolist()) for each in (alone, helped, ratios))])
        by_rank.plot(SHARES, ratios.mean(0), label=kind)
        by_rank.fill_between(SHARES, *ratios.aminmax(dim=0), alpha=0.18)
        by_block.plot(range(2, len(ratios) + 2), ratios[:, QUARTER], marker=".", label=kind)
    columns = ["tensor", "relative error alone", "with the earlier block", "ratio"]
    about = "mean and standard deviation over the pairs of blocks, at a quarter of the full rank"
    figures.report(columns, rows, about, args.out / "observation.json")
    by_rank.set(title=f"{args.model}\nBands span the blocks.", xlabel="share of the full rank")
    by_block.set(title="At a quarter of the full rank", xlabel="block")
    for axes in (by_rank, by_block):
        axes.set(ylabel="error with the earlier block / without", ylim=(0, 1.05))
        axes.legend(fontsize=8, ncols=2, loc="lower left")


def _text(args: argparse.Namespace) -> tuple[Tensor, Tensor]:
    data: Any
    if args.tokens:
        data = TokenFiles(args.tokens[0], args.tokens[1], args.context, vocabulary=args.vocabulary)
    else:
        data = TextFolder(context=args.context, max_bytes=2_000_000)
    data.setup("fit")
    return data._train.text, data._val.text


def _train(args: argparse.Namespace, text: tuple[Tensor, Tensor], axes: Any) -> None:
    def run(name: str, seed: int, lr: float, factor_lr: float = 1.0) -> list[dict[str, float]]:
        method = low_rank.METHODS[name]
        options = argparse.Namespace(**vars(args) | {"factor_lr": factor_lr})
        size = sum(p.numel() for p in low_rank.make(method, args, seed).parameters())
        curve: dict[int, float] = {}
        curve[args.steps] = low_rank.train(method, lr, options, seed, text, args.steps, curve)["loss"]
        return [{"step": step, "loss": loss, "parameters": size} for step, loss in curve.items()]

    result = sweep(
        run,
        _COMPARED,
        {"lr": args.lr, "factor_lr": args.factor_lr},
        range(args.seed, args.seed + args.seeds),
        tuning_seeds=1,
        **figures.kept(args, *_SMALL, "tokens", "vocabulary", "rank"),
    )
    figures.report(*result.table("parameters"), spread.about_seeds(args.seeds), args.out / "training.json")
    result.draw(axes)
    axes.set(title=f"Training from random weights\n{figures.BANDS}", ylabel="validation loss")


def main(words: list[str] | None = None) -> None:
    """Measure, print and draw."""
    parser = figures.parser_for("crnet", __doc__, "train the paper's 60M model on --tokens")
    parser.add_argument("--only", choices=("observation", "training"), help="training downloads nothing")
    parser.add_argument("--model", default="openai-community/gpt2", help="the pretrained model to observe")
    parser.add_argument("--observed_tokens", type=positive, default=1024)
    parser.add_argument("--tokens", nargs=2, metavar=("TRAIN", "VAL"), help="files of tokens, such as those of C4")
    for name, default in (_SMALL | {"vocabulary": 256}).items():
        parser.add_argument(f"--{name}", type=positive, default=default, help="default: %(default)s")
    parser.add_argument("--rank", type=positive_float, default=0.25, help="as a share of the width")
    parser.add_argument(
        "--lr", type=positive_float, nargs="+", default=[1.5e-3, 3e-3, 6e-3, 12e-3, 24e-3], help="learning rates to try"
    )
    parser.add_argument(
        "--factor_lr", type=positive_float, nargs="+", default=[0.25, 1.0], help="shares of --lr for low-rank factors"
    )
    parser.add_argument("--seed", type=int, default=0, help="the first seed, which chooses the learning rates")
    parser.add_argument("--seeds", type=positive, default=3)
    parser.add_argument("--keep", help=figures.KEEP)
    parser.add_argument("--device", default="cpu")
    paper = _PAPER | {"vocabulary": 32_000, "rank": 96 / 512}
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
