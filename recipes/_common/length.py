"""The length of a run of a recipe for fine-tuning, and the validation of its first and its final model."""

from __future__ import annotations

import json
import math
from collections.abc import Iterable, Mapping
from itertools import chain, islice
from typing import Any

import torch
from torch import Tensor
from torchmetrics import Metric
from typing_extensions import override

from lightning_dopt import export
from lightning_dopt.callbacks import DifferentialPrivacy
from lightning_dopt.export import division
from lightning_dopt.lightning import Callback, CombinedLoader, LightningModule, Trainer, _private, rank_zero_info
from lightning_dopt.strategies import ReplicaStrategy
from lightning_dopt.tools import check_int

from .data_sharing import can_compare
from .errors import InputError
from .history import History
from .precision import Bfloat16
from .resuming import Resume, another_run

AVERAGING = ("WeightAveraging", "StochasticWeightAveraging")
"""Lightning's callbacks that copy the module in their ``setup``."""
_OPTIMIZERS = "lightning_dopt.optimizer_classes"
"""Entry of a checkpoint with the classes of its optimizers and schedulers, under the class of its strategy."""
_OF_OPTIMIZER = [f"--model.{name}" for name in ("lr", "head_lr_factor", "weight_decay", "optimizer", "opt", "warmup")]


class WholeRun(LightningModule):
    """A module that has a length for a Trainer without one, and is validated after its last step.

    A recipe's file cannot give its length to the Trainer, which ends at the lower of ``max_epochs`` and ``max_steps``: the
    length that the user adds would lose.

    With ``num_sanity_val_steps=-1`` the sanity check is a whole validation before training, and its result is kept and logged.
    Lightning skips it on a resume, and restores the random generators after it.

    Args:
        default_epochs: The epochs of a run whose Trainer has neither ``max_epochs`` nor ``max_steps``.
        default_steps: Its optimizer steps.
        bf16: See :class:`Bfloat16`.
    """

    allow_changes = False
    """Whether a fit may resume a run with other options, as far as its state fits them."""
    command_options: dict[str, Any] | None = None
    """Under ``dopt fit``: the options of the strategy, the Trainer and the optimizer."""
    strategy_name: str | None = None
    """Under ``dopt fit``: the name that the user has given."""
    start_options = "--model.name"
    """The options with which a new run starts from an export."""

    def __init__(self, default_epochs: int | None, default_steps: int | None, bf16: bool | None) -> None:
        super().__init__()
        owner = type(self).__name__
        if default_epochs is not None:
            default_epochs = check_int(owner, "default_epochs", default_epochs, 1)
        if default_steps is not None:
            default_steps = check_int(owner, "default_steps", default_steps, 1)
        self.default_epochs = default_epochs
        self.default_steps = default_steps
        self._trainer_settings: tuple[bool, int | None] | None = None
        """The Trainer's ``should_stop`` and ``check_val_every_n_epoch``, while they are changed for the last validation."""
        self._validated_norms: list[float] | None = None
        """Norms of the weights in the validation after the last batch, if the strategy may still change them."""
        self.initial_metrics: dict[str, float] = {}
        """The result of the validation before training, also after a resume; empty if there was none."""
        self._last_metrics: dict[str, dict[str, float]] = {}
        """The result of the last validation, under its step."""
        self._optimizer_classes: dict[str, list[str]] = {}
        self._resumed_optimizers: dict[str, list[str]] = {}
        self.resume = Resume()
        self.history = History()
        self.bf16 = Bfloat16(bf16)

    @property
    @override
    def trainer(self) -> Trainer:
        """The Trainer. The setter gives it the length: by the first hook, Lightning has set a missing one to 1000 epochs."""
        return super().trainer

    @trainer.setter
    def trainer(self, trainer: Trainer | None) -> None:
        LightningModule.trainer.fset(self, trainer)  # type: ignore[attr-defined]
        if isinstance(trainer, Trainer) and trainer.max_epochs is None and trainer.max_steps == -1:
            trainer.fit_loop.max_epochs = self.default_epochs
            trainer.fit_loop.epoch_loop.max_steps = self.default_steps or -1

    @override
    def configure_callbacks(self) -> list[Callback]:
        """Refuse callbacks that cannot work. No other hook runs on all ranks before their ``setup``."""
        if self._places_of("BackboneFinetuning") and not hasattr(self, "backbone"):
            raise InputError(
                "BackboneFinetuning needs a module with a separate backbone; to train the pretrained layers less, use "
                "--model.head_lr_factor for images or --model.lora for text"
            )
        for place in self._places_of("ModelPruning"):
            prunes_all = not self.trainer.callbacks[place]._parameters_to_prune  # type: ignore[attr-defined]
            if prunes_all and getattr(self, "lora", 0):
                raise InputError(
                    "ModelPruning cannot prune layers with LoRA adapters; remove it, or pass --model.lora 0"
                )
        for place in self._places_of("LowRank"):
            if self._places_of("StochasticWeightAveraging"):
                raise InputError(
                    "StochasticWeightAveraging copies the model before LowRank converts it; remove one of them"
                )
            if any(other < place for other in self._places_of("WeightAveraging")):
                raise InputError("WeightAveraging would copy the model before it is converted; list LowRank first")
        return []

    def _places_of(self, name: str) -> list[int]:
        """Find the Trainer's callbacks of a class by its name. Older versions of Lightning lack some classes."""
        callbacks = getattr(self._trainer, "callbacks", [])
        return [k for k, each in enumerate(callbacks) if any(kind.__name__ == name for kind in type(each).__mro__)]

    @override
    def on_fit_start(self) -> None:
        """Reset the metrics: an earlier ``validate`` has left states of the inference mode, which a fit cannot update."""
        for module in self.modules():
            if isinstance(module, Metric):
                module.reset()
        self._refuse_other_optimizers()
        self.resume.note_optimizers(self.trainer)
        self.history.settle(self.trainer)
        self.bf16.choose(self.trainer)  # only now, since a checkpoint may have the option

    def _refuse_other_optimizers(self) -> None:
        """Refuse to load the state of one optimizer into another, which Lightning would do next."""
        trainer = self.trainer
        schedulers = [config.scheduler for config in trainer.lr_scheduler_configs]
        now = [type(each).__name__ for each in (*trainer.optimizers, *schedulers)]
        strategy = type(trainer.strategy).__name__  # a different one may wrap the same optimizer
        self._optimizer_classes = {strategy: now}
        before = self._resumed_optimizers.pop(strategy, now)
        if self._places_of("StochasticWeightAveraging"):  # it removes the scheduler of a resumed run
            before = before[:1] + now[1:]
        if before != now:
            raise another_run(trainer, f"{' and '.join(before)}, not {' and '.join(now)}")

    @override
    def on_train_batch_end(self, outputs: Any, batch: Any, batch_idx: int) -> None:
        """Validate after the last batch, whatever the interval is. Lightning does so for a run that is told to stop."""
        trainer = self.trainer
        in_last_batch = trainer.is_last_batch and trainer.current_epoch + 1 == trainer.max_epochs
        ends = trainer.should_stop or in_last_batch or 0 < trainer.max_steps <= trainer.global_step
        if ends and trainer.enable_validation and self._trainer_settings is None:
            self._trainer_settings = trainer.should_stop, trainer.check_val_every_n_epoch
            trainer.should_stop = True
            trainer.check_val_every_n_epoch = 1

    @override
    def on_validation_start(self) -> None:
        """Note the weights that the last validation measures."""
        if self._trainer_settings is not None:
            self._restore_trainer()
            self._validated_norms = self._norms() if self._ends_with_round() else None

    @override
    def on_validation_epoch_start(self) -> None:
        self.history.report(self, "val")

    @override
    def on_test_epoch_start(self) -> None:
        self.history.report(self, "test")

    @override
    def on_validation_end(self) -> None:
        """Keep the metrics for the model card. Those of a private run must not be published."""
        trainer = self.trainer
        if trainer.state.fn != "fit" or self._is_private():
            return
        metrics = {name: float(value) for name, value in trainer.callback_metrics.items() if name.startswith("val/")}
        if not trainer.sanity_checking:
            self._last_metrics = {str(trainer.global_step): metrics}
        elif trainer.num_sanity_val_steps == math.inf and not trainer.global_step:
            self.initial_metrics = metrics

    @override
    def on_train_start(self) -> None:
        """Log the validation before training, unless this machine has joined a run that is further."""
        self.resume.apply_changes(self.trainer)
        if self.history.rows_have_changed:
            self.history.restart(self.trainer)
            self.initial_metrics = {}
            self._last_metrics = {}
        if self.initial_metrics and not self.trainer.global_step:
            self.trainer.callback_metrics.update({k: torch.tensor(v) for k, v in self.initial_metrics.items()})
            for logger in self.trainer.loggers:
                logger.log_metrics(dict(self.initial_metrics), step=0)

    @override
    def on_train_epoch_end(self) -> None:
        """Restore the Trainer, if there was nothing to validate on."""
        self._restore_trainer()

    def _restore_trainer(self) -> None:
        """Give the Trainer its settings back: the run was not stopped early."""
        if self._trainer_settings is not None:
            self.trainer.should_stop, self.trainer.check_val_every_n_epoch = self._trainer_settings
            self._trainer_settings = None

    @override
    def on_train_end(self) -> None:
        self.validate_final_model()

    def validate_final_model(self) -> None:
        """Validate again if the last round has changed the model since. Collective.

        Lightning's loop cannot do it: the strategy's hooks would swap in the mean of replicas that have ended.
        """
        trainer = self.trainer
        validated = self._validated_norms
        self._validated_norms = None
        if validated is None:
            return
        has_changed = validated != self._norms()
        if not trainer.strategy.reduce_boolean_decision(has_changed, all=False):
            return
        loader = CombinedLoader(trainer.val_dataloaders).flattened[0]
        rank_zero_info("The last round changed the model; validating it again")
        with torch.random.fork_rng(devices=[]):  # a loader draws a seed, and the run may be extended later
            batches = map(trainer.strategy.batch_to_device, islice(loader, int(trainer.num_val_batches[0])))
        modes = {module: module.training for module in self.modules()}
        self.eval()
        with torch.no_grad(), trainer.precision_plugin.forward_context():
            metrics = self.validation_metrics(map(trainer.precision_plugin.convert_input, batches))
        for module, mode in modes.items():
            module.training = mode
        trainer.callback_metrics.update(metrics)
        values = {name: float(value) for name, value in metrics.items()}
        self._last_metrics = {str(trainer.global_step): values}
        for logger in trainer.loggers:
            logger.log_metrics(dict(values), step=trainer.global_step - 1)

    def validation_metrics(self, batches: Iterable[Any]) -> dict[str, Tensor]:
        """Return what a validation logs, for the batches of all ranks. Collective."""
        raise NotImplementedError

    def _ends_with_round(self) -> bool:
        """Check for replicas, which apply their last round after the last validation. A private run may not send more."""
        trainer = self.trainer
        return isinstance(trainer.strategy, ReplicaStrategy) and can_compare(trainer) and not self._is_private()

    def _is_private(self) -> bool:
        trainer: Any = self.trainer
        return any(isinstance(callback, DifferentialPrivacy) for callback in trainer.callbacks)

    def _card(self, task: str, base: str | None, options: Mapping[str, Any]) -> dict[str, Any]:
        """Return the facts of the model card, as JSON values.

        Args:
            task: As the hub names it.
            base: The model that the weights began with.
            options: The arguments of the module; ``None`` stands for a default.
        """
        trainer: Any = self._trainer
        card: dict[str, Any] = {"task": task, "base": base}
        if self.history.mark is not None:
            card[division.MARK] = self.history.mark
        if trainer is None:
            return card
        shown = {f"--model.{name}": value for name, value in options.items() if value is not None}
        if trainer.optimizers and "lr" in trainer.optimizers[0].defaults:
            shown.setdefault("--model.lr", trainer.optimizers[0].defaults["lr"])
        shown["--trainer.strategy"] = _private.strategy_name(trainer)
        shown["--trainer.precision"] = "bf16-mixed" if self.bf16.is_used else trainer.precision
        shown["--trainer.accumulate_grad_batches"] = trainer.accumulate_grad_batches
        shown |= self.resume.card_options(self)
        if self.strategy_name not in (None, "auto"):
            shown["--trainer.strategy"] = self.strategy_name
        if "--optimizer" in shown:  # it replaces these
            shown = {option: value for option, value in shown.items() if option not in _OF_OPTIMIZER}
        metrics = {"0": self.initial_metrics} | self._last_metrics
        card["options"] = shown
        card["metrics"] = {step: values for step, values in metrics.items() if values}
        if hasattr(trainer.datamodule, "rule_for_export"):
            card |= trainer.datamodule.rule_for_export()
        if hasattr(trainer.datamodule, "card_facts") and not self._is_private():
            card["data"] = trainer.datamodule.card_facts()
        return dict(json.loads(json.dumps(card, default=str)))

    @override
    def on_save_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        checkpoint[_OPTIMIZERS] = self._optimizer_classes
        self.resume.save(self, checkpoint)
        self.bf16.save(checkpoint)

    @override
    def on_load_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        """Take over the first and the last validation of the run, and check that this fit may resume it."""
        division.migrate_checkpoint(checkpoint)
        self.history.load(checkpoint)
        self.bf16.load(checkpoint)
        self._last_metrics = dict(checkpoint.get(export.KEY, {}).get("card", {}).get("metrics", {}))
        self.initial_metrics = self._last_metrics.pop("0", {})
        if self._trainer is not None and self.trainer.state.fn == "fit":
            self._resumed_optimizers = dict(checkpoint.get(_OPTIMIZERS, {}))
            self.resume.load(self, checkpoint)
            self.history.settle(self.trainer)

    def _norms(self) -> list[float]:
        tensors = chain((p for p in self.parameters() if p.requires_grad), self.buffers())
        return torch.stack([t.detach().norm().float() for t in tensors if t.is_floating_point()]).tolist()
