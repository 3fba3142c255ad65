"""YAML within limits, and without keys that silently replace each other."""

from __future__ import annotations

import re
from typing import Any

import yaml

from lightning_dopt.files import limits
from lightning_dopt.files.text import File, FileError, first_line, read_text

_SafeLoader: Any = getattr(yaml, "CSafeLoader", yaml.SafeLoader)
_MERGE = "tag:yaml.org,2002:merge"
_INDENT = re.compile(r"^[ \u00a0]*(-[ \u00a0]+)?([\w.]+:[ \u00a0]+)?", re.MULTILINE)
_FENCE = re.compile(r"^```(ya?ml)? *$", re.MULTILINE)


class _PlainData(_SafeLoader):
    """Reads plain data and leaves out objects, which hyperparameters may hold."""


_PlainData.add_multi_constructor("", lambda loader, tag, node: None)


def read_yaml(file: File) -> Any:
    """Return the plain data in a YAML file; objects with a tag become ``None``.

    Raises:
        FileError: see :func:`yaml_text`.
    """
    text = yaml_text(file)
    try:
        return yaml.load(text, _PlainData)
    except (yaml.YAMLError, ValueError) as error:
        raise _refusal(str(file), text, error) from error


def yaml_text(file: File) -> str:
    """Return the text of a YAML file that any loader can load safely.

    Raises:
        FileError: as :func:`lines` and :func:`check_yaml`, or the text is no YAML.
    """
    text = read_text(file, size=limits.CONFIG_BYTES + 1)  # enough to tell that it is too large
    _check_size(text, str(file))
    if "\u00a0" in text:  # web pages indent with spaces that do not break
        text = _INDENT.sub(lambda indent: indent[0].replace("\u00a0", " "), text)
    text = _FENCE.sub("", text)  # copied with an example
    text = re.sub(r"\n---\s*\Z", "\n", text)
    try:
        check_yaml(text, str(file))
    except yaml.YAMLError as error:
        raise _refusal(str(file), text, error) from error
    return text


def check_yaml(text: str, name: str) -> None:
    """Check YAML against :mod:`lightning_dopt.files.limits` and for repeated keys, without expanding its aliases.

    Args:
        text: The YAML.
        name: Its file or option, for messages.

    Raises:
        FileError: the text is too large or too deep, or has a key twice with different values.
        yaml.YAMLError: the text is no YAML.
    """
    _check_size(text, name)
    try:
        _check_extent(text, name)
    except yaml.scanner.ScannerError as error:
        # Newer versions of PyYAML meet a limit of their own as they look ahead.
        if "nesting depth" in str(error.problem):
            _check_extent(text[: error.problem_mark.index], name)
        raise
    root = yaml.compose(text, _SafeLoader)
    if root is not None:
        _check_keys(root, name, (), {})


def _check_size(text: str, name: str) -> None:
    if len(text.encode(errors="replace")) > limits.CONFIG_BYTES:
        raise FileError(f"{name}: a configuration has at most {limits.CONFIG_BYTES // 10**6} MB")


def _check_extent(text: str, name: str) -> None:
    """Follow the parser's events, which need no recursion: the composer's overflows the stack."""
    anchors: dict[str, tuple[int, int] | None] = {}  # values and levels; None while it is open
    open_: list[list[Any]] = [[None, 0, 0]]  # anchor, values before it, levels below it
    values = aliased = 0
    for event in yaml.parse(text, _SafeLoader):
        levels, cause = 0, ""
        if isinstance(event, yaml.ScalarEvent):
            size = 1 + len(event.value) // 100  # aliases of a long text take memory too
            values += size
            if event.anchor:
                anchors[event.anchor] = size, 0
        elif isinstance(event, yaml.CollectionStartEvent):
            open_.append([event.anchor, values, 0])
            values += 1
            if event.anchor:
                anchors[event.anchor] = None
        elif isinstance(event, yaml.CollectionEndEvent):
            anchor, before, below = open_.pop()
            levels = below + 1
            if anchor:
                anchors[anchor] = values - before, levels
        elif isinstance(event, yaml.AliasEvent):
            extent = anchors.get(event.anchor, (0, 0))  # the composer reports unknown ones
            size, levels = extent or (0, 0)
            values += size
            aliased += size
            if extent is None:
                cause = f"*{event.anchor} stands within its own value"
            elif aliased > limits.ALIASED_VALUES:
                cause = f"aliases stand for more than {limits.ALIASED_VALUES:,} values"
        open_[-1][2] = max(open_[-1][2], levels)
        if len(open_) - 1 + levels > limits.CONFIG_DEPTH:
            cause = f"nested more than {limits.CONFIG_DEPTH} levels deep"
        if cause:
            raise FileError(f"{name}, line {event.start_mark.line + 1}: {cause}")


def _check_keys(node: Any, name: str, path: tuple[str, ...], seen: dict[tuple[str, ...], tuple[Any, Any]]) -> None:
    """Refuse a key that a mapping has twice, also as ``a.b`` and as ``b`` under ``a``; ``seen`` has key and value by path."""
    if isinstance(node, yaml.SequenceNode):
        for entry in node.value:
            _check_keys(entry, name, path, {})
    elif isinstance(node, yaml.ScalarNode):
        if node.tag.endswith(":int") and re.fullmatch(r"0+[1-7][0-7]+", node.value):
            place = f"{name}, line {node.start_mark.line + 1}"
            raise FileError(f"{place}: {node.value} means {int(node.value, 8)} in YAML; omit the zero, or quote a text")
    else:
        own: dict[tuple[str, str], tuple[Any, Any]] = {}
        for key, value in node.value:
            if not isinstance(key, yaml.ScalarNode) or key.tag == _MERGE:  # later keys may replace merged ones
                _check_keys(value, name, path, {})
                continue
            inner = (*path, *key.value.split("."))
            if len(inner) > limits.CONFIG_DEPTH:
                place = f"{name}, line {key.start_mark.line + 1}"
                raise FileError(f"{place}: nested more than {limits.CONFIG_DEPTH} levels deep")
            _check_same(own.setdefault((key.tag, key.value), (key, value)), key, value, name)
            if key.tag.endswith(":str") and not isinstance(value, yaml.MappingNode):
                _check_same(seen.setdefault(inner, (key, value)), key, value, name)
            _check_keys(value, name, inner, seen)


def _check_same(first: tuple[Any, Any], key: Any, value: Any, name: str) -> None:
    if first[1] is not value and _content(first[1]) != _content(value):
        one, other = first[0].start_mark.line + 1, key.start_mark.line + 1
        where = f"twice in line {one}" if one == other else f"in lines {one} and {other}"
        raise FileError(f"{name}: {key.value!r} is {where}, and the second would replace the first; join them")


def _content(node: Any) -> Any:
    if isinstance(node, (list, tuple)):
        return [_content(entry) for entry in node]
    return node.tag, node.value if isinstance(node, yaml.ScalarNode) else _content(node.value)


def _refusal(name: str, text: str, error: Exception) -> FileError:
    mark = getattr(error, "problem_mark", None)
    if mark is None:
        return FileError(f"{name}: not YAML: {first_line(error)}")
    cause = ", ".join(filter(None, (getattr(error, "context", None), getattr(error, "problem", None))))
    line = "".join(text.split("\n")[mark.line : mark.line + 1])
    if re.match(r" *\t", line):
        cause = "indented with a tab; use spaces"
    elif "another document" in cause:
        cause = "--- begins a second document; join both, or give each file with its own -c"
    return FileError(f"{name}, line {mark.line + 1}: not YAML: {cause}")
