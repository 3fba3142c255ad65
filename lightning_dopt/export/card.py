"""The model card of an export: base model, data, options, losses, and the code that loads it."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import yaml

from lightning_dopt.export import division
from lightning_dopt.files.terminal import printable
from lightning_dopt.lowrank.notes import OTHER_DATA
from lightning_dopt_command import atomic

_MARK = "<!-- Written by dopt export. Remove this line, and a later export keeps this file. -->"
_HUB_NAME = re.compile(r"\w[\w.-]*(/[\w.-]+)?")
_IMPORTS = ("lightning_dopt.lowrank", "peft", "safetensors.torch", "timm", "torch", "transformers")


def write(folder: Path, about: Mapping[str, Any], code: str, step: str) -> None:
    """Write the card as ``README.md``, or as ``model_card.md`` if the folder has a README of the user's.

    Args:
        folder: Has the exported model.
        about: The description in the checkpoint. Its ``card`` may have ``base``, ``task``, ``data``, ``options``, and the
            ``metrics`` of each step by name.
        code: Loads the model from ``FOLDER``.
        step: Continues "the model", such as " of step 7".
    """
    for file in (folder / "README.md", folder / "model_card.md"):
        if not file.exists() or _MARK.encode() in file.read_bytes():
            atomic.write(file, _text(folder, about, code, step).encode(), durable=False)
            return


def _text(folder: Path, about: Mapping[str, Any], code: str, step: str) -> str:
    facts = {"base": about.get("start", about).get("name"), **about.get("card", {})}
    name = folder.resolve().name
    summary = f"This is the model{step}, trained with lightning_dopt."
    if facts["base"]:
        summary += f" Its base model is {_literal(facts['base'])}."
    if facts.get("merged") or "merges" in about or "lora" in about:
        summary += " The LoRA adapter is merged into the weights."
    elif about.get("kind") == "peft":
        summary += " The folder holds an adapter, which needs the base model."
    if any(each.get("init") == "svd" for each in about.get("low_rank", ())):
        summary += f" Its pretrained layers were shrunk to a low rank. **{OTHER_DATA.capitalize()}.**"
    if facts.get(division.MARK) is not None:
        summary += f" **{division.NOTE.capitalize()}.**"
    parts = [_metadata(about, facts), _MARK, f"# {_literal(name)}", summary, "## Load it", _usage(folder, name, code)]
    if facts.get("metrics"):
        parts += ["## Losses", _metrics(facts["metrics"])]
    if facts.get("data"):
        parts += ["## Data", _table("data", facts["data"])]
    if facts.get("options"):
        parts += ["## Options", _table("option", facts["options"])]
    return printable("\n\n".join(parts)) + "\n"


def _metadata(about: Mapping[str, Any], facts: Mapping[str, Any]) -> str:
    """Return the header that the hub reads. It rejects a folder as a base model."""
    entries = {"library_name": about.get("kind"), "pipeline_tag": facts.get("task"), "tags": ["lightning_dopt"]}
    if _HUB_NAME.fullmatch(facts["base"] or ""):
        entries["base_model"] = facts["base"]
    return f"---\n{yaml.safe_dump({key: value for key, value in entries.items() if value})}---"


def _usage(folder: Path, name: str, code: str) -> str:
    if not code.startswith("module."):
        code = f"model = {code}"
    if (folder / "tokenizer_config.json").exists():
        code += "\ntokenizer = transformers.AutoTokenizer.from_pretrained(FOLDER)"
    imports = [f"import {module}" for module in _IMPORTS if re.search(rf"[ (]{module}\.", code)]
    if re.search(r"\bmodule\b", code):
        code = f"# `module` is a new instance of the trained LightningModule, with the same arguments.\n{code}"
    return "\n".join(["```python", *imports, "", with_folder(code, name), "```"])


def with_folder(code: str, folder: str) -> str:
    """Return the code that loads a model, with a path in place of ``FOLDER``."""
    if '"local-dir:" + FOLDER' in code:
        return code.replace('"local-dir:" + FOLDER', repr(f"local-dir:{folder}"))
    return code.replace("FOLDER", repr(folder))


def _metrics(by_step: Mapping[str, Mapping[str, float]]) -> str:
    lines = ["| step | metric | value |", "|---|---|---|"]
    for step, metrics in by_step.items():
        lines += [f"| {step} | {_literal(name)} | {value:.4g} |" for name, value in metrics.items()]
    return "\n".join(lines)


def _table(title: str, values: Mapping[str, Any]) -> str:
    rows = [f"| {name} | {_literal(value)} |" for name, value in values.items()]
    return "\n".join([f"| {title} | value |", "|---|---|", *rows])


def _literal(value: Any) -> str:
    """Format a value as code, so that the name of a file or a class is never read as Markdown."""
    if not isinstance(value, str):
        value = json.dumps(value, ensure_ascii=False)
    text = " ".join(value.split()).replace("`", "'").replace("|", "\\|")
    return f"`{text}`"
