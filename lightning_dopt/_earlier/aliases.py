"""Adds the earlier methods, attributes, keywords and positions of the table to the present classes and functions."""

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import Callable
from operator import attrgetter
from typing import Any

from lightning_dopt._earlier import options, table
from lightning_dopt._earlier.lookup import deprecated, family, is_ours, resolve

Function = Callable[..., Any]


def install() -> None:
    """Change the classes and functions."""
    for path, earlier, present in table.KEYWORDS:
        _accept_keyword(path, earlier, present)
    for row in table.POSITIONS:
        _accept_positions(row)
    for path, earlier, present in table.ATTRIBUTES:
        setattr(resolve(path), earlier, _attribute(path.partition(":")[2], earlier, present))
    for path, earlier, present in table.METHODS:
        _for_family(resolve(path), functools.partial(_join_methods, earlier=earlier, present=present))
    for path, name, now, then in table.OVERRIDES:
        _for_family(resolve(path), functools.partial(_adapt_override, name=name, now=now, then=then))
    _accept_share(resolve("schedules:ByBytes"))
    _accept_simulation(resolve("asynchronous:Dadao"))
    resolve("plan:Sync").shaping = _shaping
    options.install()


def _replace(function: Function, wrapper: Function, path: str) -> None:
    """Put a wrapper in the place of a function: in the module of ``path``, and in the one that defines it."""
    for module in (resolve(path.partition(":")[0]), sys.modules[function.__module__]):
        setattr(module, function.__name__, wrapper)


def _for_family(base: type, change: Callable[[type], None]) -> None:
    """Change a class, its subclasses, and those that are defined later."""
    for cls in family(base):
        change(cls)
    before = vars(base).get("__init_subclass__")

    def init_subclass(cls: type, /, **keywords: Any) -> None:
        inherited: Any = super(base, cls)
        (inherited.__init_subclass__ if before is None else before.__get__(None, cls))(**keywords)
        change(cls)

    base.__init_subclass__ = classmethod(init_subclass)  # type: ignore[method-assign,assignment]


# ---------------------------------------------------------------------- keywords and positions


def _accept_keyword(path: str, earlier: str, present: str) -> None:
    owner, _, method = path.rpartition(".")
    if ":" not in owner:
        _replace(resolve(path), _with_keyword(resolve(path), earlier, present), path)
        return
    for cls in family(resolve(owner)):
        if method in vars(cls) and is_ours(cls):
            setattr(cls, method, _with_keyword(vars(cls)[method], earlier, present))


def _with_keyword(function: Function, earlier: str, present: str) -> Function:
    name = function.__qualname__.removesuffix(".__init__")

    @functools.wraps(function)
    def wrapper(*args: Any, **keywords: Any) -> Any:
        if not keywords:
            return function(*args)
        if earlier in keywords:
            if present in keywords:
                raise TypeError(f"{name}: {earlier} is the earlier name of {present}; give only {present}")
            deprecated(f"{name}({earlier}=...)", f"{present}=...")
            keywords[present] = keywords.pop(earlier)
        return function(*args, **keywords)

    return wrapper


def _accept_positions(row: table.Positions) -> None:
    owner = resolve(row.function)
    is_class = inspect.isclass(owner)
    function = owner.__init__ if is_class else owner
    start = row.start + is_class

    @functools.wraps(function)
    def wrapper(*args: Any, **keywords: Any) -> Any:
        values = args[start:]
        if not 0 < len(values) <= len(row.names) or (row.is_earlier is not None and not row.is_earlier(values)):
            return function(*args, **keywords)
        named = dict(zip(row.names, values, strict=False))
        if twice := named.keys() & keywords.keys():
            raise TypeError(f"{owner.__name__}() got multiple values for argument {min(twice)!r}")
        if written := [f"{name}={value!r}" for name, value in named.items() if name not in table.OPTIONS]:
            deprecated(f"{owner.__name__} with {len(args) - is_class} arguments by position", ", ".join(written))
        return function(*args[:start], **named, **keywords)

    if not is_class:
        _replace(function, wrapper, row.function)
        return
    if row.is_earlier is None and row.names[0] not in table.OPTIONS:
        wrapper.__signature__ = _with_positions(owner, row.names)  # type: ignore[attr-defined]
    owner.__init__ = wrapper


def _with_positions(cls: type, names: tuple[str, ...]) -> inspect.Signature:
    """Return the signature of a strategy with those options of its base classes that it takes by position."""
    own, *bases = (
        _signature(vars(base)["__init__"]) for base in cls.__mro__ if is_ours(base) and "__init__" in vars(base)
    )
    added = []
    for name in names:
        parameter = next(base.parameters[name] for base in bases if name in base.parameters)
        added.append(parameter.replace(kind=parameter.POSITIONAL_OR_KEYWORD))
    return own.replace(parameters=sorted([*own.parameters.values(), *added], key=attrgetter("kind")))


@functools.cache
def _signature(function: Function) -> inspect.Signature:
    """Return a signature with evaluated annotations, which mean the same in the module of a subclass."""
    return inspect.signature(function, eval_str=True)


# ---------------------------------------------------------------------- attributes and methods


def _attribute(owner: str, earlier: str, present: str) -> property:
    *holders, last = present.split(".")

    def holder(instance: Any) -> Any:
        deprecated(f"{owner}.{earlier}", f"{owner}.{present}")
        return functools.reduce(getattr, holders, instance)

    return property(lambda self: getattr(holder(self), last), lambda self, value: setattr(holder(self), last, value))


def _join_methods(cls: type, earlier: str, present: str) -> None:
    """Make both names of a method mean the nearest override of either.

    The earlier name calls the function of its own class, not ``self.<present>``: an override may call ``super().<earlier>``.
    """
    nearest = next(base for base in cls.__mro__ if earlier in vars(base) or present in vars(base))
    defined = vars(nearest)
    if present not in defined:
        deprecated(f"{cls.__name__}.{earlier}", f"the name {present}")
        setattr(cls, present, defined[earlier])
    elif earlier not in defined:
        method = defined[present]

        def alias(self: Any, *args: Any, **keywords: Any) -> Any:
            deprecated(f"{cls.__name__}.{earlier}", f"{cls.__name__}.{present}")
            return method.__get__(self, type(self))(*args, **keywords)

        alias.__wrapped__ = method  # type: ignore[attr-defined]
        setattr(cls, earlier, alias)


def _adapt_override(cls: type, name: str, now: tuple[str, ...], then: tuple[str, ...]) -> None:
    """Let an override with the earlier parameters be called with the present ones, too."""
    method = vars(cls).get(name)
    if is_ours(cls) or not inspect.isfunction(method):
        return
    if method.__code__.co_argcount != 1 + len(then) or method.__code__.co_flags & inspect.CO_VARARGS:
        return
    deprecated(f"{cls.__name__}.{name}({', '.join(then)})", f"the parameters {', '.join(now)}")

    def adapted(self: Any, *args: Any, **keywords: Any) -> Any:
        if len(args) == len(now):
            args = tuple(args[now.index(parameter)] for parameter in then)
        return method(self, *args, **keywords)

    setattr(cls, name, adapted)


# ---------------------------------------------------------------------- two calls under one name


def _shaping(sync: Any, outer: Any, inner: str) -> Any:
    """Deprecated; use ``Sync.shape``."""
    deprecated("Sync.shaping(outer, inner)", "Sync.shape(changes, sender, outer)")
    return resolve("_earlier.removed.functions:shaping_of")(sync, outer, inner)


def _accept_share(cls: Any) -> None:
    """Accept ``ByBytes.length(share)`` next to ``length(lr, step, share)``."""
    present = cls.length

    def length(self: Any, *args: Any, **keywords: Any) -> Any:
        if len(args) + len(keywords) != 1:
            return present(self, *args, **keywords)
        deprecated("ByBytes.length(share)", "length(lr, step, share)")
        return present(self, 0.0, 0, *args, **keywords)

    length.__doc__ = present.__doc__
    cls.length = length


def _accept_simulation(cls: Any) -> None:
    """Accept ``Dadao(topology, gradient, start, ...)``, the simulation, next to the rule ``Dadao(mu, smoothness, chi1)``."""
    present = cls.__init__

    @functools.wraps(present)
    def init(self: Any, *args: Any, **keywords: Any) -> None:
        named = keywords.keys() & {"topology", "gradient", "start", "seed"}
        if not named and not (args and isinstance(args[0], resolve("topology:Topology"))):
            present(self, *args, **keywords)
            return
        deprecated("Dadao(topology, gradient, start, ...)", "Dadao.of(...) as the rule of PairwiseSimulation")
        self._simulation = resolve("_earlier.removed.dadao:Simulation")(*args, **keywords)
        present(self, **self._simulation.rule.arguments())

    def simulation(self: Any) -> Any:
        if "_simulation" not in vars(self):
            raise AttributeError("Dadao(mu, smoothness, chi1) is a rule, not a simulation")
        return self._simulation

    def run(self: Any, seconds: float) -> Any:
        simulation(self).run(seconds)
        return self

    cls.__init__, cls.run = init, run
    for name in ("clock", "constants", "gradient", "state", "x"):
        setattr(cls, name, property(lambda self, name=name: getattr(simulation(self), name)))  # type: ignore[misc]
