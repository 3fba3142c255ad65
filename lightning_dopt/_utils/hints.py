"""Annotations that say more to an editor than to jsonargparse, which reads them at run time.

Given a real ``Unpack``, it takes options twice and loses their defaults. Given ``str``, it would no longer resolve a class path.
"""

from typing import TYPE_CHECKING, Any, TypeAlias, TypeVar

__all__ = ["OrName", "Unpack"]

T = TypeVar("T")

if TYPE_CHECKING:
    from typing_extensions import Unpack

    OrName: TypeAlias = T | str
else:

    class Unpack:
        """The keywords of a ``TypedDict``."""

        def __class_getitem__(cls, _: type) -> Any:
            return Any

    class OrName:
        """A component or its name, such as ``Ring()`` or ``"ring"``."""

        def __class_getitem__(cls, kind: type) -> type:
            return kind
