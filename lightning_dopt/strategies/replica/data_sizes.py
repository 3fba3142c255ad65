"""Weight the ranks of weighted gossip or federated averaging by the sizes of their training data."""

from __future__ import annotations

from typing import Any

from torch.utils.data import DistributedSampler

from lightning_dopt.checkpoints import _private_loops
from lightning_dopt.comm import plain
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import Trainer, rank_zero_info
from lightning_dopt.plan import Plan
from lightning_dopt.topology import UndirectedGraph, data_weights


def examples_of_ranks(trainer: Trainer) -> list[int] | None:
    """Return the number of each rank's examples; ``None`` if a rank has a stream. Collective.

    Raises:
        ValueError: a rank has no examples.
    """
    counts: list[Any] = plain.all_gather(_examples(trainer))
    if None in counts:
        return None
    if 0 in counts:
        raise RefusalError(f"counts='data': rank {counts.index(0)} has no training examples; give each rank some")
    return counts


def tell_weights(given: Plan, plan: Plan, is_resumed: bool, is_rank_0: bool) -> None:
    """Print the weights that have taken the place of ``counts="data"``, and advise a graph for them."""
    waiting = data_weights.uncounted(given)[0]
    weighted = next(part for part in data_weights.components(plan) if type(part) is type(waiting))
    counts: Any = weighted.counts or getattr(weighted, "shares", None)
    if is_resumed:
        rank_zero_info(f"The resumed run keeps its weights {_as_shares(counts) if counts else 'equal'}.")
        return
    owners = "ranks" if plan.within == 1 else "machines"
    sizes = ", ".join(map(str, counts))
    rank_zero_info(f"The {owners} have {sizes} examples, so their weights are {_as_shares(counts)}.")
    graphs = [part for part in data_weights.components(plan) if isinstance(part, UndirectedGraph)]
    if graphs and is_rank_0:
        rank_zero_info(data_weights.advice(graphs[0], counts, getattr(waiting, "rule", "metropolis")))


def _as_shares(weights: list[float]) -> str:
    return ", ".join(f"{weight / sum(weights):.3g}" for weight in weights)


def _examples(trainer: Trainer) -> int | None:
    """Count the examples that this rank draws from; ``None`` for a stream without a length."""
    loaders = _private_loops.new_training_loaders(trainer)
    try:
        return sum(map(samples_of, loaders))
    except (TypeError, NotImplementedError):
        return None


def samples_of(loader: Any) -> int:
    """Count the examples that a loader draws from."""
    # The length of a loader says little, since ranks with less data repeat theirs to take equally many steps.
    batches = getattr(loader, "batch_sampler", None)
    for sampler in (batches, getattr(batches, "sampler", None), getattr(loader, "sampler", None)):
        if sampler is not None and hasattr(sampler, "indices"):
            return len(sampler.indices)
        if isinstance(sampler, DistributedSampler | list | range) and sampler is not batches:
            return len(sampler)
    return len(getattr(loader, "dataset", loader))
