"""Read the data to weigh with the readers of the fine-tuning recipes."""

from __future__ import annotations

import warnings
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from lightning_dopt.pretrained import causal_lm

from .._common.account import Account
from .._common.data_weights import Item, id_of_file, id_of_record
from .._common.errors import InputError

_EXCERPT = 200
_BATCH = 32


@dataclass
class Source:
    """Examples, and the items that get weights."""

    items: list[Item] = field(default_factory=list)
    inputs: list[Any] = field(default_factory=list)
    """For each example: its file, its texts, or its tokens."""
    labels: list[str] = field(default_factory=list)
    owners: list[int] = field(default_factory=list)
    """For each example, the index of its item."""


def read_images(path: str, split: str | None = None, split_by: str | None = None, **rules: Any) -> Source:
    """Read the training images of a folder, as ``vision/finetune`` does."""
    from ..vision import folders, holdout, reading

    root = Path(path).expanduser()
    folder = folders.scan(root, folders.Rules(**rules), Account(split=split, split_by=split_by))
    folder.skip_labels(rules.get("ignored", ()))
    folders.examine(folder, root, check=True)
    folder.leave_out_copies(holdout.contents(folder.splits, reads_all=False))
    for doubt in folder.notes() + folder.warnings:
        warnings.warn(doubt, stacklevel=1)
    images = folder.splits["train"]
    return Source(
        [Item(id_of_file(image.file, image.label), image.file, image.label) for image in images],
        [(image.file, folder.bits or reading.FULL_BITS) for image in images],
        [image.label for image in images],
        list(range(len(images))),
    )


def read_labeled(path: str, per_file: bool, **options: Any) -> Source:
    """Read texts with labels, as ``llm/classify`` does."""
    from ..llm.classify import LabeledTexts

    data = LabeledTexts(path, **options)
    no_labels = ["", *data._no_labels()]

    def examples(record: Any, place: str) -> list[Any]:
        return [record.texts] if all(record.texts) and record.label not in no_labels else []

    return _read_records(data, examples, per_file)


def read_texts(path: str, per_file: bool, model: str, context: int, **options: Any) -> Source:
    """Read and tokenize texts or chats, as ``llm/finetune`` does. No example joins two texts."""
    from ..llm.finetune import TextData
    from ..llm.finetune.examples import CausalMaker
    from ..llm.finetune.pretrained import Tokenization
    from ..llm.finetune.stored import shifted

    tokenization = Tokenization.of(model)
    context = min(context, tokenization.max_context or context)
    maker = CausalMaker(tokenization, context)

    def examples(record: Any, place: str) -> list[Any]:
        (made,) = maker._tokenized([(place, record)])
        if isinstance(made, list):
            return [shifted(torch.tensor(chat.ids).long(), torch.tensor(list(chat.marks))) for chat in made]
        ids = torch.tensor(made).long()
        blocks = [ids[start : start + context + 1] for start in range(0, len(ids) - 1, context)]
        return [(block[:-1], block[1:]) for block in blocks]

    return _read_records(TextData(path, **options), examples, per_file)


def _read_records(data: Any, examples: Callable[[Any, str], list[Any]], per_file: bool) -> Source:
    source = Source()
    unusable = []
    copies: Counter[str] = Counter()
    read = data._training(data._division(), copies)
    for file in data._files:
        records = 0
        for place, record in read(file):
            made = examples(record, place)
            if not made:
                unusable.append(place)
                continue
            label = getattr(record, "label", "")
            source.inputs += made
            source.labels += [label] * len(made)
            source.owners += [len(source.items)] * len(made)
            records += 1
            if not per_file:
                source.items.append(Item(id_of_record(record), place, label, _excerpt(record)))
        if per_file and records:
            source.items.append(Item(id_of_file(file), str(file), examples=records))
    for doubt, count in copies.items():
        warnings.warn(f"{data.path}: {count:,} row(s) {doubt}", stacklevel=1)
    if unusable:
        message = f"{len(unusable):,} row(s) lack a text, a label or an answer within --context, and get no weight"
        warnings.warn(f"{message}; the first is at {unusable[0]}", stacklevel=1)
    return source


def _excerpt(record: Any) -> str:
    if hasattr(record, "messages"):
        texts = [message["content"] for message in record.messages if message["role"] != "system"]
    else:
        texts = getattr(record, "texts", None) or [record.text]
    return " ".join(" / ".join(texts)[:_EXCERPT].split())


class Encoder:
    """A frozen pretrained model that turns inputs into features.

    Args:
        name: The model.
        size: The side of an image, or the largest number of tokens; ``None`` is the model's own.
    """

    def __init__(self, name: str, size: int | None) -> None:
        self.name = name
        self.size = size

    @torch.no_grad()
    def __call__(self, inputs: Sequence[Any], device: torch.device) -> Tensor:
        """Return the features on the CPU, shape (len(inputs), width)."""
        from tqdm import trange

        starts = trange(0, len(inputs), _BATCH, desc="computing features", disable=None, leave=False)
        return torch.cat([self._encode(inputs[start : start + _BATCH], device).float().cpu() for start in starts])

    def _encode(self, inputs: Sequence[Any], device: torch.device) -> Tensor:
        raise NotImplementedError


class ImageEncoder(Encoder):
    """The pooled features of a timm model."""

    @cached_property
    def _model(self) -> Any:
        from lightning_dopt.lowrank.saved import create_timm

        from ..vision.network import timm_name

        try:
            model = create_timm(timm_name(self.name), True, num_classes=0)
            if self.size and model.pretrained_cfg.get("fixed_input_size"):
                model = create_timm(timm_name(self.name), True, num_classes=0, img_size=self.size)
        except (RuntimeError, OSError) as error:
            raise InputError(f"--model {self.name}: timm cannot load it: {error}") from error
        return model.eval()

    def _encode(self, inputs: Sequence[Any], device: torch.device) -> Tensor:
        from timm.data import create_transform, resolve_data_config

        from ..vision import reading

        config = resolve_data_config(pretrained_cfg=self._model.pretrained_cfg)
        channels = config["input_size"][0]
        if self.size:
            config["input_size"] = (channels, self.size, self.size)
        transform = create_transform(**config)
        images = [transform(reading.read(file, bits=bits).convert(reading.mode_of(channels))) for file, bits in inputs]
        return self._model.to(device)(torch.stack(images).to(device))


class TextEncoder(Encoder):
    """The mean of the last hidden states of a model of ``transformers``."""

    @cached_property
    def _loaded(self) -> tuple[Any, Any]:
        import transformers

        from ..llm.classify import network
        from ..llm.finetune.pretrained import loading

        tokenizer = network.tokenization(self.name).tokenizer
        with loading(self.name), causal_lm.bars_on_terminals_only():
            return tokenizer, transformers.AutoModel.from_pretrained(self.name, trust_remote_code=False).eval()

    def _encode(self, inputs: Sequence[Any], device: torch.device) -> Tensor:
        tokenizer, model = self._loaded
        limit = min(self.size or tokenizer.model_max_length, tokenizer.model_max_length)
        rows = [tokenizer(*texts, truncation=True, max_length=limit) for texts in inputs]
        batch = tokenizer.pad(rows, return_attention_mask=True, return_tensors="pt", verbose=False).to(device)
        mask = batch["attention_mask"][..., None]
        return (model.to(device)(**batch).last_hidden_state * mask).sum(1) / mask.sum(1)
