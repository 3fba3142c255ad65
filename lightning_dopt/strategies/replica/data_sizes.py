"""Weight the ranks of weighted gossip or federated averaging by the sizes of their training data."""

from __future__ import annotations

import ast
import re
from typing import Any

from torch.utils.data import DistributedSampler

from lightning_dopt.checkpoints import _private_loops
from lightning_dopt.comm import plain
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import Trainer, rank_zero_info
from lightning_dopt.plan import Plan
from lightning_dopt.topology import UndirectedGraph, data_weights

_STORED = re.compile(r"\b(shares|counts)=(\[[^\]]*\])")


def with_data_sizes(plan: Plan, trainer: Trainer, begun: str | None) -> Plan:
    """Return the plan with the number of each rank's examples in place of ``counts="data"``. Collective.

    Args:
        plan: A plan with such a component.
        trainer: Has the training data.
        begun: The text of the plan in the checkpoint of a resumed run, which keeps its weights.

    Raises:
        ValueError: a rank has no examples.
    """
    if stored := _STORED.search(begun or ""):
        weights = ast.literal_eval(stored[2])
        rank_zero_info(f"The resumed run keeps its weights {_as_shares(weights)}.")
        return data_weights.with_weights(plan, **{stored[1]: weights})

    counts: list[Any] = plain.all_gather(_examples(trainer))
    if None in counts:
        return data_weights.with_equal_weights(plan, len(counts) // plan.within)
    if 0 in counts:
        raise RefusalError(f"counts='data': rank {counts.index(0)} has no training examples; give each rank some")
    counts = [sum(counts[first : first + plan.within]) for first in range(0, len(counts), plan.within)]
    owners = "ranks" if plan.within == 1 else "machines"
    sizes = ", ".join(map(str, counts))
    rank_zero_info(f"The {owners} have {sizes} examples, so their weights are {_as_shares(counts)}.")
    graphs = [part for part in data_weights.components(plan) if isinstance(part, UndirectedGraph)]
    if graphs and trainer.is_global_zero:
        rule: Any = getattr(data_weights.uncounted(plan)[0], "rule", "metropolis")
        rank_zero_info(data_weights.advice(graphs[0], counts, rule))
    return data_weights.with_weights(plan, counts=counts)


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
