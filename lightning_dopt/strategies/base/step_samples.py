"""The line at the start of a fit that says how many samples a step has. A further machine adds its batch to each step."""

from __future__ import annotations

from collections.abc import Sequence

from lightning_dopt.checkpoints import _private_loops
from lightning_dopt.checkpoints.resumable_loader import unwrapped
from lightning_dopt.lightning import Trainer


def samples_in_step(trainer: Trainer) -> int | None:
    """Return the samples in an optimizer step of this rank; ``None`` if its loader or its module decides that by itself."""
    loaders = _private_loops.training_loaders(trainer) or []
    if len(loaders) != 1 or not trainer.lightning_module.automatic_optimization:
        return None
    batch_size = getattr(getattr(unwrapped(loaders[0]), "batch_sampler", None), "batch_size", None)
    if not isinstance(batch_size, int):
        return None
    return batch_size * trainer.accumulate_grad_batches


def line(of_ranks: Sequence[int | None], machines: int | None) -> str:
    """Return the line, given the samples of each rank and the number of machines; ``None`` if these may come and go."""
    if machines == 1 or None in of_ranks:
        return ""
    total = sum(filter(None, of_ranks))
    if machines is None:
        return (
            f"A step has {total:,} samples on this machine, and each other machine adds its own. "
            "To keep a job of one machine, divide its batch size by the number of machines."
        )
    return (
        f"A step has {total:,} samples on all {machines} machines together. "
        f"To keep a job of one machine, divide its batch size by {machines}."
    )
