"""``python -m benchmarks.recipes.wrong_labels --root DATA``: does the recipe ``weigh`` find wrong labels, and does that help?

Two ranks hold 1,000 images of CIFAR-10 each, with 30 % wrong labels. The trusted set has 10 images of each class. All methods use
the same frozen features of a pretrained ResNet-18, which are computed once. Each writes a file of weights, and training
resamples by that file as ``--data.weights`` does.

Seed 0 chooses the options of the baseline and the weight decay of the trained heads, on 500 validation images. The recipe keeps
its defaults. The table has the seeds 1 to 3, on 1,000 test images.
With ``--finetune``, seed 1 also trains the whole network with ``vision/finetune``, which takes minutes for each row.
"""

from __future__ import annotations

import argparse
import json
from functools import partial
from itertools import product
from pathlib import Path

import torch
from PIL import Image
from sklearn.linear_model import LogisticRegression
from torch import Tensor

from benchmarks import tables
from lightning_dopt.lightning import Trainer
from recipes._common import data_weights
from recipes._common.processes import on_ranks
from recipes.papers.experiment import QUIET, cell
from recipes.vision import files
from recipes.vision.finetune import Finetune
from recipes.vision.pictures import PictureFolder
from recipes.weigh.model import HeadWeighing
from recipes.weigh.sources import ImageEncoder, Source

TRAIN, TRUSTED, WRONG = 2000, 100, 600
POOL = TRAIN + TRUSTED
VAL = slice(POOL, POOL + 500)
TEST = slice(POOL + 500, POOL + 1500)
STRENGTHS = (0.03, 0.3, 3.0, 30.0)
"""Inverse weight decays, scikit-learn's ``C``."""
MODEL = "resnet18.a1_in1k"


def prepare(root: Path, folder: Path) -> tuple[Tensor, Tensor]:
    """Write the images as files, and return their features and true labels."""
    kept = folder / "features.pt"
    if not kept.exists():
        found = files.find("cifar10", root)
        if found is None:
            raise SystemExit(f"--root {root}: has no CIFAR-10")
        train, test = files.load("cifar10", found)
        images, labels = (torch.cat([a[:POOL], b[:1500]]) for a, b in zip(train, test, strict=True))
        (folder / "images").mkdir(parents=True, exist_ok=True)
        for k, image in enumerate(images):
            Image.fromarray(image.permute(1, 2, 0).numpy()).save(folder / f"images/{k}.png")
        inputs = [(str(folder / f"images/{k}.png"), 8) for k in range(len(images))]
        torch.save((ImageEncoder(MODEL, 128)(inputs, torch.device("cpu")), labels), kept)
    features, labels = torch.load(kept)
    features = features - features[:POOL].mean(0)
    return features / features[:POOL].square().sum(1).mean().sqrt(), labels


class Trial:
    """One draw of the trusted set and of the wrong labels."""

    def __init__(self, features: Tensor, truth: Tensor, seed: int, folder: Path) -> None:
        torch.manual_seed(seed)
        self.features, self.folder = features, folder
        order = torch.randperm(POOL)
        self.trusted = torch.cat([order[truth[order] == label][: TRUSTED // 10] for label in range(10)])
        self.rows = order[~torch.isin(order, self.trusted)]
        self.wrong = torch.randperm(TRAIN) < WRONG
        self.labels = truth.clone()
        self.labels[self.rows] = (truth[self.rows] + self.wrong * torch.randint(1, 10, (TRAIN,))) % 10
        self.items = self.source(self.rows).items

    def source(self, rows: Tensor) -> Source:
        labels = [str(label) for label in self.labels[rows].tolist()]
        named = zip((f"{self.folder}/images/{row}.png" for row in rows.tolist()), labels, strict=True)
        items = [data_weights.Item(data_weights.id_of_file(file, label), file, label) for file, label in named]
        return Source(items, rows.tolist(), labels, list(range(len(rows))))

    def learned(self, method: str, **options: float) -> Tensor:
        def job(rank: int) -> list[float]:
            own = self.source(self.rows.chunk(2)[rank]), self.source(self.trusted)
            module = HeadWeighing(lambda: own, lambda rows, _: self.features[rows], **options)
            Trainer(**QUIET | {"devices": 2}, strategy=module.strategy(method), max_epochs=1).fit(module)
            return module.weights()

        return torch.tensor(on_ranks(job, 2)).flatten()

    def head(self, rows: Tensor, strength: float) -> LogisticRegression:
        return LogisticRegression(C=strength, max_iter=300).fit(self.features[rows].numpy(), self.labels[rows].numpy())

    def by_loss(self, strength: float, dropped: float) -> Tensor:
        """Rank by the loss of a head that has seen only the trusted set. The weights are a soft step at that share."""
        chances = torch.tensor(self.head(self.trusted, strength).predict_proba(self.features[self.rows].numpy()))
        position = chances[range(TRAIN), self.labels[self.rows]].argsort().argsort().double() / TRAIN
        return (20 * (position - dropped)).sigmoid()

    def found(self, weights: Tensor) -> float:
        """Return the percentage of the wrong labels that are among the 30 % lowest weights."""
        return 100 * float(self.wrong[weights.argsort()[:WRONG]].float().mean())

    def file(self, weights: Tensor) -> str:
        data_weights.write(self.folder / "weights.csv", self.items, weights.tolist())
        return str(self.folder / "weights.csv")

    def accuracy(self, weights: Tensor, strength: float, split: slice = VAL) -> float:
        rows = data_weights.DataWeights(self.file(weights)).resampled(
            self.rows.tolist(), [item.id for item in self.items]
        )
        return 100 * self.head(torch.tensor(rows), strength).score(
            self.features[split].numpy(), self.labels[split].numpy()
        )

    def finetuned(self, weights: Tensor) -> float:
        for split, rows in (("train", self.rows), ("test", torch.arange(TEST.start, TEST.stop))):
            for item in self.source(rows).items:
                copy = self.folder / "photos" / split / item.label / Path(item.place).name
                copy.parent.mkdir(parents=True, exist_ok=True)
                copy.write_bytes(Path(item.place).read_bytes())
        torch.manual_seed(0)
        module = Finetune(MODEL, image_size=64)
        data = PictureFolder(str(self.folder / "photos"), val_fraction=0, weights=self.file(weights))
        trainer = Trainer(**QUIET, max_epochs=2)
        trainer.fit(module, data)
        return 100 * trainer.test(module, data, verbose=False)[0]["test/acc"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--root", type=Path, default=Path("data"), help="the folder with CIFAR-10")
    parser.add_argument("--folder", type=Path, default=Path("runs/wrong_labels"), help="keeps images and features")
    parser.add_argument("--finetune", action="store_true", help="also train the whole network")
    args = parser.parse_args()
    torch.set_num_threads(1)
    features, truth = prepare(args.root, args.folder)
    tuning, *trials = (Trial(features, truth, seed, args.folder) for seed in range(4))
    strength = max((*STRENGTHS, 300.0), key=lambda each: tuning.found(tuning.by_loss(each, 0.3)))
    choices = product((0.2, 0.3, 0.4, 0.5), STRENGTHS)
    dropped, _ = max(choices, key=lambda pair: tuning.accuracy(tuning.by_loss(strength, pair[0]), pair[1]))
    methods = {
        "no weights": lambda trial: torch.ones(TRAIN),
        "loss of a head trained on the trusted set": partial(Trial.by_loss, strength=strength, dropped=dropped),
        "`weigh`, SPARKLE": partial(Trial.learned, method="sparkle"),
        "`weigh`, D-SOBA": partial(Trial.learned, method="dsoba"),
        "all wrong labels known": lambda trial: (~trial.wrong).float(),
    }
    rows = []
    for number, (name, weigh) in enumerate(methods.items()):
        best = max(STRENGTHS, key=partial(tuning.accuracy, weigh(tuning)))
        weights = {trial: weigh(trial) for trial in trials}
        found = cell([trial.found(own) for trial, own in weights.items()]) if number else "30 by chance"
        head = cell([trial.accuracy(own, best, TEST) for trial, own in weights.items()])
        rows.append([name, found, head])
        if args.finetune:
            rows[-1].append(cell([trials[0].finetuned(weights[trials[0]])]))
        print(rows[-1], flush=True)
    table = {
        "columns": ["weights", "wrong labels found, %", "accuracy of a head, %"],
        "rows": rows,
        "command": "python -m benchmarks.recipes.wrong_labels",
        "hardware": "CPU; two processes learn the weights, and one trains with them",
        "spread": "mean and standard deviation of three seeds",
    }
    if args.finetune:
        table["columns"].append("accuracy after `vision/finetune`, % (one seed)")
        table["command"] += " --finetune"
    (tables.RESULTS / "wrong_labels.json").write_text(json.dumps(table, indent=1, ensure_ascii=False) + "\n")


if __name__ == "__main__":
    main()
