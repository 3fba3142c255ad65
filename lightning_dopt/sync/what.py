"""What: selects the tensors of a sync.

Frozen parameters are never sent, and tied ones once. Parameters that no sync selects stay local; only the mean model of
validation and checkpoints averages them.

Optimizer states
----------------

``Sync(Every(4), "optimizer.exp_avg")`` selects a state by its name in ``optimizer.state[p]``, and averages it uncompressed and
without delay, from the first optimizer step on. Average only states with one element per parameter element, not Adam's
``step``.

Tracker
-------

A tracker is a tensor per parameter that a correction keeps and the ranks mix: ``LocalTracking``, ``RobustTracking`` and
``ConjugateGradient`` need one. A sync of the tracker is refused without such a correction. A lossy codec needs
``Difference(...)`` there; a delay is refused.

Buffers
-------

Buffers such as BatchNorm statistics are averaged with the plan's **first sync of parameters or gradients**, uncompressed,
unless the plan has a sync of ``"buffers"``.

* Only floating point buffers in the ``state_dict`` are averaged, not integers (``num_batches_tracked``) or buffers with
  ``persistent=False``.
* A value that your code assigns to a buffer during a validation, such as a threshold, stays. As under DDP, all ranks take that
  of the first one.
* ``running_var`` next to a ``running_mean`` is combined by the law of total variance: ``E[var] + E[mean^2] - E[mean]^2``.
* ``ReplicaStrategy(..., buffers="local")`` never averages them during training. The mean model has their average in any
  case.

Running statistics are always sent. For other buffers, fixed ranks compare hashes, and send a buffer from the time when it first
differs. So large constants and moving averages of equal weights are not sent. Where replicas differ, a buffer that resembles a
weight matrix is not sent while it differs less than twice as much as that matrix has.

| plan | ranks compare |
|---|---|
| a mean of all ranks in every step, as in ``compressed_ddp`` | before each forward pass, so that training reads equal buffers as under DDP |
| a mean of all ranks in rounds, as in ``slow_link`` | whenever buffers are due |
| gossip between neighbors | in rounds 1, 2, 4, 8 and 16, and in every 32nd |
| means within groups or machines, drawn clients, and ranks that may be lost or left out | never: all buffers are sent |

On GPUs, the comparison before a forward pass is read one step later. So a large buffer that begins to change after the first
step differs in one forward pass. If a plain loop changes buffers between its steps, call ``run.before_step()`` before the
forward pass. Otherwise they are averaged only after the step.
"""  # noqa: E501  rows of tables cannot be broken

from __future__ import annotations

from collections.abc import Callable, Mapping
from fnmatch import fnmatchcase
from typing import Literal

from typing_extensions import override

from lightning_dopt._utils.checks import check_choice, check_flag, check_float, check_int
from lightning_dopt._utils.part import Part
from lightning_dopt.errors import RefusalError

__all__ = [
    "Buffers",
    "Fragment",
    "Gradients",
    "OptimizerState",
    "Parameters",
    "Pattern",
    "Reference",
    "Tracker",
    "What",
    "fragments",
    "matches",
    "what_of",
]


class What(Part):
    """A selection of tensors: a slot, such as parameters or gradients, and a pattern on names."""

    slot: str

    bucket_mb: float = 0.0
    """Bucket size in 10^6 bytes; 0 sends everything in one message."""

    match: str = "*"
    """Pattern on the names of the parameters."""

    optional: bool = False
    """Whether it may select nothing."""

    key: str = ""
    """Name of the optimizer's state, for the slot ``"optimizer"``."""

    @property
    def label(self) -> str:
        """Short name for logs and errors."""
        return self.slot

    def selects(self, name: str) -> bool:
        """Return whether the tensor of the parameter ``name`` is selected."""
        return matches(name, self.match)

    def select(self, sizes: Mapping[str, int]) -> list[str]:
        """Return the selected names of ``{name: number of elements}``, in the same order."""
        return [name for name in sizes if self.selects(name)]


def matches(name: str, pattern: str) -> bool:
    """Return whether a name fits a shell pattern, one of several separated by ``|``, or, after ``!``, none of them."""
    found = any(fnmatchcase(name, part) for part in pattern.removeprefix("!").split("|"))
    return found != pattern.startswith("!")


class Parameters(What):
    """Trainable parameters, synchronized before or after the optimizer step.

    Args:
        match: Pattern on parameter names as in ``module.named_parameters()`` (``*``, ``?`` and ``[...]`` as in a
            shell), for example ``"*.lora_*"`` or ``"backbone.*"``. ``"a.*|b.*"`` means either, ``"!a.*|b.*"`` all others.

    Raises:
        ValueError: an empty pattern.
    """

    slot = "parameters"

    def __init__(self, match: str = "*") -> None:
        if not isinstance(match, str) or not match:
            raise RefusalError(f"{type(self).__name__}(match={match!r}): must be a pattern such as '*' or 'head.*'")
        self.match = match

    @property
    @override
    def label(self) -> str:
        if self.match == "*":
            return self.slot
        return f"{self.slot}[{self.match}]"


class Gradients(Parameters):
    """Gradients, synchronized after backward, before clipping and the optimizer step.

    They are sent in buckets, as in DDP, so that communication overlaps backward. The first bucket has at most 2^20
    bytes. The codec sees each bucket as one message, and all ranks send the buckets in the same order.

    Args:
        match: Pattern on parameter names, see :class:`Parameters`.
        bucket_mb: Bucket size in 10^6 bytes; a larger tensor is a separate bucket. 0 sends everything in one message.
        optional: Whether the pattern may match nothing, which is otherwise an error.

    Raises:
        ValueError: an empty pattern or ``bucket_mb < 0``.
    """

    slot = "gradients"

    def __init__(self, match: str = "*", bucket_mb: float = 25.0, optional: bool = False) -> None:
        super().__init__(match)
        self.optional = check_flag("Gradients", "optional", optional)
        self.bucket_mb = check_float("Gradients", "bucket_mb", bucket_mb, 0.0)


class OptimizerState(What):
    """One state tensor per parameter of the clock optimizer, for example ``exp_avg`` of Adam.

    Args:
        key: Name of the state as in ``optimizer.state[p]``.
        match: Pattern on parameter names.

    Raises:
        ValueError: an empty key or pattern.
    """

    slot = "optimizer"

    def __init__(self, key: str, match: str = "*") -> None:
        if not isinstance(key, str) or not key:
            raise RefusalError(f"OptimizerState(key={key!r}): must name a state of the optimizer, such as 'exp_avg'")
        if not isinstance(match, str) or not match:
            raise RefusalError(f"OptimizerState(match={match!r}): must be a pattern such as '*' or 'head.*'")
        self.key = key
        self.match = match

    @property
    @override
    def label(self) -> str:
        if self.match == "*":
            return f"optimizer.{self.key}"
        return f"optimizer.{self.key}[{self.match}]"


class Tracker(Parameters):
    """Tracking variable of a correction, with one tensor per parameter. It is sent before the parameters.

    Args:
        match: Pattern on parameter names.

    Raises:
        ValueError: an empty pattern.
    """

    slot = "tracker"


class Reference(Parameters):
    """Gradients at the reference point of a correction, sent between the two passes of a step.

    Args:
        match: Pattern on parameter names.

    Raises:
        ValueError: an empty pattern.
    """

    slot = "reference"


class Buffers(What):
    """Floating point buffers of the module, such as BatchNorm's running statistics."""

    slot = "buffers"

    @override
    def select(self, sizes: Mapping[str, int]) -> list[str]:
        """Return no names, because buffers are not parameters."""
        return []


def what_of(value: What | str) -> What:
    """Convert a name such as ``"parameters"`` to a :class:`What`.

    Raises:
        ValueError: an unknown name, listing the known ones.
    """
    if isinstance(value, What):
        return value
    if isinstance(value, str) and value.startswith("optimizer.") and len(value) > len("optimizer."):
        return OptimizerState(value.removeprefix("optimizer."))
    known: dict[str, type[What]] = {
        "parameters": Parameters,
        "gradients": Gradients,
        "tracker": Tracker,
        "reference": Reference,
        "buffers": Buffers,
    }
    if value not in known:
        raise RefusalError(f"Sync(what={value!r}): must be one of {', '.join(map(repr, known))}, 'optimizer.<state>'")
    return known[value]()


Pattern = Literal["strided", "sequential", "balanced"]


class Fragment(Parameters):
    """Fragment ``p`` of ``of`` of the parameters. Each parameter is in exactly one fragment.

    Fragments depend on names and sizes only and consist of whole *blocks*: parameters with the same name up to the
    first number, such as ``transformer.h.3``. Parameters without a number (embeddings, a head) are assigned afterwards,
    the largest first, to the smallest fragment. If there are fewer numbered blocks than fragments, each module is a
    block, and if there are fewer modules, each parameter.

    Args:
        p: Number of the fragment, from 0.
        of: Number of fragments.
        pattern: ``"strided"`` assigns block ``k`` to fragment ``k mod of``, ``"sequential"`` assigns consecutive blocks
            to each fragment. ``"balanced"`` assigns the largest remaining block to the smallest fragment, so that sizes
            differ by at most one block.
        match: Pattern on parameter names; parameters that do not match are in no fragment.
        optional: Whether there may be fewer parameters than fragments, which is otherwise an error. The last fragments are
            then empty.

    Raises:
        ValueError: ``p`` outside [0, of), or an unknown pattern; when training starts, fewer parameters than fragments.

    Source: strided and sequential fragments, Douillard et al., "Streaming DiLoCo with overlapping communication",
    arXiv 2501.18512.
    """

    def __init__(
        self, p: int, of: int, pattern: Pattern = "strided", match: str = "*", *, optional: bool = False
    ) -> None:
        super().__init__(match)
        self.optional = check_flag("Fragment", "optional", optional)
        self.of = check_int("Fragment", "of", of, 1)
        self.p = check_int("Fragment", "p", p, 0)
        if p >= of:
            raise RefusalError(f"Fragment(p={p}, of={of}): fragments are numbered from 0 to {of - 1}")
        check_choice("Fragment", "pattern", pattern, ("strided", "sequential", "balanced"))
        self.pattern: Pattern = pattern

    @property
    @override
    def label(self) -> str:
        return f"{super().label}[{self.p + 1}/{self.of}]"

    @override
    def select(self, sizes: Mapping[str, int]) -> list[str]:
        """Return the names of this fragment, in the order of ``sizes``.

        Raises:
            ValueError: fewer parameters than fragments.
        """
        selected = {name: size for name, size in sizes.items() if self.selects(name)}
        count = self.of
        if self.optional:
            count = min(count, len(selected))
        if self.p >= count:
            return []
        mine = fragments(selected, count, self.pattern)
        return [name for name in sizes if name in mine[self.p]]


def fragments(sizes: Mapping[str, int], of: int, pattern: Pattern) -> list[set[str]]:
    """Return the names of each fragment, see :class:`Fragment`.

    Raises:
        ValueError: fewer names than fragments.
    """
    if len(sizes) < of:
        raise RefusalError(f"Fragment(of={of}): there are only {len(sizes)} parameters for {of} fragments")
    blocks, others = _blocks(sizes, of)
    weights = [sum(sizes[name] for name in block) for block in blocks]
    parts: list[set[str]] = [set() for _ in range(of)]
    loads = [0] * of
    if pattern == "balanced":
        blocks, others = [], blocks + others
    for k, (block, weight) in enumerate(zip(blocks, weights, strict=False)):
        part = k % of if pattern == "strided" else k * of // len(blocks)
        parts[part].update(block)
        loads[part] += weight
    for block in sorted(others, key=lambda block: -sum(sizes[name] for name in block)):  # stable
        part = min(range(of), key=lambda p: (bool(parts[p]), loads[p]))
        parts[part].update(block)
        loads[part] += sum(sizes[name] for name in block)
    return parts


def _blocks(sizes: Mapping[str, int], of: int) -> tuple[list[list[str]], list[list[str]]]:
    """Return the blocks to assign by the pattern, and those to assign by size afterwards."""
    numbered, others = _grouped(sizes, _numbered)
    if len(numbered) >= of:
        return numbered, others
    modules, _ = _grouped(sizes, lambda name: name.rpartition(".")[0] or name)
    if len(modules) >= of:
        return (modules, [])
    return ([[name] for name in sizes], [])


def _grouped(sizes: Mapping[str, int], key: Callable[[str], str | None]) -> tuple[list[list[str]], list[list[str]]]:
    """Group names by key, in order of appearance. Return these groups, and the names without a key grouped by module."""
    groups: dict[tuple[bool, str], list[str]] = {}
    for name in sizes:
        found = key(name)
        groups.setdefault((found is not None, found or name.rpartition(".")[0] or name), []).append(name)
    return [g for (known, _), g in groups.items() if known], [g for (known, _), g in groups.items() if not known]


def _numbered(name: str) -> str | None:
    """Return the name up to its first number: ``"h.3"`` for ``"h.3.attn.weight"``; ``None`` if it has no number."""
    words = name.split(".")
    place = next((k for k, word in enumerate(words[:-1]) if word.isdecimal()), None)
    if place is None:
        return None
    return ".".join(words[: place + 1])
