"""The scores of a classifier's test, from torchmetrics, and their tables."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional
from torchmetrics import MeanMetric, classification

from lightning_dopt.files.terminal import printable

_IGNORED = -100
"""The label of an example that only fills a batch."""
_WIDEST_MATRIX = 20
_MISTAKES_SHOWN = 15


class ClassScores:
    """Collects the logits and labels of a test."""

    def __init__(self, names: Sequence[str], device: torch.device) -> None:
        self._names = names
        options: dict[str, Any] = {"num_classes": max(2, len(names)), "ignore_index": _IGNORED}
        metrics = {
            "acc": classification.MulticlassAccuracy(average="micro", **options),
            "precision": classification.MulticlassPrecision(average=None, **options),
            "recall": classification.MulticlassRecall(average=None, **options),
            "f1": classification.MulticlassF1Score(average=None, **options),
            "matrix": classification.MulticlassConfusionMatrix(**options),
        }
        self._metrics: dict[str, Any] = {name: metric.to(device) for name, metric in metrics.items()}
        self._loss = MeanMetric().to(device)

    def update(self, logits: Tensor, labels: Tensor) -> None:
        """Add a batch."""
        losses = functional.cross_entropy(logits, labels, ignore_index=_IGNORED, reduction="none")
        self._loss.update(losses, (labels != _IGNORED).float())
        for metric in self._metrics.values():
            metric.update(logits.argmax(-1), labels)

    def report(self) -> dict[str, Any]:
        """Return the scores over all ranks as JSON values. Collective.

        As in scikit-learn, a class that is neither a label nor a prediction is left out, and the confusion matrix has a
        row for each true class.
        """
        values = {name: metric.compute().cpu() for name, metric in self._metrics.items()}
        matrix = values["matrix"]
        present = (matrix.sum(0) + matrix.sum(1)).nonzero()[:, 0].tolist()
        classes = {}
        for k in present:
            scores = {name: float(values[name][k]) for name in ("precision", "recall", "f1")}
            classes[self._names[k]] = scores | {"examples": int(matrix[k].sum())}
        return {
            "loss": float(self._loss.compute()),
            "acc": float(values["acc"]),
            "f1": float(values["f1"][present].mean()),
            "classes": classes,
            "confusion_matrix": matrix[present][:, present].tolist(),
        }


def as_text(report: dict[str, Any]) -> str:
    """Lay out the scores of each class, and the confusion matrix."""
    rows = [["class", "precision", "recall", "F1", "examples"]]
    for name, scores in report["classes"].items():
        shares = [f"{scores[key]:.3f}" for key in ("precision", "recall", "f1")]
        rows.append([name, *shares, f"{scores['examples']:,}"])
    return printable(f"{_table(rows)}\n\n{_confusions(list(report['classes']), report['confusion_matrix'])}")


def _confusions(names: list[str], matrix: list[list[int]]) -> str:
    by_class = dict(zip(names, matrix, strict=True))
    if len(names) <= _WIDEST_MATRIX:
        rows = [[name, *map(str, counts)] for name, counts in by_class.items()]
        return "Confusion matrix (rows: true class, columns: prediction)\n" + _table([["", *names], *rows])
    mistakes = []
    for true, counts in by_class.items():
        mistakes += [(count, true, name) for name, count in zip(names, counts, strict=True) if count and name != true]
    rows = [[true, name, str(count)] for count, true, name in sorted(mistakes, reverse=True)[:_MISTAKES_SHOWN]]
    title = "Most frequent mistakes (`dopt test --output FILE.json` writes the whole confusion matrix)\n"
    return title + _table([["true class", "prediction", "examples"], *rows])


def _table(rows: list[list[str]]) -> str:
    first, *others = (max(map(len, column)) for column in zip(*rows, strict=True))
    return "\n".join("  ".join([row[0].ljust(first), *map(str.rjust, row[1:], others)]) for row in rows)
