"""``dopt list``: one screen for most users, or a part of the whole list."""

from __future__ import annotations

from collections.abc import Sequence
from difflib import get_close_matches
from pathlib import Path
from textwrap import shorten

from lightning_dopt_command.errors import BadInputError

LIST = Path(__file__).with_name("list.txt")
"""The output of ``dopt list --all``; see :mod:`lightning_dopt.cli.listing`."""
WIDTH = 100
HELP = """usage: dopt list [GROUP | NAME | --all]

  dopt list        the strategies that most users need, and the groups of all methods and components
  dopt list GROUP  each entry of a group, with its paper
  dopt list NAME   one entry
  dopt list --all  every group"""

FIRST = {
    "adaptive_ddp": "for machines that are close: DDP with gradients compressed as the link demands",
    "slow_link": "for machines that are far apart or unreliable: local steps, then small messages",
    "fast_gossip": "for many machines: each averages with one neighbor at a time, in eight bits",
    "pooled": "behind a slow link, if each machine has classes of its own",
    "sharded": "for a model that does not fit on one device; behind slow links qsdp or pipeline",
    "s3://bucket/run": "for machines that share only a bucket or a folder",
}
GROUPS = {
    "local": ("local steps",),
    "compressed": ("compressed gradients",),
    "optimizers": ("optimizers",),
    "gossip": ("gossip",),
    "federated": ("federated",),
    "partial": ("parts of the model",),
    "strategies": ("strategies",),
    "topologies": ("topologies",),
    "codecs": ("codecs",),
    "schedules": ("schedules",),
    "tensors": ("tensors",),
    "combine": ("combine",),
    "outer": ("outer",),
    "apply": ("apply", "merge"),
    "corrections": ("corrections",),
}
"""The beginnings of each group's headings in the whole list."""


def answer(words: Sequence[str]) -> str:
    """Return the output of ``dopt list``.

    Raises:
        BadInputError: no group and no entry has that name.
    """
    whole = LIST.read_text(encoding="utf-8").rstrip()
    if "-h" in words or "--help" in words:
        return HELP
    if "--all" in words:
        return whole
    legend, *sections = whole.split("\n\n")
    groups = {name: [text for text in sections if text.startswith(heads)] for name, heads in GROUPS.items()}
    if not words:
        return _overview(groups)
    asked = " ".join(words)
    if asked in groups:
        return "\n\n".join([legend] * any("*  " in text for text in groups[asked]) + groups[asked])
    entries = [entry for text in sections for entry in _entries(text).items()]
    if found := [text for name, text in entries if name.lower() == asked.lower()]:
        return "\n".join(found)
    near = get_close_matches(asked, [*groups, *dict(entries)], n=1)
    if near:
        raise BadInputError(f"unknown group {asked!r}: did you mean {near[0]!r}?")
    raise BadInputError(f"unknown group {asked!r}: one of {', '.join(groups)}, or --all")


def _entries(section: str) -> dict[str, str]:
    """Return the lines of each entry by its name."""
    entries, name = dict[str, str](), ""
    for line in section.splitlines()[1:]:
        if line.startswith("   "):
            entries[name] += f"\n{line}"
        else:
            name = line.split()[0].rstrip("*")
            entries[name] = line
    return entries


def _overview(groups: dict[str, list[str]]) -> str:
    lines = ["Strategies that most users need: Trainer(strategy=NAME), or dopt fit --trainer.strategy NAME", ""]
    lines += [f"  {name:<17}{about}" for name, about in FIRST.items()]
    lines[-1] += " (dopt fit)"
    lines += ["", "For machines that fail, leave, join or differ in speed: slow_link under `dopt host` and `dopt join`"]
    lines += ["", "Groups: `dopt list GROUP` shows one with its papers, `dopt list --all` all", ""]
    for group, sections in groups.items():
        names = [name for text in sections for name in _entries(text)]
        lines.append(f"  {group:<13}{len(names):>2}  {shorten(', '.join(names), WIDTH - 19, placeholder=' ...')}")
    return "\n".join([*lines, "", "`dopt describe METHOD` shows the options, bytes and memory of a method."])
