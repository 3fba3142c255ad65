"""LowRank: convert the module of a Trainer to a low-rank one, before its optimizers are created."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any, Literal

import torch
from torch import nn
from torch.optim import Optimizer

from lightning_dopt import lowrank
from lightning_dopt._utils.checks import check_flag, check_float, check_int
from lightning_dopt._utils.patch import followed_by, patch, wrap, wrap_once
from lightning_dopt.callbacks import low_rank_checks, low_rank_files, low_rank_start
from lightning_dopt.checkpoints.format import EXPORT_KEY, FORMAT, migrated
from lightning_dopt.comm import plain
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import Callback, LightningModule, Trainer, _private, rank_zero_info, rank_zero_warn
from lightning_dopt.lowrank import factor_rates, in_checkpoints, merged, notes, report
from lightning_dopt.lowrank.choice import DEFAULT_BLOCKS, Request, choose, ranks_of
from lightning_dopt.lowrank.convert import Conversion, check, check_init, conversions, convert_as
from lightning_dopt.lowrank.cross_layer import CrossLinear, coefficient
from lightning_dopt.lowrank.lost_writes import LostWrites
from lightning_dopt.lowrank.method import Method
from lightning_dopt.lowrank.ranks import Rank
from lightning_dopt.lowrank.recovery import UnfitWeightError
from lightning_dopt.lowrank.registry import as_data
from lightning_dopt.lowrank.start import Start
from lightning_dopt.lowrank.successors import Successors
from lightning_dopt.strategies.base import BaseStrategy, log_rows
from lightning_dopt.strategies.base.whole import WholeModel
from lightning_dopt.strategies.link import link_of, require_fixed_ranks
from lightning_dopt.strategies.lockstep import check_lockstep
from lightning_dopt.strategies.replica import ReplicaStrategy

_MARK = "_low_rank"


class LowRank(Callback):
    """Converts the module right after its ``configure_model``, before weights are restored and optimizers are created.

    .. code-block:: python

        Trainer(callbacks=[LowRank(rank=0.5, method="factored", init="svd")])  # from pretrained weights
        Trainer(callbacks=[LowRank(rank=0.25, method="diagonal", init="random")])  # from scratch

    Works for fit, validate, test and predict, with resumed runs, and with every strategy that trains whole models. A
    module is converted only once. Without ``merge``, checkpoints have the weights of the converted module; ``load`` loads
    them without a Trainer. With CR-Net the smallest and the largest ``|c(beta)|`` are logged as ``lowrank/min_beta`` and
    ``lowrank/max_beta``. With ReLoRA this callback does the restarts, and with Grass it selects the rows.

    Args:
        rank: One rank for all layers, or a share of each layer's smaller side. :func:`lightning_dopt.lowrank.convert` has more.
        method: ``"crnet"``, ``"factored"``, ``"diagonal"``, ``"cola"``, ``"sltrain"``, ``"lora"``, ``"relora"``, ``"grass"``,
            or a ``Method``.
        blocks: The name of a list of blocks in the module, to convert only that. Without a list of the default name, all are.
        targets: Names of layers within a block, or patterns such as ``"self_attn.*_proj"``; ``None`` means all.
        budget: Instead of ``rank``: the number of parameters, or below 1 their share of those of the dense model.
        profile: How ``budget`` is spread: ``"uniform"``, or ``"middle"`` for larger ranks in the middle blocks.
        init: ``"random"`` starts from scratch, and ``"svd"`` from the factors that change each pretrained layer's output least.
            It is required, unless no weight is lost: under LoRA and Grass, with ``ckpt_path``, and for merged weights.
        factor_lr: The learning rate of the factors, as a share of that of their group in the optimizer. Unless it is 1, they get
            groups of their own, after all others.
        calibration_batches: The training batches of each rank on which ``init="svd"`` looks at the layers' outputs. With 0 it
            approximates the weights alone, which loses much more.
        merge: Whether checkpoints have dense weights, and the module dense layers after a fit, so that both load without this
            package. A further fit continues with the factors. ``None`` means yes for ``"diagonal"``, and no for other methods.
        convert_copies: Whether a frozen copy of the network starts from scratch with it, as a target network or a moving average
            must. With ``False`` it keeps its weights, as the teacher of a distillation must. A module with such a copy needs it.

    Raises:
        ValueError: an argument that ``convert`` refuses; a module that was converted with other options before; ReLoRA with a plan
            that sends parameters, since restarts change weights that are not sent, or with shards or stages;
            Grass likewise, and with corrections, late or lost ranks, or differential privacy;
            ``merge`` with layers that equal no matrix, or with shards;
            when training starts, an optimizer with state for the dense weights, or a missing ``init`` or ``convert_copies``;
            during the fit, a factor with a gradient and no optimizer, or a write into a computed ``weight``.
            After the first step, the run is saved before that, as ``refused*.ckpt`` in ``default_root_dir``.
    """

    def __init__(
        self,
        rank: Rank = None,
        method: Method | str = "crnet",
        blocks: str = "model.layers",
        targets: list[str] | None = None,
        budget: int | float | None = None,
        profile: Literal["uniform", "middle"] = "uniform",
        *,
        init: Literal["random", "svd"] | None = None,
        factor_lr: float = 1.0,
        calibration_batches: int = 16,
        merge: bool | None = None,
        convert_copies: bool | None = None,
    ) -> None:
        self.rank, self.method, self.blocks, self.targets = rank, lowrank.method(method), blocks, targets
        self.budget, self.profile = budget, profile
        check_init(self.method, init)
        self.init: Literal["random", "svd"] | None = init
        self.factor_lr = check_float("LowRank", "factor_lr", factor_lr, 0.0, open_low=True)
        self.calibration_batches = check_int("LowRank", "calibration_batches", calibration_batches, 0)
        self.merge = None if merge is None else check_flag("LowRank", "merge", merge)
        self.convert_copies = (
            None if convert_copies is None else check_flag("LowRank", "convert_copies", convert_copies)
        )
        if merge and not self.method.equals_matrix:
            raise RefusalError(
                f"LowRank(merge=True): a layer of {type(self.method).__name__} is no matrix; use method='diagonal'"
            )
        self._undecided: dict[str, str] = {}
        self._first_step = 0
        self._without_optimizer: dict[str, torch.Tensor] = {}
        self._refusal = ""
        self._writes: LostWrites | None = None
        self._successors: Successors | None = None
        _extend_lightning()
        self._conversions: list[Conversion] = []
        self._restarted = 0
        self._measured_from: int | None = None

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"format": FORMAT}

    def __setstate__(self, state: dict[str, Any]) -> None:
        # A spawned process has not run the constructor.
        _extend_lightning()
        vars(self).update(migrated("low-rank callback", state))

    def __repr__(self) -> str:
        # Each option that takes a codec quotes a wrong value in its refusal.
        return "<the callback LowRank; the codec of this name is lightning_dopt.compress.LowRank>"

    def _options(self) -> dict[str, Any]:
        names = ("rank", "targets", "budget", "profile")
        given = {name: getattr(self, name) for name in names}
        return {"method": as_data(self.method), "blocks": self.blocks, **given}

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Install the conversion in ``configure_model``."""
        if isinstance(self.method, lowrank.ReLoRA) and stage == "fit":
            reason = "changes frozen weights on all replicas at one step"
            require_fixed_ranks("LowRank(method=ReLoRA(...))", trainer, reason, "use method='lora'")
        link = link_of(trainer)
        plan = link.plan.between_replicas() if link is not None and link.has_fixed_ranks else ()
        if isinstance(self.method, lowrank.ReLoRA) and any(sync.what.slot != "gradients" for sync in plan):
            raise RefusalError(
                "LowRank(method=ReLoRA(...)): needs a plan that sends only gradients, such as compressed_ddp()"
            )
        if isinstance(self.method, lowrank.ReLoRA) and isinstance(trainer.strategy, WholeModel):
            raise RefusalError(
                f"LowRank(method=ReLoRA(...)): restarts need whole matrices, which no rank of a {type(trainer.strategy).__name__} "
                "has; take method='lora'"
            )
        if isinstance(self.method, lowrank.Grass) and stage == "fit":
            _check_grass(trainer)
        if self.merge and low_rank_checks.has_shards(trainer):
            raise RefusalError(
                f"LowRank(merge=True): no rank of a {type(trainer.strategy).__name__} has whole matrices; remove it, and let "
                "`dopt export` merge a checkpoint"
            )
        configure_model = partial(self._configure_model, trainer, pl_module, stage)
        install = partial(wrap_once, pl_module, "configure_model", configure_model)
        callbacks = trainer.callbacks  # type: ignore[attr-defined]
        if averages := list(filter(low_rank_checks.is_average, callbacks[callbacks.index(self) :])):
            # Their setup would take our hook for the user's, and warn that it may shard the model.
            wrap_once(averages[-1], "setup", followed_by(install))
        else:
            install()
        low_rank_files.adapt(trainer, self)
        if stage == "fit":
            strategy = trainer.strategy
            patch(strategy, setup_optimizers=partial(self._setup_optimizers, strategy.setup_optimizers))

    def _configure_model(
        self, trainer: Trainer, module: LightningModule, stage: str, configure: Callable[[], None]
    ) -> None:
        configure()
        before = report.layouts(module)
        self._convert(trainer, module, stage)
        if stage == "fit" and report.layouts(module) != before:
            low_rank_checks.adapt_copies(trainer, module, before)
        if low_rank_checks.has_flat_shards(trainer):
            _prepare_for_shards(module)

    def _convert(self, trainer: Trainer, module: LightningModule, stage: str) -> None:
        path = _private.checkpoint_to_load(trainer)
        if merged.is_merged(module):
            if stage != "fit" and path is None:
                return
            if not merged.unmerge(module):
                delattr(module, _MARK)
        before = getattr(module, _MARK, None)
        if before is None and stage != "fit" and path is None and self._merges and self.init != "svd":
            # It may have loaded a merged checkpoint, and new factors would discard those weights.
            self._conversions = []
            return
        if before is None:
            self._convert_dense(trainer, module, stage, path)
        elif not self._has_options(before):
            raise RefusalError(f"LowRank: the module was already converted, with {before}")
        self._conversions = conversions(module)
        if self._merges and not low_rank_checks.has_shards(trainer):
            notes.add_to_save_pretrained(module, conversions, merged.merge_checkpoint)

    def _convert_dense(self, trainer: Trainer, module: Any, stage: str, path: Any) -> None:
        weights = report.count(module.parameters())
        request = Request(self.method, self.blocks, self.targets, self.rank, self.budget, self.profile)
        from_scratch = self.init != "svd" and not self.method.keeps_weights
        start = Start(module, choose(module, request), from_scratch and self.convert_copies is not False)
        chosen = list(start.chosen.values())
        link = link_of(trainer)
        shapes_of_run = link.shapes if link is not None and stage == "fit" else None
        # A checkpoint or a hosted run replaces the weights anyway.
        init = (self.init or "random") if path is not None or shapes_of_run else self.init
        check(module, self.method, chosen, init, start.recovered)
        self._undecided = start.discarded if self.convert_copies is None else {}
        if path is None:
            self._refuse_undecided(converted=())
        if path is not None and trainer.strategy.restore_checkpoint_after_setup:
            # Such a strategy loads the weights too late for them to bring their own layers.
            chosen = low_rank_files.conversions_at(path, module, self._has_options) or chosen
        if shapes_of_run:
            call = module, request, [each for each in chosen if not each.get("frozen")]
            chosen = migrated("low-rank weights", {"shapes": dict(shapes_of_run)}, call)["conversions"] or chosen
        self._successors = Successors(module, ranks_of(chosen))
        convert = partial(start.convert, request, chosen, self.init)
        approximates = self.init == "svd" and not self.method.keeps_weights and path is None
        lines = []
        if approximates and stage == "fit":
            lines = low_rank_start.convert_on_data(trainer, chosen, convert, self.calibration_batches, start.recovered)
        elif approximates:
            report.warn_if_far(convert(), "Trainer.fit adapts the factors to training batches, which loses far less")
        else:
            convert()
        self._successors.find(module)
        setattr(module, _MARK, self._options())

        line = report.summary(module, weights, conversions(module), self.method, self.init, len(start.recovered))
        if isinstance(self.method, lowrank.CRNet) and stage == "fit" and path is None:
            line += "; method='diagonal' learned better in our runs"
        for each in (line, *lines):
            rank_zero_info(each)

    def _refuse_undecided(self, converted: Collection[str]) -> None:
        """Refuse to discard a copy of a network on a guess. A checkpoint that has ``converted`` it decides too."""
        for path in sorted(self._undecided.keys() - converted):
            raise RefusalError(
                f"LowRank: {path} is a copy of {self._undecided[path]}; pass convert_copies=True if it follows that, as a target "
                "network or a moving average does, or convert_copies=False if it is a trained reference"
            )
        self._undecided = {}

    def on_load_checkpoint(self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]) -> None:
        """Refuse a checkpoint that neither has converted a copy of the network nor holds its weights."""
        saved = in_checkpoints.conversions_in(checkpoint, checkpoint.get(EXPORT_KEY))
        names = checkpoint.get("state_dict", ())
        dense = {path for path in self._undecided if any(name.startswith(f"{path}.") for name in names)}
        self._refuse_undecided(dense | {each["blocks"] for each in saved})

    @property
    def _merges(self) -> bool:
        return isinstance(self.method, lowrank.Diagonal) if self.merge is None else self.merge

    def _merge(self, trainer: Trainer, module: LightningModule) -> None:
        if not self._merges or merged.is_merged(module):
            return
        if not low_rank_checks.has_shards(trainer) and merged.is_whole(module):
            merged.merge(module)
        elif self.merge:
            rank_zero_warn("LowRank(merge=True): this rank has only a part of the model; merge with `dopt export`")

    def _has_options(self, options: dict[str, Any]) -> bool:
        # The default stands for whichever stack was found.
        blocks = DEFAULT_BLOCKS if self.blocks == DEFAULT_BLOCKS else options["blocks"]
        return options | {"blocks": blocks} == self._options()

    def _setup_optimizers(self, setup: Callable[[Trainer], None], trainer: Trainer) -> None:
        LostWrites.active = self._writes = LostWrites()
        self._refusal = ""
        module = trainer.lightning_module
        with ExitStack() as stack:
            stack.enter_context(factor_rates.own_groups(report.factors_of(module), self.factor_lr))
            if self._successors is not None:
                wrap(stack, module, "configure_optimizers", self._successors.configure_optimizers)
            self._successors = None
            setup(trainer)

    def on_fit_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Merge the factors. A process that waits for its workers does so itself, once it has their factors."""
        LostWrites.active = None
        self._refuse_faults(trainer)
        if not _private.is_started_by_fork_or_spawn(trainer):
            self._merge(trainer, pl_module)

    def teardown(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Leave the strategy as it was."""
        if stage != "fit" and _private.checkpoint_to_load(trainer) is not None:
            self._merge(trainer, pl_module)
        vars(trainer.strategy).pop("setup_optimizers", None)
        LostWrites.active = self._writes = None

    def on_exception(self, trainer: Trainer, pl_module: LightningModule, exception: BaseException) -> None:
        """Stop watching for writes. Save a run in which the user's code has failed to load dense weights."""
        is_training = self._writes is not None and trainer.global_step > self._first_step
        LostWrites.active = self._writes = None
        if isinstance(exception, UnfitWeightError) and is_training:
            exception.args = (f"{exception}. The run is saved as {low_rank_files.save_before_refusal(trainer)}",)

    def _refuse_faults(self, trainer: Trainer) -> None:
        """End a run that would go wrong. It is saved first, unless it has taken only one step."""
        if self._writes is not None and self._writes.any():
            self._refusal = (
                "LowRank: your code has written into the weight of a converted layer, which has no effect, since that weight is "
                "computed from factors; leave the layer out with targets="
            )
        if reason := self._refusal:
            if trainer.global_step > self._first_step + 1:
                reason += f". The run is saved as {low_rank_files.save_before_refusal(trainer)}"
            self._refusal = ""
            raise RefusalError(reason)

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Look at the optimizers."""
        self._first_step = trainer.global_step
        self._without_optimizer = low_rank_checks.without_optimizer(pl_module, trainer.optimizers)
        if self.factor_lr != 1.0:
            factor_rates.check_groups(report.factors_of(pl_module), trainer.optimizers)

    def on_before_optimizer_step(self, trainer: Trainer, pl_module: LightningModule, optimizer: Optimizer) -> None:
        """Give the factors their share of the learning rate, whatever a schedule has set."""
        LostWrites.active = self._writes
        factor_rates.follow(optimizer, self.factor_lr)
        if self._without_optimizer:
            self._check_optimizers(trainer)

    def _check_optimizers(self, trainer: Trainer) -> None:
        has_gradients = low_rank_checks.has_gradients(trainer)

        def is_trained(factor: torch.Tensor) -> bool:
            # A target network needs no optimizer, and gets no gradient.
            return factor.grad is not None if has_gradients else factor.requires_grad

        if not any(map(is_trained, self._without_optimizer.values())):
            return
        # An optimizer may have got further groups.
        self._without_optimizer = low_rank_checks.without_optimizer(trainer.lightning_module, trainer.optimizers)
        if missed := [name for name, factor in self._without_optimizer.items() if is_trained(factor)]:
            self._refusal = (
                f"LowRank: {len(missed)} factors are in no optimizer, such as {missed[0]}; include them where "
                "configure_optimizers selects weights by their names or layers, or freeze their layers"
            )

    def on_fit_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Refuse optimizers with parameters that the conversion replaced."""
        here = {id(p) for p in pl_module.parameters()}
        for optimizer in trainer.optimizers:
            if any(id(p) not in here for group in optimizer.param_groups for p in group["params"]):
                raise RefusalError(
                    f"LowRank: {type(optimizer).__name__} holds parameters that were replaced; create it in configure_optimizers, "
                    "or pass one without state"
                )

    def on_train_batch_start(self, trainer: Trainer, pl_module: LightningModule, batch: Any, batch_idx: int) -> None:
        """Let Grass measure the rows in a step after which it selects."""
        if trainer.global_step > self._first_step:
            LostWrites.active = None  # later forward passes do what the first has done
        step, last = trainer.global_step, self._restarted
        if isinstance(self.method, lowrank.Grass) and not 0 < last <= step < last + self.method.every - 1:
            self.method.measure(pl_module)
            self._measured_from = step

    def on_train_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, outputs: Any, batch: Any, batch_idx: int
    ) -> None:
        """Log ``beta``; restart ReLoRA; select the rows of Grass; refuse what has gone wrong in the batch."""
        step = trainer.global_step
        if self._measured_from not in (None, step):
            self._measured_from = None
            if lowrank.Grass.select(pl_module, trainer.optimizers, partial(trainer.strategy.reduce, reduce_op="sum")):
                self._restarted = step
        has_stepped = step not in (0, self._restarted)
        if isinstance(self.method, lowrank.ReLoRA) and has_stepped and step % self.method.every == 0:
            lowrank.restart(pl_module, trainer.optimizers, self.method.keep, step=step)
            self._restarted = step
        often = max(1, trainer.log_every_n_steps)  # type: ignore[attr-defined]
        if step % often == 0 and isinstance(self.method, lowrank.CRNet):
            layers = [m for m in pl_module.modules() if isinstance(m, CrossLinear)]
            betas = [coefficient(_whole(layer.beta.detach()), layer.epsilon).abs() for layer in layers]
            if betas and not low_rank_checks.has_flat_shards(trainer):
                least, most = torch.cat(betas).aminmax()
                _log(pl_module, {"lowrank/min_beta": least, "lowrank/max_beta": most})
        self._refuse_faults(trainer)

    def state_dict(self) -> dict[str, Any]:
        """The options as plain data, with which ``load`` converts a module."""
        return {
            "format": FORMAT,
            "options": self._options(),
            "restarted": self._restarted,
            "conversions": self._conversions,
            "factor_lr": self.factor_lr,
        }

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """See ``Callback``."""
        state = migrated("low-rank", state_dict)
        self._restarted = state["restarted"]
        # The weights may have brought their own layers.
        self._conversions = state["conversions"]
        saved = state["factor_lr"]
        # The groups of the optimizer must be those of the checkpoint.
        if (saved == 1.0) != (self.factor_lr == 1.0):
            rank_zero_warn(f"LowRank: the resumed run continues as it began, with factor_lr={saved:g}")
            self.factor_lr = saved

    @staticmethod
    def restore(module: LightningModule, checkpoint: Mapping[str, Any]) -> None:
        """Convert a module like that of a checkpoint, if that was converted and this one is not.

        Call it in the module's ``on_load_checkpoint``. Then ``load_from_checkpoint`` and ``ckpt_path=`` need no callback.

        Raises:
            ValueError: a run of ReLoRA or Grass would continue without the callback, which does a part of their steps.
        """
        saved = in_checkpoints.conversions_in(checkpoint, checkpoint.get(EXPORT_KEY))
        if module._trainer is not None and _fits_without_callback(module.trainer):
            for name in {each["method"]["name"] for each in saved} & {"ReLoRA", "Grass"}:
                raise RefusalError(f"the checkpoint was trained with {name}; add the callback LowRank to continue it")
            low_rank_files.unmerge_after_hooks(module.trainer.strategy, checkpoint)
        if not merged.unmerge_checkpoint(checkpoint):
            return
        if saved:
            merged.forget(module)
        convert_as(module, saved)
        state = in_checkpoints.callback_state(checkpoint)
        if state and not hasattr(module, _MARK):
            setattr(module, _MARK, state["options"])

    @staticmethod
    def load(
        module: LightningModule | type[LightningModule], path: str | Path, *, weights_only: bool = True
    ) -> LightningModule:
        """Convert a new module like that of a checkpoint, and load its weights.

        Args:
            module: A module created with the same arguments, or a class that saves its hyperparameters.
            path: A checkpoint of a Trainer with this callback.
            weights_only: As in ``torch.load``. ``False`` also takes objects, which may run code; use it only for a file you trust.

        Returns:
            The module.

        Raises:
            ValueError: the checkpoint has no state of this callback.
        """
        with plain.allowed():
            checkpoint = torch.load(path, map_location="cpu", weights_only=weights_only)
        if not in_checkpoints.conversions_in(checkpoint, checkpoint.get(EXPORT_KEY)):
            others = list(checkpoint.get("callbacks", {}))
            raise RefusalError(
                f"LowRank.load(path={str(path)!r}): was saved without this callback; its callbacks are {others}"
            )
        if isinstance(module, type):
            arguments = checkpoint.get("hyper_parameters", {})
            module = module(**{name: value for name, value in arguments.items() if not name.startswith("_")})
        module.configure_model()
        if next(module.parameters(), None) is None:
            module.on_load_checkpoint(checkpoint)  # some modules create their layers there
        LowRank.restore(module, checkpoint)
        if module.state_dict().keys().isdisjoint(checkpoint.get("state_dict", ())):
            module.on_load_checkpoint(checkpoint)  # the other hook has renamed the weights, or stored them elsewhere
        module.load_state_dict(checkpoint["state_dict"])
        return module


def _log(module: LightningModule, values: dict[str, torch.Tensor]) -> None:
    if isinstance(module.trainer.strategy, BaseStrategy):
        log_rows.log(module, values)
        return
    for name, value in values.items():
        log_rows.log_as_lightning(module, name, value)


def _extend_lightning() -> None:
    _private.note_checkpoints()
    _private.before_results_of_workers(_conversions_of_worker, _convert_parent)


def _prepare_for_shards(module: nn.Module) -> None:
    for layer in module.modules():
        if isinstance(layer, CrossLinear):
            layer.prepare_for_shards()


def _conversions_of_worker(trainer: Any) -> tuple[list[Conversion], Any]:
    saved = next((each._conversions for each in trainer.callbacks if isinstance(each, LowRank)), [])
    return saved, getattr(trainer.lightning_module, _MARK, None)


def _convert_parent(trainer: Any, of_worker: tuple[list[Conversion], Any]) -> None:
    """Convert the module of the process that has started a fit, so that it can take the trained weights."""
    saved, options = of_worker
    module = trainer.lightning_module
    # Layers that only the workers have created do not come back, with or without a conversion.
    if not saved or not {each["blocks"] for each in saved} <= dict(module.named_modules()).keys():
        return
    merged.forget(module)
    convert_as(module, saved)
    setattr(module, _MARK, options)
    for callback in trainer.callbacks:
        if isinstance(callback, LowRank):
            callback._conversions = saved
            low_rank_files.adapt(trainer, callback)
            wrap_once(module, "load_state_dict", followed_by(partial(callback._merge, trainer, module)))


def explain_failed_resume(loaded: Mapping[Any, Any]) -> None:
    """If ``torch.load`` has read a checkpoint of this callback, let a Trainer that fails to resume it name the callback."""
    if isinstance(loaded.get("callbacks"), dict) and in_checkpoints.callback_state(loaded):
        _private.explain_failed_restores(_name_missing_callback)


def _name_missing_callback(trainer: Any, checkpoint: Mapping[str, Any]) -> None:
    """Raise an error if a checkpoint has failed to load because the module is not converted."""
    options = in_checkpoints.callback_state(checkpoint).get("options")
    if options and _fits_without_callback(trainer) and not conversions(trainer.lightning_module):
        raise RefusalError(f"ckpt_path: to resume it, add lightning_dopt.callbacks.LowRank, which ran with {options}")


def _fits_without_callback(trainer: Any) -> bool:
    return trainer.state.fn == "fit" and not any(isinstance(each, LowRank) for each in trainer.callbacks)


def _check_grass(trainer: Trainer) -> None:
    """Refuse strategies under which ranks would merge different changes, or keep moments of rows that are not selected."""
    check_lockstep("LowRank(method=Grass(...))", trainer)
    strategy = trainer.strategy
    if not isinstance(strategy, ReplicaStrategy):
        return
    plan = strategy.plan.between_replicas()
    replicas = trainer.world_size // strategy.plan.within
    means = all(sync.what.slot == "gradients" and sync.topology.is_mean(replicas) for sync in plan)
    if not (plan.syncs and means) or plan.corrections or strategy.leave_out:
        raise RefusalError(
            "LowRank(method=Grass(...)): needs a plan that only averages the gradients of all ranks, such as compressed_ddp(); "
            "with other plans use optim.Grass"
        )


def _whole(tensor: Any) -> torch.Tensor:
    """A tensor that may be sharded, with all its elements. Collective if it is."""
    return tensor.full_tensor() if hasattr(tensor, "full_tensor") else tensor
