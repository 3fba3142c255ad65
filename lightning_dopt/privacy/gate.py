"""The gate of a private run: nothing leaves a rank unless it was clipped, noised and counted."""

from __future__ import annotations

import math
import secrets
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext
from fnmatch import fnmatchcase
from functools import cache, partial
from typing import Any

import torch
from torch import Tensor

from lightning_dopt._utils import patch as _patch
from lightning_dopt._utils.random import forked_random, key
from lightning_dopt.data.poisson import PoissonSampler
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import Callback, CombinedLoader, LightningModule, Trainer, rank_zero_warn
from lightning_dopt.privacy import _private
from lightning_dopt.privacy.attributes import Attributes
from lightning_dopt.privacy.backward import Backward
from lightning_dopt.privacy.checks import check_module
from lightning_dopt.privacy.mechanism import Mechanism
from lightning_dopt.privacy.per_sample import Named, PerSample, loss_of, rebuilt, tensors_of
from lightning_dopt.privacy.senders import Senders
from lightning_dopt.privacy.weights import Weights

Call = Callable[..., Any]
_HOOK = "a hook"


class Gate:
    """Stands in the strategy and the loop of one fit, where it stays if callbacks are removed, and checks every step.

    Samples have three ways out, and each has a list of what may pass:

    * Gradients: those of the :class:`Mechanism`. The loss of the whole batch is never differentiated, and that of a
      sample reads nothing that the module remembers of others (:class:`Attributes`).
    * The model: parameters do not change in code that is given a batch, and buffers never do (:class:`Weights`).
    * Other messages: those of the strategy and of known callbacks (:class:`Senders`).

    Args:
        trainer: Trainer of the fit.
        owner: The callback.
        mechanism: Makes the private gradients.
        public: Patterns of the tensors, logged values and functions that the user vouches for.
        private_validation: Whether validation data must stay on the rank.
    """

    def __init__(
        self, trainer: Trainer, owner: Callback, mechanism: Mechanism, public: Sequence[str], private_validation: bool
    ) -> None:
        self.trainer, self.owner, self.mechanism = trainer, owner, mechanism
        self.module: LightningModule = trainer.lightning_module
        self.private_validation = private_validation
        is_public = cache(lambda name: any(fnmatchcase(name, pattern) for pattern in public))
        self.weights = Weights(self.module, is_public)
        self.attributes = Attributes(self.module, is_public)
        self.senders = Senders(trainer, is_public)
        self.senders.private_validation = private_validation
        self._patches = ExitStack()
        self._backward: Backward | None = None
        self._index = 0

    def open(self, on_failure: Callable[[], None], merges: Call) -> None:
        """Take the place in the Trainer.

        Args:
            on_failure: Called when the fit has failed; no hook of a callback is sure to be.
            merges: The one ``on_train_batch_end`` that may write weights: ReLoRA merges adapters into them.
        """
        trainer, strategy, wrap = self.trainer, self.trainer.strategy, partial(_patch.wrap, self._patches)
        wrap(_private.batch_brackets(trainer), "on_batch_start", self._batch_start)
        wrap(_private.batch_brackets(trainer), "on_batch_end", self._batch_end)
        wrap(_private.optimization(trainer), "run", self._optimize)
        wrap(strategy, "process_dataloader", self._loader)
        wrap(strategy, "on_train_batch_start", self._after_start_hooks)
        wrap(strategy, "training_step", self._strategy_step)
        wrap(strategy, "optimizer_step", self._optimizer_step)
        wrap(strategy, "on_validation_start", self._validation_start)
        wrap(strategy, "lightning_module_state_dict", self._trusted)
        wrap(strategy, "save_checkpoint", self._save)
        wrap(strategy, "teardown", partial(self._teardown, on_failure))
        for name in ("before_validation", "finish_training", "after_training_callbacks", "on_train_end"):
            if hasattr(strategy, name):  # they send the mean model
                wrap(strategy, name, self._trusted)
        for callback in trainer.callbacks:  # type: ignore[attr-defined]
            if type(callback).on_train_batch_end is merges:
                wrap(callback, "on_train_batch_end", self._trusted)
        self.senders.guard(self._patches)
        _private.forget_logged(trainer)

    def close(self) -> None:
        """Leave the Trainer as it was."""
        self._patches.close()
        _private.forget_logged(self.trainer)

    def _teardown(self, on_failure: Callable[[], None], teardown: Call) -> None:
        try:
            teardown()
        finally:
            if self.trainer.interrupted:
                on_failure()

    # ------------------------------------------------------------------ samples

    def _loader(self, process: Call, loader: Any) -> Any:
        """Hide the draws of a training loader, before Lightning fetches its first batch."""
        sampler, seed = getattr(getattr(loader, "batch_sampler", None), "sampler", None), self.mechanism.options.seed
        if isinstance(sampler, PoissonSampler):
            sampler.hide(None if seed is None else key(seed, self.trainer.global_rank))
        return process(loader)

    def _validation_start(self, start: Call) -> None:
        sampling = self.mechanism.sampling
        if sampling is not None and not self.private_validation:
            loaders = CombinedLoader(self.trainer.val_dataloaders).flattened
            overlaps = self.trainer.strategy.reduce_boolean_decision(sampling.overlaps(loaders), all=False)
            self.senders.private_validation = overlaps
        start()

    def _batch_start(self, start: Call, batch: Any, *args: Any, **kwargs: Any) -> None:
        if self.trainer.training:
            self.senders.has_samples = True
            self.senders.note_metrics(trained=False)
            tensors_of(batch)  # Lightning would skip None, and other ranks would see that
            self.weights.pin_buffers()
            self.attributes.note()
        self._check(_HOOK)
        if self.senders.closed:
            self.weights.seal()
        start(batch, *args, **kwargs)

    def _after_start_hooks(self, start: Call, *args: Any, **kwargs: Any) -> Any:
        self._check(_HOOK)
        return start(*args, **kwargs)

    def _batch_end(self, end: Call) -> None:
        self._check(_HOOK if self.trainer.training else "validation")
        if self.trainer.training:
            self.senders.note_metrics(trained=True)
            self.attributes.compare(numbers=False)
        end()

    def _check(self, where: str) -> None:
        self.weights.unseal(where)
        self.weights.check_buffers(where, mend=self.trainer.training)
        self.senders.check_monitors()

    # ------------------------------------------------------------------ gradients

    def _optimize(self, run: Call, optimizer: Any, index: int, kwargs: Any) -> Any:
        if not any(callback is self.owner for callback in self.trainer.callbacks):  # type: ignore[attr-defined]
            raise RefusalError(
                "DifferentialPrivacy: was removed from the Trainer during the fit, as a tuner does; tune on public data"
            )
        check_module(self.module)
        self.mechanism.follow_loader(self.trainer, index)
        self._index = index
        try:
            output = run(optimizer, index, kwargs)
        finally:
            backward, self._backward = self._backward, None
            if backward is not None:
                backward.close()
        self.weights.seal()
        return output

    def _strategy_step(self, step: Call, *args: Any, **kwargs: Any) -> Any:
        """Take the place of the module's ``training_step`` within the strategy's, so that DDP sees the private loss only."""
        if self._backward is not None:
            raise RefusalError(
                "DifferentialPrivacy: the optimizer or a correction of the plan takes two passes on one batch, which would "
                "use each sample twice"
            )
        with ExitStack() as once:
            _patch.wrap(once, self.module, "training_step", partial(self._training_step, once))
            return step(*args, **kwargs)

    def _training_step(self, once: ExitStack, step: Call, batch: Any, *args: Any, **kwargs: Any) -> Any:
        once.close()
        backward = self._backward = Backward(self.module)
        self.weights.seal()
        self.attributes.compare(numbers=False)
        intact = rebuilt(batch, [tensor.clone() for tensor in tensors_of(batch)])  # the step may mix samples in place
        with self._secret_randomness():
            output = step(batch, *args, **kwargs)
            loss = loss_of(output)
            # A skipped batch is a step like any other: whether it is skipped may depend on its samples.
            value = torch.zeros((), device=self.module.device) if loss is None else loss.detach()
            has_loss = loss is not None
            output = {**output, "loss": value} if isinstance(output, Mapping) else value
            del loss  # frees the activations
            self.weights.check_buffers("training_step")
            self.attributes.compare(numbers=True)
            gradients = self._gradients(intact, has_loss)
        self._check("training_step")
        self.senders.note_metrics(trained=True)
        private = backward.loss(value, gradients)
        return private if isinstance(output, Tensor) else {**output, "loss": private}

    def _gradients(self, batch: Any, has_loss: bool) -> Named:
        options, context = self.mechanism.options, self.trainer.precision_plugin.train_step_context
        per_sample = PerSample(self.module, options.max_grad_norm, options.at_once, context)
        with torch.autocast(self.module.device.type, enabled=False):  # norms and sums need their precision
            self.attributes.check(partial(per_sample.has_finite_loss, batch, self._index))
            return self.mechanism.gradients(self.trainer, per_sample, batch, self._index, has_loss)

    def _secret_randomness(self) -> AbstractContextManager[None]:
        """Draw dropout from a secret. How many numbers a step takes depends on its samples, and checkpoints would show it."""
        if self.mechanism.options.seed is not None or not self.mechanism.noise:
            return nullcontext()
        return forked_random(self.module.device, secrets.randbits(63))

    def _optimizer_step(self, step: Call, optimizer: Any, closure: Call, *args: Any, **kwargs: Any) -> Any:
        def closure_without_loss() -> Any:
            loss = closure()
            self.weights.check_buffers(_HOOK)
            return torch.full_like(loss, math.nan) if isinstance(loss, Tensor) else loss  # no optimizer may follow it

        return step(optimizer, closure_without_loss, *args, **kwargs)

    # ------------------------------------------------------------------ the model

    def _trusted(self, work: Call, *args: Any, **kwargs: Any) -> Any:
        """Check the model, and let code run that may send it and may change it, without any sample."""
        sealed = self.weights.sealed
        if not self.trainer.interrupted:
            self._check(_HOOK)
        result = work(*args, **kwargs)
        if sealed:
            self.weights.seal()
        return result

    def _save(self, save: Call, checkpoint: Any, filepath: Any, *args: Any, **kwargs: Any) -> None:
        if self.weights.spoiled:
            rank_zero_warn(f"DifferentialPrivacy: {filepath} is not written: the model may hold samples without noise")
            return
        self.mechanism.account.saved_to(filepath)
        save(checkpoint, filepath, *args, **kwargs)
        if self.weights.sealed:
            self.weights.seal()  # the strategy has swapped the mean model out
