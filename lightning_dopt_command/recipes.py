"""``dopt recipes``: list, copy and run what comes with the package, and find a configuration by its name."""

from __future__ import annotations

import re
import runpy
import sys
from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import suppress
from difflib import get_close_matches
from pathlib import Path
from textwrap import indent

from lightning_dopt_command.errors import BadInputError
from lightning_dopt_command.recipe_imports import FOLDER

HELP = """usage: dopt recipes [GROUP | --all | copy NAME [--force] | run NAME [OPTION ...]]

  dopt recipes                    the recipes that most users need, and the groups of the others
  dopt recipes GROUP              the name of each recipe of a group, and what it does; --all for every group
  dopt recipes copy NAME          write its YAML file and its sample data into the current folder
  dopt recipes copy NAME --force  also where that replaces an edited copy
  dopt fit -c NAME [OPTION ...]   run it without a copy
  dopt recipes run NAME [OPTION ...]
                                  run a comparison, which prints a table; --help lists its options"""

_FINETUNE = "transformers peft datasets safetensors timm torchvision"
_PACKAGES = {
    **dict.fromkeys([*_FINETUNE.split(), "PIL"], _FINETUNE),
    **dict.fromkeys(["sklearn", "scipy"], "scikit-learn"),
    **{name: name for name in ("mpe2", "mcp", "matplotlib", "diffusers", "torch_geometric", "diffsort")},
}
"""What to install for each module that recipes import."""
_FIRST = {
    "dopt fit -c llm/finetune": "fine-tune a language model on texts or chats, whole or with LoRA",
    "dopt fit -c llm/finetune_split": "the same with its layers divided between machines",
    "dopt fit -c vision/finetune": "fine-tune a pretrained timm model on your images",
    "dopt fit -c llm/pretrain": "pre-train the architecture of a language model on your texts",
    "dopt fit -c llm/classify": "fine-tune a classifier of texts",
    "dopt fit -c llm/private": "fine-tune LoRA adapters with differential privacy",
    "dopt fit -c vision/mlp": "the smallest task, to try any --trainer.strategy",
    "dopt recipes run demo": "compare slow_link with DDP on this machine",
}
_PAPERS = {
    "dopt recipes run row_stochastic": "gossip between ranks with different amounts of data",
    "dopt recipes run clapping": "compressed messages between the stages of a pipeline",
    "dopt recipes run crnet": "a transformer of low-rank differences between its blocks",
    "dopt recipes run sparkle": "decentralized bilevel optimization on non-IID data",
    "dopt recipes run dsoba": "the same with plain gossip",
}
_GROUPS = {
    "llm": "language models under each family of methods",
    "vision": "image classifiers; gossip and federated learning on non-IID data",
    "agents": "teams of language models and classifiers",
    "audit": "what messages reveal of the training data",
    "bilevel": "data cleaning and hyperparameters by bilevel optimization",
    "corrections": "noisy links, proxies and second gradients",
    "diffusion": "a diffusion model, and sampling on several ranks",
    "graphs": "graph networks over several ranks",
    "learning": "learning without plain backpropagation",
    "measures": "sharpness, conflicts and other measures of training",
    "messages": "agents that learn what to send, and to whom",
    "networks": "binary, very deep and smooth networks",
    "objectives": "unusual losses and classic optimizers",
    "tuning": "hyperparameters and architectures by gradients",
    "other": "min-max games, gradient coding, model merging and more",
}
_COMMAND = re.compile(r'"""``(?:python -m|dopt recipes run) [^`]+``[^:]*: (.+?)(?:""")?\n')
"""The first line of a recipe that is a program."""


def files() -> dict[str, Path]:
    """The YAML file of each recipe by its name, such as ``llm/finetune``; those for the user's own data come first."""
    found = sorted(FOLDER.rglob("*.yaml"), key=lambda file: (file.stem != "finetune", _name(file)))
    return {_name(file): file for file in found}


def comparisons() -> dict[str, str]:
    """What each recipe that is a program shows, by its name, such as ``graphs/tide``."""
    found = {}
    for file in FOLDER.rglob("*.py"):
        if head := _COMMAND.match(file.read_text(encoding="utf-8")):
            found[_name(file)] = head[1].replace("``", "")
    return dict(sorted(found.items()))


def run(words: Sequence[str]) -> None:
    """Run ``dopt recipes run NAME ...``, as ``python -m`` would."""
    if not words or words[0] not in comparisons():
        if words and words[0] in files():
            raise BadInputError(f"{words[0]!r} is a configuration: run it with `dopt fit -c {words[0]}`")
        raise BadInputError(f"unknown comparison {''.join(words[:1])!r}: {_hint(''.join(words[:1]), comparisons())}")
    file = next(file for file in FOLDER.rglob("*.py") if _name(file) == words[0]).relative_to(FOLDER).with_suffix("")
    before, sys.argv = sys.argv, list(words)
    try:
        runpy.run_module(f"lightning_dopt.recipes.{'.'.join(file.parts)}", run_name="__main__", alter_sys=True)
    except ImportError as error:
        refuse_missing_extra(error)
        raise
    finally:
        sys.argv = before


def refuse_missing_extra(error: Exception) -> None:
    """Raise :class:`BadInputError` if the cause of an error is a library that one of the extras installs."""
    missing = re.search(r"No module named '(\w+)'", str(error))
    if missing is not None and missing[1] in _PACKAGES:
        raise BadInputError(f"this recipe needs {missing[1]}: pip install {_PACKAGES[missing[1]]}") from error


def answer(words: Sequence[str]) -> str:
    """Run ``dopt recipes``, but for ``run``."""
    if "-h" in words or "--help" in words:
        return HELP
    asked = words[1:] if list(words[:1]) == ["list"] else words
    if not asked:
        return _overview()
    if len(asked) == 1 and asked[0] not in ("copy", "run"):
        return _listing(asked[0].rstrip("/"))
    names = [word for word in words[1:] if word != "--force"]
    if words[0] != "copy" or len(names) != 1:
        raise BadInputError(f"takes a group, `--all`, `copy NAME [--force]` or `run NAME`, got {' '.join(words)}")
    if names[0] not in files():
        raise BadInputError(f"unknown recipe {names[0]!r}: {_hint(names[0], files())}")
    return _copy(files()[names[0]], force="--force" in words)


def _name(file: Path) -> str:
    return file.relative_to(FOLDER).with_suffix("").as_posix().removeprefix("papers/").removesuffix("/__main__")


def _group(name: str) -> str:
    folder = name.partition("/")[0]
    if folder in _GROUPS:
        return folder
    return "other"


def _overview() -> str:
    counts = Counter(map(_group, {*files(), *comparisons()}))
    return "\n\n".join(
        [
            "Begin with one of these. `dopt recipes copy llm/finetune` copies a recipe to edit it.",
            indent(_listed(_FIRST), "  "),
            "These test the claims of the five founding papers.",
            indent(_listed(_PAPERS), "  "),
            "Groups, mostly of recipes for single papers: `dopt recipes GROUP` lists one, `--all` all.",
            indent(_listed({group: f"{counts[group]:>2}  {about}" for group, about in _GROUPS.items()}), "  "),
        ]
    )


def _listing(group: str) -> str:
    """List the recipes of a group, or all, or the one with this name."""
    kinds = {
        "Configurations: `dopt fit -c NAME` trains one, `dopt recipes copy NAME` copies it to this folder.": {
            name: _summary(file) for name, file in files().items()
        },
        "Comparisons: `dopt recipes run NAME` prints a table within minutes.": comparisons(),
    }
    parts = []
    for head, summaries in kinds.items():
        chosen = {name: text for name, text in summaries.items() if group in ("--all", name, _group(name))}
        if chosen:
            parts += [head, _listed(chosen)]
    if not parts:
        raise BadInputError(f"unknown group {group!r}: {_hint(group, [*_GROUPS, *files(), *comparisons()])}")
    return "\n\n".join(parts)


def with_files(words: Sequence[str]) -> list[str]:
    """Replace the names of recipes after ``-c`` in a command line by their files. A file of the user's goes first.

    Raises:
        BadInputError: neither a file nor a recipe has that name.
    """
    result: list[str] = []
    for word in words:
        option, equals, value = word.partition("=")
        if result[-1:] in (["-c"], ["--config"]):
            result.append(_file(word))
        elif equals and option in ("-c", "--config"):
            result.append(f"{option}={_file(value)}")
        else:
            result.append(word)
    return result


def _file(given: str) -> str:
    # jsonargparse also takes a configuration as text, an address, `~/file` or `-`.
    if not re.fullmatch(r"[\w./][\w./-]*", given) or (Path(given).exists() and not Path(given).is_dir()):
        return given
    if given.endswith(".ckpt") and Path(given).is_dir():
        raise BadInputError(f"-c {given}: is a checkpoint; to continue a run from it, use --ckpt_path")
    in_checkout = re.fullmatch(r"recipes/(?:papers/)?(.*)\.yaml", given)  # as the head of each file says
    name = in_checkout[1] if in_checkout else given
    if name not in files():
        raise BadInputError(f"-c {given}: File does not exist, nor a recipe of that name: {_hint(name, files())}")
    return str(files()[name])


def _listed(summaries: dict[str, str]) -> str:
    width = max(map(len, summaries), default=0)
    return "\n".join(f"{name:<{width}}  {summary}" for name, summary in summaries.items())


def _hint(name: str, names: Iterable[str]) -> str:
    name = name.removesuffix(".yaml")
    near = [known for known in names if known.endswith(f"/{name}")] or get_close_matches(name, names, n=1)
    if near:
        return f"did you mean {' or '.join(map(repr, near))}?"
    return "`dopt recipes` lists the recipes"


def _summary(file: Path) -> str:
    return file.read_text(encoding="utf-8").partition("\n")[0].removeprefix("# ")


def _copy(recipe: Path, force: bool) -> str:
    samples = sorted(recipe.with_suffix("").glob("*.jsonl"))
    own = Path(recipe.name) if force else _name_of_copy(recipe)
    kept = [file.name for file in samples if Path(file.name).exists()]
    copies = {own: recipe.read_bytes()} | {
        Path(file.name): file.read_bytes() for file in samples if file.name not in kept
    }
    if samples:  # without a path, the copy would read the package's file
        entry = f" path: {samples[0].name}  # a file or a folder".encode()
        copies[own] = re.sub(rb" path: null.*", entry, recipe.read_bytes())
    try:
        if not force and own.exists() and own.read_bytes() != copies[own]:
            raise BadInputError(f"would overwrite {own}: use a different folder, or add --force")
        for copy, content in copies.items():
            copy.write_bytes(content)
    except OSError as error:
        raise BadInputError(f"cannot write {error.filename}: {error.strerror}") from error
    others = f", and kept your {', '.join(kept)} in place of the examples" if kept else ""
    return f"wrote {', '.join(map(str, copies))}{others}: run it with `dopt fit -c {own}`"


def _name_of_copy(recipe: Path) -> Path:
    """Return the recipe's own file name, unless a copy of another recipe has taken that."""
    usual = Path(recipe.name)
    namesakes = [file for file in files().values() if file.name == recipe.name and file != recipe]
    with suppress(OSError, ValueError):
        if _summary(usual) in map(_summary, namesakes):
            return Path(f"{recipe.parent.name}_{recipe.name}")
    return usual
