"""Configurations as people write them, for jsonargparse. The only file that relies on its private names."""

from __future__ import annotations

import os
import re
import types
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Literal, Union, get_args, get_origin

import jsonargparse.typing
from jsonargparse import ArgumentParser, get_loader
from jsonargparse._common import parser_context
from jsonargparse._typehints import ActionTypeHint
from jsonargparse._util import NestedArg
from yaml import YAMLError

from lightning_dopt._utils.patch import patched
from lightning_dopt.files import FileError, check_yaml, yaml_text
from lightning_dopt_command.errors import BadInputError

_NUMBER = re.compile(r"[-+]?\d+(\.\d*)?([eE]\+?\d{1,2})?")
_LONG = 16
"""Lists of plain values are checked here from this length on: jsonargparse copies the whole list for each element."""
_NEVER_NAMED_NONE = ("trainer.", "ckpt_path")
"""Options whose texts are paths and names of classes; for others, such as a reduction, ``none`` may be a value."""
_check_type: Any = ActionTypeHint._check_type


class Tolerant(ArgumentParser):
    """A parser that reads files with :mod:`lightning_dopt.files`, and ``1e4`` or ``None`` by the type of the option."""

    def parse_args(self, *args: Any, **kwargs: Any) -> Any:
        """See ``ArgumentParser``."""
        with _checked_files(), patched(ActionTypeHint, _check_type=_check_word):
            return super().parse_args(*args, **kwargs)

    def parse_object(self, *args: Any, **kwargs: Any) -> Any:
        """See ``ArgumentParser``."""
        with _checked_files():
            return super().parse_object(*args, **kwargs)

    def _check_value_key(self, action: Any, value: Any, key: str, cfg: Any, append: bool = False) -> Any:
        """Check a value of a file, or a word that the parser of an outer option has handed on."""
        if isinstance(value, _Verbatim) and isinstance(action, ActionTypeHint):
            with parser_context(parent_parser=self):
                return _check_word(action, str(value), append, cfg, self.parser_mode)
        value = str(value) if isinstance(value, _Verbatim) else value
        value = _meant(value, _hint(action), action.dest)
        is_text = isinstance(value, str) and str in _kinds(_hint(action)) and _takes_texts(action) and value != "null"
        if is_text and not append:
            return value
        if not append and (entries := _long_list(action, value)):
            return entries
        return super()._check_value_key(action, value, key, cfg, append)


class _Verbatim(str):
    """A word that jsonargparse hands on as it is, since it loads only values of the exact type ``str``."""


def _check_word(action: Any, value: Any, append: bool = False, cfg: Any = None, mode: str | None = None) -> Any:
    """Check a value of the command line, in place of ``ActionTypeHint._check_type``."""
    if isinstance(value, NestedArg) and _belongs_to_a_class(action, value.key):
        # Only the parser of that class knows the option's type.
        value = NestedArg(value.key, _Verbatim(value.val))
    elif isinstance(value, NestedArg) and isinstance(value.val, str):
        check_value(value.val, f"--{action.dest}.{value.key}")
    elif isinstance(value, str):
        value = _meant(value, _hint(action), action.dest)
        if isinstance(value, str) and not append and _is_text(action, value):
            value = _Verbatim(value)
        elif isinstance(value, str):
            check_value(value, f"--{action.dest}")
            with suppress(YAMLError):
                if value.startswith("[") and not append and (entries := _long_list(action, get_loader("yaml")(value))):
                    return entries
    checked = _check_type(action, value, append=append, cfg=cfg, mode=mode)
    return str(checked) if isinstance(checked, _Verbatim) else checked


def _belongs_to_a_class(action: Any, key: str) -> bool:
    """Whether ``--option.key`` sets an argument of a class, and not an entry of a dictionary."""
    kinds = [get_origin(kind) or kind for kind in _kinds(_hint(action))]
    is_mapping = any(kind is Any or (isinstance(kind, type) and issubclass(kind, Mapping)) for kind in kinds)
    return not is_mapping and {"class_path", "dict_kwargs"}.isdisjoint(key.split("."))


def _takes_texts(action: Any) -> bool:
    """Whether an option takes nothing but a text, a path, or a list of texts."""
    kinds = _kinds(_hint(action))
    others = [kind for kind in kinds if kind not in (str, Path, type(None)) and get_args(kind) != (str,)]
    return (str in kinds or Path in kinds) and not others and not action.choices


def _is_text(action: Any, word: str) -> bool:
    """Whether a word is meant as it was typed. ``[a, b]`` is a list if the option takes one and no such path exists."""
    takes_a_list = any(get_args(kind) for kind in _kinds(_hint(action)))
    is_list = takes_a_list and word.lstrip().startswith(("[", "- ")) and not os.path.lexists(word)
    return _takes_texts(action) and word != "null" and not is_list


def _long_list(action: Any, value: Any) -> list[Any] | None:
    """Return a long list of plain values as the option's type has them, or ``None`` for any other value."""
    lists = [kind for kind in _kinds(_hint(action)) if get_origin(kind) in (list, Sequence)]
    if isinstance(value, list) and len(value) >= _LONG and len(lists) == 1:
        with suppress(TypeError):
            return _plain(value, lists[0])
    return None


def _hint(action: Any) -> Any:
    return getattr(action, "_typehint", object)


def _kinds(hint: Any) -> tuple[Any, ...]:
    return get_args(hint) if get_origin(hint) in (Union, types.UnionType) else (hint,)


def _plain(value: Any, hint: Any) -> Any:
    """Return numbers or texts in nested lists as their type has them.

    Raises:
        TypeError: the type or the value is another one.
    """
    if isinstance(value, list) and get_origin(hint) in (list, Sequence) and get_args(hint):
        (inner,) = get_args(hint)
        return [_plain(entry, inner) for entry in value]
    if type(value) in (int, float, str, bool) and type(value) in _kinds(hint):
        return value
    if hint is float and type(value) is int:
        return float(value)
    raise TypeError


def _meant(value: Any, hint: Any, option: str) -> Any:
    """Return the integer that ``1e4`` means, or the null that ``None`` means, if the type asks for it; else the value."""
    kinds = _kinds(hint)
    if isinstance(value, list):
        inner = [get_args(kind)[0] for kind in kinds if len(set(get_args(kind)) - {...}) == 1]
        return [_meant(entry, inner[0], option) for entry in value] if inner == [int] else value
    if isinstance(value, str) and value.lower() == "none":
        listed = any(get_origin(kind) is Literal and value in get_args(kind) for kind in kinds)
        as_text = value == "none" and (str in kinds or Any in kinds) and not option.startswith(_NEVER_NAMED_NONE)
        return None if (type(None) in kinds or Any in kinds) and not listed and not as_text else value
    if int not in kinds or float in kinds or Any in kinds:
        return value
    written = isinstance(value, str) and str not in kinds and _NUMBER.fullmatch(value) and not value.isdecimal()
    if (written or isinstance(value, float)) and float(value).is_integer() and abs(float(value)) <= 2**53:
        return int(float(value))
    return value


@contextmanager
def _checked_files() -> Iterator[None]:
    """Let jsonargparse read local files with :func:`yaml_text`: those after ``-c``, and those that they name."""
    paths: Any = jsonargparse.typing.Path
    original = paths.read_text

    def read_text(path: Any) -> str:
        if str(path) == "-" or path.is_url or path.is_fsspec:
            return original(path)
        try:
            return yaml_text(path.absolute) or "{}"
        except FileError as error:  # jsonargparse would take a ValueError for a value of another type
            raise BadInputError(str(error).replace(path.absolute, str(path), 1)) from error

    with patched(paths, read_text=read_text):
        yield


def check_value(text: str, name: str) -> None:
    """Check a text that may be loaded as YAML; it need not be YAML.

    Raises:
        BadInputError: it is beyond a limit, or has a key twice.
    """
    if not re.search(r"[\[{:?]|- ", text):
        return
    try:
        with suppress(YAMLError, UnicodeError):
            check_yaml(text, name)
    except FileError as error:
        raise BadInputError(str(error)) from error
