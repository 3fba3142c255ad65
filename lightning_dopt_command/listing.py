"""``dopt list``: print all methods and components. It parses the package's sources, since importing torch takes seconds."""

from __future__ import annotations

import ast
import re
from dataclasses import dataclass
from functools import cache
from importlib.util import find_spec
from pathlib import Path

_ARXIV = re.compile(r"arXiv[ :](\d{4}\.\d{4,5})")
_KINDS = {
    "schedules (when)": ("schedules.py", "When"),
    "tensors (what)": ("what.py", "What"),
    "combine": ("combine", "Combine"),
    "outer optimizers": ("outer", "Outer"),
    "apply": ("apply.py", "Apply"),
    "merge (of a delayed result)": ("apply.py", "Merge"),
    "corrections": ("corrections", "Correction"),
}
"""Components known by their class names: location of their kind, and its base class."""


@dataclass(frozen=True)
class Method:
    """A published method."""

    name: str
    family: str
    title: str
    papers: str


def version() -> str:
    """The version of the package."""
    return str(ast.literal_eval(_assigned("__init__.py", "__version__")))


def methods() -> dict[str, Method]:
    """All methods by name, in the order of ``plans.__all__`` and with its headings as families."""
    source = (_root() / "plans" / "__init__.py").read_text()
    names = source.partition("__all__ = [")[2].partition("\n]")[0].splitlines()[1:]
    defined, found, family = _definitions("plans"), {}, ""
    places = [defined[name].place for name in re.findall(r'^    "(\w+)",$', source, re.MULTILINE)]
    for line in names:
        entry = line.strip().rstrip(",")
        if entry.startswith("#"):
            family = entry.lstrip("# ")
            continue
        name = ast.literal_eval(entry)
        own = defined[name]
        alone = places.count(own.place) == 1  # then the module's docstring has the title
        title = own.place.read_text().split('"""')[1] if alone else own.doc
        found[name] = Method(name, family, plain(title), papers(own.doc))
    return found


def papers(doc: str) -> str:
    """Extract the papers from the ``Source:`` of a docstring, with links."""
    source = re.search(r"^Source: (.*?)(?:\n\n|\Z)", doc, re.MULTILINE | re.DOTALL)
    sentence = re.split(r"\. (?=[A-Z])", plain(source[1]))[0].rstrip(".") if source else ""
    numbers = list(_ARXIV.finditer(sentence))
    named = sentence[: numbers[-1].end()] if numbers else sentence  # remarks follow
    return _ARXIV.sub(r"https://arxiv.org/abs/\1", named)


def components() -> dict[str, dict[str, tuple[str, str]]]:
    """Class and title of all components of a plan, by kind and name."""
    found = {kind: _registered(place) for kind, place in (("topologies", "topology"), ("codecs", "compress"))}
    return found | {kind: _derived(place, base) for kind, (place, base) in _KINDS.items()}


def text() -> str:
    """The output of ``dopt list``."""
    registered = _pairs("strategies/__init__.py", "NAMES") | _pairs("strategies/named.py", "NAMES")
    lines = [
        "methods: `dopt describe NAME` explains one, ReplicaStrategy(plan=NAME) trains with it,",
        "         and methods with a * are also strategies: Trainer(strategy=NAME)",
    ]
    family = ""
    for method in methods().values():
        if method.family != family:
            family = method.family
            lines += ["", family]
        lines += _entry(method.name + "*" * (method.name in registered), method.title, 22)
        lines += _entry("", method.papers, 22)
    lines += ["", "strategies without a plan"]
    for name, title in ast.literal_eval(_assigned("strategies", "WITHOUT_PLAN")).items():
        lines += _entry(f"{name}*", title, 22)
    for kind, members in components().items():
        lines += ["", kind]
        for name, (cls, title) in members.items():
            lines += _entry(name if name == cls else f"{name:<23} {cls}", title, 24 if name == cls else 46)
    return "\n".join(lines)


# ---------------------------------------------------------------------- reading sources


@dataclass(frozen=True)
class _Definition:
    """A class or function at the top level of a file."""

    doc: str
    place: Path
    bases: tuple[str, ...]
    abstract: bool


@cache
def _root() -> Path:
    spec = find_spec("lightning_dopt")
    assert spec is not None
    assert spec.origin is not None
    return Path(spec.origin).parent


@cache
def _sources(place: str) -> dict[Path, str]:
    """Return the text of a file of the package, or of all files of a folder."""
    path = _root() / place
    return {file: file.read_text() for file in (sorted(path.rglob("*.py")) if path.is_dir() else [path])}


def _assigned(place: str, name: str) -> str:
    """Return the source code of a constant: a dictionary literal, or one line."""
    for text in _sources(place).values():
        if found := re.search(rf"^{name}\b[^=\n]*= (\{{\n.*?^\}}|.*?$)", text, re.MULTILINE | re.DOTALL):
            return found[1]
    raise LookupError(f"{place} has no {name}")


def _pairs(place: str, name: str) -> dict[str, str]:
    """Names and classes in a dictionary literal."""
    return dict(re.findall(r'"(\w+)": (\w+)', _assigned(place, name)))


@cache
def _definitions(place: str) -> dict[str, _Definition]:
    """Classes and functions by name. This relies on the layout that the formatter and the linter enforce."""
    found = {}
    for file, text in _sources(place).items():
        for block in re.split(r"^(?=class |def )", text, flags=re.MULTILINE)[1:]:
            name, bases = re.findall(r"^\w+ (\w+)(?:\(([\w, .]*)\))?", block)[0]
            doc = re.search(r':\n    r?"""(.*?)"""', block, re.DOTALL)
            plain = re.sub(r"^    ", "", doc[1], flags=re.MULTILINE) if doc else ""
            found[name] = _Definition(plain, file, tuple(bases.split(", ")), "@abstractmethod" in block)
    return found


def _registered(place: str) -> dict[str, tuple[str, str]]:
    """Components with registered names, from ``registry.py``."""
    defined = _definitions(place)
    return {name: (cls, plain(defined[cls].doc)) for name, cls in _pairs(f"{place}/registry.py", "_CLASSES").items()}


def _derived(place: str, base: str) -> dict[str, tuple[str, str]]:
    """Public non-abstract subclasses of ``base``, by class name."""
    defined = _definitions(place)

    def derives(name: str) -> bool:
        bases = defined[name].bases if name in defined else ()
        return base in bases or any(map(derives, bases))

    ready = [name for name, own in defined.items() if derives(name) and not own.abstract]
    return {name: (name, plain(defined[name].doc)) for name in sorted(ready) if not name.startswith("_")}


def plain(doc: str) -> str:
    """Return the first paragraph of a docstring on one line, without markup."""
    return re.sub(r":\w+:`~?(?:[\w.]*\.)?(\w+)`", r"\1", " ".join(doc.partition("\n\n")[0].split())).replace("``", "")


def _entry(name: str, text: str, width: int) -> list[str]:
    return [f"  {name:<{width}}{' ' * (len(name) >= width)}{text}".rstrip()] if text else []
