"""DES-LOC and MT-DAO: local steps, with parameters and optimizer states averaged at different intervals."""

from __future__ import annotations

from lightning_dopt._utils.checks import check_float, check_int
from lightning_dopt.corrections import CoordinateClip
from lightning_dopt.outer import Outer
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.plans._options import method_options
from lightning_dopt.sync.schedules import Every
from lightning_dopt.sync.what import OptimizerState


@method_options
def desloc(
    sync_every: int = 256,
    states: dict[str, int] | None = None,
    clip: float | None = None,
    outer: Outer | None = None,
) -> Plan:
    """DES-LOC: average the parameters every ``sync_every`` steps, and the optimizer states less frequently.

    Use it for Local Adam with fewer messages: with the default periods 256, 768 and 1536 it sends ``9 / 1536`` of the bytes of
    data parallel training, which is half of Local Adam's. With equal periods it is Local Adam.

    Optimizer states change slowly, so they can be averaged rarely. They should be averaged at some point, or a rank that
    joins would keep its own states. A useful period for a state with decay ``beta`` is its half-life
    ``log(1/2) / log(beta)``: 13.5 steps for 0.95, 693 for 0.999.

    Args:
        sync_every: Optimizer steps between averages of the parameters.
        states: Steps between averages of each optimizer state, by its name in ``optimizer.state[p]``. ``None`` is for Adam
            and AdamW: ``{"exp_avg": 3 * sync_every, "exp_avg_sq": 6 * sync_every}``.
        clip: Largest magnitude of each element of a gradient (rho), which limits the drift of the states; ``None`` does not clip.
        outer: Outer optimizer of the parameters; ``None`` uses the plain mean, as in the paper's theory.

    Raises:
        ValueError: a period below 1, an empty name of a state, or ``clip <= 0``.

    Source: Iacob et al., "DES-LOC: Desynced Low Communication Adaptive Optimizers for Training Foundation Models",
    arXiv 2505.22549.
    """
    check_int("desloc", "sync_every", sync_every, 1)
    given = {"exp_avg": 3 * sync_every, "exp_avg_sq": 6 * sync_every} if states is None else states
    return with_states("desloc", sync_every, given, clip, outer)


@method_options
def mt_dao(
    sync_every: int = 32,
    states: dict[str, int] | None = None,
    clip: float | None = None,
) -> Plan:
    """MT-DAO: average parameters and optimizer states, for an optimizer with slow momentum.

    Use it with :class:`~lightning_dopt.optim.MultiMomentumAdam` as the inner optimizer. A momentum with decay ``beta`` keeps
    ``beta^K`` of its averaged value over ``K`` local steps: 97 % for 0.999 and 32 steps, but 3 % for 0.9. With several momenta,
    list each of them: ``{"exp_avg": 32, "exp_avg_1": 64, "exp_avg_sq": 64}``.

    Args:
        sync_every: Optimizer steps between averages of the parameters.
        states: As for :func:`desloc`; ``None`` means ``exp_avg`` and ``exp_avg_sq``, both every ``sync_every`` steps.
        clip: As for :func:`desloc`.

    Raises:
        ValueError: as for :func:`desloc`.

    Source: Iacob et al., "MT-DAO: Multi-Timescale Distributed Adaptive Optimizers with Local Updates", arXiv 2510.05361.
    """
    check_int("mt_dao", "sync_every", sync_every, 1)
    given = {"exp_avg": sync_every, "exp_avg_sq": sync_every} if states is None else states
    return with_states("mt_dao", sync_every, given, clip, None)


def with_states(owner: str, sync_every: int, states: dict[str, int], clip: float | None, outer: Outer | None) -> Plan:
    """Create a plan with one sync of the parameters, one per optimizer state, and optional clipping.

    Raises:
        ValueError: a period below 1 or ``clip <= 0``; errors name the options of ``owner``.
    """
    for name, period in states.items():
        check_int(owner, f"states[{name!r}]", period, 1)
    if clip is not None:
        check_float(owner, "clip", clip, 0.0, open_low=True)
    return Plan(
        [Sync(Every(sync_every), outer=outer), *(Sync(Every(n), OptimizerState(key)) for key, n in states.items())],
        [CoordinateClip(clip)] if clip is not None else [],
    )
