"""Checks before the first step: ranks are configured alike, and the plan suits optimizers, schedulers and callbacks."""

from __future__ import annotations

import hashlib
import json
import math
import os
import re
from typing import Any

from torch import Tensor
from torch.nn.parameter import is_lazy
from torch.optim import Optimizer

from lightning_dopt._utils import user_code
from lightning_dopt.combine import Contribution
from lightning_dopt.comm import plain
from lightning_dopt.comm.hosting import LAUNCHER_FOLDER
from lightning_dopt.compress import DGC, GrassRows
from lightning_dopt.compress.base import Compressor
from lightning_dopt.corrections import FrozenAdam
from lightning_dopt.corrections.loss_weights import LossWeights, warn_if_scale_free
from lightning_dopt.engine import Engine
from lightning_dopt.engine.build import selected
from lightning_dopt.engine.spreading import may_spread, spreader
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import (
    Callback,
    LightningModule,
    TrainerFn,
    is_overridden,
    rank_zero_info,
    rank_zero_warn,
)
from lightning_dopt.optim import RandomScaling
from lightning_dopt.plan import Plan
from lightning_dopt.processes.rendezvous import own_pace
from lightning_dopt.strategies.base.clipping import clips_for
from lightning_dopt.strategies.base.facts import refuse_unequal_facts, shared_facts
from lightning_dopt.sync.schedules import QSR


def refuse_hosted_run(owner: str, advice: str = "") -> None:
    """Refuse a strategy that cannot join a run, in a command of ``dopt host`` or ``dopt join``.

    Raises:
        ValueError: one of them has started this process.
    """
    if os.environ.get(LAUNCHER_FOLDER):
        raise RefusalError(
            f"{owner}: cannot join the run of `dopt host` or `dopt join`, so this machine would train alone; "
            f'{advice}use strategy="slow_link", or SiteStrategy(plan=...)'
        )


def refuse_unequal_ranks(options: str, module: Any, facts: dict[str, Any] | None = None) -> None:
    """Compare the options and parameters of all ranks, and before a fit their ``shared_facts()``. Collective, on the default group.

    Args:
        options: The options that messages depend on, such as the plan, as text.
        module: The module.
        facts: Compared instead of ``shared_facts()``, for a module without a Trainer.

    Raises:
        ValueError: the ranks differ, as when one node has an old configuration file.
    """
    parameters = [_describe_parameter(name, parameter) for name, parameter in module.named_parameters()]
    # Addresses of objects differ between processes.
    texts = {"options": re.sub(r" at 0x\w+", "", options), "parameters": ", ".join(parameters)}
    if facts is None:
        facts = {}
        if module.trainer.state.fn == TrainerFn.FITTING:
            facts = shared_facts(module.trainer)
    own_hash = hashlib.sha256(json.dumps([texts, facts], sort_keys=True).encode()).hexdigest()
    # The long texts are sent only to name a difference.
    if len(set(plain.all_gather(own_hash))) == 1:
        return
    all_facts = plain.all_gather(facts)
    for rank, others in enumerate(all_facts):
        refuse_unequal_facts(f"ranks 0 and {rank}", all_facts[0], others)
    all_texts = plain.all_gather(list(texts.values()))
    for rank, theirs in enumerate(all_texts):
        for what, one, other in zip(texts, all_texts[0], theirs, strict=True):
            if one != other:
                here, there = _difference(one, other)
                raise RefusalError(
                    f"ranks 0 and {rank} have different {what}, {here} and {there}: "
                    "start all with the same code and configuration"
                )


def _describe_parameter(name: str, parameter: Tensor) -> str:
    shape = "lazy" if is_lazy(parameter) else "x".join(map(str, parameter.shape))
    text = f"{name}[{shape}]:{parameter.dtype}"
    if not parameter.requires_grad:
        text += ":frozen"
    return text


def _difference(one: str, other: str) -> tuple[str, str]:
    """Return the first entries in which two comma-separated texts differ."""
    common = os.path.commonprefix([one, other])  # noqa: RUF071  they are no paths
    begin = common.rfind(" ") + 1

    def entry(text: str) -> str:
        return text[begin:].partition(", ")[0] or "nothing"

    return entry(one), entry(other)


def refuse_unequal_names(names: list[str]) -> None:
    """Compare the names of trainable parameters of all ranks. Collective, on the default group.

    Raises:
        ValueError: the names differ between ranks.
    """
    all_names = plain.all_gather(names)
    for rank, theirs in enumerate(all_names):
        differing = set(theirs) ^ set(all_names[0])
        if differing:
            raise RefusalError(
                f"ranks 0 and {rank} train different parameters: {min(differing)!r} is trained on one of them only"
            )


def refuse_unequal_loaders(all_batches: list[float]) -> None:
    """Compare the numbers of training batches of all ranks.

    Raises:
        ValueError: the loaders differ between ranks.
    """
    if len(set(all_batches)) > 1:
        raise RefusalError(
            f"ranks have unequal numbers of training batches, {all_batches}: ranks with more would wait for ever. "
            f"Set limit_train_batches={min(all_batches)} on all ranks, or train on all the data with {own_pace()}"
        )


def check_training(plan: Plan, inner: list[Optimizer], trainer: Any) -> None:
    """Refuse, or warn of, callbacks and optimizers that do not suit a plan.

    Raises:
        ValueError: a callback or an optimizer does not suit the plan; says what to change.
    """
    clip = trainer.gradient_clip_val
    clipping = ""
    if clip and not clips_for(trainer, plan):
        clipping = f"Trainer(gradient_clip_val={clip})"
    elif is_overridden("configure_gradient_clipping", trainer.lightning_module):
        clipping = "configure_gradient_clipping"
    scaling = ""
    if getattr(trainer.precision_plugin, "scaler", None) is not None:
        scaling = "Trainer(precision='16-mixed')"
    refuse_unmeasured_errors(plan, trainer.callbacks)
    check_optimizers(plan, inner, clipping, scaling)
    refuse_lost_weights(plan, inner, clip)


def check_optimizers(plan: Plan, inner: list[Optimizer], clipping: str, scaling: str) -> None:
    """Refuse optimizers that do not suit a plan. ``clipping`` and ``scaling`` name the options that turn these on, if any."""
    check_momentum(plan, inner)
    check_rows(plan, inner)
    refuse_optimizers(plan, inner)
    check_directions(plan, inner, clipping, scaling)


def refuse_divided_optimizers(plan: Plan, inner: list[Optimizer]) -> None:
    """Refuse an optimizer that lets each rank step some of the tensors for all, if replicas have different gradients.

    Raises:
        ValueError: there is one.
    """
    between = plan.between_replicas()
    averages_gradients = any(sync.what.slot == "gradients" and sync.topology.complete for sync in between)
    for optimizer in inner:
        names = {kind.__name__ for kind in type(optimizer).__mro__}
        if "ZeroRedundancyOptimizer" in names and not averages_gradients:
            raise RefusalError(
                "ZeroRedundancyOptimizer: would step each tensor with the gradients of one replica only; use its plain "
                'optimizer, or strategy="compressed_ddp"'
            )


def check_late_steps(leave_out: int, module: LightningModule, trainer: Any) -> None:
    """Refuse a module with steps that a late rank cannot leave out.

    Raises:
        ValueError: manual optimization, or loss scaling.
    """
    if not module.automatic_optimization:
        raise RefusalError(
            f"leave_out={leave_out}: late ranks skip calls of training_step, which needs automatic optimization"
        )
    if getattr(trainer.precision_plugin, "scaler", None) is not None:
        raise RefusalError(
            "Trainer(precision='16-mixed'): late gradients have another scale; with leave_out use 'bf16-mixed'"
        )


def refuse_silence(engine: Engine, steps: float) -> None:
    """Refuse a run of ``steps`` steps that ends within a method's first round, unless the user has chosen its length."""
    has_default_rounds = any(sync.when.is_default for sync in engine.plan)
    # The final mean makes up for a single step.
    if has_default_rounds and engine.world.size > 1 and steps > engine.step + 1 and engine.never_averages(steps):
        raise RefusalError(
            f"training would end after {steps:.0f} steps, before the first sync of the plan; choose shorter rounds, such as "
            f"sync_every={max(1, int(steps) // 8)}, or strategy='slow_link'"
        )


def warn_of_silence(engine: Engine, steps: float, size: int) -> bool:
    """Warn if ranks exchange nothing in a run of ``steps`` steps; return whether that is so."""
    if size == 1 and engine.plan.syncs:
        rank_zero_warn(
            "there is one rank, so nothing will be exchanged; start several with torchrun, Trainer(devices=...) or "
            "num_nodes, or use strategy='auto'"
        )
        return True
    silent = size > 1 and engine.never_averages(steps)
    if silent:
        rank_zero_warn(
            f"training ends after {steps:.0f} steps, before the first sync of the plan: the model is the mean of replicas that "
            "were never averaged, which may be worthless; choose shorter rounds, such as a smaller sync_every"
        )
    return silent


def warn_of_dense_run(plan: Plan, steps: float) -> None:
    """Warn if most of a run of ``steps`` steps passes before 1-bit Adam begins to compress."""
    for correction in plan.corrections:
        if isinstance(correction, FrozenAdam) and correction.stable is None and 2 * correction.after > steps:
            dense = min(correction.after, steps)
            rank_zero_warn(
                f"one_bit_adam sends {dense:.0f} of this run's {steps:.0f} steps uncompressed; set dense_steps="
                f"{math.ceil(steps / 5)}, or use strategy='efficient_adam', which compresses from the first step"
            )


def has_tuner(trainer: Any) -> bool:
    """Return whether a Trainer has one of Lightning's tuners among its callbacks."""
    classes = {kind.__name__ for callback in trainer.callbacks for kind in type(callback).__mro__}
    return bool(classes & {"LearningRateFinder", "BatchSizeFinder"})


def overridden(trainer: Any, *hooks: str) -> list[str]:
    """Return those of ``hooks`` that the module or a callback overrides, as ``Class.hook``.

    The callbacks that strategies add do not count.
    """
    found = _overridden_by(trainer.lightning_module, LightningModule, hooks)
    for callback in trainer.callbacks:
        if not type(callback).__module__.startswith("lightning_dopt.strategies."):
            found += _overridden_by(callback, Callback, hooks)
    return found


def may_mask_gradients(trainer: Any) -> bool:
    """Return whether the user has code that runs between the backward pass and the optimizer's update."""
    hooks = overridden(
        trainer, "on_after_backward", "on_before_optimizer_step", "configure_gradient_clipping", "backward"
    )
    return bool(hooks) or not trainer.lightning_module.automatic_optimization


def _overridden_by(owner: object, base: type, hooks: tuple[str, ...]) -> list[str]:
    found = []
    for hook in hooks:
        method = getattr(owner, hook, None)
        inherited = getattr(base, hook, None)
        if method is None or inherited is None:
            continue
        if getattr(method, "__func__", method) is not inherited:
            found.append(f"{type(owner).__name__}.{hook}")
    return found


def warn_of_skipped_hooks(owner: str, trainer: Any) -> None:
    """Warn of hooks around the backward pass, for strategies that have none."""
    hooks = overridden(trainer, "on_before_backward", "backward", "on_after_backward")
    if hooks:
        rank_zero_warn(f"{owner}: has no backward pass, so {hooks[0]} is never called")


def warn_of_unused(engine: Engine) -> None:
    """At the first sync, warn of a parameter without a gradient if a codec of weights carries errors from tensor to tensor."""
    for sync in engine.plan:
        if sync.what.slot != "parameters" or not may_spread(sync):
            continue
        names = selected(sync, engine.parameters)
        unused = [name for name in names if engine.parameters[name].grad is None]
        if not unused or len(unused) == len(names):
            continue
        codec = spreader(engine.plan, sync, engine.world.size)
        if isinstance(codec, Compressor) and not codec.layerwise:
            user_code.warn(
                f"{unused[0]!r} has no gradient on this rank, but the error of {codec!r} moves it; freeze parameters that no "
                "rank uses"
            )
            return


def refuse_schedulers(plan: Plan, schedulers: list[Any]) -> None:
    """Refuse schedulers with which rounds that depend on the learning rate go wrong.

    Raises:
        ValueError: a scheduler follows a metric, which may differ between ranks; or the rate rises at first, but ``QSR`` has no
            ``warmup``, so its first round would be the longest.
    """
    following_lr = [sync.when for sync in plan if sync.when.reads_lr]
    if not following_lr:
        return
    for config in schedulers:
        if getattr(config, "reduce_on_plateau", False):
            raise RefusalError(
                f"Sync(when={following_lr[0]!r}): {type(config.scheduler).__name__} follows a metric, so that ranks may "
                "disagree on the learning rate and wait for each other for ever; use a schedule of the step"
            )
        refuse_rising_rate(plan, config.scheduler.optimizer)


def refuse_rising_rate(plan: Plan, optimizer: Optimizer) -> None:
    """Refuse a learning rate that rises at first, if the plan has ``QSR`` without ``warmup``.

    Raises:
        ValueError: the first round would be the longest.
    """
    group = optimizer.param_groups[0]
    for sync in plan:
        when = sync.when
        if not isinstance(when, QSR) or when.warmup:
            continue
        lr = float(group["lr"])
        peak = max(float(group.get("initial_lr", 0.0)), float(group.get("max_lr", 0.0)))
        if lr < peak:
            raise RefusalError(
                f"Sync(when={when!r}): the learning rate begins at {lr:g}, below {peak:g}, which makes the first round the "
                "longest; set warmup to the number of steps in which it rises"
            )


def refuse_unmeasured_errors(plan: Plan, callbacks: list[Any]) -> None:
    """Refuse plans that weigh clients by their errors if no callback measures these.

    Raises:
        ValueError: no callback has ``measures_client_errors``.
    """
    for sync in plan:
        needs_errors = isinstance(sync.combine, Contribution) and sync.combine.errors != "none"
        if needs_errors and not any(getattr(callback, "measures_client_errors", False) for callback in callbacks):
            raise RefusalError(
                f"{sync.combine!r}: nothing measures errors, add callbacks.ClientErrors() to the Trainer"
            )


def check_momentum(plan: Plan, inner: list[Optimizer]) -> None:
    """Refuse momentum both before the compressor and in the optimizer, which no published method has.

    Raises:
        ValueError: an optimizer has momentum, and so does the memory of the gradients.
    """
    memory = next((s.codec for s in plan if isinstance(s.codec, DGC) and s.what.slot == "gradients"), None)
    if memory is None or not memory.momentum:
        return
    for optimizer in inner:
        if any(group.get("momentum", 0) for group in optimizer.param_groups):
            raise RefusalError(
                f"{memory!r} with {type(optimizer).__name__}(momentum=...): momentum would be applied twice; use an optimizer "
                "without momentum"
            )
        if any("betas" in group for group in optimizer.param_groups):
            rank_zero_warn(
                f"{memory!r} with {type(optimizer).__name__}: has its momentum before the compressor; use plain SGD, or "
                "ErrorFeedback with this optimizer"
            )


def check_rows(plan: Plan, inner: list[Optimizer]) -> None:
    """Refuse optimizers that would train other rows of the gradients than those that GRASS sends.

    Raises:
        ValueError: an optimizer would train other rows.
    """
    gradients = [sync for sync in plan.between_replicas() if sync.what.slot == "gradients"]
    codec = next((sync.codec for sync in gradients if isinstance(sync.codec, GrassRows)), None)
    if codec is None:
        return
    for optimizer in inner:
        for group in optimizer.param_groups:
            # The codec selects rows only of matrices with a shorter side above its rank.
            sides = [min(p.shape) for p in group["params"] if p.dim() == 2 and min(p.shape) > codec.rank]
            if not sides:
                continue
            may_train_all_rows = len(gradients) > 1 and ("sample" not in group or group["rank"] >= max(sides))
            selection = (group.get("rank"), group.get("every"), group.get("sample"))
            trains_sent_rows = selection == (codec.rank, codec.every, "top")
            if not (trains_sent_rows or may_train_all_rows):
                raise RefusalError(
                    f"{codec!r} with {type(optimizer).__name__}: needs optim.Grass(rank={codec.rank}, every={codec.every}, "
                    "sample='top'), which trains the rows that are sent; for other optimizers use ErrorFeedback(GrassRows(...))"
                )


def refuse_optimizers(plan: Plan, inner: list[Optimizer]) -> None:
    """Refuse inner optimizers that a correction of the plan cannot work with.

    Raises:
        ValueError: an optimizer does not suit a correction; says what to change.
    """
    for optimizer in inner:
        momentum = any(group.get("momentum", 0) for group in optimizer.param_groups)
        adaptive = any(key in group for group in optimizer.param_groups for key in ("betas", "eps"))
        for correction in plan.corrections:
            advice = correction.suits(momentum, adaptive)
            if advice is not None:
                raise RefusalError(f"{advice}; the inner optimizer is {type(optimizer).__name__}")


def check_directions(plan: Plan, inner: list[Optimizer], clipping: str, scaling: str) -> None:
    """If the plan takes the steps itself, refuse what would change them, and say what it uses of the optimizers.

    Raises:
        ValueError: clipping of the gradients after they have become steps, or loss scaling.
    """
    name = next((type(c).__name__ for c in plan.corrections if c.directs), None)
    if name is None:
        return
    advice = "remove it, and clip the norm of each rank's gradient with the option clip of the plan or ClipLocal(...)"
    if clipping:
        raise RefusalError(f"{clipping}: would clip the steps of {name}; {advice}")
    if scaling:
        raise RefusalError(f"{scaling}: {name} needs gradients without a loss scale, use 'bf16-mixed'")
    if any(isinstance(optimizer, RandomScaling) for optimizer in inner):
        raise RefusalError(
            f"RandomScaling: {name} takes the steps, so their length would not change; use the optimizer in it"
        )
    rank_zero_info(
        f"{name} takes steps with the learning rate, schedule and weight decay of {', '.join(type(o).__name__ for o in inner)}"
    )


def refuse_lost_weights(plan: Plan, inner: list[Optimizer], clip: float | None) -> None:
    """Refuse an optimizer or clipping that cancels the weights of the losses."""
    if any(isinstance(c, LossWeights) for c in plan.corrections):
        for message in filter(None, (warn_if_scale_free(optimizer, clip) for optimizer in inner)):
            raise RefusalError(message)
