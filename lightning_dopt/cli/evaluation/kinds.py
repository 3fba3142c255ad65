"""The recipe that evaluates each kind of model, and what a run has recorded about its data."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any, NamedTuple

from lightning_dopt.errors import RefusalError
from lightning_dopt.export import adapters
from lightning_dopt.files import read_yaml
from lightning_dopt.pretrained.config_file import read_config
from lightning_dopt_command.store import places

_PACKAGE = "lightning_dopt.recipes"


class Kind(NamedTuple):
    """A kind of model.

    Attributes:
        recipe: The name of its recipe.
        module: The class path of the recipe's module.
        data: The name of the recipe's data module.
        inputs: The class path of the data module for predictions.
        lasting: The options of a run's data module that also apply to other files.
    """

    recipe: str
    module: str
    data: str
    inputs: str
    lasting: tuple[str, ...]


IMAGES = Kind(
    "vision/finetune",
    f"{_PACKAGE}.vision.finetune.Finetune",
    "PictureFolder",
    f"{_PACKAGE}.vision.inputs.ImageInputs",
    ("batch_size", "ignore_labels", "cache"),
)
TEXTS = Kind(
    "llm/classify",
    f"{_PACKAGE}.llm.classify.TextClassifier",
    "LabeledTexts",
    f"{_PACKAGE}.llm.inputs.TextInputs",
    ("batch_size", "columns", "context", "ignore_labels"),
)
LANGUAGE = Kind(
    "llm/finetune",
    f"{_PACKAGE}.llm.finetune.CausalLM",
    "TextData",
    f"{_PACKAGE}.llm.inputs.PromptInputs",
    ("columns", "context"),
)


def of_model(name: str) -> Kind:
    """Return the kind of an export, or of a model on the hub."""
    if _is_adapter(name):
        return LANGUAGE
    if os.path.isdir(name):
        config = read_config(name)
    else:
        from transformers import PretrainedConfig

        config, _ = PretrainedConfig.get_config_dict(name)
    if "pretrained_cfg" in config:
        return IMAGES
    if any(kind.endswith("ForSequenceClassification") for kind in config.get("architectures") or ()):
        return TEXTS
    return LANGUAGE


def module_for(name: str, kind: Kind, base: str | None) -> dict[str, Any]:
    """Return the entry ``model`` of a configuration that evaluates an export."""
    if _is_adapter(name):
        return {"class_path": f"{_PACKAGE}.llm.finetune.adapted.AdaptedLM", "init_args": {"name": name, "base": base}}
    if base is not None:
        raise RefusalError("--base only applies to a LoRA adapter, and this is a whole model")
    return {"class_path": kind.module, "init_args": {"name": name}}


def _is_adapter(name: str) -> bool:
    return Path(name, adapters.CONFIG).is_file()


def of_data(data: Any) -> Kind | None:
    """Return the kind of the entry ``data`` of a configuration; ``None`` for the data module of any other recipe or project."""
    module, _, name = str((data or {}).get("class_path")).rpartition(".")
    if not module.startswith((f"{_PACKAGE}.", "recipes.")):
        return None
    return next((kind for kind in (IMAGES, TEXTS, LANGUAGE) if kind.data == name), None)


def data_options(checkpoint: str, kind: Kind) -> dict[str, Any]:
    """Return the options of the data module in the last fit of a run, if its configuration can be found."""
    for file in _configurations(Path(checkpoint).expanduser()):
        config = read_yaml(file)
        is_of_fit = isinstance(config, dict) and not config.keys() & {"verbose", "return_predictions"}
        if is_of_fit and of_data(config.get("data")) == kind:
            return dict(config["data"].get("init_args", {}))
    return {}


def _configurations(source: Path) -> list[Path]:
    """Return the configurations in the logs of a hosted machine, or in those next to a checkpoint, the newest first."""
    if os.path.isfile(source / places.LOGS):
        file = Path((source / places.LOGS).read_text(encoding="utf-8"), "config.yaml")
        return [file] if file.is_file() else []
    if source.parent.name != "checkpoints":
        return []
    files = source.parent.parent.glob("version_*/config.yaml")
    return sorted(files, key=lambda file: (len(file.parent.name), file), reverse=True)
