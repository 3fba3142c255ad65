"""Published asynchronous methods with a hub. Each function returns a :class:`HubRule`."""

from __future__ import annotations

from collections.abc import Sequence

from lightning_dopt.errors import RefusalError
from lightning_dopt.outer import SGD, DelayedNesterov

from .hub_rules import Count, HubRule, OnArrival, StalenessWeights, TimeCorrected, Timer


def delayed_nesterov(
    n: int, lr: float = 0.7, momentum: float = 0.9, spread: float = 0.0, grace: float = 0.0, slack: float = 0.25
) -> HubRule:
    """Asynchronous local SGD with delayed Nesterov momentum (DN).

    The first choice for asynchronous training of large models. Each push immediately moves the reference by ``lr / n`` times
    its change; the momentum is updated only with every ``n``-th push. With ``LocalSteps(H, dynamic=True)`` this is DN + DyLU.

    Args:
        n: Pushes per update of the momentum: the number of workers.
        lr: Outer learning rate.
        momentum: Outer momentum.
        spread: Fraction of the momentum that is applied with each push (``c`` in the paper), see
            :class:`~lightning_dopt.optim.DelayedNesterov`.
        grace: Seconds that the first push waits for others.
        slack: The same as a fraction of a phase, with dynamic local steps. Changes of one reference then count as in synchronous
            DiLoCo, and no momentum is applied to a stale one. With 0 no push waits; then take less momentum, such as 0.5.

    Returns:
        The rule.

    Raises:
        ValueError: an option out of range.

    Source: Liu et al., arXiv 2401.09135; default learning rate and momentum are those of DiLoCo.
    """
    return HubRule(OnArrival(grace, slack), outer=DelayedNesterov(lr, momentum, n, spread))


def fedasync(lr: float = 0.6, power: float = 0.5) -> HubRule:
    """FedAsync: average each arriving model into the reference at once, with a smaller weight for stale models.

    The simplest asynchronous federated method. ``a <- (1 - w) a + w x`` with ``w = lr (1 + staleness)^(-power)``.

    Args:
        lr: Weight of a model that is not stale, in (0, 1].
        power: Exponent of the staleness discount, see :class:`StalenessWeights`.

    Returns:
        The rule.

    Raises:
        ValueError: an option out of range.

    Source: Xie et al., "Asynchronous Federated Optimization", arXiv 1903.03934; the default rate is ours.
    """
    if not 0.0 < lr <= 1.0:
        raise RefusalError(f"fedasync(lr={lr!r}): must be a number in (0, 1]")
    return HubRule(OnArrival(), StalenessWeights(power), SGD(lr), signal="value")


def fedbuff(pushes: int = 10, lr: float = 1.0, power: float = 0.5) -> HubRule:
    """FedBuff: update the reference once per ``pushes`` pushes, by their mean with a discount for stale ones.

    Use it with many clients: averaging over a buffer is less noisy than :func:`fedasync`, and no worker waits.

    Args:
        pushes: Size of the buffer.
        lr: Outer learning rate.
        power: Exponent of the staleness discount, see :class:`StalenessWeights`; 0 is the plain mean.

    Returns:
        The rule.

    Raises:
        ValueError: an option out of range.

    Source: Nguyen et al., "Federated Learning with Buffered Asynchronous Aggregation", arXiv 2106.06639.
    """
    return HubRule(Count(pushes), StalenessWeights(power), SGD(lr))


def fedfix(seconds: float, lr: float = 1.0, shares: Sequence[float] | None = None) -> HubRule:
    """FedFix: update the reference every ``seconds``, with weights that give slow workers the same influence as fast ones.

    Use it if slow workers have data that the fast ones lack.

    Args:
        seconds: Time between updates. If the slowest worker finishes within it, this is FedAvg.
        lr: Outer learning rate.
        shares: Weight of each worker; ``None`` weights all equally.

    Returns:
        The rule.

    Raises:
        ValueError: an option out of range.

    Source: Fraboni et al., arXiv 2206.10189; see :class:`TimeCorrected`.
    """
    return HubRule(Timer(seconds), TimeCorrected(shares), SGD(lr))
