"""The data and models of the fine-tunes. A model maps a list of samples to logits and targets.

To save time, embedding tables and heads keep only the rows of the tokens that occur in a job.
"""

from __future__ import annotations

import csv
import functools
import re
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.utils.rnn import pad_sequence

from benchmarks.second_machine.jobs import cifar, data_file

PYTHIA = "EleutherAI/pythia-14m"
Prediction = tuple[Tensor, Tensor]
"""Logits and targets."""


class Data(NamedTuple):
    """The samples of a job."""

    training: list[Any]
    held_out: list[Any]
    other: list[Any] | None = None
    """A text of another kind, which a language model may forget."""
    tokens: Tensor | None = None
    """The tokens of the model that occur. Samples have indices into this."""


def _renumbered(sequences: list[Tensor]) -> tuple[Tensor, list[Tensor]]:
    tokens, indices = torch.cat(sequences).unique(return_inverse=True)
    return tokens, list(indices.split([len(sequence) for sequence in sequences]))


def _labelled(corpus: str, part: str) -> list[tuple[str, str]]:
    if corpus == "banking77":
        with data_file(f"banking77/{part}.csv").open(encoding="utf-8") as file:
            return [(line["text"], line["category"]) for line in csv.DictReader(file)]
    text = data_file(f"trec/{part}.txt").read_text(encoding="utf-8")
    return [(question, label) for label, question in re.findall(r"^(\w+):\S+ (.*)$", text, re.MULTILINE)]


@functools.cache
def questions(corpus: str, checkpoint: str) -> Data:
    """Return Banking77, or TREC with its six coarse classes, as pairs of tokens and a class."""
    from transformers import AutoTokenizer

    training = _labelled(corpus, "train")
    texts, labels = zip(*training, *_labelled(corpus, "test"), strict=True)
    encoded = AutoTokenizer.from_pretrained(checkpoint)(list(texts), truncation=True, max_length=32).input_ids
    tokens, sentences = _renumbered([torch.tensor(sentence) for sentence in encoded])
    classes = sorted(set(labels))
    samples = list(zip(sentences, map(classes.index, labels), strict=True))
    return Data(samples[: len(training)], samples[len(training) :], tokens=tokens)


def _classifier(corpus: str, checkpoint: str) -> Any:
    from transformers import AutoModelForSequenceClassification

    classes = len({label for _, label in questions(corpus, checkpoint).training})
    return AutoModelForSequenceClassification.from_pretrained(checkpoint, num_labels=classes).train()


def _keep_rows(layer: Any, rows: Tensor | None) -> None:
    layer.weight = nn.Parameter(layer.weight.data[rows])
    if isinstance(layer, nn.Linear):
        layer.out_features = len(layer.weight)
    else:
        layer.num_embeddings = len(layer.weight)
        layer.padding_idx = None


class PackedBert(nn.Module):
    """A BERT with a new classifier, which reads all sentences of a batch as one sequence."""

    def __init__(self, corpus: str, checkpoint: str) -> None:
        super().__init__()
        self.model = _classifier(corpus, checkpoint)
        _keep_rows(self.model.get_input_embeddings(), questions(corpus, checkpoint).tokens)

    def forward(self, samples: list[tuple[Tensor, int]]) -> Prediction:
        sentences, labels = zip(*samples, strict=True)
        tokens = torch.cat(sentences)[None]
        positions = torch.cat([torch.arange(len(sentence)) for sentence in sentences])[None]
        sees = torch.block_diag(*(torch.ones(len(sentence), len(sentence)) for sentence in sentences)).bool()
        bert = self.model.bert
        embedded = bert.embeddings(tokens, token_type_ids=0 * tokens, position_ids=positions)
        encoded = bert.encoder(embedded, attention_mask=sees[None, None]).last_hidden_state
        summaries = bert.pooler(encoded[positions == 0].unsqueeze(1))
        return self.model.classifier(self.model.dropout(summaries)), torch.tensor(labels)


class WholeClassifier(nn.Module):
    """An encoder of ``transformers`` as it is published, with all rows of its table, and a new classifier."""

    def __init__(self, corpus: str, checkpoint: str) -> None:
        super().__init__()
        self.model = _classifier(corpus, checkpoint)
        self.tokens: Any = questions(corpus, checkpoint).tokens

    def forward(self, samples: list[tuple[Tensor, int]]) -> Prediction:
        sentences, labels = zip(*samples, strict=True)
        padded = pad_sequence([self.tokens[sentence] for sentence in sentences], batch_first=True)
        return self.model(input_ids=padded, attention_mask=padded != 0).logits, torch.tensor(labels)


def _cut(tokens: Tensor, length: int, most: int | None = None) -> list[Tensor]:
    """Return windows that overlap in one token; ``most`` are spread evenly over the text."""
    windows = tokens.unfold(0, length + 1, length)
    if most is not None:
        windows = windows[torch.linspace(0, len(windows) - 1, most).long()]
    return list(windows)


def _wikipedia() -> str:
    """Return the sentences of WikiText-2 without its markers, and with ordinary spaces."""
    sentences = data_file("wikitext2_part/test.txt").read_text(encoding="utf-8").split(" . ")
    text = ". ".join(sentence.strip() for sentence in sentences if not set(sentence) & set("<=@"))
    for mark in (",", ";", ":", ")", "'s"):
        text = text.replace(f" {mark}", mark)
    return text.replace("( ", "(")


@functools.cache
def texts(learns_wikipedia: bool = False) -> Data:
    """Return Shakespeare and Wikipedia for Pythia. One is learned, with its last tenth held out."""
    from transformers import AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(PYTHIA)
    sources = (data_file("tinyshakespeare/input.txt").read_text(), _wikipedia())
    learned, other = (torch.tensor(tokenizer(text, verbose=False).input_ids) for text in sources)
    if learns_wikipedia:
        learned, other = other, learned
    end = int(0.9 * len(learned))
    training = _cut(learned[:end], 64)
    tokens, windows = _renumbered(training + _cut(learned[end:], 64, 96) + _cut(other, 64, 64))
    return Data(windows[: len(training)], windows[len(training) : -64], windows[-64:], tokens)


@functools.cache
def letters() -> Data:
    """Return the characters of Shakespeare, with the last tenth held out."""
    text = torch.tensor(list(data_file("tinyshakespeare/input.txt").read_bytes()))
    tokens, (text,) = _renumbered([text])
    end = int(0.9 * len(text))
    return Data(_cut(text[:end], 32), _cut(text[end:], 32, 384), tokens=tokens)


class NextToken(nn.Module):
    """A causal language model. With weights of 16 bits it computes in float32, since most CPUs are slow otherwise."""

    def __init__(self, model: nn.Module) -> None:
        super().__init__()
        self.model = model.train()

    def forward(self, samples: list[Tensor]) -> Prediction:
        windows = torch.stack(samples)
        inputs = {"input_ids": windows[:, :-1], "use_cache": False}
        widened = {name: p.float() for name, p in self.model.named_parameters() if p.dtype != torch.float32}
        logits = torch.func.functional_call(self.model, widened, (), inputs).logits
        return logits.flatten(0, 1), windows[:, 1:].flatten()


def pythia(lora: bool = False, learns_wikipedia: bool = False, dtype: torch.dtype = torch.float32) -> nn.Module:
    """Return Pythia-14M, or adapters of rank 8 on all its linear layers."""
    from transformers import AutoModelForCausalLM

    model: Any = AutoModelForCausalLM.from_pretrained(PYTHIA, dtype=dtype)
    for layer in (model.get_input_embeddings(), model.get_output_embeddings()):
        _keep_rows(layer, texts(learns_wikipedia).tokens)
    if lora:
        import peft

        model = peft.get_peft_model(model, peft.LoraConfig(r=8, lora_alpha=16, target_modules="all-linear"))
    return NextToken(model)


def llama(width: int) -> nn.Module:
    """Return a new Llama with two layers, for :func:`letters`."""
    from transformers import LlamaConfig, LlamaForCausalLM

    sizes = {"hidden_size": width, "intermediate_size": 2 * width, "num_attention_heads": width // 32}
    return NextToken(LlamaForCausalLM(LlamaConfig(vocab_size=65, num_hidden_layers=2, **sizes)))


@functools.cache
def images() -> Data:
    """Return CIFAR-10; each training image also stands mirrored."""
    (pixels, labels), held_out = cifar()
    training = zip([*pixels, *pixels.flip(-1)], [*labels, *labels], strict=True)
    return Data(list(training), list(zip(*held_out, strict=True)))


class ResNet(nn.Module):
    """ResNet-18 with a new classifier in place of its last stage, which would see one position of so small an image."""

    def __init__(self) -> None:
        import timm

        super().__init__()
        self.model: Any = timm.create_model("resnet18.a1_in1k", pretrained=True)
        self.model.layer4 = nn.Identity()
        self.model.fc = nn.Linear(256, 10)

    def forward(self, samples: list[tuple[Tensor, Tensor]]) -> Prediction:
        pixels, labels = map(torch.stack, zip(*samples, strict=True))
        return self.model(pixels), labels
