"""Checks of a pipeline's options, module, callbacks and optimizers."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, get_args

import torch
from torch.optim import LBFGS, Optimizer

from lightning_dopt._utils.checks import check_choice, check_flag, check_int
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import LightningModule, _private, rank_zero_warn
from lightning_dopt.processes.devices import refuse_devices
from lightning_dopt.strategies.local_learning.attachment import check_step
from lightning_dopt.strategies.pipeline.runtime import Clapping, Direct, Link, Program, Schedule, make_program
from lightning_dopt.strategies.pipeline.runtime.cut import Balance
from lightning_dopt.strategies.pipeline.runtime.engines import Engine
from lightning_dopt.strategies.pipeline.runtime.torch_schedules import TORCH_SCHEDULES, available

if TYPE_CHECKING:
    from lightning_dopt.strategies.pipeline.strategy import PipelineStrategy

NAME = "PipelineStrategy"


def links_of(options: PipelineStrategy) -> list[Link]:
    """The links that are given."""
    return [link for link in (options.activation_link, options.gradient_link) if link is not None]


def check_options(options: PipelineStrategy) -> None:
    """Refuse options that cannot work with any module or number of processes.

    Raises:
        ValueError: an option is outside its range, or does not suit another one.
    """
    o = options
    check_choice(NAME, "schedule", o.schedule, get_args(Schedule))
    check_choice(NAME, "engine", o.pipeline_engine, get_args(Engine))
    check_choice(NAME, "balance", o.balance, get_args(Balance))
    check_choice(NAME, "outputs", o.outputs, ("all", "last"))
    check_int(NAME, "num_microbatches", o.num_microbatches, 1)
    check_int(NAME, "seed", o.seed, 0)
    check_flag(NAME, "whole_at_end", o.whole_at_end)
    check_flag(NAME, "check_loss", o.check_loss)
    if o.pipeline_size is not None:
        check_int(NAME, "pipeline_size", o.pipeline_size, 1)
    if o.balance == "time" and o.split is not None:
        raise RefusalError(f"{NAME}(balance='time', split={o.split!r}): only split=None makes stages even")
    if isinstance(o.split, str) or not all(isinstance(entry, (int, str)) for entry in o.split or ()):
        raise RefusalError(f"{NAME}(split={o.split!r}): must be a list of indices or names, or None")
    for option, link in (("activation_link", o.activation_link), ("gradient_link", o.gradient_link)):
        if link is not None and not isinstance(link, Link):
            raise RefusalError(f"{NAME}({option}={link!r}): must be a link such as Direct(codec), or None")
    if o.evaluation_link is not None and not isinstance(o.evaluation_link, Direct):
        raise RefusalError(f"{NAME}(evaluation_link={o.evaluation_link!r}): must be Direct(codec), or None")
    if o.schedule == "local" and o.gradient_link is not None:
        raise RefusalError(
            f"{NAME}(schedule='local', gradient_link={o.gradient_link!r}): no gradients are sent; leave it out"
        )
    if o.schedule == "local" and o.pipeline_size is not None:
        raise RefusalError(f"{NAME}(schedule='local', pipeline_size={o.pipeline_size}): has one pipeline; leave it out")
    check_samples(links_of(o), o.samples)
    check_engine(o.pipeline_engine, o.schedule, links_of(o))


def check_size(options: PipelineStrategy, size: int) -> None:
    """Refuse a number of processes that pipelines cannot share.

    Raises:
        ValueError: ``pipeline_size`` does not divide that number.
    """
    if size % (options.pipeline_size or size):
        raise RefusalError(
            f"{NAME}(pipeline_size={options.pipeline_size!r}): must divide the number of processes, {size}"
        )


def check_split(options: PipelineStrategy, program: Program) -> None:
    """Refuse cuts that make another number of stages than the schedule has.

    Raises:
        ValueError: the two numbers differ.
    """
    if options.split is not None and len(options.split) + 1 != program.stages:
        raise RefusalError(
            f"{NAME}(split={options.split!r}): makes {len(options.split) + 1} stages, but {options.schedule!r} on {program.ranks} "
            f"processes has {program.stages}"
        )


def program_for(schedule: Schedule, ranks: int, num_microbatches: int, chunks: int | None) -> Program:
    """Create the program of a schedule for ``ranks`` processes.

    Raises:
        ValueError: the schedule does not allow these numbers.
    """
    try:
        return make_program(schedule, ranks, num_microbatches, chunks)
    except ValueError as error:
        reason = str(error).partition(": ")[2]
        options = {"microbatches=": ("num_microbatches", num_microbatches), "chunks=": ("chunks", chunks)}
        option, value = next((ours for theirs, ours in options.items() if theirs in str(error)), ("schedule", schedule))
        raise RefusalError(
            f"{NAME}({option}={value!r}) with schedule {schedule!r} on {ranks} processes: {reason}"
        ) from None


def probability_of(options: PipelineStrategy) -> float | None:
    """The probability of a new batch that lazy sampling needs; ``None`` without lazy sampling.

    Raises:
        ValueError: the two links have different probabilities.
    """
    lazy = {link.probability for link in links_of(options) if isinstance(link, Clapping)}
    if len(lazy) > 1:
        raise RefusalError(
            f"{NAME}(activation_link, gradient_link): both must have one probability, not {sorted(lazy)}"
        )
    return lazy.pop() if lazy else None


def check_samples(links: Sequence[Link], samples: int | str | None) -> None:
    """Refuse links that lack the numbers of samples, and numbers that no link needs.

    Raises:
        ValueError: ``samples`` is missing, or has no use.
    """
    by_sample = any(link.by_sample for link in links)
    if by_sample and samples is None:
        raise RefusalError(f"{NAME}(samples=None): AQSGD needs the entry of a batch with the number of each sample")
    if samples is not None and not by_sample:
        raise RefusalError(f"{NAME}(samples={samples!r}): only AQSGD needs the numbers of samples")


def check_engine(engine: Engine, schedule: Schedule, links: Sequence[Link]) -> None:
    """Refuse torch's engine with options that it does not support.

    Raises:
        ValueError: there are links, or torch does not have the schedule.
    """
    if engine == "torch" and links:
        raise RefusalError(
            f"{NAME}(engine='torch'): torch sends tensors as they are; with links take 'auto' or 'native'"
        )
    if engine == "torch" and not (schedule in TORCH_SCHEDULES and available(schedule)):
        raise RefusalError(f"{NAME}(engine='torch'): this torch does not have {schedule!r}; take 'auto' or 'native'")


def check_devices(devices: Sequence[torch.device] | None, precision: Any) -> None:
    """Refuse devices that ``torch.distributed`` cannot send from, and loss scaling.

    Raises:
        ValueError: a device or the precision does not work with a pipeline.
    """
    refuse_devices(NAME, devices, can_be_single=False)
    if getattr(precision, "scaler", None) is not None or getattr(precision, "precision", "") in ("16-mixed", "16-true"):
        raise RefusalError(
            f"Trainer(precision={precision.precision!r}): gradients of activations have no loss scale; use 'bf16-mixed'"
        )


def check_module(module: LightningModule, callbacks: Sequence[Any]) -> None:
    """Refuse a module or a callback that does not work with stages.

    Raises:
        ValueError: the module or a callback does not work with stages.
    """
    check_step(NAME, module)
    for callback in callbacks:
        names = {cls.__name__ for cls in type(callback).__mro__}
        if _private.averages_weights(callback) or "StochasticWeightAveraging" in names:
            raise RefusalError(f"{NAME}: {type(callback).__name__} averages a whole model, which no rank has")


def check_optimizers(optimizers: Sequence[Optimizer], parameters: Sequence[torch.Tensor]) -> None:
    """Refuse optimizers that need all parameters on one rank, or hold parameters that the module does not have.

    Raises:
        ValueError: an optimizer does not suit stages.
    """
    known = {id(p) for p in parameters}
    for optimizer in optimizers:
        if isinstance(optimizer, LBFGS):
            raise RefusalError(f"{NAME}: LBFGS needs all parameters in one place; use another optimizer")
        if any(id(p) not in known for group in optimizer.param_groups for p in group["params"]):
            raise RefusalError(
                f"{NAME}: {type(optimizer).__name__} holds parameters that are not part of the module; make it in "
                "configure_optimizers"
            )


def warn_of_repeats(module: LightningModule, accumulate: int, probability: float) -> None:
    """Warn if repeated batches have no effect, or may differ."""
    if probability == 1.0:
        return
    if accumulate > 1:
        rank_zero_warn(
            f"Trainer(accumulate_grad_batches={accumulate}) with Clapping: a repeated batch within a window adds the "
            "same gradient; use larger batches and num_microbatches instead"
        )
    for hook in ("on_before_batch_transfer", "on_after_batch_transfer"):
        if getattr(type(module), hook) is not getattr(LightningModule, hook):
            rank_zero_warn(
                f"{type(module).__name__}.{hook} with Clapping: must not draw random numbers, or a repeated batch differs "
                "and the changes of its activations are large"
            )


@contextmanager
def own_names() -> Iterator[None]:
    """Within the block, errors of the pipeline package name the strategy's options.

    Raises:
        ValueError: the same error with the option's name in the strategy.
    """
    try:
        yield
    except RefusalError as error:
        text = str(error)
        for theirs, ours in (("cut(at=", "split="), ("cut(stages=", "split=None, stages="), ("Replay(", "")):
            if text.startswith(theirs):
                raise RefusalError(f"{NAME}({ours}{text[len(theirs) :]}") from error.__cause__
        raise RefusalError(f"{NAME}: {text}") from error.__cause__


def number_of(batch: Any, entry: int | str | None) -> torch.Tensor | None:
    """The indices of a batch's samples in the data set; ``None`` if ``entry`` is.

    Raises:
        ValueError: the batch has no such entry.
    """
    if entry is None:
        return None
    try:
        numbers = batch[entry]
    except (LookupError, TypeError):
        numbers = None
    if not isinstance(numbers, torch.Tensor):
        raise RefusalError(f"{NAME}(samples={entry!r}): the batch has no such entry with a tensor")
    return numbers
