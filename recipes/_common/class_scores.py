"""The scores of a classifier's test, and their tables. Their memory grows with the classes, and not with their square."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional
from torchmetrics import CatMetric, MeanMetric, Metric

from lightning_dopt.files.terminal import printable

IGNORED = -100
"""The label of an example that only fills a batch."""
_WIDEST_MATRIX = 20
_MISTAKES_SHOWN = 15
MANY_CLASSES = 1000
"""With more classes, a test has no whole confusion matrix, and does not log each class."""


class MeanF1(Metric):
    """The mean F1 of the classes that occur as a label or a prediction. That of torchmetrics builds a confusion matrix."""

    higher_is_better = True
    full_state_update = False
    right: Tensor
    mentions: Tensor

    def __init__(self, classes: int) -> None:
        super().__init__()
        for name in ("right", "mentions"):
            self.add_state(name, torch.zeros(classes, dtype=torch.long), dist_reduce_fx="sum")

    def update(self, predictions: Tensor, labels: Tensor) -> None:
        """Count a batch."""
        counts = (labels != IGNORED).long()
        self.right.index_add_(0, predictions, (predictions == labels).long())
        self.mentions.index_add_(0, predictions, counts).index_add_(0, labels * counts, counts)

    def compute(self) -> Tensor:
        """Return the mean."""
        scores = 2 * self.right / self.mentions.clamp(min=1)
        return scores.sum() / (self.mentions > 0).sum().clamp(min=1)


class ClassScores:
    """Collects the logits and labels of a test."""

    def __init__(self, names: Sequence[str], device: torch.device) -> None:
        self._names = names
        self._pairs = CatMetric().to(device)
        self._loss = MeanMetric().to(device)

    def update(self, logits: Tensor, labels: Tensor) -> None:
        """Add a batch."""
        losses = functional.cross_entropy(logits, labels, ignore_index=IGNORED, reduction="none")
        self._loss.update(losses, (labels != IGNORED).float())
        self._pairs.update(torch.stack([labels, logits.argmax(-1)], 1))  # float32 counts 16 million classes exactly

    def report(self) -> dict[str, Any]:
        """Return the scores over all ranks as JSON values. Collective.

        As in scikit-learn, a class that is neither a label nor a prediction is left out, and the confusion matrix has a
        row for each true class. ``mistakes`` has a true class, a prediction and their count, the most frequent first.
        """
        rows = self._pairs.compute().long().view(-1, 2).tolist()
        pairs = Counter((true, predicted) for true, predicted in rows if true != IGNORED)
        examples, predictions = (Counter(pair[side] for pair in pairs.elements()) for side in (0, 1))
        present = sorted(examples.keys() | predictions.keys())
        classes = {
            self._names[k]: {
                "precision": pairs[k, k] / max(1, predictions[k]),
                "recall": pairs[k, k] / max(1, examples[k]),
                "f1": 2 * pairs[k, k] / (examples[k] + predictions[k]),
                "examples": examples[k],
            }
            for k in present
        }
        wrong = sorted((-count, i, j) for (i, j), count in pairs.items() if i != j)
        report = {
            "loss": float(self._loss.compute()),
            "acc": sum(pairs[k, k] for k in present) / max(1, pairs.total()),
            "f1": sum(scores["f1"] for scores in classes.values()) / max(1, len(classes)),
            "classes": classes,
            "mistakes": [[self._names[i], self._names[j], -negated] for negated, i, j in wrong],
        }
        if len(present) <= MANY_CLASSES:
            report["confusion_matrix"] = [[pairs.get((i, j), 0) for j in present] for i in present]
        return report


def as_text(report: dict[str, Any]) -> str:
    """Lay out the scores of each class, and the confusion matrix."""
    rows = [["class", "precision", "recall", "F1", "examples"]]
    for name, scores in report["classes"].items():
        shares = [f"{scores[key]:.3f}" for key in ("precision", "recall", "f1")]
        rows.append([name, *shares, f"{scores['examples']:,}"])
    return printable(f"{_table(rows)}\n\n{_confusions(report)}")


def _confusions(report: dict[str, Any]) -> str:
    names = list(report["classes"])
    if len(names) <= _WIDEST_MATRIX:
        rows = [[name, *map(str, counts)] for name, counts in zip(names, report["confusion_matrix"], strict=True)]
        return "Confusion matrix (rows: true class, columns: prediction)\n" + _table([["", *names], *rows])
    rows = [list(map(str, mistake)) for mistake in report["mistakes"][:_MISTAKES_SHOWN]]
    title = "Most frequent mistakes (`dopt test --output FILE.json` writes all of them)\n"
    return title + _table([["true class", "prediction", "examples"], *rows])


def _table(rows: list[list[str]]) -> str:
    first, *others = (max(map(len, column)) for column in zip(*rows, strict=True))
    return "\n".join("  ".join([row[0].ljust(first), *map(str.rjust, row[1:], others)]) for row in rows)
