"""The Gaussian mechanism of DP-SGD: the only source of gradients in a private run."""

from __future__ import annotations

import math
import secrets
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch

from lightning_dopt.checkpoints._private_loops import accumulates, training_loaders
from lightning_dopt.checkpoints.resume import SECRET
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import LightningModule, Trainer, rank_zero_info, rank_zero_warn
from lightning_dopt.privacy.account import Account, largest, steps_left
from lightning_dopt.privacy.diff2 import Diff2, Recursion
from lightning_dopt.privacy.per_sample import Named, PerSample, tensors_of
from lightning_dopt.privacy.sampling import Sampling
from lightning_dopt.privacy.sharing import most_uses
from lightning_dopt.strategies import ReplicaStrategy

State = dict[str, Any]


@dataclass(frozen=True)
class Options:
    """The arguments of :class:`~lightning_dopt.callbacks.DifferentialPrivacy` that shape a step."""

    noise_multiplier: float | None
    max_grad_norm: float
    max_epsilon: float | None
    at_once: int
    seed: int | None
    estimator: Diff2 | None


class Mechanism:
    """Turns batches into gradients that are clipped, noised and counted.

    Args:
        options: Options of the callback; it sets them again for each batch.
        account: Counts the steps.
    """

    def __init__(self, options: Options, account: Account) -> None:
        self.options, self.account = options, account
        self.sampling: Sampling | None = None
        self.noise = 0.0
        """The noise multiplier in use."""
        self._steps = 0
        self._rate = 1.0
        self._uses = 1  # ranks in whose steps one sample may be
        self._sum: Named = {}  # of the present window of accumulation, without noise
        self._weight = 0.0  # of one sample in it
        self._deviation = 0.0  # of the noise that all its batches need
        self._recursion = Recursion()
        self._layout: list[Any] | None = None  # of the loader, if the present epoch is counted
        self._counted_noise = 0.0  # of that epoch; a batch with less counts again
        self._index: int | None = None  # of the last batch
        self._skipped = 0  # batches by which Lightning's index is ahead of the loader
        self._reached: set[str] = set()
        self._own_files = False

    def open(self, trainer: Trainer) -> None:
        """Begin a fit, before a checkpoint is loaded."""
        self._begin_window()
        self._recursion = Recursion()
        self.sampling = self._layout = self._index = None
        self._reached = set()
        self._own_files = isinstance(trainer.strategy, ReplicaStrategy)

    def close(self) -> None:
        """Drop references to the data."""
        self.sampling = None

    # ------------------------------------------------------------------ count

    def follow_loader(self, trainer: Trainer, index: int) -> None:
        """Check the loader before each batch, since Lightning may replace it. Collective when it has.

        Raises:
            ValueError: it does not allow the guarantee.
        """
        loaders, first = training_loaders(trainer) or [], self.sampling is None
        if self.sampling is None or not self.sampling.describes(loaders):
            self.sampling = self._checked(Sampling(loaders))
            self._rate = largest(trainer, self.sampling.rate(repeatable=self.options.seed is not None))
            self._uses = most_uses(trainer, self.sampling)
            # Only the files of a rank continue an epoch with the samples that it has not used yet.
            continues = first and self._layout == self.sampling.layout and not self.account.lost_batches
            if largest(trainer, float(not continues)):
                self._layout = None
            self._skipped = 0 if first and self._own_files and self._index is not None else index
        elif self._index is None or index <= self._index:
            self._layout, self._skipped = None, index
        if index == 0:
            self._layout, self._skipped = None, 0
            self._begin_window()  # a hook may have ended the epoch within one
        self._index = index
        poisson, windows = self.sampling.poisson, trainer.accumulate_grad_batches
        if poisson and windows != 1:
            raise RefusalError(f"Trainer(accumulate_grad_batches={windows}): each batch of a PoissonSampler is a step")
        if self.options.estimator is not None:
            self.options.estimator.check_trainer(trainer, poisson)
            self._recursion.to(trainer.lightning_module.device)
        self._plan(trainer, self._uses * steps_left(trainer, index, poisson, self._layout is not None), first)

    def _checked(self, sampling: Sampling) -> Sampling:
        delta = self.account.budget.delta
        if delta * sampling.samples >= 1.0:
            raise RefusalError(
                f"DifferentialPrivacy(delta={delta:g}): must be below one by the number of samples, {1 / sampling.samples:.1e}"
            )
        if sampling.poisson and sampling.sampler.seeded:
            rank_zero_warn(
                "PoissonSampler(seed=...): who knows the seed knows the batches, so each step counts as one on all samples; "
                "leave the seed out"
            )
        return sampling

    def _plan(self, trainer: Trainer, left: float, first: bool) -> None:
        """Choose the noise, and note what the rest of the fit may cost."""
        given, limit = self.options.noise_multiplier, self.options.max_epsilon
        if given is not None:
            self.noise = given
        elif first:
            assert limit is not None
            if left == math.inf:
                raise RefusalError(
                    "DifferentialPrivacy(noise_multiplier=None): needs Trainer(max_steps=...) or max_epochs"
                )
            saved = self.noise if self._layout is not None else 0.0  # a counted epoch keeps its noise
            self.noise = max(saved, self.account.budget.noise_for(limit, self._rate, left) if left else 0.0)
            if self.noise == math.inf:
                raise RefusalError(
                    f"DifferentialPrivacy(max_epsilon={limit:g}): leaves no budget for {left:g} more steps"
                )
            rank_zero_info(
                f"DifferentialPrivacy: noise_multiplier={self.noise:.3g} spends epsilon {limit:g} in {left:g} steps"
            )
        changes = self.options.estimator
        self.account.plan(min(self.noise, changes.noise_multiplier) if changes else self.noise, self._rate, left)

    def next_step(self, module: LightningModule) -> tuple[float, float, int]:
        """Noise multiplier and sampling rate of the next step, and the number of ranks that take it on one sample."""
        changes = self.options.estimator
        if changes is None or self._recursion.restarts(module, changes.restart_every):
            return self.noise, self._rate, self._uses
        return changes.noise_multiplier, self._rate, self._uses

    def _count(self, module: LightningModule) -> None:
        assert self.sampling is not None
        assert self.account.rest is not None
        step: tuple[float, float, int] | None = self.next_step(module)
        assert step is not None
        if not self.sampling.poisson and self._layout is not None and step[0] >= self._counted_noise:
            step = None
        else:
            limit, after = self.options.max_epsilon, self.account.budget.epsilon(step)
            if limit is not None and after > limit:
                raise RefusalError(f"DifferentialPrivacy(max_epsilon={limit:g}): the next step would need {after:.3g}")
            self._layout, self._counted_noise = self.sampling.layout, step[0]
            self.account.rest[2] = max(0, self.account.rest[2] - self._uses)
        self.account.known_noise |= self.options.seed is not None
        self.account.count(step)

    # ------------------------------------------------------------------ clip and add noise

    def gradients(self, trainer: Trainer, per_sample: PerSample, batch: Any, index: int, has_loss: bool) -> Named:
        """The gradients of a batch by parameter; zeros while they accumulate, so that no sum without noise is handed out.

        Args:
            trainer: In the ``training_step`` of the batch.
            per_sample: Clips the gradients of the module.
            batch: The batch.
            index: Its index in the epoch.
            has_loss: Whether ``training_step`` has returned a loss for the whole batch.

        Raises:
            ValueError: the budget does not allow the step, or a parameter has no gradient.
        """
        assert self.sampling is not None
        module, options, changes = trainer.lightning_module, self.options, self.options.estimator
        samples, mean = self.sampling.used(index - self._skipped, len(tensors_of(batch)[0]))
        if has_loss:
            self._refuse_unreached(per_sample, batch, index)
        weight = 1.0 / (mean * trainer.accumulate_grad_batches)
        noise, bound = self.next_step(module)[0], options.max_grad_norm
        since: Named | None = None
        if changes is not None:
            changes.check_step(trainer, module, weight)
            if not self._recursion.restarts(module, changes.restart_every):
                since, length = self._recursion.weights, self._recursion.distance(module)
                bound = changes.smoothness * length if length else 0.0
        self._count(module)
        total = per_sample.sum(batch, index, samples, weight, since, bound)
        for name in total.keys() & self._sum.keys():
            total[name] += self._sum[name].to(total[name])
        self._weight = max(self._weight, weight)
        self._deviation = max(self._deviation, noise * bound * self._weight if noise else 0.0)
        if accumulates(trainer):
            self._sum = total
            return {name: torch.zeros_like(value) for name, value in total.items()}
        self._add_noise(total, trainer.global_rank, self._deviation)
        self._begin_window()
        return total if changes is None else self._recursion.add(module, total, restart=since is None)

    def _begin_window(self) -> None:
        self._sum = {}
        self._weight = self._deviation = 0.0

    def _refuse_unreached(self, per_sample: PerSample, batch: Any, index: int) -> None:
        """A gradient that is missing is not zero: the parameter would be trained by noise alone."""
        trained = {name for name, p in per_sample.module.named_parameters() if p.requires_grad}
        missing = set() if trained <= self._reached else set(per_sample.unreached(batch, index)) - self._reached
        if missing:
            raise RefusalError(
                f"DifferentialPrivacy: the parameter {min(missing)!r} has no gradient from any single sample; freeze it, or "
                "use it in training_step (with activation checkpointing: use_reentrant=False)"
            )
        self._reached |= trained

    def _add_noise(self, gradients: Named, rank: int, deviation: float) -> None:
        self._steps += 1
        if not deviation:
            return
        seed = self.options.seed
        generator = noise_generator(None if seed is None else [seed, rank, self._steps])
        for gradient in gradients.values():
            # Noise in float32 would leave the last bits of a float64 gradient as they are.
            dtype = np.float64 if seed is None and gradient.dtype == torch.float64 else np.float32
            noise = torch.from_numpy(generator.standard_normal(tuple(gradient.shape), dtype=dtype))
            gradient.add_(noise.to(gradient), alpha=deviation)

    # ------------------------------------------------------------------ checkpoints

    def state_dict(self) -> State:
        """The position in the run. It holds no secret; :data:`SECRET` marks what belongs to this rank alone."""
        state: State = {"steps": self._steps, "weight": self._weight}
        estimator = self._recursion.state_dict()
        if not self._own_files:
            return state | {"estimator": estimator}
        epoch = {"layout": self._layout, "index": self._index, "noise": self._counted_noise}
        # A sum without noise is saved only in a run that is not private anyway.
        unnoised = self._sum if self.options.seed is not None or not self.noise else {}
        return state | {SECRET: {"estimator": estimator, "epoch": epoch, "sum": unnoised}}

    def load_state_dict(self, state: State, fitting: bool) -> None:
        """Continue from a checkpoint; outside a fit, forget what belongs to a rank."""
        self._steps, self._weight = int(state["steps"]), float(state["weight"])
        self._own_files &= fitting
        own = state.get(SECRET, state)
        self._recursion = Recursion()
        if fitting and "estimator" in own:
            self._recursion.load_state_dict(own["estimator"])
        self._sum = dict(own.get("sum", {}))
        if self._own_files and self.sampling is None and "epoch" in own:
            epoch = own["epoch"]
            self._layout, self._index = epoch["layout"], epoch["index"]
            self.noise = self._counted_noise = epoch["noise"]
        else:
            self._layout = None


def noise_generator(seed: list[int] | None) -> np.random.Generator:
    """A generator for one step. Without a seed it starts from 128 new bits of the operating system, which nothing keeps."""
    return np.random.Generator(np.random.Philox(np.random.SeedSequence(seed or secrets.randbits(128))))
