"""``python -m benchmarks.recipes.patterned_labels``: does the recipe ``weigh`` help when wrong labels have a pattern?

The features are the pixels of scikit-learn's digits. Each ranking drops as many examples as there are wrong labels, and a linear
model trains on the rest. Its weight decay is chosen on validation images. No ranking is tuned.
"""

from __future__ import annotations

import json
import logging
import warnings

import numpy
import torch
from sklearn.datasets import load_digits
from sklearn.linear_model import LogisticRegression
from sklearn.model_selection import cross_val_predict

from benchmarks import tables
from lightning_dopt.lightning import Trainer
from recipes._common.data_weights import Item
from recipes.papers.experiment import QUIET, cell
from recipes.weigh.model import HeadWeighing
from recipes.weigh.sources import Source
from recipes.weigh.trusted import TrustedHead

TRAIN, VAL = 1000, 200
ERRORS = {"30 % random": (0.3, 9), "40 % to the next class": (0.4, 1), "60 % to the next class": (0.6, 1)}
"""The share of wrong labels, and the number of classes that a wrong label can be."""


class Trial:
    """One draw of the splits and of the wrong labels."""

    def __init__(self, share: float, choices: int, seed: int) -> None:
        torch.manual_seed(seed)
        generator = numpy.random.default_rng(seed)
        pixels, self.labels = load_digits(return_X_y=True)
        centered = (pixels - pixels.mean(0)).astype("float32")
        self.features = centered / numpy.linalg.norm(centered, axis=1).mean()
        order = generator.permutation(len(pixels))
        self.trusted = numpy.concatenate([order[self.labels[order] == label][:10] for label in range(10)])
        self.rows, self.val, self.test = numpy.split(order[~numpy.isin(order, self.trusted)], [TRAIN, TRAIN + VAL])
        self.wrong = generator.choice(self.rows, round(share * TRAIN), replace=False)
        self.labels[self.wrong] += 1 + generator.integers(choices, size=len(self.wrong))
        self.labels %= 10

    def samples(self, rows: numpy.ndarray) -> tuple[numpy.ndarray, numpy.ndarray]:
        return self.features[rows], self.labels[rows]

    def source(self, rows: numpy.ndarray) -> Source:
        items = [Item(str(row), str(row), str(self.labels[row])) for row in rows]
        return Source(items, rows.tolist(), [item.label for item in items], list(range(len(rows))))

    def weights(self, method: str) -> numpy.ndarray:
        kind = TrustedHead if method == "trusted" else HeadWeighing
        sources = self.source(self.rows), self.source(self.trusted)
        module = kind(lambda: sources, lambda rows, _: torch.from_numpy(self.features[rows]))
        Trainer(**QUIET, strategy="auto" if method == "trusted" else module.strategy(method), max_epochs=1).fit(module)
        return numpy.array(module.weights())

    def accuracy(self, rows: numpy.ndarray, weights: numpy.ndarray | None = None) -> float:
        models = [LogisticRegression(C=10.0**power).fit(*self.samples(rows), weights) for power in range(-1, 3)]
        best = max(models, key=lambda model: model.score(*self.samples(self.val)))
        return 100 * best.score(*self.samples(self.test))

    def without_lowest(self, scores: numpy.ndarray) -> float:
        return self.accuracy(self.rows[scores.argsort()[len(self.wrong) :]])

    def accuracies(self) -> dict[str, float]:
        chances = cross_val_predict(LogisticRegression(), *self.samples(self.rows), method="predict_proba")
        found = {
            "all data": self.accuracy(self.rows),
            "loss by cross-validation": self.without_lowest(chances[range(TRAIN), self.labels[self.rows]]),
        }
        for method in ("sparkle", "trusted"):
            weights = self.weights(method)
            found[f"`--method {method}`"] = self.without_lowest(weights)
            found[f"`--method {method}`, as weights"] = self.accuracy(self.rows, weights / weights.mean())
        found["only the trusted set"] = self.accuracy(self.trusted)
        found["all wrong labels known"] = self.accuracy(numpy.setdiff1d(self.rows, self.wrong))
        return found


def main() -> None:
    torch.set_num_threads(1)
    logging.disable(logging.INFO)
    warnings.filterwarnings("ignore", module=r"lightning\..*")
    columns = [[Trial(*errors, seed).accuracies() for seed in range(3)] for errors in ERRORS.values()]
    rows = [[name, *(cell([run[name] for run in runs]) for runs in columns)] for name in columns[0][0]]
    command = "python -m benchmarks.recipes.patterned_labels"
    table = tables.Table(["accuracy, %", *ERRORS], rows, command, "CPU", "mean and standard deviation of three seeds")
    print(table.markdown())
    (tables.RESULTS / "patterned_labels.json").write_text(json.dumps(vars(table), indent=1, ensure_ascii=False) + "\n")


if __name__ == "__main__":
    main()
