"""Map a file of tokens with the right type: the one that it names, the given one, or 16 bits unless it looks otherwise."""

from __future__ import annotations

import io
import re
from pathlib import Path
from typing import Literal, get_args

import numpy as np

from lightning_dopt.errors import RefusalError
from lightning_dopt.files import COMPRESSED, first_line, read_bytes

TokenType = Literal["uint8", "uint16", "int16", "uint32", "int32", "int64"]
TYPES = get_args(TokenType)

_LLM_C = {20240520: "<u2", 20240801: "<u4"}
"""The type by the first number of a file of llm.c; its third is the number of tokens."""
_LLM_C_HEADER = 1024
_SAMPLE = 2**20
_SMALL = 16
"""The upper half of a 32-bit token is below this, in a vocabulary of up to a million."""


def read_tokens(file: Path, dtype: str | None, least: int) -> np.ndarray:
    """Return at least ``least`` tokens in one row.

    Raises:
        ValueError: there are fewer, or their type is not known or is not ``dtype``; the message does not name the file.
    """
    if file.suffix.lower() in COMPRESSED:
        content = np.frombuffer(bytearray(read_bytes(file)), np.uint8)
    else:
        content = np.memmap(file, np.uint8, "c") if file.stat().st_size else np.empty(0, np.uint8)
    start = content[:_SAMPLE].tobytes()
    if start.startswith(b"PK\x03\x04"):
        raise RefusalError("is an archive, as of torch.save or numpy.savez; write the tokens with numpy.save")
    tokens = _npy(file, content) if start.startswith(b"\x93NUMPY") else _llm_c(content)
    if tokens is not None and dtype not in (None, tokens.dtype.name):
        raise RefusalError(f"the file says that it holds {tokens.dtype.name}, not dtype={dtype!r}")
    named = tokens is not None or dtype is not None
    if tokens is None:
        kind = np.dtype(dtype or "uint16").newbyteorder("<")
        tokens = content[: len(content) - len(content) % kind.itemsize].view(kind)
        if len(content) % kind.itemsize:
            raise RefusalError(
                f"ends within a token of {kind.name}; if it is not cut off, name its type (--data.dtype)"
            )
    if len(tokens) < least:
        raise RefusalError(f"holds {len(tokens)} tokens, needs {least}")
    if not named and (other := _other_type(start)):
        raise RefusalError(f"does not look like 16-bit tokens, but like {other}")
    return tokens if tokens.dtype.isnative else tokens.astype(tokens.dtype.newbyteorder("="))


def _npy(file: Path, content: np.ndarray) -> np.ndarray:
    """Return the array with its rows after each other."""
    try:
        tokens: np.ndarray = np.load(file, "c") if isinstance(content, np.memmap) else np.load(io.BytesIO(content.data))
    except (ValueError, OverflowError, MemoryError) as error:
        raise RefusalError(f"cannot be read, and may be cut off: {first_line(error)}") from error
    if tokens.dtype.kind not in "iu":
        raise RefusalError(f"holds {tokens.dtype}, but tokens are integers")
    return tokens.reshape(-1)


def _llm_c(content: np.ndarray) -> np.ndarray | None:
    if len(content) < _LLM_C_HEADER:
        return None
    magic, _, count = content[:12].view("<i4").tolist()
    if magic not in _LLM_C:
        return None
    dtype, data = np.dtype(_LLM_C[magic]), content[_LLM_C_HEADER:]
    if len(data) != count * dtype.itemsize:
        raise RefusalError(f"its header, one of llm.c, says {count} tokens, but it has {len(data) // dtype.itemsize}")
    return data.view(dtype)


def _other_type(start: bytes) -> str:
    """Say what the first bytes of a file look like, if not like 16-bit tokens, and what to do."""
    start = start[: len(start) - len(start) % 4]
    text = start.decode(errors="replace").rstrip("\ufffd")
    if re.search(r"\s", text) and not re.search("[\0-\b\x0e-\x1f\ufffd]", text):
        return "text; tokenize it, use TextFolder, or name the type, such as dtype='uint8'"
    low, high = np.frombuffer(start, "<u2").reshape(-1, 2).T
    if not low.any() and not high.any():
        return ""
    if not high.any() or high.max() < _SMALL <= low.max():
        bits = 32 if low[1::2].any() else 64
        return f"{bits}-bit ones; name the type, such as dtype='int{bits}' (--data.dtype)"
    floats = np.frombuffer(start, "<f4")
    with np.errstate(invalid="ignore"):
        whole = len(floats) >= 4 and ((floats >= 0) & (floats < 2**20) & (floats % 1 == 0)).all()
    doubles = not low[::2].any() and not high[::2].any()
    return (
        "floats or big-endian numbers; write them with numpy.save, as integers"
        if whole or doubles or not low.any()
        else ""
    )
