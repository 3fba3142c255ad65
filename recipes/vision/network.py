"""Find a timm model by its name, and fit its head to the classes of a run."""

from __future__ import annotations

from difflib import get_close_matches
from pathlib import Path
from typing import Any

import timm
from huggingface_hub import hf_hub_download
from torch import nn

from lightning_dopt.errors import RefusalError
from lightning_dopt.export.division import BY_COUNT
from lightning_dopt.lightning import rank_zero_warn
from lightning_dopt.pretrained.config_file import read_config

from .._common.classifier import places_in_head, reorder
from .._common.wording import listed


def timm_name(name: str) -> str:
    """Return what ``timm.create_model`` takes for a name, a repository or a folder."""
    if ":" in name:
        return name
    if Path(name, "config.json").expanduser().is_file():
        if not isinstance(read_config(name).get("architecture"), str):
            raise RefusalError(
                f"--model.name {name}: its config.json names no 'architecture', so it is not a timm model"
            )
        return f"local-dir:{Path(name).expanduser()}"
    bare = name.removeprefix("timm/")
    if "/" in bare:
        return f"hf-hub:{name}"
    known = {*timm.list_models(), *timm.list_pretrained()}
    if bare not in known:
        near = get_close_matches(bare, known, n=1)
        hint = f"did you mean {near[0]!r}?" if near else "see timm.list_pretrained()"
        raise RefusalError(f"--model.name {name}: not a timm model, and not a folder with a config.json: {hint}")
    return bare


def source_config(name: str) -> dict[str, Any]:
    """Return the ``config.json`` of a folder or a repository; nothing for one of timm's own names."""
    source, _, place = name.partition(":")
    if source == "local-dir":
        return read_config(place)
    if source not in ("hf-hub", "hf_hub"):
        return {}
    settings, _, arguments = timm.models.load_model_config_from_hf(place)
    return {"pretrained_cfg": settings, "model_args": arguments, "label_names": settings.get("label_names")}


def began_by_count(name: str) -> bool:
    """Check for an export of ours that may have been trained on all but a number of images. Older ones do not say so."""
    source, _, place = name.partition(":")
    if not place:
        return False
    try:
        if source != "local-dir":
            repository, _, revision = place.partition("@")
            place = str(Path(hf_hub_download(repository, "config.json", revision=revision or None)).parent)
        config = read_config(place)
    except (OSError, ValueError):  # timm reports the cause
        return True
    return bool(config.get(BY_COUNT, any(key.startswith("lightning_dopt.") for key in config)))


def head_of(model: Any) -> nn.Module:
    """Return the classifier; distilled models have two."""
    head = model.get_classifier()
    return nn.ModuleList(head if isinstance(head, tuple) else [head])


def fit_head(model: Any, name: str, classes: list[str]) -> None:
    """Keep the trained head if it has these classes, in any order. Otherwise reset it: timm keeps any of the same size."""
    known = model.pretrained_cfg.get("label_names") or []
    places = places_in_head(known, classes)
    layers = [layer for layer in head_of(model).modules() if isinstance(layer, nn.Linear | nn.Conv2d)]
    for layer in layers:
        if places is None:
            layer.reset_parameters()
        elif len(layer.weight) == len(classes):
            reorder(layer.parameters(), places)
    if known and places is None:
        rank_zero_warn(
            f"--model.name {name}: its trained head is replaced by a random one, since it has the classes {listed(known)}, "
            f"and the data has {listed(classes)}; to keep the head, list its classes in --data.classes"
        )
