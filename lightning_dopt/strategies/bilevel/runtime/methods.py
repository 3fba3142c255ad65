"""Published bilevel methods, each a small function that returns a :class:`BilevelPlan`."""

from __future__ import annotations

from collections.abc import Mapping

from lightning_dopt._utils.checks import check_float, check_int
from lightning_dopt._utils.part import as_part
from lightning_dopt.compress.base import Codec
from lightning_dopt.topology import Complete
from lightning_dopt.topology.base import Topology

from .curvature import Difference, Order
from .level import Level, LevelName, level_of
from .plan import LEVELS, BilevelPlan, Sweep, check_directions

_DSGD = dict.fromkeys(LEVELS, Level("dsgd"))


def dsoba(
    topology: Topology | None = None,
    order: Order = "second",
    theta: float = 0.3,
    codec: Codec | None = None,
    sync_every: int = 1,
    sweep: Sweep = "gauss_seidel",
    delta: float = 1e-2,
    difference: Difference = "central",
    auxiliary_lr: float | None = None,
) -> BilevelPlan:
    """D-SOBA: all three variables are updated by decentralized SGD, with one message of each per step.

    On heterogeneous data it converges to a distance from the optimum that is proportional to the step sizes, and larger on sparser
    topologies; :func:`sparkle` removes it.

    Args:
        topology: The topology of all levels; ``None`` means the ring.
        order: ``"second"`` (D-SOBA-SO) or ``"first"`` (D-SOBA-FO), see :class:`BilevelPlan`.
        theta: Weight of the new hypergradient in its moving average.
        codec: The codec of messages; a lossy compressor is wrapped in ``Difference``.
        sync_every: Steps between exchanges.
        sweep: See :class:`BilevelPlan`.
        delta: See :class:`BilevelPlan`.
        difference: See :class:`BilevelPlan`.
        auxiliary_lr: Step size of the auxiliary variable; ``None`` uses the lower level's.

    Raises:
        ValueError: an option out of range.

    Source: Kong, Zhu, Lu, Huang, Yuan, "Decentralized Bilevel Optimization over Graphs: Loopless Algorithmic Update and
    Transient Iteration Complexity", arXiv 2402.03167.
    """
    numbers: tuple[Order, Sweep, float, Difference] = (order, sweep, delta, difference)
    return _made("dsoba", _DSGD, topology, theta, codec, sync_every, numbers, auxiliary_lr)


def sparkle(
    topology: Topology | None = None,
    upper: LevelName | Level = "ed",
    lower: LevelName | Level = "ed",
    auxiliary: LevelName | Level = "ed",
    theta: float = 0.3,
    codec: Codec | None = None,
    sync_every: int = 1,
    order: Order = "second",
    sweep: Sweep = "gauss_seidel",
    delta: float = 1e-2,
    difference: Difference = "central",
    auxiliary_lr: float | None = None,
) -> BilevelPlan:
    """SPARKLE: each variable has its own correction for heterogeneous data, and optionally its own topology.

    Args:
        topology: The topology of levels without their own; ``None`` means the ring.
        upper: Update rule of ``x``: ``"dsgd"``, ``"gt"``, ``"semi_gt"``, ``"non_atc_gt"``, ``"extra"``, ``"ed"``, or a
            :class:`Level`.
        lower: Update rule of ``y``, as for ``x``.
        auxiliary: Update rule of ``z``, as for ``x``.
        theta: Weight of the new hypergradient in its moving average (momentum ``1 - theta``).
        codec: The codec of levels without their own; a lossy compressor is wrapped in ``Difference``.
        sync_every: Steps between exchanges, for levels without their own.
        order: See :class:`BilevelPlan`.
        sweep: See :class:`BilevelPlan`.
        delta: See :class:`BilevelPlan`.
        difference: See :class:`BilevelPlan`.
        auxiliary_lr: Step size of the auxiliary variable; ``None`` uses the lower level's.

    Raises:
        ValueError: an unknown level, or an option out of range.

    Source: Zhu, Kong, Lu, Huang, Yuan, "SPARKLE: A Unified Single-Loop Primal-Dual Framework for Decentralized Bilevel
    Optimization", arXiv 2411.14166.
    """
    given = {"lower": lower, "auxiliary": auxiliary, "upper": upper}
    numbers: tuple[Order, Sweep, float, Difference] = (order, sweep, delta, difference)
    return _made("sparkle", given, topology, theta, codec, sync_every, numbers, auxiliary_lr)


def soba(theta: float = 0.3, order: Order = "second", auxiliary_lr: float | None = None) -> BilevelPlan:
    """SOBA on the mean of all ranks' directions: D-SOBA on the complete topology, the centralized baseline.

    Args:
        theta: Weight of the new hypergradient in its moving average; 1 is SOBA as published.
        order: See :class:`BilevelPlan`.
        auxiliary_lr: Step size of the auxiliary variable; ``None`` uses the lower level's.

    Raises:
        ValueError: an option out of range.

    Source: Dagréou, Ablin, Vaiter, Moreau, "A framework for bilevel optimization that enables stochastic and global variance
    reduction algorithms", arXiv 2201.13409.
    """
    numbers: tuple[Order, Sweep, float, Difference] = (order, "gauss_seidel", 1e-2, "central")
    return _made("soba", _DSGD, Complete(), theta, None, 1, numbers, auxiliary_lr)


def double_loop(
    topology: Topology | None = None,
    lower_steps: int = 10,
    auxiliary_steps: int = 10,
    lower: LevelName | Level = "dsgd",
    auxiliary: LevelName | Level = "dsgd",
    upper: LevelName | Level = "dsgd",
    theta: float = 1.0,
    order: Order = "second",
    auxiliary_lr: float | None = None,
) -> BilevelPlan:
    """Gossip with inner loops: several steps of ``y`` and of ``z`` with exchanges before each step of ``x``; a baseline.

    ``theta < 1`` gives the moving average of MA-DSBO. Its structure is the same, but not its sampling: all steps of an inner loop
    use one batch. Every inner step sends a message.

    Args:
        topology: The topology; ``None`` means the ring.
        lower_steps: Steps of ``y`` per step of ``x``.
        auxiliary_steps: Steps of ``z`` per step of ``x``, towards the solution of its linear system.
        lower: Update rule of ``y``, see :func:`sparkle`; ``"gt"`` at all levels gives the variant with gradient tracking.
        auxiliary: Update rule of ``z``.
        upper: Update rule of ``x``.
        theta: Weight of the new hypergradient in its moving average; 1 disables it.
        order: See :class:`BilevelPlan`.
        auxiliary_lr: Step size of the auxiliary variable; ``None`` uses the lower level's.

    Raises:
        ValueError: an option out of range.

    Source: Chen, Huang, Ma, Balasubramanian, "Decentralized Stochastic Bilevel Optimization with Improved per-Iteration
    Complexity", arXiv 2210.12839 (MA-DSBO), for the moving average; Yang, Zhang, Wang, "Decentralized Gossip-Based Stochastic
    Bilevel Optimization over Communication Networks", arXiv 2206.10870, for inner loops with gossip.
    """
    check_int("double_loop", "lower_steps", lower_steps, 1)
    check_int("double_loop", "auxiliary_steps", auxiliary_steps, 1)
    given = {"lower": lower, "auxiliary": auxiliary, "upper": upper}
    numbers: tuple[Order, Sweep, float, Difference] = (order, "gauss_seidel", 1e-2, "central")
    return _made("double_loop", given, topology, theta, None, 1, numbers, auxiliary_lr, (lower_steps, auxiliary_steps))


def _made(
    owner: str,
    given: Mapping[str, LevelName | Level],
    topology: Topology | None,
    theta: float,
    codec: Codec | None,
    sync_every: int,
    numbers: tuple[Order, Sweep, float, Difference],
    auxiliary_lr: float | None,
    steps: tuple[int, int] = (1, 1),
) -> BilevelPlan:
    levels = {name: level_of(owner, name, level) for name, level in given.items()}
    check_float(owner, "theta", theta, 0.0, 1.0, open_low=True)
    check_int(owner, "sync_every", sync_every, 1)
    check_directions(owner, *numbers, auxiliary_lr)
    topology = None if topology is None else as_part(owner, "topology", topology, Topology)
    codec = None if codec is None else as_part(owner, "codec", codec, Codec)
    plans = {
        name: level.plan(owner, name, topology, codec, sync_every, theta if name == "upper" else 1.0)
        for name, level in levels.items()
    }
    return BilevelPlan(plans["lower"], plans["auxiliary"], plans["upper"], *numbers, *steps, auxiliary_lr=auxiliary_lr)
