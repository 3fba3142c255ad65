"""QSR: local SGD with rounds that get longer as the learning rate decays (quadratic synchronization rule)."""

from __future__ import annotations

from lightning_dopt._utils.checks import check_float, check_int
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.plans._options import method_options
from lightning_dopt.sync.schedules import QSR, AtEnd


@method_options
def qsr(alpha: float = 0.0175, base: int = 4, power: float = 2.0, warmup: int = 0, steps: int | None = None) -> Plan:
    """QSR: local SGD or AdamW with ``max(base, floor((alpha / lr)^2))`` steps per round.

    Use it with a decaying learning rate. Long rounds late in training save communication, and let the model generalize better than
    data parallel training does. Optimizer states stay local. See :class:`~lightning_dopt.QSR`.

    Args:
        alpha: Growth coefficient of the rounds. The default is for AdamW with a peak learning rate of 0.008; use 0.2 to 0.3 for
            SGD.
        base: Optimizer steps of the shortest round.
        power: Exponent of ``alpha / lr``; 2 in the paper.
        warmup: Optimizer steps at the start in which the learning rate rises; their rounds have ``base`` steps.
        steps: Total optimizer steps, where the last round ends; ``None`` adds an average at the end of training.

    Raises:
        ValueError: an option out of range; when training starts, a learning rate scheduler that depends on a metric,
            or a rising learning rate without ``warmup``.

    Source: Gu et al., "A Quadratic Synchronization Rule for Distributed Deep Learning", arXiv 2310.14423.
    """
    check_float("qsr", "alpha", alpha, 0.0)
    check_int("qsr", "base", base, 1)
    check_float("qsr", "power", power, 0.0, open_low=True)
    check_int("qsr", "warmup", warmup, 0)
    if steps is not None:
        check_int("qsr", "steps", steps, 1)
    last = [Sync(AtEnd())] if steps is None else []
    return Plan([Sync(QSR(alpha, base, power, warmup, steps)), *last])
