"""The paths under which pickles and saved configurations name classes that have moved."""

from __future__ import annotations

from collections.abc import Iterator
from importlib.util import find_spec

from lightning_dopt_command.recipe_imports import file_of

_PACKAGE = "lightning_dopt."
_MOVED = {
    "adaptive": "outer.adaptive",
    "apply": "sync.apply",
    "asynchronous": "strategies.asynchronous.runtime",
    "bilevel": "strategies.bilevel.runtime",
    "binary": "contrib.binary",
    "callbacks.backward_lens": "contrib.measures.backward_lens",
    "callbacks.client_errors": "contrib.federated.callback",
    "callbacks.diff2": "privacy.diff2",
    "callbacks.landscape": "contrib.measures.landscape",
    "callbacks.teleport": "contrib.measures.teleport",
    "combine.mixing.Median": "combine.robust.Median",
    "federated": "contrib.federated",
    "fragments": "sync.what",
    "local": "corrections",
    "local_learning": "strategies.local_learning",
    "lowrank.convert._follow_earlier_weights": "_utils.patch.ignore",  # a hook in models that were pickled whole
    "lowrank.peers": "lowrank.cola_sltrain",
    "measures": "contrib.measures",
    "messages": "contrib.messages",
    "outer.ScaledNesterov": "outer.bounded.BoundedNesterov",
    "outer.ramp.ScaledNesterov": "outer.bounded.BoundedNesterov",
    "pace": "sync.pace",
    "personal": "contrib.federated.personal",
    "pipeline": "strategies.pipeline.runtime",
    "schedules": "sync.schedules",
    "sharded": "strategies.sharded.runtime",
    "strategies.async_gossip": "strategies.asynchronous.gossip",
    "strategies.async_local": "strategies.asynchronous.local",
    "strategies.bilevel_module": "strategies.bilevel.module",
    "strategies.elastic_diloco": "strategies.elastic.diloco",
    "strategies.loops": "loops",
    "strategies.named": "strategies",
    "strategies.resume": "checkpoints",
    "strategies.sequence": "strategies.sequence_parallel.strategy",
    "strategies.sites": "strategies.hosted",
    "what": "sync.what",
}
"""The earlier and the present path of a class, a module, or a package with all its modules."""


def present_path(path: str) -> str:
    """Return the path that a stored class has today."""
    moved = (_renamed(path, earlier, present) for earlier, present in _MOVED.items())
    return _among_papers(path) or next(filter(None, moved), path)


def earlier_paths(path: str) -> Iterator[str]:
    """Yield the other paths that a class may have in a pickle."""
    yield from filter(None, (_renamed(path, present, earlier) for earlier, present in _MOVED.items()))
    # `outer` was one module. It still has these names, but `weights_only=True` compares whole paths.
    yield from filter(None, [_renamed(path, "outer.optimizers", "outer")])


def _among_papers(path: str) -> str | None:
    """The recipes of papers lay next to the others. ``recipes.X`` may also be the user's own module."""
    top, *names = path.removeprefix(_PACKAGE).split(".")
    module = names[:-1]
    if top != "recipes" or not module or file_of(module).exists() or not file_of(["papers", *module]).exists():
        return None
    if not path.startswith(_PACKAGE) and _exists(path.rpartition(".")[0]):
        return None
    return ".".join([f"{_PACKAGE}recipes.papers", *names])


def _exists(module: str) -> bool:
    try:
        return find_spec(module) is not None
    except ModuleNotFoundError:  # its package does not
        return False


def _renamed(path: str, old: str, new: str) -> str | None:
    if f"{path}.".startswith(f"{_PACKAGE}{old}."):
        return _PACKAGE + new + path.removeprefix(_PACKAGE + old)
    return None
