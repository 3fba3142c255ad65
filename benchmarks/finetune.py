"""Both recipes for fine-tuning on two nodes with disks of their own behind 20 Mbit/s: ``slow_link`` against DDP.

``python -m benchmarks.finetune --pictures FOLDER`` trains distilgpt2 with LoRA on the example chats, and ResNet-18 on the pictures
in FOLDER (one subfolder for each class). Each run is one ``dopt slow -- dopt fit``, timed from start to end; ResNet-18 with DDP
takes 19 s a step. ``--recipes llm --methods slow_link`` repeats one run, ``--methods`` alone trains nothing. Results are
merged into ``docs/results/finetune.json``, and the tables of the docs are written from that file.
Unknown options go to ``dopt fit``.
"""

from __future__ import annotations

import argparse
from pathlib import Path

from huggingface_hub import snapshot_download

from benchmarks import published, tables, whole_runs
from benchmarks.whole_runs import ROOT, Result

MBIT = 20.0
RESULTS = ROOT / "docs" / "results" / "finetune.json"
METHODS = ("ddp", "slow_link")
MODELS = {"llm": "distilbert/distilgpt2", "vision": "timm/resnet18.a1_in1k"}
OPTIONS = {"llm": ["--model.lora=8"], "vision": ["--model.image_size=64", "--trainer.max_epochs=1"]}


def run(recipe: str, method: str, data: list[str], mbit: float, extra: list[str]) -> Result:
    """Train a recipe; it has ``slow_link`` by default, with the options that suit it."""
    snapshot_download(MODELS[recipe], allow_patterns=["*.json", "*.txt", "model.safetensors"])  # nodes cannot
    options = ["-c", f"{recipe}/finetune", f"--model.name={MODELS[recipe]}", *OPTIONS[recipe]]
    options += [*(["--trainer.strategy=ddp"] if method == "ddp" else []), *extra]
    return {"options": " ".join(options), "mbit": mbit, **whole_runs.fit([*options, *data], mbit)}


def main() -> None:
    formatter = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=formatter, allow_abbrev=False)
    parser.add_argument("--recipes", nargs="+", choices=list(MODELS), default=list(MODELS))
    parser.add_argument("--methods", nargs="*", choices=METHODS, default=METHODS)
    parser.add_argument("--pictures", type=Path, help="folder with a subfolder for each class, or with train and val")
    parser.add_argument("--texts", type=Path, help="file of texts or chats (default: the example chats)")
    parser.add_argument("--mbit", type=float, default=MBIT, help="0: no limit, for losses and bytes only")
    parser.add_argument(
        "--json", type=Path, default=RESULTS, help="another file of results; the docs then stay as they are"
    )
    args, extra = parser.parse_known_args()
    if args.methods and "vision" in args.recipes and args.pictures is None:
        parser.error("the recipe vision needs --pictures FOLDER; or choose --recipes llm")
    if args.json == RESULTS and (extra or args.texts or args.mbit != MBIT):
        parser.error("other settings than those of the docs need --json FILE")
    for recipe in args.recipes:
        path = args.pictures if recipe == "vision" else args.texts
        data = [] if path is None else [f"--data.path={path.resolve()}"]
        for method in args.methods:
            whole_runs.keep(args.json, {f"{recipe} {method}": run(recipe, method, data, args.mbit, extra)})
    print(published.finetune(whole_runs.read(args.json)).markdown())
    if args.json == RESULTS:
        tables.write()


if __name__ == "__main__":
    main()
