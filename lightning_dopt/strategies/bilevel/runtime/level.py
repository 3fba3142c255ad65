"""One level of a bilevel method: communication and bias correction of one variable."""

from __future__ import annotations

from typing import Literal, get_args

from lightning_dopt._utils.checks import check_choice, check_flag, check_int
from lightning_dopt._utils.part import Part, as_part
from lightning_dopt.compress.base import Codec
from lightning_dopt.corrections import Correction, ExactDiffusion, Extra, GradientTracking, LocalTracking, MovingAverage
from lightning_dopt.errors import RefusalError
from lightning_dopt.plan import Plan
from lightning_dopt.plans.gossip import Order, gossip
from lightning_dopt.topology import Complete, Lazy, Ring
from lightning_dopt.topology.base import Topology

LevelName = Literal["dsgd", "gt", "semi_gt", "non_atc_gt", "extra", "ed"]


class Level(Part):
    """Update rule of one of the three variables ``s`` with direction ``g`` and step size ``a``; ``None`` uses the method's option.

    ===============  ==============================================================  ==================
    ``correction``   iterates (plain SGD, in every step)                             messages of ``s``
    ===============  ==============================================================  ==================
    ``"dsgd"``       ``s+ = W (s - a g)``                                            1
    ``"gt"``         ``t = W (t + g - g_prev)``, ``s+ = W (s - a t)``                2
    ``"semi_gt"``    ``t = W t + g - g_prev``, ``s+ = W (s - a t)``                  2
    ``"non_atc_gt"`` ``t = W t + g - g_prev``, ``s+ = W s - a t``                    2
    ``"extra"``      ``s++ = V (2 s+ - s) - a (g+ - g)``                             1
    ``"ed"``         ``s++ = V (2 s+ - s - a (g+ - g))``                             1
    ===============  ==============================================================  ==================

    with ``V = (I + W) / 2``, since exact diffusion and EXTRA need a matrix without negative eigenvalues.

    Args:
        correction: A name of the table, or a correction of gossip with other settings.
        topology: The topology of this level; levels may differ.
        codec: The codec of messages; a lossy compressor is wrapped in ``Difference``.
        sync_every: Steps of this level between exchanges. Above 1 ``"gt"`` is K-GT (:class:`LocalTracking`).
        lazy: Whether exact diffusion mixes with ``V``, unless the topology is already :class:`Lazy` or :class:`Complete`.
            Without it the eigenvalues of ``W`` must be above -1/3. EXTRA always mixes with ``V``.

    Raises:
        ValueError: an unknown name or an option out of range.
    """

    def __init__(
        self,
        correction: LevelName | Correction = "ed",
        topology: Topology | None = None,
        codec: Codec | None = None,
        sync_every: int | None = None,
        lazy: bool = True,
    ) -> None:
        if not isinstance(correction, Correction):
            check_choice("Level", "correction", correction, get_args(LevelName))
        if sync_every is not None:
            check_int("Level", "sync_every", sync_every, 1)
        self.correction, self.sync_every = correction, sync_every
        self.topology = None if topology is None else as_part("Level", "topology", topology, Topology)
        self.codec = None if codec is None else as_part("Level", "codec", codec, Codec)
        self.lazy = check_flag("Level", "lazy", lazy)

    def plan(
        self,
        owner: str,
        option: str,
        topology: Topology | None = None,
        codec: Codec | None = None,
        sync_every: int = 1,
        theta: float = 1.0,
    ) -> Plan:
        """Create the plan of this level.

        Args:
            owner: Name of the method, for errors.
            option: Name of its option for this level, for errors.
            topology: Used if the level has none; ``None`` means the ring.
            codec: Used if the level has none.
            sync_every: Used if the level has none.
            theta: Weight of new directions in a moving average; 1 disables it.

        Raises:
            ValueError: EXTRA or a form of tracking without local steps, with ``sync_every`` above 1.
        """
        own_topology = self.topology or topology or Ring()
        every = self.sync_every if self.sync_every is not None else sync_every
        chosen, order = _correction(self.correction, every)
        if every > 1 and isinstance(chosen, (Extra, GradientTracking)):
            raise RefusalError(
                f"{owner}({option}={self.correction!r}, sync_every={every}): syncs in every step; for local steps use 'ed' or 'gt'"
            )
        if isinstance(chosen, Extra) and isinstance(own_topology, Lazy):
            own_topology = own_topology.topology  # EXTRA applies V = (I + W) / 2 itself
        mixed = gossip(own_topology, self.codec or codec, chosen or "none", order, every)
        if isinstance(chosen, ExactDiffusion) and (not self.lazy or isinstance(own_topology, Complete)):
            mixed = gossip(own_topology, self.codec or codec, "none", order, every)
            mixed = Plan(mixed.syncs, [chosen])
        average = [MovingAverage(theta)] if theta != 1.0 else []
        return Plan(mixed.syncs, [*average, *mixed.corrections])


def _correction(name: LevelName | Correction, sync_every: int) -> tuple[Correction | None, Order | None]:
    """The correction of that name, and its order of mixing and adapting, or ``None`` for the default."""
    if isinstance(name, Correction):
        return name, None
    if name == "gt" and sync_every > 1:
        return LocalTracking(), None
    found: dict[str, tuple[Correction | None, Order | None]] = {
        "dsgd": (None, None),
        "gt": (GradientTracking("atc"), None),
        "semi_gt": (GradientTracking("semi"), None),
        "non_atc_gt": (GradientTracking("semi"), "awc"),
        "extra": (Extra(), None),
        "ed": (ExactDiffusion(), None),
    }
    return found[name]


def level_of(owner: str, option: str, level: LevelName | Level) -> Level:
    """Create a level by name; a :class:`Level` is returned unchanged.

    Raises:
        ValueError: an unknown name, listing the known ones.
    """
    if isinstance(level, Level):
        return level
    check_choice(owner, option, level, get_args(LevelName))
    return Level(level)
