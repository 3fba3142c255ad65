"""Weighted gossip: ranks with different weights, by a row-stochastic mixing matrix or by weighted losses."""

from __future__ import annotations

from typing import Literal

from lightning_dopt._utils.checks import check_choice
from lightning_dopt._utils.hints import OrName
from lightning_dopt.corrections import Correction, LossWeights
from lightning_dopt.errors import RefusalError
from lightning_dopt.plan import Plan
from lightning_dopt.plans._options import method_options
from lightning_dopt.plans.gossip import CorrectionName, Order, gossip
from lightning_dopt.topology import NodeWeighted, Ring
from lightning_dopt.topology.node_weights import Counts, NodeRule
from lightning_dopt.topology.weights import UndirectedGraph


@method_options
def weighted_gossip(
    topology: OrName[UndirectedGraph] | None = None,
    shares: list[float] | None = None,
    counts: list[int] | None = None,
    weighting: Literal["row_stochastic", "loss"] = "row_stochastic",
    rule: NodeRule = "metropolis",
    correction: CorrectionName = "none",
    order: Order | None = None,
) -> Plan:
    """Gossip that minimizes a weighted sum of losses, ``sum_i lambda_i f_i``.

    Use it if ranks have different numbers of samples. The weights are either in the mixing matrix (Strategy II of the paper) or in
    the losses (Strategy I). ``dopt topology NAME -n N --lambda ...`` shows which of the two is better for a graph. With adaptive
    optimizers or gradient clipping only ``"row_stochastic"`` preserves the weights.

    Args:
        topology: Communication graph; ``None`` means the ring.
        shares: Weights ``lambda``, one positive number per rank, summing to one. Without ``shares`` and ``counts``, the Trainer's
            strategy counts the examples of each rank. Other loops cannot, and weight all ranks equally with a warning.
        counts: Instead of ``shares``, one positive integer per rank, such as its number of samples.
        weighting: ``"row_stochastic"`` preserves the weighted mean in each exchange. ``"loss"`` multiplies gradients by
            ``n lambda_i`` and preserves the plain mean.
        rule: How the row-stochastic matrix is computed, see :class:`~lightning_dopt.topology.NodeWeighted`. ``"paper"`` is that of
            the paper. It is not the default, because it mixes slowly with few ranks of similar weight: each keeps a tenth of its
            own value, so that two ranks nearly swap theirs.
        correction: As for :func:`gossip`.
        order: As for :func:`gossip`.

    Raises:
        ValueError: shares that do not sum to one, an unknown option, or ``rule`` together with ``weighting="loss"``.

    Source: Liu, Kong, Lu, Yuan, Zhao, "Row-Stochastic Matrices Can Provably Outperform Doubly Stochastic Matrices in
    Decentralized Learning", arXiv 2511.19513.
    """
    assert not isinstance(topology, str)
    check_choice("weighted_gossip", "weighting", weighting, ("row_stochastic", "loss"))
    graph = topology or Ring()
    sizes: Counts = "data" if shares is None and counts is None else counts
    if weighting == "row_stochastic":
        return gossip(NodeWeighted(graph, shares, sizes, rule), correction=correction, order=order)
    if rule != "metropolis":
        raise RefusalError(f"weighted_gossip(weighting='loss', rule={rule!r}): applies to 'row_stochastic' only")
    plan = gossip(graph, correction=correction, order=order)
    weights: list[Correction] = [LossWeights(shares, sizes)]
    return Plan(plan.syncs, [*weights, *plan.corrections])
