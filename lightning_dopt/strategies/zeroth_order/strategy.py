"""ZerothOrderStrategy: all ranks take the same steps, computed from a byte of each."""

from __future__ import annotations

import math
import warnings
from collections import defaultdict
from collections.abc import Callable, Mapping
from datetime import timedelta
from typing import Any, Literal

import torch
from torch import Tensor, nn
from torch.optim import SGD, Optimizer
from typing_extensions import override

from lightning_dopt._utils.checks import check_choice, check_flag, check_float, check_int
from lightning_dopt.comm import ProcessGroupWorld
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import (
    Accelerator,
    CheckpointIO,
    ClusterEnvironment,
    LightningModule,
    Precision,
    TrainerFn,
    _private,
)
from lightning_dopt.strategies.base.checks import refuse_unequal_ranks, warn_of_skipped_hooks
from lightning_dopt.strategies.base.collectives import StartMethod
from lightning_dopt.strategies.base.meter import log_ledger
from lightning_dopt.strategies.base.start import share_start
from lightning_dopt.strategies.zeroth_order import pairs
from lightning_dopt.strategies.zeroth_order.checkpoints import HasUpdates, ZerothOrderCheckpoints
from lightning_dopt.strategies.zeroth_order.passes import Passes
from lightning_dopt.strategies.zeroth_order.runtime import UpdateLog, ZerothOrder
from lightning_dopt.strategies.zeroth_order.runtime.updates import KEY
from lightning_dopt.sync.what import matches

WITHOUT_LOSS = 10
"""Batches in a row with the loss NaN at which a rank takes the weights for the cause, and not missing labels."""


class ZerothOrderStrategy(HasUpdates):
    """Trains without gradients: two forward passes for each random direction, and a byte for each on the wire.

    .. code-block:: python

        strategy = ZerothOrderStrategy(match="*lora_*", samples=4)
        trainer = Trainer(devices=2, max_steps=1000, strategy=strategy)
        trainer.fit(pretrained, data)  # configure_optimizers returns torch.optim.SGD

    For fine-tuning where memory or the link allows nothing else: training takes the memory of inference. Each step moves along
    random directions only, so it learns less than a step with gradients, and the less the more weights are trained.
    Weights on which the loss does not depend move, too, so freeze them.

    Learning rate, weight decay and schedule are those of the module's optimizer, ``torch.optim.SGD`` without momentum.
    ``training_step`` is called twice for each direction, without autograd. All ranks start and stay with equal weights.
    A batch with the loss NaN in all passes, such as one without labels, has the slope 0; ten in a row end the run.

    Args:
        match: Pattern on the names of the parameters to train, such as ``"*lora_*"``.
        samples: Directions of each rank in a step, at least 1.
        directions: ``"own"`` gives each rank its own, which averages over more of them; ``"shared"`` all the same, which takes
            less time with many ranks or weights.
        eps: Distance of both passes from the weights, above 0, rounded to a power of two.
        density: Share of the weights that a direction changes, in (0, 1], by blocks of 262,144 elements.
        parallel_passes: Run the two passes of a direction on two ranks at the same time. Both read the same batches. The run equals
            one with half as many ranks, bit for bit. A rank sends 8 bytes for each direction and 8 more, instead of one byte.
        seed: Seed of the directions.
        save: ``"weights"`` writes ordinary checkpoints that also have the log of all updates. ``"updates"`` leaves the weights out:
            such a file has a few bytes for each step, and loads into a module with the weights that the run began with.
        timeout: How long a rank waits for others before it raises an error; a number means seconds.
        process_group_backend: ``"gloo"``, ``"nccl"``; ``None`` picks by device. Slopes always go over gloo.
        start_method: How Lightning starts the processes.
        accelerator: See ``DDPStrategy``.
        parallel_devices: See ``DDPStrategy``.
        cluster_environment: See ``DDPStrategy``.
        checkpoint_io: See ``DDPStrategy``.
        precision_plugin: See ``DDPStrategy``.
        log_metrics: Whether loggers, callbacks and the progress bar get the metrics ``comm/*`` and ``consensus/*``.

    Raises:
        ValueError: an argument that cannot work, when the strategy or the Trainer is made; a module or an optimizer that needs
            gradients, when a fit starts.

    See :class:`~lightning_dopt.strategies.zeroth_order.runtime.ZerothOrder` for the sources.
    """

    _checkpoints: ZerothOrderCheckpoints

    def __init__(
        self,
        match: str = "*",
        samples: int = 1,
        directions: Literal["own", "shared"] = "own",
        eps: float = 1e-3,
        density: float = 1.0,
        parallel_passes: bool = False,
        seed: int = 0,
        save: Literal["weights", "updates"] = "weights",
        timeout: timedelta | float = timedelta(minutes=30),
        process_group_backend: str | None = None,
        start_method: StartMethod = "popen",
        accelerator: Accelerator | None = None,
        parallel_devices: list[torch.device] | None = None,
        cluster_environment: ClusterEnvironment | None = None,
        checkpoint_io: CheckpointIO | None = None,
        precision_plugin: Precision | None = None,
        *,
        log_metrics: bool = True,
    ) -> None:
        name = type(self).__name__
        if not isinstance(match, str) or not match:
            raise RefusalError(f"{name}(match={match!r}): must be a pattern such as '*' or '*lora_*'")
        self.match = match
        self.samples = check_int(name, "samples", samples, 1)
        self.directions = check_choice(name, "directions", directions, ("own", "shared"))
        self.eps = check_float(name, "eps", eps, 0.0, open_low=True)
        self.density = check_float(name, "density", density, 0.0, 1.0, open_low=True)
        self.parallel_passes = check_flag(name, "parallel_passes", parallel_passes)
        self.seed = check_int(name, "seed", seed, 0)
        check_choice(name, "save", save, ("weights", "updates"))
        self.save = save
        super().__init__(
            accelerator=accelerator,
            parallel_devices=parallel_devices,
            cluster_environment=cluster_environment,
            checkpoint_io=checkpoint_io,
            precision_plugin=precision_plugin,
            log_metrics=log_metrics,
            process_group_backend=process_group_backend,
            timeout=timeout,
            start_method=start_method,
        )
        self.steps: ZerothOrder | None = None
        self.updates = UpdateLog()
        """The log of all updates."""
        self._checkpoints = ZerothOrderCheckpoints(self)
        self._trained: list[int] = []
        self._without_loss = 0

    # ------------------------------------------------------------------ start

    @override
    def set_world_ranks(self) -> None:
        """Refuse options of the Trainer that need gradients or let ranks differ. Called when the Trainer is made."""
        super().set_world_ranks()
        size = self.num_nodes * self.num_processes
        if self.parallel_passes and size % 2:
            raise RefusalError(
                f"{type(self).__name__}(parallel_passes=True): needs an even number of ranks, there are {size}"
            )
        if _private.layer_sync(self) is not None:
            raise RefusalError("Trainer(sync_batchnorm=True): BatchNorm uses its running statistics; leave it out")

    @property
    @override
    def distributed_sampler_kwargs(self) -> dict[str, Any]:
        """With ``parallel_passes``, two ranks read the same batches."""
        readers = 2 if self.parallel_passes else 1
        return {"num_replicas": self.num_nodes * self.num_processes // readers, "rank": self.global_rank // readers}

    @override
    def _make_groups(self) -> None:
        if self.world is None or self.world.closed:
            self.world = ProcessGroupWorld(timeout=self.timeout, backend="gloo")  # slopes are numbers of the host
            self.world.diagnose = self._diagnose

    @override
    def setup(self, trainer: Any) -> None:
        """Create the optimizer, and compare the options of all ranks.

        Raises:
            ValueError: a module, an optimizer or an option that needs gradients.
        """
        module, fitting = self.lightning_module, trainer.state.fn == TrainerFn.FITTING
        assert module is not None
        assert self.accelerator is not None
        assert self.world is not None
        self.accelerator.setup(trainer)
        self.model = self.precision_plugin.convert_module(module)
        self.model_to_device()
        if fitting:
            self.setup_optimizers(trainer)
            _check_training(type(self).__name__, module, self.optimizers, self.precision_plugin, trainer)
        self.setup_precision_plugin()
        if not fitting:
            self._share_start(module)
            return
        with self._name_failed_rank("comparison of options"):
            refuse_unequal_ranks(self._options(), module)
        self.world.ledger = self._new_ledger()
        self.steps = ZerothOrder(
            self.world,
            self.samples,
            self.directions == "shared",
            self.eps,
            self.density,
            self.seed,
            self.parallel_passes,
        )
        self._trained, self._without_loss = [], 0
        self._handle_signals()

    def _options(self) -> str:
        names = ("match", "samples", "directions", "eps", "density", "parallel_passes", "seed", "save")
        return ", ".join(f"{name}={getattr(self, name)!r}" for name in names)

    def _share_start(self, module: LightningModule) -> None:
        """Give all ranks the weights and buffers of rank 0. Only tensors that differ are sent. Collective."""
        with self._name_failed_rank("comparison of weights"):
            share_start(module)

    @override
    def _start_training(self) -> None:
        """Begin with equal weights on all ranks, and restore the state of the steps."""
        module = self.lightning_module
        assert module is not None
        assert self.steps is not None
        self._share_start(module)
        self.updates.begin(module)
        self.steps.updates = self.updates
        if self._checkpoints.measured is not None:
            self.steps.losses, self.steps.inputs = self._checkpoints.measured
            self._checkpoints.measured = None
        if self._checkpoints.ledger is not None:
            self.steps.world.ledger.load_state_dict(self._checkpoints.ledger)
            self._checkpoints.ledger = None
        self._follow(module)

    @override
    def on_train_start(self) -> None:
        """Give both ranks of a pair the same random state, once a resumed run has restored it."""
        super().on_train_start()
        if self.parallel_passes:
            with self._name_failed_rank("comparison of random states"):
                pairs.share_random_state(self.global_rank, self.root_device)

    def _follow(self, module: LightningModule) -> None:
        """Train the parameters that the optimizer holds now and that are not frozen.

        Raises:
            ValueError: there are none.
        """
        groups = _private.unwrap_optimizer(self.optimizers[0]).param_groups
        held = [(p, k) for k, group in enumerate(groups) for p in group["params"] if p.requires_grad and p.numel()]
        if [id(p) for p, _ in held] == self._trained:
            return
        assert self.steps is not None
        self._trained = [id(p) for p, _ in held]
        names = {id(p): name for name, p in module.named_parameters()}
        chosen = [(names[id(p)], p, k) for p, k in held if matches(names.get(id(p), ""), self.match)]
        if not chosen:
            raise RefusalError(
                f"{type(self).__name__}(match={self.match!r}): fits none of the optimizer's {len(held)} parameters, such as "
                f"{next((names.get(id(p), '') for p, _ in held), '')!r}"
            )
        for name, parameter, _ in chosen:
            if _private.has_gradient_hooks(parameter):
                raise RefusalError(
                    f"{type(self).__name__}: has no gradients, so the hook on that of {name!r} would have no effect; "
                    "remove it, and choose the trained parameters with match="
                )
        rows = _padding_rows(self.lightning_module)
        still = [rows.get(id(p)) for _, p, _ in chosen] if rows else []
        self.steps.train({name: p for name, p, _ in chosen}, [k for _, _, k in chosen], still)

    # ------------------------------------------------------------------ the step

    @override
    def training_step(self, *args: Any, **kwargs: Any) -> Any:
        """Measure the loss on both sides of the weights along each direction. Returns the output of the first pass."""
        module, step = self.lightning_module, super().training_step
        assert module is not None
        assert self.steps is not None
        self._follow(module)
        passes = Passes(module, lambda: step(*args, **kwargs))
        inputs = pairs.inputs(args, passes.random, self.root_device) if self.parallel_passes else 0
        self.steps.measure(passes.loss, 1.0 / self._trainer.accumulate_grad_batches, inputs)
        self._without_loss = self._without_loss + 1 if passes.undefined == passes.count else 0
        if passes.undefined and not 0 < self._without_loss < WITHOUT_LOSS:
            self.steps.losses.fill_(math.nan)  # the step raises on all ranks
        elif passes.undefined:
            warnings.warn("the loss of a batch is NaN, as when it has no labels; its slope counts as 0", stacklevel=1)
        return passes.first

    @override
    def backward(self, closure_loss: Tensor, optimizer: Optimizer | None, *args: Any, **kwargs: Any) -> Tensor:
        """Do nothing: there are no gradients."""
        return closure_loss

    @override
    def optimizer_step(self, optimizer: Optimizer, closure: Callable[[], Any], model: Any = None, **kwargs: Any) -> Any:
        """Run the passes of the last batch, exchange a byte for each direction, and move the weights."""
        out = super().optimizer_step(optimizer, closure, model, **kwargs)
        module = self.lightning_module
        assert module is not None
        assert self.steps is not None
        assert self.world is not None
        groups = _private.unwrap_optimizer(optimizer).param_groups
        rates = tuple((float(group["lr"]), float(group["weight_decay"])) for group in groups)
        self.world.step = len(self.updates) + 1
        self.world.run(self.steps.step(rates))
        log_ledger(module, self.world.ledger, len(self.updates))
        return out

    @property
    @override
    def _step(self) -> int:
        return len(self.updates)

    # ------------------------------------------------------------------ checkpoints and end

    @override
    def load_model_state_dict(self, checkpoint: Mapping[str, Any], strict: bool = True) -> None:
        """Load the weights, or compute them from those of the start if the checkpoint has only the log."""
        if KEY in checkpoint and not checkpoint["state_dict"]:
            assert self.lightning_module is not None
            self.updates.replay(self.lightning_module)
        else:
            super().load_model_state_dict(checkpoint, strict)

    @override
    def finish_training(self) -> None:
        """Keep the random state for checkpoints that are saved later."""
        if not self.interrupted:
            self._checkpoints.resume.on_train_end(self._trainer)

    @override
    def teardown(self) -> None:
        """Release what belongs to this fit, without waiting for other ranks."""
        if self.world is not None and not self.interrupted:
            self.world.close()
        super().teardown()


def _padding_rows(module: Any) -> dict[int, int]:
    """Return the rows that get no gradient, by the identity of their table. A tied output layer trains all rows."""
    rows: dict[int, set[int | None]] = defaultdict(set)
    for layer in module.modules():
        for weight in layer.parameters(recurse=False):
            rows[id(weight)].add(layer.padding_idx if isinstance(layer, nn.Embedding | nn.EmbeddingBag) else None)
    return {table: row for table, (row, *others) in rows.items() if row is not None and not others}


def _check_training(
    owner: str, module: LightningModule, optimizers: list[Optimizer], precision: Precision, trainer: Any
) -> None:
    """Refuse what needs gradients.

    Raises:
        ValueError: there is something, with what to use instead.
    """
    if not module.automatic_optimization:
        raise RefusalError(f"{owner}: repeats training_step, which needs automatic optimization")
    if trainer.gradient_clip_val:
        raise RefusalError(
            f"Trainer(gradient_clip_val={trainer.gradient_clip_val}): {owner} has no gradients; leave it out"
        )
    if getattr(precision, "scaler", None) is not None:
        raise RefusalError(
            f"Trainer(precision='16-mixed'): {owner} has no gradients to scale; use 'bf16-mixed' or '16-true'"
        )
    warn_of_skipped_hooks(owner, module.trainer)
    inner = [_private.unwrap_optimizer(optimizer) for optimizer in optimizers]
    for optimizer in inner:
        plain_sgd = isinstance(optimizer, SGD) and not any(
            g["momentum"] or g["maximize"] for g in optimizer.param_groups
        )
        if not plain_sgd:
            raise RefusalError(
                f"{owner}: configure_optimizers must return torch.optim.SGD without momentum, got {type(optimizer).__name__}; "
                "others keep states as large as the weights"
            )
