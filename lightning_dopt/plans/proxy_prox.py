"""ProxyProx: steps on a cheap proxy of the loss, with one gradient of the true loss per round."""

from __future__ import annotations

from lightning_dopt._utils.checks import check_float, check_int
from lightning_dopt.corrections import Proximal, ProxyGradient
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.plans._options import method_options
from lightning_dopt.sync.schedules import Either, Every, Until


@method_options
def proxy_prox(sync_every: int = 20, eta: float = 1.0) -> Plan:
    """ProxyProx: local steps on a cheap proxy, corrected by one gradient ``G`` of the true loss per round.

    Use it if the Hessians of proxy and true loss are close, as for ranks with many samples of one distribution. Steps use
    ``g - g(anchor) + G(anchor) + (x - anchor) / eta``; see :class:`~lightning_dopt.corrections.ProxyGradient` for the two losses.
    The paper has one proxy. Here each rank has its own, and their results are averaged.

    Args:
        sync_every: Optimizer steps per round.
        eta: Step size of a round, above 0; about one over the largest distance between the Hessians.

    Raises:
        ValueError: an option out of range.

    Source: Woodworth, Mishchenko, Bach, "Two Losses Are Better Than One: Faster Optimization Using a Cheaper Proxy", ICML 2023.
    """
    check_int("proxy_prox", "sync_every", sync_every, 1)
    check_float("proxy_prox", "eta", eta, 0.0, open_low=True)
    first_steps = Either(Until(1, Every(1)), Every(sync_every, 1))
    return Plan([Sync(first_steps, what="reference"), Sync(Every(sync_every))], [ProxyGradient(), Proximal(1.0 / eta)])
