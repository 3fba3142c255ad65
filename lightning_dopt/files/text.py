"""Text in any common compression, encoding and line ending."""

from __future__ import annotations

import codecs
import io
import json
import os
import re
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, TextIO

from fsspec.compression import compr

from lightning_dopt.errors import RefusalError
from lightning_dopt.files.terminal import printable

File = str | os.PathLike[str]

COMPRESSED = (".gz", ".bz2", ".xz", ".zst", ".zstd")
"""Extensions of compressed files. Readers recognize compression by the content."""


def _open_zstandard(stream: io.BufferedReader, mode: str) -> io.BufferedReader:
    """fsspec would need a further package, and the recipes have pyarrow."""
    try:
        import pyarrow
    except ImportError as error:
        raise OSError("Zstandard needs pyarrow: pip install pyarrow") from error
    return io.BufferedReader(pyarrow.CompressedInputStream(stream, "zstd"))


_OPENERS: dict[bytes, Callable[..., Any]] = {
    rb"\x1f\x8b\x08": compr["gzip"],
    rb"BZh\d1AY": compr["bz2"],
    rb"\xfd7zXZ": compr["xz"],
    rb"\x28\xb5\x2f\xfd|[P-_]\*M\x18": _open_zstandard,  # pzstd begins with a frame to skip
}
_NOT_TEXT = {
    rb"PK\x03\x04.{26}[^\0]*/data\.pkl|\x80[\x02-\x05][\x8a\x95}]|.{4}\0{4}\{\"": (
        "is a checkpoint, not text; to continue a run from it, use --ckpt_path"
    ),
    rb"PK\x03\x04|\xd0\xcf\x11\xe0": "is a workbook or an archive, not text; save it as text, or unpack it",
    rb"\x93NUMPY": "is a numpy array, not text; its name must end in .npy",
    rb"\{\\rtf": "is rich text (RTF); save it as plain text",
}
_START = 512
_MARKS = (codecs.BOM_UTF8, codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE, codecs.BOM_UTF32_BE)
_UNDECODED = re.compile("[\udc80-\udcff]")


class FileError(RefusalError):
    """A file that cannot be used. The message is one line that begins with the file."""

    def __str__(self) -> str:
        return printable(super().__str__())  # it may quote a file


class EncodingError(FileError):
    """Text in another encoding than the expected one."""


class CutOffError(FileError):
    """A file that ends too early, such as one of a killed program. What was read before it is sound."""


def suffix(file: File) -> str:
    """Return the extension in lower case, without that of a compression: ``".csv"`` for ``LOG.CSV.gz``."""
    path = Path(file)
    return Path(path.stem if path.suffix.lower() in COMPRESSED else path.name).suffix.lower()


def first_line(error: BaseException) -> str:
    """Shorten another library's error to its first line."""
    return (str(error).strip().splitlines() or [type(error).__name__])[0]


def encoding_of(start: bytes, unmarked: str | None = None) -> str:
    """Return the encoding that a byte order mark at the start of a file names, or else ``unmarked``, or else UTF-8."""
    return json.detect_encoding(start).removesuffix("-sig") if start.startswith(_MARKS) else unmarked or "utf-8"


def read_bytes(file: File, size: int = -1) -> bytes:
    """Return the first ``size`` bytes of a file, by default all, after decompression.

    Raises:
        FileError: the file cannot be read.
    """
    with _binary(file) as stream:
        return stream.read(size)


def lines(file: File, encoding: str | None = None, *, longest: int = -1) -> Iterator[str]:
    r"""Yield the lines of a file, each with ``\n`` for its ending; the last one may have none.

    Args:
        file: The file; it may be compressed, or a pipe.
        encoding: For files that have no byte order mark and are not UTF-8; ``None`` refuses those.
        longest: A line with more characters comes in pieces of this size; -1 means no limit.

    Raises:
        FileError: the file cannot be read, is no text, is cut off, or has another encoding.
    """
    with _text(file, encoding) as stream:
        number = 1
        while line := stream.readline(longest):
            yield _checked(line, file, number, stream.encoding)
            number += line.endswith("\n")


def read_text(file: File, encoding: str | None = None, size: int = -1) -> str:
    """Return the :func:`lines` of a file as one text, or its first ``size`` characters.

    Raises:
        FileError: see :func:`lines`.
    """
    with _text(file, encoding) as stream:
        text = stream.read(size + 1 if size >= 0 else -1)  # one more for a byte order mark
        return _checked(text, file, 1, stream.encoding)[: size if size >= 0 else None]


def _checked(text: str, file: File, line: int, encoding: str) -> str:
    """Return decoded text that starts at ``line`` without byte order marks, which concatenated files have within, too."""
    if "\0" in text:
        before, _, after = text.partition("\0")
        kind = FileError if after.strip("\0") else CutOffError  # a crash leaves zeros at the end of a file
        line += before.count("\n")
        raise kind(
            f"{file}, line {line}: has a NUL character; is it binary, damaged, or UTF-16 without a byte order mark?"
        )
    if text.isascii():
        return text
    if undecoded := _UNDECODED.search(text):
        line += text.count("\n", 0, undecoded.start())
        raise EncodingError(f"{file}, line {line}: not {encoding.upper()} text; save the file as UTF-8")
    return text.removeprefix("\ufeff").replace("\n\ufeff", "\n")


@contextmanager
def _binary(file: File) -> Iterator[io.BufferedReader]:
    """Open a file once, since it may be a pipe, and decompress it."""
    try:
        with ExitStack() as stack:
            stream = stack.enter_context(Path(file).expanduser().open("rb"))
            start = stream.peek(_START)
            opener = next((opener for magic, opener in _OPENERS.items() if re.match(magic, start)), None)
            yield stream if opener is None else stack.enter_context(opener(stream, mode="rb"))
    except EOFError as error:
        raise CutOffError(f"{file}: cannot be read: {first_line(error)}") from error
    except (FileError, UnicodeError, MemoryError):
        raise
    except Exception as error:  # each library of compression has errors of its own
        raise FileError(f"{file}: cannot be read: {getattr(error, 'strerror', '') or first_line(error)}") from error


def _is_utf8(file: File) -> bool:
    """Check that a whole file decodes. So may UTF-16 and Japanese ISO-2022, which have controls that no text has."""
    with _binary(file) as stream:
        try:
            parts = codecs.iterdecode(iter(partial(stream.read, 1 << 16), b""), "utf-8")
            return not any("\0" in part or "\x1b$" in part for part in parts)
        except UnicodeDecodeError:
            return False


@contextmanager
def _text(file: File, encoding: str | None) -> Iterator[TextIO]:
    if encoding and Path(file).expanduser().is_file() and _is_utf8(file):  # a pipe is read only once
        encoding = None
    with _binary(file) as stream:
        start = stream.peek(_START)[:_START]
        for magic, cause in _NOT_TEXT.items():
            if re.match(magic, start, re.DOTALL):
                raise FileError(f"{file}: {cause}")
        try:
            # Bad bytes become marks, so that _checked() can name their line.
            with io.TextIOWrapper(stream, encoding_of(start, encoding), errors="surrogateescape") as text:
                yield text
        except UnicodeError as error:
            kind = CutOffError if "truncated" in str(error) else EncodingError
            raise kind(f"{file}: cannot be read: {first_line(error)}") from error
