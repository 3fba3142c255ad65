"""Texts without labels and prompts without answers, for ``dopt predict``."""

from __future__ import annotations

import re
import warnings
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.utils.data import DataLoader
from typing_extensions import override

from lightning_dopt.files import lines, read_text
from lightning_dopt.lightning import rank_zero_info
from lightning_dopt.tools import check_int

from .._common.errors import InputError
from .._common.wording import listed
from ..predictions import Inputs, Row
from .classify.records import LabeledColumns
from .finetune import files, rows
from .finetune.messages import as_text, normalized
from .finetune.reader import CONTEXT, codec_name
from .finetune.records import Chat, Columns, ColumnsError, Text
from .finetune.template import plain_template

_ANSWER = "stand-in for the answer"


class _Input(NamedTuple):
    row: Row
    content: Any
    """Texts to classify, a ``Chat`` or a ``Text``; or a string, from a file without columns."""


class _InputColumns(Columns):
    """Chooses the columns of training, without that of the label or the answer."""

    reads_documents = False
    usual = ""

    def content(self, row: Row) -> Any:
        raise NotImplementedError

    @override
    def advice(self, names: Sequence[str]) -> str:
        return f"expected {self.usual}; name yours with --data.columns '[NAME]'"

    @override
    def record(self, row: Any) -> Any:
        if isinstance(row, list):
            row = {"messages": row}
        if not isinstance(row, dict):
            return _Input({"text": row}, as_text(row, "the row"))
        if not row:
            return _Input(row, "")
        if not self.fit(row):
            raise ColumnsError(self.lacking(row))
        self.used.update(self.fit(row))
        return _Input({name: value for name, value in row.items() if name or value}, self.content(row))


class _TextColumns(_InputColumns):
    usual = "'text'"

    @override
    def fit(self, names: Iterable[str]) -> list[str]:
        if self.names is not None:
            return self.names if super().fit(names) == self.names else []
        return LabeledColumns(None).fit([*names, "label"])[:-1]

    @override
    def content(self, row: Row) -> list[str]:
        cells = {normalized(name): value for name, value in row.items()}
        return [as_text(cells[name], repr(name)).strip() for name in self.fit(row)]


class _PromptColumns(_InputColumns):
    usual = "'prompt', 'messages' or 'text'"

    @override
    def fit(self, names: Iterable[str]) -> list[str]:
        if self.names is not None:
            return Columns([*self.names, _ANSWER]).fit([*names, _ANSWER])[:-1]
        return super().fit([*names, "completion"])[:1]

    @override
    def content(self, row: Row) -> Any:
        """Read the row as training does, with a stand-in for its answer, and remove the last answer."""
        names = None if self.names is None else [*self.names, _ANSWER]
        record = Columns(names).record({**row, "completion" if names is None else _ANSWER: "?"})
        if not isinstance(record, Chat):
            return record
        messages = list(record.messages)
        while messages and messages[-1]["role"] == "assistant":
            messages.pop()
        return Chat(messages, record.tools, record.options)


class _FileInputs(Inputs):
    """Reads rows from files. A named text file has an input in each line, and a text file in a folder is one input."""

    _kind_of_columns: type[_InputColumns]

    def __init__(
        self,
        path: str | list[str],
        *,
        columns: list[str | int] | None = None,
        context: int | None = None,
        batch_size: int = 16,
        encoding: str | None = None,
    ) -> None:
        super().__init__()
        self._paths = files.as_list(path)
        self._files = [file for each in self._paths for file in files.find(each, "--data.path")]
        self.columns = self._kind_of_columns(columns)
        self.context = None if context is None else check_int(type(self).__name__, "context", context, 2)
        self.batch_size = check_int(type(self).__name__, "batch_size", batch_size, 1)
        self.encoding = codec_name(encoding)

    @override
    def setup(self, stage: str) -> None:
        self.rows = []
        self._contents = []
        with rows.advising_encoding():
            for file in self._files:
                source = {"file": str(file)} if len(self._files) > 1 else {}
                for row, content in self._read(file):
                    self.rows.append(source | row)
                    self._contents.append(content)
        if self.columns.used:
            rank_zero_info(f"Predicting from the column(s) {listed(map(repr, self.columns.used))}")

    def _read(self, file: Path) -> Iterator[Any]:
        if self._has_columns(file):
            yield from (record for _, record in rows.records(file, self.columns, self.encoding))
        elif file in [Path(path).expanduser() for path in self._paths]:
            texts = filter(None, map(str.strip, lines(file, self.encoding)))
            yield from (_Input({"text": text}, text) for text in texts)
        else:
            yield _Input({"file": str(file)}, read_text(file, self.encoding).strip())

    def _has_columns(self, file: Path) -> bool:
        if files.format_of(file) not in (None, "text"):
            return True
        first = next(filter(None, map(str.strip, lines(file, self.encoding))), "")
        is_header = self.columns.fit(re.split(r'[,;\t|"]', first))
        return bool(is_header or first.startswith('{"') or (self.columns.positions and "\t" in first))

    @override
    def predict_dataloader(self) -> DataLoader[Any]:
        """Tokenize the inputs. By now a checkpoint has given the module its classes or its template."""
        self._cut = 0
        encoded = enumerate(map(self._encode, self._contents))
        usable: Any = [(place, tokens) for place, tokens in encoded if tokens]
        if not usable:
            raise InputError(f"{', '.join(self._paths)}: contains no text")
        if self._cut:
            warnings.warn(f"{self._cut:,} input(s) are too long for the context, and were truncated", stacklevel=1)
        return DataLoader(usable, batch_size=self.batch_size, collate_fn=self._collate)

    @property
    def _module(self) -> Any:
        assert self.trainer is not None
        return self.trainer.lightning_module

    def _encode(self, content: Any) -> Any:
        """Return the tokens of an input; ``None`` if it is empty."""
        raise NotImplementedError

    def _collate(self, entries: list[tuple[int, Any]]) -> tuple[Any, Tensor]:
        places, inputs = zip(*entries, strict=True)
        return list(inputs), torch.tensor(places)


class TextInputs(_FileInputs):
    """Texts or pairs of texts for a ``TextClassifier``. The options are those of ``LabeledTexts``, without a label."""

    _kind_of_columns = _TextColumns

    @override
    def predict_dataloader(self) -> DataLoader[Any]:
        self._module.require_classes()
        return super().predict_dataloader()

    @override
    def _encode(self, content: Any) -> Any:
        texts = content if isinstance(content, list) else [content]
        if not all(texts):
            return None
        context = self.context or CONTEXT
        context = min(context, self._module.tokenization.max_context or context)
        encoded = self._module.tokenizer(*texts, verbose=False)
        if len(encoded["input_ids"]) > context:
            self._cut += 1
            encoded = self._module.tokenizer(*texts, truncation=True, max_length=context)
        return dict(encoded)

    @override
    def _collate(self, entries: list[tuple[int, Any]]) -> tuple[Any, Tensor]:
        inputs, places = super()._collate(entries)
        padded = self._module.tokenizer.pad(inputs, return_attention_mask=True, return_tensors="pt", verbose=False)
        return dict(padded), places


class PromptInputs(_FileInputs):
    """Prompts and chats that a ``CausalLM`` answers, and texts that it continues.

    Args:
        path: A file, a folder, a pattern, or a list of these.
        columns: The column with chats, or those of the prompt; ``None`` recognizes the usual names.
        batch_size: Prompts in a batch.
        encoding: Encoding of the files that are not UTF-8 and have no byte order mark.
        max_new_tokens: The longest answer; at most half of the model's context.
    """

    _kind_of_columns = _PromptColumns

    def __init__(
        self,
        path: str | list[str],
        *,
        columns: list[str | int] | None = None,
        batch_size: int = 4,
        encoding: str | None = None,
        max_new_tokens: int = 256,
    ) -> None:
        super().__init__(path, columns=columns, batch_size=batch_size, encoding=encoding)
        self.max_new_tokens = check_int(type(self).__name__, "max_new_tokens", max_new_tokens, 1)

    @override
    def _encode(self, content: Any) -> Any:
        tokenizer = self._module.tokenizer
        if isinstance(content, str):
            content = Chat([{"role": "user", "content": content}]) if tokenizer.chat_template else Text(content)
        tokens = _of_chat(tokenizer, content) if isinstance(content, Chat) else _of_text(tokenizer, content.text)
        limit = self._module.max_context
        if limit is not None and len(tokens) + min(self.max_new_tokens, limit // 2) > limit:
            self._cut += 1  # generation keeps the end of the prompt
        return tokens


def _of_chat(tokenizer: Any, chat: Chat) -> list[int]:
    from jinja2 import TemplateError

    if not chat.messages or not chat.messages[-1]["content"]:
        return []
    template = None if tokenizer.chat_template else plain_template(tokenizer)
    try:
        text = tokenizer.apply_chat_template(
            chat.messages,
            tools=chat.tools,
            chat_template=template,
            tokenize=False,
            add_generation_prompt=True,
            **chat.options or {},
        )
    except TemplateError as error:
        raise InputError(
            f"the model's template rejects the chat {chat.messages[-1]['content'][:60]!r}: {error}"
        ) from error
    return list(tokenizer(text, add_special_tokens=False, verbose=False)["input_ids"])


def _of_text(tokenizer: Any, text: str) -> list[int]:
    if not text:
        return []
    tokens = list(tokenizer(text, verbose=False)["input_ids"])
    if len(tokens) > 1 and tokens[-1] == tokenizer.eos_token_id:  # some tokenizers end every text
        tokens.pop()
    return tokens
