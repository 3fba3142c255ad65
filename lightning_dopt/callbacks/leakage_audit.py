"""LeakageAudit: what a neighbor can reconstruct from the messages of a run."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from torch import Tensor

from lightning_dopt._utils.checks import check_choice, check_float, check_int
from lightning_dopt._utils.tensors import at_least_float32
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import Callback, LightningModule, Trainer, rank_zero_info, rank_zero_warn
from lightning_dopt.privacy.audit import Finding, GenerativePrior, Neighbor, Prior, audit, draw
from lightning_dopt.privacy.audit.finding import Attack
from lightning_dopt.privacy.audit.machine import OtherMachine
from lightning_dopt.strategies.base.copied import copied
from lightning_dopt.strategies.hosted.link import BetweenMachines
from lightning_dopt.strategies.link import BetweenRanks, LinkRounds, has_other_machines, link_of
from lightning_dopt.strategies.replica import ReplicaStrategy


class LeakageAudit(Callback):
    """Reconstructs training data from the messages of rank 0, as a neighbor could, and logs how well that works.

    .. code-block:: python

        Trainer(strategy="compressed_ddp", callbacks=[LeakageAudit(every_n_steps=100, folder="audit")])

    The attack gets the messages of the running plan as receivers decode them: after local steps, codec and error memory. It knows
    the model, the labels and everything that was sent to rank 0. Training does not change, to the last bit; the other ranks wait
    for rank 0 meanwhile.

    In a hosted run or at a bucket, each machine audits the messages that it uploads. Where the devices of a machine average
    their gradients, those gradients are audited instead, as with fixed ranks.

    Logs after each audit:

    * ``audit/psnr``: peak signal-to-noise ratio of the reconstructed inputs in dB, higher is closer. From 20 on, images are
      easy to recognize.
    * ``audit/tokens`` instead, for batches that begin with tokens: the share of their different tokens that are found.
    * ``audit/baseline``: the same for a guess without messages, the mean input of each class or the most frequent tokens.
    * ``audit/advantage``: the difference, which is what the messages reveal. 0 is no proof that they reveal nothing.

    Args:
        every_n_steps: Optimizer steps between audits.
        attack: ``"dlg"`` matches gradients, ``"sme"`` those of a surrogate model for several local steps, ``"auto"`` chooses.
            ``"score"`` predicts the error of a reconstruction without one; it is exact for small errors of the message.
        samples: Number of samples that are reconstructed, at most.
        tv: Weight of total variation, which prefers smooth images, such as 0.01.
        iterations: Steps of each reconstruction. Each takes about four backward passes.
        folder: Where to write figures of originals and reconstructions, ``audit-STEP.png``. They show training data. ``None``
            writes none.
        generator: Also search among the outputs of this generator (GIFD).

    Raises:
        ValueError: an option out of range; when ``fit`` starts, a strategy without a plan that all ranks follow together, manual
            optimization, a module that cannot be copied, or messages with chosen elements only.

    Sources: see :func:`~lightning_dopt.privacy.audit.reconstruct` and :func:`~lightning_dopt.privacy.audit.inversion_influence`.
    """

    needs_single_ranks = True
    """Keeps a strategy from joining the ranks of a machine by itself: the audit knows the batches of one rank only."""

    def __init__(
        self,
        every_n_steps: int = 500,
        attack: Attack = "auto",
        samples: int = 8,
        tv: float = 0.0,
        iterations: int = 100,
        folder: str | None = None,
        *,
        generator: GenerativePrior | None = None,
    ) -> None:
        self.every_n_steps = check_int("LeakageAudit", "every_n_steps", every_n_steps, 1)
        check_choice("LeakageAudit", "attack", attack, ("auto", "dlg", "sme", "score"))
        self.attack: Attack = attack
        self.samples = check_int("LeakageAudit", "samples", samples, 1)
        self.tv = check_float("LeakageAudit", "tv", tv, 0.0)
        self.iterations = check_int("LeakageAudit", "iterations", iterations, 1)
        self.folder = folder
        self.generator = generator
        self.finding: Finding | None = None
        """The last one."""
        self._prior = Prior()
        self._neighbor: Neighbor | OtherMachine | None = None
        self._batch: Any = None
        self._next: int | None = None

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Refuse strategies and modules with messages that this callback cannot follow."""
        if stage != "fit":
            return
        strategy = trainer.strategy
        if not isinstance(strategy, ReplicaStrategy) or strategy.steps_alone or strategy.divides_loss:
            raise RefusalError(
                f"LeakageAudit: needs ranks that follow a plan together, as with ReplicaStrategy, not {type(strategy).__name__}"
            )
        if not pl_module.automatic_optimization:
            raise RefusalError("LeakageAudit: computes gradients by training_step, which needs automatic optimization")

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Begin, and refuse at once what an audit would fail on later."""
        self.finding, self._neighbor, self._batch, self._prior = None, None, None, Prior()
        if not trainer.is_global_zero:
            return
        if has_other_machines(trainer) and trainer.world_size > 1:
            rank_zero_warn(
                "LeakageAudit: audits the gradients between the devices of this machine; use devices=1 to audit its uploads"
            )
        link = _audited(trainer)
        self._next = None
        if link.engine is not None:
            _listener(link)
        with copied("LeakageAudit", trainer, pl_module):
            pass

    def on_train_batch_start(self, trainer: Trainer, pl_module: LightningModule, batch: Any, batch_idx: int) -> None:
        """Begin to follow the messages early enough for the next audit."""
        if not trainer.is_global_zero:
            return
        link = _audited(trainer)
        if self._next is None:  # only now has a machine of a hosted run reached the run's step
            self._next = link.step + self.every_n_steps
        self._batch = batch
        if self._neighbor is None and link.step + 1 >= self._next:
            neighbor = _listener(link)
            self._neighbor = neighbor if neighbor.attach() else None
        if self._neighbor is None:
            self._prior.add(batch)

    def on_before_backward(self, trainer: Trainer, pl_module: LightningModule, loss: Tensor) -> None:
        """Note the batch, once for all passes of a step."""
        if self._neighbor is not None and self._batch is not None:
            self._neighbor.trains_on(self._batch)
        self._batch = None

    def on_train_batch_end(self, trainer: Trainer, pl_module: LightningModule, *_: Any) -> None:
        """Audit the message that has been sent, if it and the one before it were followed."""
        view = self._neighbor.received() if self._neighbor is not None else None
        if view is None or self._neighbor is None:
            return
        self._neighbor.detach()
        self._neighbor = None
        step = _audited(trainer).step
        self._next = step + self.every_n_steps
        with copied("LeakageAudit", trainer, pl_module) as (copy, loss):
            view.batches = [at_least_float32(batch) for batch in view.batches]
            options = self.attack, self.samples, self.tv, self.iterations
            self.finding = audit(copy, loss, view, self._prior, *options, generator=self.generator)
        found = self.finding
        name = "tokens" if found.tokens else "psnr"
        values = {name: found.quality, "baseline": found.baseline, "advantage": found.advantage}
        pl_module.log_dict({f"audit/{key}": value for key, value in values.items()}, rank_zero_only=True)
        if self.folder is not None and not found.tokens:
            rank_zero_info(f"LeakageAudit: wrote {draw(found, Path(self.folder) / f'audit-{step}.png')}")

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Say so if there was no audit."""
        if trainer.is_global_zero and self.finding is None:
            rank_zero_warn(
                f"LeakageAudit(every_n_steps={self.every_n_steps}): training ended before two messages were sent "
                "after that many steps; nothing was audited"
            )

    def teardown(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Stop following, also after an error."""
        if self._neighbor is not None:
            self._neighbor.detach()
        self._neighbor = self._batch = None


def _audited(trainer: Any) -> LinkRounds:
    """Return the rounds with the messages that depend on the batches of rank 0 alone."""
    if has_other_machines(trainer) and trainer.world_size > 1:
        return BetweenRanks(trainer.strategy.plan, trainer.strategy.engine)
    link = link_of(trainer)
    assert link is not None
    return link


def _listener(link: LinkRounds) -> Neighbor | OtherMachine:
    if isinstance(link, BetweenMachines):
        return link.listener()
    assert link.engine is not None
    return Neighbor(link.engine)
