"""The data module of ``llm/classify``: texts or pairs of texts with labels, from the files of each rank."""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader, Dataset

from lightning_dopt.data import PartitionSampler
from lightning_dopt.files import read_text
from lightning_dopt.lightning import rank_zero_info

from ..._common.classes import RankClasses, agree, with_one_example
from ..._common.classifier import build_network, has_all, stored_classes
from ..._common.data_sets import layouts
from ..._common.data_sharing import PAD, gather
from ..._common.errors import InputError
from ..._common.given_classes import spelled
from ..._common.labels import as_declared, common_order, doubts_about_scores, label_name
from ..._common.wording import listed, option, warn
from ..finetune import files, preview, rows
from ..finetune.data import TextData
from ..finetune.dataset import Split
from ..finetune.examples import Maker
from ..finetune.pretrained import Tokenization
from ..finetune.stored import IGNORED, Example, Examples
from .folders import by_folders
from .records import Labeled, LabeledColumns, declared_in

_EMPTY = ("NaN", "nan", "NAN", "<NA>", "#N/A", "\\N")
"""What numpy, pandas, spreadsheets and databases write into an empty cell."""
_SMALL_SAMPLE = 50
"""In up to this many examples, nearly each may have another class by chance."""
_LONGEST_TOKEN = 100
"""Characters for each token of the context beyond which a text is not even tokenized."""


class _LabeledSplit(Split):
    """Some of the examples, as tokens, segments and the name of the class; the index :data:`PAD` gives one without a class."""

    def __init__(self, examples: Examples, indices: Tensor) -> None:
        super().__init__(examples, indices)
        labels = str(examples.about["labels"]).encode() + self.targets.numpy().tobytes()
        self.fingerprint = hashlib.sha256(self.fingerprint.encode() + labels).hexdigest()[:16]

    def __getitem__(self, index: int) -> Any:
        if index == PAD:
            return *self.examples.row(0), None
        return *self.examples.row(int(self.indices[index])), self.examples.about["labels"][self.targets[index]]


class LabeledTexts(TextData):
    """Reads and tokenizes files for a :class:`TextClassifier`. Ranks share examples as with ``TextData``.

    Args:
        path: A file (JSONL, JSON, CSV, TSV, parquet or Arrow), a folder, a pattern, a list of these, or a data set of the
            Hugging Face hub. Or a folder with a subfolder of text files for each class.
        val_path: Files for validation; ``None`` takes a folder's ``val`` split, or else holds some examples out.
        val_fraction: About this share of the examples is held out, each by its own hash; 0 trains without validation.
        max_val: The largest number of these that is scored. The others are not trained on either.
        columns: The text, a second one if there are pairs, and the label; ``None`` recognizes the usual names.
            For a table without a header, their positions from 0.
        classes: All classes, in the order of their logits; ``None`` takes those of a ``ClassLabel``, or else the sorted
            labels of all ranks.
        context: The largest number of tokens in an example; ``None`` means 1024, or the model's limit if that is lower.
        batch_size: Examples in a batch of each rank.
        encoding: Encoding of the files that are not UTF-8 and have no byte order mark.
        seed: Seed of the order of the examples.
        cache: The folder that keeps tokenized files, as with ``TextData``.
        config: The configuration of a data set of the hub.
        split: Its split for training, such as ``train[:1000]``. For files, ``all`` trains on each, whatever its name is.
        val_split: Its split for validation; ``None`` takes one that is named so.
        weights: A CSV file of ``dopt recipes run weigh``. Examples are repeated or left out in proportion to their weights.
        test_path: Files for ``dopt test``; ``None`` uses the test split of ``path``.
        ignore_labels: Labels that mean "no class"; their rows are skipped.
        split_by: The column that has the splits, or ``none``. ``None`` recognizes it by its values.
        allow_missing_shards: Use the shards that are there. Otherwise one that no node has stops a run, unless it is hosted.

    Raises:
        ValueError: an option out of range, or files that cannot be used; with the file, the place and the cause.
    """

    _kind_of_columns = LabeledColumns
    _split = _LabeledSplit
    _content = "text with a label"

    def __init__(
        self,
        path: str | list[str],
        *,
        val_path: str | list[str] | None = None,
        val_fraction: float = 0.1,
        max_val: int = 2000,
        columns: list[str | int] | None = None,
        classes: list[str | int | float | bool] | None = None,
        context: int | None = None,
        batch_size: int = 16,
        encoding: str | None = None,
        seed: int = 0,
        cache: str | None = None,
        config: str | None = None,
        split: str | None = None,
        val_split: str | None = None,
        weights: str | None = None,
        test_path: str | list[str] | None = None,
        ignore_labels: list[str | int] | None = None,
        split_by: str | None = None,
        allow_missing_shards: bool = False,
    ) -> None:
        self.ignore_labels = [label_name(str(label)) for label in ignore_labels or ()]
        self.has_given_classes = classes is not None
        self._given = None
        if classes is not None:
            self._given = [label_name(name) if isinstance(name, str) else name for name in classes]
        self._documents: dict[Path, str] = {}
        """The class of each file that is one example."""
        super().__init__(
            path,
            val_path=val_path,
            val_fraction=val_fraction,
            max_val=max_val,
            columns=columns,
            context=context,
            batch_size=batch_size,
            encoding=encoding,
            seed=seed,
            cache=cache,
            config=config,
            split=split,
            val_split=val_split,
            weights=weights,
            test_path=test_path,
            split_by=split_by,
            allow_missing_shards=allow_missing_shards,
        )
        if self._given is not None and not 2 <= len(set(self._given)) == len(self._given):
            raise InputError(f"--data.classes={classes}: must name at least two classes, each once")
        self.classes: list[str] = []
        """The classes of all ranks, after ``setup``."""
        self.found: set[str] = set()
        """Those that a model must know. A data set may declare more than it has examples of."""

    def _find(self, path: str, option: str, whole: bool) -> dict[str, list[Path]]:
        """Also recognize a folder for each class, and leave out a list of classes that comes with the tables."""
        documents = {}
        if self.columns.names is None:
            documents = by_folders(files.root_of(path), files.visible(path, option), self.encoding)
        if not documents:
            found = files.find(path, option)
            if len(found) > 1:
                found = [file for file in found if not self._is_list_of_classes(file)] or found
            return self._by_names(path, found, whole)
        documents = self._judged(files.root_of(path), documents)
        whole = whole or all(split != "train" for split, _ in documents.values())
        splits: dict[str, list[Path]] = {}
        for file, (split, label) in documents.items():
            self._documents[file] = label_name(label or "")
            splits.setdefault("train" if whole else split, []).append(file)
        return splits

    def _judged(self, root: Path, documents: dict[Path, layouts.Place]) -> dict[Path, layouts.Place]:
        """Judge the levels of the folders as those of images are."""
        folders = {file: file.parent.relative_to(root).as_posix() for file in documents}
        wanted = {folders[file]: place for file, place in documents.items() if place[1] not in self.ignore_labels}
        found = {folder: place for folder, place in wanted.items() if self._account.keeps(f"{folder}/")}
        classes = list(map(str, self._given or ()))
        found, doubted = layouts.judged(found, classes, None, self._account, "list the wanted ones in --data.classes")
        self._doubts += doubted
        return {file: found.get(folders[file], documents[file]) for file in documents}

    def _is_list_of_classes(self, file: Path) -> bool:
        if file.stem.lower() not in ("classes", "categories", "labels"):
            return False
        try:
            next(self._records(file), None)
        except InputError:
            warn(f"{file} has no texts with labels, and is left out")
            return True
        return False

    def _records(self, file: Path, admits: rows.Admits | None = None) -> Iterator[tuple[str, Any]]:
        if file not in self._documents:
            yield from super()._records(file, admits)
        elif admits is None or admits({}):
            with rows.advising_encoding():
                text = read_text(file, self.encoding)
            yield str(file), Labeled((text.strip(),), self._documents[file])

    def _reading(self, chosen: list[Path]) -> list[Any]:
        return [*super()._reading(chosen), self._no_labels(), [self._documents.get(file) for file in chosen]]

    def _no_labels(self) -> list[str]:
        """Return the labels that stand for an empty cell."""
        return [label for label in (*_EMPTY, *self.ignore_labels) if label not in (self._given or ())]

    def setup(self, stage: str) -> None:
        """Tokenize the files, and agree with the other ranks on the classes and on who reads what. Collective."""
        if self._given is None:
            self._require_comparable("labels", "--data.classes '[a, b, ...]'")
        super().setup(stage)
        if self.private:
            raise InputError("DifferentialPrivacy: llm/classify would tell other ranks its labels; use -c llm/private")
        if stage == "test":
            tested = {label for labels in gather(self.trainer, list(_counts(self.test))) for label in labels}
            self.classes = list(dict.fromkeys([*spelled(self._given or (), tested), *sorted(tested)]))
            self.found = set(self.classes)
            if self._given is None:
                self.classes = self._as_declared() or self.classes
        else:
            stored = stored_classes(self, stage)
            self._agree(stage == "fit")
            if self._given is None and stored and has_all(stored, self.found):
                self.classes = stored
            rank_zero_info(f"{len(self.classes)} classes: {listed(self.classes, 20)}{self._rare}")
        build_network(self.trainer, self, stage)

    def _agree(self, trains: bool) -> None:
        """Choose the classes of all ranks. Collective."""
        train, val = _counts(self.train), _counts(self.val)
        if not self._own_val:  # also of the examples that are held out but not scored
            val = _counts(Split(self.train.examples, torch.arange(len(self.train.examples)))) - train
        counts: Counter[str] = Counter()
        for own in dict(gather(self.trainer, (self.train.fingerprint, dict(train + val)))).values():
            counts.update(own)
        given = None if self._given is None else spelled(self._given, counts)
        self.found = {*counts, *(given or ())}
        declared = self._as_declared()
        of_rank = list(train), dict(val), [], given, not self._documents, (), not self._own_val
        ranks = [RankClasses(*rank) for rank in gather(self.trainer, of_rank)]
        are_free = trains and given is None and not declared and any(rank.has_cells for rank in ranks)
        are_distinct = list(counts.values()).count(1) > max(_SMALL_SAMPLE, 0.9 * counts.total())
        if are_free and are_distinct and self.columns.names is None and not doubts_about_scores(counts):
            used = option("columns", list(self.train.examples.about["used"]))
            advice = f"if they are, pass {used}; if not, name other columns there"
            raise InputError(f"{len(counts):,} classes in {counts.total():,} examples may be no labels; {advice}")
        self.classes, notes = agree(ranks, trains, declared)
        if given is None and len(counts) < 2:
            raise InputError(
                f"found only one class, {min(counts)!r}: add examples of others, or list all in --data.classes"
            )
        self._rare = with_one_example(counts)
        for note in notes:
            warn(f"{self.path}: {note}")

    def _as_declared(self) -> list[str]:
        """Return the classes as the files number them. Their tokens may come from the cache, so each is opened for that."""
        own = common_order(
            names for file in self._files for column, names in declared_in(file).items() if column in self.columns.used
        )
        return as_declared(self.found, common_order(gather(self.trainer, own)), self._no_labels())

    def shared_facts(self) -> dict[str, Any]:
        """Return what all sites must agree on, by the option that sets it."""
        return super().shared_facts() | {"--data.classes": self.classes}

    def card_facts(self) -> dict[str, Any]:
        """See ``TextData``."""
        return super().card_facts() | {"classes": listed(self.classes, 50)}

    def _maker(self, model: Tokenization) -> Maker:
        self._tokenizer = model.tokenizer
        return _LabeledMaker(model, self.row_length, self._no_labels())

    def _without_needed(self, examples: Examples, held_out: Tensor) -> Tensor:
        """A class keeps its examples for training if all would be held out."""
        needed = ~torch.isin(examples.targets, examples.targets[~held_out])
        return held_out & ~torch.isin(examples.digests, examples.digests[needed])

    def _counts(self) -> str:
        return f"{self.path}: {len(self.train):,} examples to train on, {len(self.val):,} for validation"

    def preview(self, model: Tokenization, examples: int = 3, sheet: str | None = None) -> str:
        """Read the files, and return the report of ``dopt data``."""
        self.train, self.val = train, val = self._read(model)
        self._agree(trains=True)
        lines = [*self._sources(20), self._counts(), f"{len(self.classes)} classes{self._rare}"]
        lines += [f"tokens in an example: {preview.spread(train.examples.lengths[train.indices])}", *self._notes(), ""]
        width, counts = max(map(len, ["class", *self.classes])), (_counts(train), _counts(val))
        lines.append(f"{'class':<{width}}{'train':>9}{'val':>9}")
        lines += [f"{name:<{width}}{counts[0][name]:>9,}{counts[1][name]:>9,}" for name in self.classes]
        for index in preview.chosen(len(train), examples):
            ids, _, label = train[index]
            lines += ["", f"example {index + 1:,} of {len(train):,}: {label}", model.tokenizer.decode(ids)]
        return "\n".join(lines)

    def _loader(self, split: Dataset[Any], sampler: PartitionSampler) -> DataLoader:
        assert self.trainer is not None
        self.trainer.lightning_module.require_classes()  # type: ignore[operator]
        known: Any = self.trainer.lightning_module.label_names  # which may be those of a checkpoint
        if unknown := sorted(self.found - set(known)):
            raise InputError(
                f"{self.test_path or self.path}: the model does not know the class {unknown[0]!r}, only {listed(known)}; "
                "rename it, or skip it with --data.ignore_labels"
            )
        collate = partial(_collate, self._tokenizer, {None: IGNORED} | {name: k for k, name in enumerate(known)})
        return DataLoader(split, self.batch_size, sampler=sampler, collate_fn=collate)


class _LabeledMaker(Maker):
    """Makes an example of each record. Its digest is that of its texts, so that copies are not held out from each other."""

    def __init__(self, model: Tokenization, context: int, no_labels: list[str]) -> None:
        super().__init__(model, context)
        self._no_labels = no_labels
        self._labels: dict[str, int] = {}

    def _tokenized(self, records: list[tuple[str, Labeled]]) -> list[tuple[bytes, bytes, str]]:
        """Return the tokens, the segments and the label of each usable record. Bytes pass between processes fastest."""
        usable = [(place, record) for place, record in records if self._is_usable(record, place)]
        most = _LONGEST_TOKEN * self.context
        part = slice(most) if self.tokenizer.truncation_side == "right" else slice(-most, None)
        inputs = [[text[part] for text in record.texts] for _, record in usable]
        has_segments = "token_type_ids" in self.tokenizer.model_input_names
        made = []
        for (place, record), texts, encoded in zip(
            usable, inputs, self.encoder.each(inputs, special=True), strict=True
        ):
            ids, segments = encoded.ids, encoded.type_ids if has_segments else ()
            if len(ids) > self.context:
                self._note(f"are cut after {self.context} tokens (--data.context)", place, "row")
                cut = self.tokenizer(*texts, truncation=True, max_length=self.context)
                ids, segments = cut["input_ids"], cut.get("token_type_ids", ())
            if not 0 < len(ids) <= self.context:
                raise InputError(f"{place}: has {len(ids)} tokens; raise --data.context, or fix its text")
            made.append((self._embedded(ids, place).tobytes(), bytes(segments or len(ids)), record.label))
        return made

    def _is_usable(self, record: Labeled, place: str) -> bool:
        if record.label in self._no_labels:
            self._note(f"with the label {record.label} are left out, unless --data.classes lists it", place, "row")
        elif not (record.label and all(record.texts)):
            self._note(f"without {'a text' if record.label else 'a label'} are left out", place, "row")
        else:
            return True
        return False

    def _examples(self, made: Iterator[Any], folder: Path) -> Iterator[Example]:
        for ids, segments, label in made:
            number = self._labels.setdefault(label, len(self._labels))
            yield Example(np.frombuffer(ids, "<i4"), segments, number, hashlib.sha256(ids).digest()[:8])

    def _about(self) -> dict[str, Any]:
        return super()._about() | {"labels": list(self._labels)}


def _counts(split: Split) -> Counter[str]:
    counts = split.targets.bincount().tolist()
    return Counter({name: count for name, count in zip(split.examples.about["labels"], counts, strict=False) if count})


def _collate(tokenizer: Any, numbers: dict[str | None, int], examples: list[Any]) -> tuple[dict[str, Tensor], Tensor]:
    """Pad as the tokenizer does, and number the classes."""
    ids, segments, labels = zip(*examples, strict=True)
    inputs = {"input_ids": [row.tolist() for row in ids]}
    if "token_type_ids" in tokenizer.model_input_names:
        inputs["token_type_ids"] = [row.tolist() for row in segments]
    padded = tokenizer.pad(inputs, return_attention_mask=True, return_tensors="pt", verbose=False)
    return dict(padded), torch.tensor([numbers[label] for label in labels])
