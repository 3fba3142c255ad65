"""The trained model that a command names: a checkpoint, the folder of a run, a hosted run, or an export."""

from __future__ import annotations

import os
import re
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path

from lightning_dopt._utils.checks import similar
from lightning_dopt.errors import RefusalError
from lightning_dopt.export import adapters, export_checkpoint
from lightning_dopt.sites.model import may_be_run
from lightning_dopt_command.errors import BadInputError

_HUB_NAME = re.compile(r"(?!runs/)\w[\w.-]*/[\w.-]+(?<!\.ckpt)")
_IN_A_RUN = ("checkpoints/last.ckpt", "last.ckpt", "checkpoints/*.ckpt")


def checkpoint_of(source: str) -> str:
    """Return the last checkpoint in the folder of a run, such as ``runs/NAME``. Any other source is returned as it is."""
    folder = Path(os.path.expanduser(source))
    if not os.path.isdir(folder) or is_export(source) or may_be_run(source):
        return source
    # A logger gives each start of a recipe without a fixed checkpoint its own version.
    versions = sorted(folder.glob("version_*"), key=lambda version: (len(version.name), version), reverse=True)
    for place in (folder, *versions):
        for pattern in _IN_A_RUN:
            found = sorted(place.glob(pattern))
            if len(found) == 1:
                if place != folder and len(versions) > 1:
                    _say_once(f"{source} has {len(versions)} versions; using {found[0]}")
                return str(found[0])
            if found:
                raise BadInputError(
                    f"{source}: has {len(found)} checkpoints and no last.ckpt; pass one, such as {found[-1]}"
                )
    return source


@cache
def _say_once(line: str) -> None:
    print(line, file=sys.stderr)


def is_export(source: str) -> bool:
    """Check for a folder with a model of transformers, peft or timm."""
    return any(os.path.isfile(os.path.expanduser(f"{source}/{name}")) for name in ("config.json", adapters.CONFIG))


@contextmanager
def exported(source: str, trust: bool) -> Iterator[str]:
    """Within the block, a name that ``from_pretrained`` takes. A checkpoint or a run is exported for that time.

    Args:
        source: Also ``OWNER/NAME`` on the hub.
        trust: Also load a checkpoint with objects that may run code.
    """
    source = checkpoint_of(os.path.expanduser(source))
    on_hub = _HUB_NAME.fullmatch(source) and not Path(source).parent.exists()
    if on_hub or is_export(source):
        yield source
        return
    _refuse_missing(source)
    unknown = f"{source} is not a model of transformers, peft or timm, so only its own LightningModule can run it"
    if os.path.exists(f"{source}/model.safetensors"):
        raise RefusalError(unknown)
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        export_checkpoint(source, folder, trust=trust)
        if not is_export(folder):
            raise RefusalError(unknown)
        yield folder


def _refuse_missing(source: str) -> None:
    # A missing checkpoint may be on another node, which the export explains.
    if "://" in source or source.endswith(".ckpt") or os.path.exists(source) or may_be_run(source):
        return
    path = Path(source)
    near = similar(path.name, [each.name for each in path.parent.glob("*")])
    hint = f"did you mean {path.with_name(near)}?" if near else "pass an export, a checkpoint or the folder of a run"
    raise FileNotFoundError(f"{source}: no such file or folder; {hint}")
