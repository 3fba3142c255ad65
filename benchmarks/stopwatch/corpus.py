"""Real text without a download: the Python sources of the installed packages, as tokens."""

from __future__ import annotations

import argparse
import hashlib
import sysconfig
from collections.abc import Iterator
from itertools import islice
from pathlib import Path

import numpy as np
from tokenizers import ByteLevelBPETokenizer

_FILES_AT_ONCE = 256
_SIZES = range(500, 100_000)
"""In bytes. Smaller files are mostly a license, and larger ones mostly generated."""


def _texts() -> Iterator[str]:
    """Yield each text once, in an order that mixes the packages."""
    files = Path(sysconfig.get_path("purelib")).rglob("*.py")
    seen = set()
    for file in sorted(files, key=lambda file: hashlib.sha256(bytes(file)).digest()):
        # Those models are near copies of each other, so held-out files would be known.
        if file.stat().st_size in _SIZES and "transformers/models" not in file.as_posix():
            text = file.read_text(errors="replace")
            if text not in seen:
                seen.add(text)
                yield text


def _tokens(tokenizer: ByteLevelBPETokenizer, texts: Iterator[str], count: int) -> np.ndarray:
    parts: list[np.ndarray] = []
    while sum(map(len, parts)) < count:
        batch = list(islice(texts, _FILES_AT_ONCE))
        if not batch:
            raise SystemExit(f"the installed packages have fewer than {count:,} tokens")
        parts.append(np.concatenate([np.array(each.ids, np.uint16) for each in tokenizer.encode_batch(batch)]))
    return np.concatenate(parts)[:count]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("file", type=Path, help="gets the arrays `training` and `held_out`, which share no source file")
    for name in ("vocabulary", "training", "held_out"):
        parser.add_argument(name, type=int)
    given = parser.parse_args()
    tokenizer = ByteLevelBPETokenizer()
    texts = _texts()
    tokenizer.train_from_iterator(islice(texts, given.vocabulary // 16), given.vocabulary, show_progress=False)
    held_out = _tokens(tokenizer, texts, given.held_out)
    unfinished = given.file.with_suffix(".part.npz")
    np.savez(unfinished, held_out=held_out, training=_tokens(tokenizer, texts, given.training))
    unfinished.replace(given.file)


if __name__ == "__main__":
    main()
