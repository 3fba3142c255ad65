"""Text as bytes: every file of a folder, one file, or the Python standard library's own sources."""

from __future__ import annotations

import re
import sysconfig
from collections.abc import Iterator
from pathlib import Path
from typing import Literal

import torch
from lightning.pytorch import LightningDataModule
from torch import Tensor
from torch.utils.data import DataLoader, Dataset

from lightning_dopt.data import rank_sampler
from lightning_dopt.errors import RefusalError
from lightning_dopt.files import COMPRESSED, FileError, is_hidden, read_bytes, read_text, suffix
from lightning_dopt.tools import check_choice, check_float, check_int
from lightning_dopt_command.system.files import in_order

from .._common.loading import memory_loader
from .._common.splits import names_of_splits
from .._common.wording import listed, option, warn

_SKIPPED = {"site-packages", "dist-packages", "test", "tests", "idle_test", "__pycache__"}
_PROSE = (".txt", ".text", ".md", ".rst")


def text_files(path: str | None, pattern: str | None) -> list[Path]:
    """The files :class:`TextFolder` reads, sorted by path.

    Raises:
        FileNotFoundError: there are none.
    """
    if path is None:
        return in_order(_standard_library(Path(sysconfig.get_paths()["stdlib"])))
    root = Path(path).expanduser()
    if not root.exists():
        raise FileNotFoundError(f"TextFolder(path={path!r}): no such file or folder")
    if root.is_file():
        return [root]
    found = _matching(root, pattern or "*")
    if pattern is None:
        found = _prose_or_code(path, found)
    if not found:
        wanted = "matches" if pattern else f"ends in {', '.join(_PROSE)} or .py; name yours, such as pattern='*.c'"
        raise FileNotFoundError(f"TextFolder(pattern={pattern!r}): no file in {path!r} {wanted}")
    return found


def _check_held_out(path: str, files: list[Path]) -> None:
    """Refuse a folder with files that are named as held-out ones."""
    texts = [file.relative_to(Path(path).expanduser()) for file in files if suffix(file) in _PROSE]
    splits = names_of_splits({name for file in texts for name in file.with_suffix("").parts})
    held = {name for name, split in splits.items() if split != "train"}
    named = [file.as_posix() for file in texts if held.intersection(file.with_suffix("").parts)]
    if named:
        example = next((file.name for file in texts if file.as_posix() not in named), "*")
        advice = f"choose the files for training with a pattern, such as {option('pattern', example)}; '*' takes all"
        raise RefusalError(f"TextFolder(path={path!r}): would also train on {listed(named, 3)}; {advice}")


def _matching(root: Path, pattern: str) -> list[Path]:
    """Find files in any letter case, also compressed ones; hidden ones only if the pattern names such."""
    any_case = re.sub(r"\[.*?\]|[a-zA-Z]", lambda m: m[0] if m[0][0] == "[" else f"[{m[0]}{m[0].swapcase()}]", pattern)
    endings = ["", ".*"] if not pattern.endswith("*") else [""]
    found = {
        file
        for ending in endings
        for file in root.rglob(any_case + ending)
        if file.is_file()
        and (not ending or (file.suffix.lower() in COMPRESSED and file.with_suffix("").match(any_case)))
    }
    if not any(map(is_hidden, Path(pattern).parts)):
        found = {file for file in found if not any(map(is_hidden, file.relative_to(root).parts))}
    return in_order(
        file for file in found if file.suffix.lower() not in COMPRESSED or file.with_suffix("") not in found
    )


def _prose_or_code(path: str, files: list[Path]) -> list[Path]:
    """Choose the texts or the Python sources, whichever have more bytes, and name what is left out."""
    kinds = [[file for file in files if suffix(file) in endings] for endings in (_PROSE, (".py",))]
    chosen = max(kinds, key=lambda kind: sum(file.stat().st_size for file in kind))
    others = sorted(set(files) - set(chosen), key=lambda file: (-file.stat().st_size, file.parts))
    if chosen and others:
        names = listed((file.name for file in others), 3)
        warn(
            f"TextFolder(path={path!r}): reads {len(chosen)} file(s) such as {chosen[0].name}, and leaves out {names}; "
            "choose with pattern, such as '*.txt' or '*'"
        )
    return chosen


def _text(file: Path, size: int, problems: list[FileError]) -> bytes:
    r"""Return at least the first ``size`` bytes of a file in UTF-8 with ``\n``; as they are if it is no such text."""
    try:
        return read_text(file, size=size).encode()
    except FileError as error:
        problems.append(error)
        return read_bytes(file, size)


def _standard_library(folder: Path) -> Iterator[Path]:
    """Python sources below a folder, without entering the folders of installed packages and of tests."""
    for entry in folder.iterdir():
        if entry.is_dir() and entry.name not in _SKIPPED:
            yield from _standard_library(entry)
        elif entry.suffix == ".py":
            yield entry


class ByteWindows(Dataset[Tensor]):
    """Windows of ``context + 1`` bytes, one every ``context`` bytes: each byte but the first is predicted once.

    Args:
        text: uint8, shape (n,).
        context: bytes of input per window.
        mixed: number the windows in a fixed random order, so that the first few are a fair sample of the text.
    """

    def __init__(self, text: Tensor, context: int, mixed: bool = False) -> None:
        self.text, self.context = text, context
        count = max(0, (len(text) - 1) // context)
        order = torch.randperm(count, generator=torch.Generator().manual_seed(0)) if mixed else torch.arange(count)
        self._starts, self._offsets = order * context, torch.arange(context + 1)

    def __len__(self) -> int:
        return len(self._starts)

    def __getitem__(self, index: int) -> Tensor:
        return self.__getitems__([index])[0]

    def __getitems__(self, indices: list[int]) -> Tensor:
        """One batch, shape (len(indices), context + 1), in a single gather."""
        return self.text[self._starts[torch.tensor(indices)][:, None] + self._offsets]


class WindowData(LightningDataModule):
    """Loads the windows that the ``setup`` of a subclass has made."""

    partition: Literal["iid", "contiguous"] = "iid"
    _train: ByteWindows | None = None
    _val: ByteWindows | None = None

    def __init__(self, context: int, batch_size: int, seed: int, num_workers: int) -> None:
        super().__init__()
        owner = type(self).__name__
        self.context = check_int(owner, "context", context, 1)
        self.batch_size = check_int(owner, "batch_size", batch_size, 1)
        self.seed = check_int(owner, "seed", seed, 0)
        self.num_workers = check_int(owner, "num_workers", num_workers, 0)

    def train_dataloader(self) -> DataLoader[Tensor]:
        """Shuffled windows of this worker's part."""
        assert self._train is not None
        sampler = rank_sampler(len(self._train), self.trainer, self.partition, seed=self.seed)
        return memory_loader(self._train, self.batch_size, self.num_workers, sampler)

    def val_dataloader(self) -> DataLoader[Tensor]:
        """All validation windows, in one fixed random order: with ``limit_val_batches`` still a sample of all the text."""
        assert self._val is not None
        return memory_loader(self._val, self.batch_size, self.num_workers)


class TextFolder(WindowData):
    """Windows of bytes from the files of a folder, read once, in sorted order, so that all workers hold the same text.

    The last ``val_fraction`` of *every file* is held out, so that validation covers the same kinds of text as training;
    of a single file that is its tail. Each worker trains on its own windows; validation windows are shared out by
    Lightning's ordinary ``DistributedSampler``. Batches are uint8 of shape (batch_size, context + 1).

    Args:
        path: a folder, or one file; ``None`` takes the Python standard library of this interpreter (some 12 MB of
            ``.py`` sources, without tests and installed packages).
        pattern: which files of a folder, at any depth and in any letter case, also compressed; not hidden ones. ``None``
            takes the texts (``.txt``, ``.md``, ``.rst``) or the ``.py`` sources, whichever have more bytes.
        context: bytes of input per sample.
        batch_size: samples per worker and step.
        val_fraction: share of every file that is held out.
        max_bytes: read the files in sorted order until so many bytes are there; ``None`` reads all.
        seed: seed of the partition and of the shuffles.
        num_workers: loader processes; the text is in memory, so 0 is usually fastest.
        partition: ``iid`` deals windows to the workers at random, ``contiguous`` gives each a stretch of the text.

    Raises:
        FileNotFoundError: no such path, or no file of the folder matches.
        ValueError: an argument out of range, or, in ``setup``, too little text for one window of each kind.
    """

    def __init__(
        self,
        path: str | None = None,
        pattern: str | None = None,
        context: int = 128,
        batch_size: int = 8,
        val_fraction: float = 0.05,
        max_bytes: int | None = None,
        seed: int = 0,
        num_workers: int = 0,
        partition: Literal["iid", "contiguous"] = "iid",
    ) -> None:
        super().__init__(context, batch_size, seed, num_workers)
        self.path, self.pattern = path, pattern
        self.val_fraction = check_float(
            "TextFolder", "val_fraction", val_fraction, 0.0, 1.0, open_low=True, open_high=True
        )
        self.max_bytes = None if max_bytes is None else check_int("TextFolder", "max_bytes", max_bytes, 1)
        self.partition = check_choice("TextFolder", "partition", partition, ("iid", "contiguous"))
        self.files = text_files(path, pattern)  # a wrong path ends here, before processes start

    def setup(self, stage: str) -> None:
        """Read the text, unless it is there.

        Raises:
            ValueError: too little text for one window of each kind.
        """
        if self._train is not None:
            return
        heads, tails = bytearray(), bytearray()
        problems: list[FileError] = []
        for file in self.files:
            size = -1 if self.max_bytes is None else self.max_bytes - len(heads) - len(tails)
            text = read_bytes(file, size) if self.path is None else _text(file, size, problems)
            text = text if self.max_bytes is None else text[:size]
            cut = len(text) - round(len(text) * self.val_fraction)
            heads += text[:cut]
            tails += text[cut:]
            if self.max_bytes is not None and len(heads) + len(tails) >= self.max_bytes:
                break
        if problems:
            warn(f"{problems[0]} ({len(problems)} file(s) are read as raw bytes)")
        least = self.context + 1
        if len(heads) < least or len(tails) < least:
            raise RefusalError(
                f"TextFolder(context={self.context}): needs {least} bytes each for training and validation, "
                f"found {len(heads)} and {len(tails)}"
            )
        self._train = ByteWindows(torch.frombuffer(heads, dtype=torch.uint8), self.context)
        self._val = ByteWindows(torch.frombuffer(tails, dtype=torch.uint8), self.context, mixed=True)

    def train_dataloader(self) -> DataLoader[Tensor]:
        """Shuffled windows of this worker's part. A folder with held-out files is refused."""
        if self.path is not None and self.pattern is None and len(self.files) > 1:
            _check_held_out(self.path, self.files)
        return super().train_dataloader()
