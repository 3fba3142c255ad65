"""Recognize what training writes, which may lie in the folder of the data: caches, logs, checkpoints and models."""

from __future__ import annotations

import re
from collections.abc import Iterable
from functools import cache
from pathlib import Path

_NAMES = re.compile(r"[0-9a-f]{32}\.(lock|part\w+)|.*\.ckpt(\.\w+)*|lightning_logs|mlruns|wandb")
_CONTENTS = (
    ("tokens.bin", "index.bin"),
    ("hparams.yaml",),
    ("config.yaml", "metrics.csv"),
    ("config.json", "model.safetensors"),
    ("config.json", "tokenizer_config.json"),
    ("adapter_config.json",),
    ("machine.json", "lock"),
    ("run.json", "model.json"),
)
"""A folder with all files of one of these is a cache of tokens, a log, a model, or that of a run on several machines."""


def without_outputs(files: Iterable[Path], root: Path) -> list[Path]:
    """Return the files that are no outputs. The root itself is never taken for one, since the user has named it."""

    @cache
    def is_output(folder: Path) -> bool:
        if root not in folder.parents:
            return False
        if _NAMES.fullmatch(folder.name) or is_output(folder.parent):
            return True
        if folder.name.startswith("version_") and (folder / "metrics.csv").exists():
            return True
        return any(all((folder / name).exists() for name in names) for names in _CONTENTS)

    return [file for file in files if not _NAMES.fullmatch(file.name) and not is_output(file.parent)]
