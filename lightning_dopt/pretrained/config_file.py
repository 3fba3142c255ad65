"""Read the ``config.json`` in the folder of a model."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any

from lightning_dopt.errors import RefusalError


def read_config(folder: str | os.PathLike[str]) -> dict[str, Any]:
    """Return its entries. It must be plain UTF-8, since transformers and timm read nothing else.

    Raises:
        ValueError: the file is damaged.
        OSError: it cannot be opened.
    """
    file = Path(folder, "config.json").expanduser()
    remedy = "repair it, or export or download the model again"
    try:
        config = json.loads(file.read_text(encoding="utf-8"))
    except ValueError as error:
        raise RefusalError(f"{file}: is not JSON in UTF-8 ({error}); {remedy}") from error
    if not isinstance(config, dict):
        raise RefusalError(f"{file}: is not an object of JSON; {remedy}")
    return config
