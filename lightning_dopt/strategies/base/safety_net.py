"""Notices the effects of training that has slipped past the plan, whatever their cause."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import torch
from torch import Tensor

from lightning_dopt._utils import later, user_code
from lightning_dopt.comm.world import Comm, World
from lightning_dopt.engine import Engine
from lightning_dopt.engine.weight_sampler import WeightSampler, values
from lightning_dopt.errors import RefusalError
from lightning_dopt.sync.two_levels import keeps_replicas_equal

_FIRST_COMPARISON = 16
_COMPARES_EVERY = 256
"""Ranks compare their weights after 16, 32, 64 and 128 steps, and then at this interval."""
_ROUNDING = 1e-5
"""The share of a tensor's size by which unlike devices may differ."""


class SafetyNet:
    """Refuses a fit that has changed weights without any step of the plan, and warns of ranks that should be equal and are not.

    Args:
        engine: Returns the present engine.
        compares: Whether each rank has a whole replica, and all take each step together.
    """

    def __init__(self, engine: Callable[[], Engine], compares: bool) -> None:
        self._engine = engine
        self._compares = compares
        self._first: tuple[int, Tensor, int] | None = None
        """The step, a sample of the weights, and the bytes of gradients that this rank had sent, before the first batch."""
        self._are_apart = False

    # ------------------------------------------------------------------ steps that the plan has not seen

    def before_batch(self) -> None:
        """Note the weights before the first batch."""
        engine = self._engine()
        if self._first is None and engine.world.size > 1:
            self._first = (engine.step, self._sample(), _gradient_bytes(engine))

    def _sample(self) -> Tensor:
        return values(WeightSampler(list(self._engine().parameters.values())).take())

    # ------------------------------------------------------------------ ranks that must be equal

    def after_step(self) -> None:
        """Compare the ranks, after a few of the steps. Collective."""
        step = self._engine().step
        is_early = _FIRST_COMPARISON <= step < _COMPARES_EVERY and step.bit_count() == 1
        if is_early or step % _COMPARES_EVERY == 0:
            self._compare(is_end=False)

    def equal_ranks(self) -> World | None:
        """Return the ranks that must have the weights of this one, if there are others."""
        engine = self._engine()
        world = engine.world
        may_miss_ranks = world.links is not None or world.leave_out is not None or world.continues
        if not self._compares or world.size == 1 or may_miss_ranks:
            return None
        within = engine.plan.within
        if within == world.size or keeps_replicas_equal(engine.plan.between_replicas()):
            return world
        return world.site(within) if within > 1 else None

    def _compare(self, is_end: bool) -> None:
        engine = self._engine()
        ranks = self.equal_ranks()
        if ranks is not None:
            apart = engine.run(_apart(engine, ranks))
            later.read(apart, partial(self._warn_of_difference, list(engine.parameters), engine.step, ranks, is_end))

    def _warn_of_difference(self, names: list[str], step: int, ranks: World, is_end: bool, apart: list[float]) -> None:
        if not any(apart) or (self._are_apart and not is_end):
            return
        self._are_apart = True
        name = next(name for name, differs in zip(names, apart, strict=True) if differs)
        when = f"training ends after step {step}, and" if is_end else f"step {step}:"
        if ranks.rank == 0:
            user_code.warn(
                f"{when} ranks that must train one model have different weights, such as {name!r}; let them take the same "
                "steps, and change weights and averaged gradients alike on all of them"
            )

    # ------------------------------------------------------------------ the end

    def finish(self) -> None:
        """Look once more, and repeat what was found. Collective."""
        self._compare(is_end=True)
        later.flush()
        if self._first is None:
            return
        engine = self._engine()
        first_step, sample, sent = self._first
        # Updates by hand are right if they follow gradients that all ranks have averaged, as under DDP.
        has_averaged = _gradient_bytes(engine) > sent and keeps_replicas_equal(engine.plan.between_replicas())
        if engine.step == first_step and not has_averaged and _differ(sample, self._sample()):
            raise RefusalError(
                "training ends, and weights have changed without a step that the strategy has seen, so the ranks have trained "
                "alone; change the weights by step() of an optimizer from self.optimizers()"
            )


def _gradient_bytes(engine: Engine) -> int:
    labels = {each.runner.label for runners in engine.gradients for each in runners}
    return sum(entry.bytes + entry.overhead for label, entry in engine.world.ledger.entries.items() if label in labels)


def _differ(one: Tensor, other: Tensor) -> bool:
    return one.shape != other.shape or not torch.allclose(one, other.to(one), rtol=0.0, atol=0.0, equal_nan=True)


def _apart(engine: Engine, ranks: World) -> Comm[Tensor]:
    """Return for each parameter whether it differs between the ranks. That takes eight bytes for each."""
    parameters = list(engine.parameters.values())
    sampler = WeightSampler(parameters)
    sample = values(sampler.take()).float().nan_to_num(0.0, 0.0, 0.0)
    parts = torch.split(sample, sampler.lengths)
    # The gradients of a softmax sum to zero, so a plain sum of its weights would show nothing.
    weights = torch.arange(max(sampler.lengths), device=sample.device).float().square().sin()
    sums = torch.stack([(part * weights[: len(part)]).sum() for part in parts])
    sizes = torch.stack([part.norm() for part in parts])
    label = engine.all_runners[0].label
    highest, negated_lowest = (yield ranks.all_reduce_max(torch.cat([sums, -sums]), label)).chunk(2)
    rounding = max(_ROUNDING, *(torch.finfo(parameter.dtype).eps for parameter in parameters))
    return (highest + negated_lowest > rounding * sizes).float()
