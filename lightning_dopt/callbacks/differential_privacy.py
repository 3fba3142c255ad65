"""DifferentialPrivacy: clip the gradient of each sample, add noise, and count what that reveals."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

from lightning_dopt._utils.checks import check_flag, check_float, check_int
from lightning_dopt.callbacks.low_rank import LowRank
from lightning_dopt.checkpoints.format import FORMAT, migrated
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import Callback, LightningModule, Trainer, rank_zero_info, rank_zero_warn
from lightning_dopt.privacy.account import Account
from lightning_dopt.privacy.budget import Budget
from lightning_dopt.privacy.checks import check_trainer
from lightning_dopt.privacy.diff2 import Diff2
from lightning_dopt.privacy.gate import Gate
from lightning_dopt.privacy.mechanism import Mechanism, Options


class DifferentialPrivacy(Callback):
    """Makes training differentially private (DP-SGD): what leaves a rank hardly depends on any single sample.

    .. code-block:: python

        Trainer(strategy="slow_link", callbacks=[DifferentialPrivacy(noise_multiplier=1.0, max_epsilon=8.0)])

    The gradient of each sample is clipped to the norm ``max_grad_norm``, and Gaussian noise is added to their mean, before the
    strategy or a hook sees a gradient. So this works with the strategy ``"ddp"`` and with every plan that sends gradients or
    parameters: gossip, DiLoCo, compression. Each rank adds the whole noise, from a secret that no file and no other rank gets.
    So its own messages are private even if the other ranks work together.

    Two data sets are neighbors if one training sample is replaced by a sample without a gradient. The number of samples and
    the starting model are public. The steps of all ranks add up, unless their samples are known to differ.

    ``privacy/epsilon`` is logged. The bound depends on the training loader; other samplers than these are refused:

    * :class:`~lightning_dopt.data.PoissonSampler`: each step uses a secret random part of the samples, which counts much less.
    * An ordinary loader, shuffled or not: each epoch counts as one step on all samples, even if their order is known.

    Nothing else of the training samples leaves a rank. Values that training logs with ``sync_dist=True`` stay on their rank.
    Other messages, writes to buffers, writes to parameters by code that is given a batch, and monitors of such values are
    refused, in every step. A resumed run counts the steps that were sent after its checkpoint.

    Args:
        noise_multiplier: Standard deviation of the noise on the sum of the gradients in a step, relative to ``max_grad_norm``;
            ``None`` takes the least with which all steps of the Trainer stay within ``max_epsilon``.
        max_grad_norm: Largest L2 norm of the gradient of one sample, over all trained parameters together.
        delta: Probability with which the bound may fail; must be below one by the number of samples.
        max_epsilon: Stop training before the budget exceeds this; ``None``: never.
        at_once: Number of gradients to compute together, which needs as many copies of the trained parameters. 1 works for every
            ``training_step``, but slowly.
        seed: Seed of the noise and the draws, to repeat an experiment and resume it exactly. With it the noise can be
            subtracted, so :attr:`epsilon` is infinite; ``max_epsilon`` and ``privacy/nominal_epsilon`` refer to the same run
            without a seed.
        estimator: ``None`` for DP-SGD, or a :class:`~lightning_dopt.callbacks.Diff2`.
        private_validation: Keep the values of validation on their rank, too. With ``False``, validation data count as public,
            unless they are taken from the training set.
        public: Names or patterns of what depends on no sample, on the user's word: buffers, parameters, logged values, and
            functions that send. Each refusal gives the name.

    Raises:
        ValueError: an option out of range; in training, a strategy, callback, precision, loader or module that does not allow the
            guarantee, or a budget that does not allow the first step.
        ImportError: opacus is not installed.

    Source: Abadi et al., "Deep learning with differential privacy", arXiv 1607.00133, algorithm 1. Ordinary loaders: Chua et
    al., "How private are DP-SGD implementations?", arXiv 2403.17673.
    """

    is_private = True

    def __init__(
        self,
        noise_multiplier: float | None = 1.0,
        max_grad_norm: float = 1.0,
        delta: float = 1e-5,
        max_epsilon: float | None = None,
        at_once: int = 64,
        seed: int | None = None,
        estimator: Diff2 | None = None,
        *,
        private_validation: bool = True,
        public: Sequence[str] = (),
    ) -> None:
        name = "DifferentialPrivacy"
        if noise_multiplier is not None:
            noise_multiplier = check_float(name, "noise_multiplier", noise_multiplier, 0.0, open_high=True)
        elif max_epsilon is None or estimator is not None:
            raise RefusalError(f"{name}(noise_multiplier=None): needs max_epsilon, and no estimator")
        self.noise_multiplier = noise_multiplier
        self.max_grad_norm = check_float(name, "max_grad_norm", max_grad_norm, 0.0, open_low=True)
        if noise_multiplier != 0 and max_grad_norm == math.inf:
            raise RefusalError(f"{name}(max_grad_norm=inf): must be finite, or noise_multiplier=0")
        self.delta = check_float(name, "delta", delta, 0.0, 1.0, open_low=True, open_high=True)
        if max_epsilon is not None:
            check_float(name, "max_epsilon", max_epsilon, 0.0, open_low=True)
        self.max_epsilon = max_epsilon
        if not isinstance(estimator, (Diff2, type(None))):
            raise RefusalError(f"{name}(estimator={estimator!r}): must be None or a Diff2")
        self.estimator = estimator
        self.at_once = check_int(name, "at_once", at_once, 1)
        self.seed = None if seed is None else check_int(name, "seed", seed, 0)
        self.private_validation = check_flag(name, "private_validation", private_validation)
        if isinstance(public, str) or not all(isinstance(pattern, str) for pattern in public):
            raise RefusalError(f"{name}(public={public!r}): must be a list of names or patterns")
        self.public = tuple(public)
        self._account = Account(self.delta)
        self._mechanism = Mechanism(self._options(), self._account)
        self._gate: Gate | None = None

    def _options(self) -> Options:
        return Options(
            self.noise_multiplier, self.max_grad_norm, self.max_epsilon, self.at_once, self.seed, self.estimator
        )

    @property
    def budget(self) -> Budget:
        """The steps so far."""
        return self._account.budget

    @property
    def epsilon(self) -> float:
        """Epsilon of the steps so far, at :attr:`delta`; infinite if their noise follows from a seed."""
        budget = self.budget
        return math.inf if budget.history and (self._account.known_noise or self.seed is not None) else budget.epsilon()

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Refuse whatever the guarantee would not hold for, and put the gate into the Trainer."""
        if stage != "fit":
            return
        check_trainer(trainer, pl_module)
        if self.seed is not None and self.noise_multiplier != 0:
            rank_zero_warn(
                "DifferentialPrivacy(seed=...): who knows the seed can subtract the noise, so privacy/epsilon is infinite; "
                "leave the seed out for data that need protection"
            )
        self._mechanism.options = self._options()
        self._account.open(trainer)
        self._mechanism.open(trainer)
        self._gate = Gate(trainer, self, self._mechanism, self.public, self.private_validation)
        self._gate.open(on_failure=self._close, merges=LowRank.on_train_batch_end)

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Count what was sent after the checkpoint, if there is one."""
        self._account.begin(trainer)

    def on_train_batch_start(self, trainer: Trainer, pl_module: LightningModule, batch: Any, batch_idx: int) -> None:
        """Follow options that a schedule has changed."""
        self._mechanism.options = self._options()

    def on_train_batch_end(self, trainer: Trainer, pl_module: LightningModule, *_: Any) -> None:
        """Log epsilon, and stop if the budget does not allow another step."""
        pl_module.log("privacy/epsilon", self.epsilon)
        if self._account.known_noise:
            pl_module.log("privacy/nominal_epsilon", self.budget.epsilon())
        sampling = self._mechanism.sampling
        if self.max_epsilon is None or sampling is None or not (trainer.is_last_batch or sampling.poisson):
            return
        if self.budget.epsilon(self._mechanism.next_step(pl_module)) > self.max_epsilon:
            trainer.should_stop = True
            rank_zero_info(f"DifferentialPrivacy: the budget is spent, epsilon is {self.epsilon:.3g}")

    def teardown(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Take the gate out of the Trainer."""
        self._close()

    def _close(self) -> None:
        gate, self._gate = self._gate, None
        if gate is not None:
            gate.close()
            self._mechanism.close()
            self._account.close()

    def state_dict(self) -> dict[str, Any]:
        """The budget, the position in the run, and the estimator's state; no secret."""
        return {"format": FORMAT, **self._account.state_dict(), **self._mechanism.state_dict()}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Continue with the saved budget, and with new noise."""
        state = migrated("privacy", state_dict)
        self._account.load_state_dict(state)
        self._mechanism.load_state_dict(state, fitting=self._gate is not None)
