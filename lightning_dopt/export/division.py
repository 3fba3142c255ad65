"""The mark of a recipe's model that was trained on another division of its data, so that its scores may be too good.

The mark is a list with the hashes of the training sets of that division. It is void if they are all training sets of the
present division too. An empty list is never void. ``None`` stands for no mark.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from lightning_dopt.checkpoints.format import migrated
from lightning_dopt.pretrained.config_file import read_config

RECIPE = "lightning_dopt.recipe"
"""The entry of a recipe in its checkpoints, and in the facts of its hosted runs."""
MARK = "other_division"
"""The entry with the mark: in the facts of a model card, and in those of a hosted run."""
FILE = "other_division.json"
"""The file with the mark in an export."""
BY_COUNT = "began_by_count"
"""Whether a model for images may have been trained on all but a number of them, as in runs of 0.9.0 or earlier.

It is an entry in the state of a data module, in a card, in the facts of a hosted run, and in an export. Older ones lack it.
"""
FORMAT_OF_TIMM = "lightning_dopt.format"
"""The entry with the format in the configuration of an export for timm."""
NOTE = "the model may have been trained on data that is now held out, so its validation and test scores may be too good"

Mark = list[str] | None


def migrate_checkpoint(checkpoint: dict[str, Any]) -> None:
    """Give the entries of a recipe in a checkpoint the present format, in place."""
    version = checkpoint.get(RECIPE, {}).get("format", 0)
    checkpoint.update(migrated("recipe", {"format": version, "checkpoint": checkpoint})["checkpoint"])


def of_hosted_run(facts: Mapping[str, Any]) -> Mark:
    """Return the mark in the facts with which a recipe has begun a hosted run."""
    mark: Mark = migrated("hosted recipe", facts.get(RECIPE, {"facts": facts}))[MARK]
    return mark


def of_hosted_model(facts: Mapping[str, Any], about: Mapping[str, Any]) -> Mark:
    """Return the mark of any hosted run, from its facts and the description of its model."""
    mark: Mark = migrated("hosted model", facts.get(RECIPE, {"facts": facts, "about": about}))[MARK]
    return mark


def of_export(name: str) -> Mark:
    """Return the mark of the model that a recipe starts from, if that is a local export."""
    folder = Path(name.removeprefix("local-dir:")).expanduser()
    mark: Mark = None
    if (folder / FILE).is_file():
        mark = json.loads((folder / FILE).read_bytes())["training_sets"]
    elif name.startswith("local-dir:") and "pretrained_cfg" in (config := read_config(str(folder))):
        mark = migrated("timm export", {"format": config.get(FORMAT_OF_TIMM, 0), "config": config}).get(MARK)
    return mark


def write(about: Mapping[str, Any], folder: Path) -> None:
    """Write the mark of a model into its export, if it has one."""
    mark = about.get("card", {}).get(MARK)
    if mark is not None:
        content = json.dumps({"note": NOTE, "training_sets": mark}, indent=2)
        (folder / FILE).write_text(content + "\n", encoding="utf-8")
