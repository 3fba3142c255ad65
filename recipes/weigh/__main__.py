"""``dopt recipes run weigh``: find wrong labels and bad files in your data, with SPARKLE or D-SOBA.

It learns a weight for each file or example from a small trusted set, and writes a CSV file with the most suspect first.
The fine-tuning recipes train with that file as --data.weights.
"""

from __future__ import annotations

import argparse
import os
import re
import sys
import warnings
from functools import partial
from pathlib import Path

from lightning_dopt.errors import RefusalError
from lightning_dopt.files.terminal import printable
from lightning_dopt.lightning import Trainer

from .._common import data_weights
from .._common.data_sharing import gather
from .._common.errors import InputError
from .._common.options import Options, positive, positive_float
from .._common.wording import option
from . import sources
from .model import HeadWeighing, LoRAWeighing, Weighing
from .trusted import TrustedHead

_MODELS = {
    "vision/finetune": "resnet18.a1_in1k",
    "llm/classify": "sentence-transformers/all-MiniLM-L6-v2",
    "llm/finetune": "HuggingFaceTB/SmolLM2-135M-Instruct",
}
_SHOWN = 5


def _parser() -> Options:
    parser = Options(prog="dopt recipes run weigh", description=(__doc__ or "").partition("\n\n")[2])
    add = parser.add_argument
    add("recipe", choices=_MODELS, help="the recipe that the data is for")
    add("--path", required=True, help="this machine's data, as for --data.path")
    add("--trusted", required=True, help="a few checked examples in the same form, with every class")
    add("--out", default="weights.csv", help="the file to write (default: %(default)s)")
    add("--overwrite", action="store_true", help="replace that file")
    add("--per", choices=("file", "example"), help="what gets a weight (default: file for llm/finetune, else example)")
    add("--model", help=f"a pretrained model (defaults: {', '.join(_MODELS.values())})")
    add(
        "--method",
        choices=("sparkle", "dsoba", "trusted"),
        default="sparkle",
        help="trusted ranks labels by the loss of a head that has seen only the trusted set (default: %(default)s)",
    )
    add("--steps", type=positive, help="the least number of steps (default: 200, and 40 for llm/finetune)")
    add("--batch_size", type=positive, help="examples in a step of a rank (default: 1024, and 4 for llm/finetune)")
    add(
        "--spread",
        type=positive_float,
        help="larger values push weights towards 0 and 1 (default: 6, and 4 for llm/finetune)",
    )
    add("--columns", nargs="+", help="the columns of a table, as for --data.columns")
    add("--labels", help="the table or the level of folders with the classes of images, as for --data.labels")
    add("--classes", nargs="+", help="all classes, as for --data.classes")
    add("--ignore_labels", nargs="+", help="labels that mean no class, as for --data.ignore_labels")
    add("--split", help="the splits to weigh, as for --data.split")
    add("--split_by", help="the column or the lists that have the splits, as for --data.split_by")
    add("--encoding", help="the encoding of text files")
    add("--context", type=positive, help="the largest number of tokens in an example (default: 256)")
    add("--image_size", type=positive, help="the side of an image (default: the model's)")
    add("--accelerator", default="auto", choices=("auto", "cpu", "gpu"))
    add("--devices", type=positive, default=1, help="ranks on this machine")
    add("--num_nodes", type=positive, default=1, help="machines; each sets MASTER_ADDR, MASTER_PORT and NODE_RANK")
    return parser


def _complete(args: argparse.Namespace) -> None:
    """Fill in the defaults that depend on the recipe, and refuse options without an effect."""
    for name in ("context", "encoding") if args.recipe == "vision/finetune" else ("image_size",):
        if getattr(args, name) is not None:
            raise InputError(f"--{name}: does not apply to {args.recipe}; leave it out")
    if args.method == "trusted" and args.recipe == "llm/finetune":
        raise InputError("--method trusted: needs labels, which llm/finetune does not have; use sparkle")
    if args.method == "trusted" and args.spread:
        raise InputError("--spread: does not apply to --method trusted; leave it out")
    args.model = os.path.expanduser(args.model or _MODELS[args.recipe])
    args.per = args.per or ("file" if args.recipe == "llm/finetune" else "example")
    args.context = args.context or 256
    args.out = Path(args.out).expanduser()
    if args.columns and args.columns[0].startswith("["):  # as `dopt fit` takes them
        args.columns = [name.strip() for name in " ".join(args.columns).strip("[]").split(",")]


def _read(args: argparse.Namespace) -> tuple[sources.Source, sources.Source]:
    if args.out.is_dir() or (args.out.exists() and not args.overwrite):
        raise InputError(f"--out {args.out}: exists; use a different file, or add --overwrite")
    args.out.parent.mkdir(parents=True, exist_ok=True)
    read = partial(_source, args, split=args.split, split_by=args.split_by)
    data = read("--path", args.path)
    try:
        return data, read("--trusted", args.trusted)
    except InputError:  # checked examples may lack the splits, or all be cut from one that is held out
        return data, _source(args, "--trusted", args.trusted, split_by="none")


def _source(args: argparse.Namespace, option: str, path: str, **splits: str | None) -> sources.Source:
    options = {"per_file": args.per == "file", "columns": args.columns, "encoding": args.encoding, **splits}
    try:
        if args.recipe == "vision/finetune":
            rules = {"labels": args.labels, "columns": args.columns, "classes": args.classes or ()}
            source = sources.read_images(path, **splits, **rules, ignored=args.ignore_labels or ())
        elif args.recipe == "llm/classify":
            source = sources.read_labeled(path, classes=args.classes, ignore_labels=args.ignore_labels, **options)
        else:
            source = sources.read_texts(path, model=args.model, context=args.context, **options)
    except (ValueError, OSError) as error:
        raise InputError(str(error).replace("--data.path", option)) from error
    if not source.inputs:
        raise InputError(f"{option} {path}: has no examples for training")
    return source


def _module(args: argparse.Namespace) -> Weighing:
    given = {name: getattr(args, name) for name in ("steps", "batch_size", "spread") if getattr(args, name)}
    read = partial(_read, args)
    head = TrustedHead if args.method == "trusted" else HeadWeighing
    if args.recipe == "vision/finetune":
        return head(read, sources.ImageEncoder(args.model, args.image_size), **given)
    if args.recipe == "llm/classify":
        return head(read, sources.TextEncoder(args.model, args.context), **given)
    return LoRAWeighing(read, args.model, **given)


def _weigh(args: argparse.Namespace) -> None:
    module = _module(args)
    trainer = Trainer(
        strategy="ddp" if args.method == "trusted" else module.strategy(args.method),
        accelerator=args.accelerator,
        devices=args.devices,
        num_nodes=args.num_nodes,
        max_epochs=1,
        logger=False,
        enable_checkpointing=False,
        enable_model_summary=False,
        enable_progress_bar=sys.stdout.isatty(),
    )
    trainer.fit(module)
    target = (trainer.node_rank, str(args.out.resolve()))
    if gather(trainer, target).index(target) != trainer.global_rank:
        return
    weights = module.weights()
    data_weights.write(args.out, module.data.items, weights)
    low = sum(weight < 0.5 for weight in weights)
    print(f"Wrote {args.out}. Of {len(weights):,} {args.per}s, {low:,} have a weight below 0.5. The most suspect are:")
    for weight, item in sorted(zip(weights, module.data.items, strict=True))[:_SHOWN]:
        print(printable(f"  {weight:.3f}  {item.place}  {item.label}  {item.text[:60]}".rstrip()))
    print(f"To train with the weights, add {option('weights', str(args.out))} to `dopt fit -c {args.recipe}`.")


def main(words: list[str] | None = None) -> None:
    """Run the command."""
    parser = _parser()
    args = parser.parse_args(words)
    try:
        _complete(args)
        with warnings.catch_warnings():
            warnings.filterwarnings(
                "ignore", message=".*(does not have many workers|LeafSpec|in eval mode at the start)"
            )
            _weigh(args)
    except (RefusalError, OSError) as error:
        # The readers name the options of `dopt fit`.
        message = re.sub(r"--data\.(?=columns|encoding|context|split|labels|classes|ignore_labels)", "--", str(error))
        parser.error(printable(message.replace("--model.name", "--model")))


if __name__ == "__main__":
    main()
