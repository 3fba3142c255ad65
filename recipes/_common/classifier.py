"""The base of the classifiers of images and of texts: a network that depends on the data, its test and its predictions."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional
from torchmetrics import MeanMetric
from torchmetrics.classification import MulticlassAccuracy
from typing_extensions import override

from lightning_dopt.lightning import Trainer, _private

from .class_scores import IGNORED, MANY_CLASSES, ClassScores, as_text
from .data_sharing import gather
from .errors import InputError
from .history import METRIC, DividedData
from .labels import label_name
from .length import WholeRun
from .resuming import peek

_MOST_COLUMNS = 50
"""Up to this number of classes, a prediction has the probability of each."""

_private.note_checkpoints()  # at the import, since spawned ranks create no module


class Classifier(WholeRun):
    """A module whose ``forward`` takes the first entry of a batch and returns logits. The second entry has the labels."""

    def __init__(self, default_epochs: int | None, bf16: bool | None) -> None:
        super().__init__(default_epochs, None, bf16)
        self.label_names: list[str] = []
        """The class of each logit; empty until the network is built."""
        self.test_report: dict[str, Any] = {}
        """After a test: the result of :meth:`ClassScores.report`."""
        self._scores: ClassScores | None = None

    def build_for(self, data: Any, stage: str) -> None:
        """Build the network for the classes of a data module, unless there is one. Collective."""
        raise NotImplementedError

    def classes_in(self, checkpoint: Mapping[str, Any]) -> list[str]:
        """Return the classes of a checkpoint; none for that of another recipe."""
        raise NotImplementedError

    def reorder_classes(self, classes: list[str]) -> None:
        """Give the classes of the network another order. Its head is about to be loaded."""
        self.label_names = classes
        if self.trainer.state.fn == "fit":
            _private.forget_training_loader(self.trainer)

    def follow_order(self, checkpoint: Mapping[str, Any]) -> None:
        """Take the order of the classes from a checkpoint that :func:`stored_classes` could not read."""
        trainer: Any = self._trainer
        stored = self.classes_in(checkpoint)
        if trainer is None or stored == self.label_names or sorted(stored) != sorted(self.label_names):
            return
        if not getattr(trainer.datamodule, "has_given_classes", True):
            self.reorder_classes(stored)

    def _name_outputs(self, classes: Sequence[str]) -> None:
        """Take the classes of a new network, and make the metrics for them."""
        self.label_names = list(classes)
        self.loss = MeanMetric()
        self.accuracy = MulticlassAccuracy(max(2, len(classes)), average="micro", ignore_index=IGNORED)

    def _metrics(self) -> dict[str, Any]:
        """Return the metrics of a validation by their names. All but the loss compare predictions with labels."""
        return {"val/loss": self.loss, "val/acc": self.accuracy}

    def _measure(self, inputs: Any, labels: Tensor) -> None:
        logits = self._validated_logits(inputs)
        losses = functional.cross_entropy(logits, labels, ignore_index=IGNORED, reduction="none")
        self.loss.update(losses, (labels != IGNORED).float())
        for metric in self._metrics().values():
            if metric is not self.loss:
                metric.update(logits.argmax(-1), labels)

    def _validated_logits(self, inputs: Any) -> Tensor:
        return self(inputs)

    @override
    def validation_step(self, batch: Any, batch_idx: int) -> None:
        """Log the metrics; each example of each rank counts once."""
        self._measure(*batch)
        self.log_dict(self._metrics(), prog_bar=True, batch_size=len(batch[1]))

    @override
    def validation_metrics(self, batches: Iterable[Any]) -> dict[str, Tensor]:
        for batch in batches:
            self._measure(*batch)
        values = {name: metric.compute() for name, metric in self._metrics().items()}
        for metric in self._metrics().values():
            metric.reset()
        return values

    @override
    def on_test_start(self) -> None:
        self._scores = ClassScores(self.label_names, self.device)

    @override
    def test_step(self, batch: Any, batch_idx: int) -> None:
        """Add a batch to the scores; each example of each rank counts once."""
        assert self._scores is not None
        self._scores.update(self(batch[0]).float(), batch[1])

    @override
    def on_test_epoch_end(self) -> None:
        """Log loss, accuracy, the mean F1, and the F1 of each class unless there are many."""
        assert self._scores is not None
        self.test_report = report = self._scores.report()
        self._scores = None
        if self.history.mark is not None:
            report[METRIC] = 1.0
        values = {f"test/{name}": report[name] for name in ("loss", "acc", "f1")}
        if len(report["classes"]) <= MANY_CLASSES:
            values |= {f"test/f1/{name}": scores["f1"] for name, scores in report["classes"].items()}
        self.log_dict(values, sync_dist=True)

    @override
    def on_test_end(self) -> None:
        if self.trainer.is_global_zero:
            print(f"\n{as_text(self.test_report)}\n", flush=True)

    @override
    def predict_step(self, batch: Any, batch_idx: int = 0, dataloader_idx: int = 0) -> Any:
        """Return the likeliest class and the probabilities of each example. For inputs alone, return their logits."""
        if not isinstance(batch, list | tuple):
            return self(batch)
        rows = []
        for probabilities in self(batch[0]).float().softmax(-1).tolist():
            by_class = dict(zip(self.label_names, probabilities, strict=True))
            likeliest = max(by_class, key=by_class.__getitem__)
            row = {"prediction": likeliest, "probability": round(by_class[likeliest], 6)}
            if len(by_class) <= _MOST_COLUMNS:
                row |= {f"probability_{name}": round(value, 6) for name, value in by_class.items()}
            rows.append(row)
        return rows

    def require_classes(self) -> None:
        """Refuse to predict if neither the pretrained model nor a checkpoint has named the classes."""
        if not self.label_names:
            raise InputError("--model.name is not a trained classifier with named classes; pass --ckpt_path")


def build_network(trainer: Trainer | None, data: Any, stage: str) -> None:
    """Let the classifier of a Trainer build its network. Collective.

    A data module calls this in its ``setup``. The module's own comes after that of callbacks, which copy or freeze layers.
    """
    if trainer is not None and isinstance(trainer.lightning_module, Classifier):
        trainer.lightning_module.build_for(data, stage)


def stored_classes(data: DividedData, stage: str) -> list[str]:
    """Return the classes of the run that a fit continues; none for a new run. Collective.

    The network is built for them before Lightning loads the checkpoint.
    """
    module = data.trainer and data.trainer.lightning_module
    if stage != "fit" or not isinstance(module, Classifier):
        return []
    # Without the mark, a machine with other classes has other data than it should, and the run refuses it.
    if data.facts_of_run is not None and module.history.mark is not None:
        return list(data.facts_of_run.get("--data.classes", ()))
    path = _private.checkpoint_to_load(data.trainer)
    checkpoint = peek(str(path)) if path else None
    return next(filter(None, gather(data.trainer, module.classes_in(checkpoint or {}))), [])


def has_all(classes: Sequence[str], labels: Collection[str]) -> bool:
    """Check that a head with these classes has an output for each label."""
    known = {*classes, *map(label_name, classes)}
    return all(label in known or label_name(label) in known for label in labels)


def places_in_head(known: Sequence[str], classes: Sequence[str]) -> list[int] | None:
    """Return the output of a trained head for each class; ``None`` if its classes differ in more than order and case."""
    for spelling in (str, str.casefold):
        places = {spelling(str(name)): place for place, name in enumerate(known)}
        wanted = [spelling(name) for name in classes]
        if len(places) == len(known) and sorted(places) == sorted(wanted):
            return [places[name] for name in wanted]
    return None


@torch.no_grad()
def reorder(parameters: Iterable[Tensor], places: list[int]) -> None:
    """Put the outputs of a last layer into the order of :func:`places_in_head`."""
    for parameter in parameters:
        parameter.copy_(parameter[places])
