"""Read and check the arguments of :func:`compare`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from inspect import signature
from typing import Any, get_args

import torch

from lightning_dopt._utils.checks import check_choice, check_float, check_int, did_you_mean
from lightning_dopt.comm import Link
from lightning_dopt.comparison.real_rank import RESERVED
from lightning_dopt.comparison.runs import LOSS
from lightning_dopt.comparison.task import Loaders, Task
from lightning_dopt.comparison.tuning import distinct
from lightning_dopt.data.module import Partition
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import LightningDataModule, LightningModule, Trainer


def data_of(data: Any, test: bool) -> LightningDataModule | None:
    """Return the data as a data module."""
    if data is None or isinstance(data, LightningDataModule):
        return data
    if isinstance(data, tuple | list) and 2 + test <= len(data) <= 3:
        return Loaders(*data)
    raise RefusalError(
        "compare(data=...): must be a LightningDataModule, or two loaders for training and validation, and a third for a test"
    )


def partition_of(given: Any, ranks: int) -> Any:
    """Return the name of a partition, or the samples of each rank."""
    if given is None:
        return None
    if isinstance(given, str):
        return check_choice("compare", "partition", given, get_args(Partition))
    advice = f"compare(partition=...): must be a name, or one list of indices for each of {ranks} ranks, and none empty"
    try:
        parts = [torch.as_tensor(part) for part in given]
    except (TypeError, ValueError, RuntimeError) as error:
        raise RefusalError(advice) from error
    for part in parts:
        if part.dim() != 1 or not len(part) or part.dtype not in (torch.int32, torch.int64) or part.min() < 0:
            raise RefusalError(advice)
    if len(parts) != ranks:
        raise RefusalError(advice)
    return parts


def local_epochs_of(given: int | Sequence[int] | None, ranks: int, real: bool) -> list[int]:
    """Return those of each rank, or none."""
    if given is None:
        return []
    if real:
        raise RefusalError("compare(local_epochs=...): needs simulated ranks; leave out real")
    epochs = list(given) if isinstance(given, Sequence) else [given] * ranks
    if len(epochs) != ranks:
        raise RefusalError(f"compare(local_epochs=...): must be one number, or one for each of {ranks} ranks")
    return [check_int("compare", "local_epochs", each, 1) for each in epochs]


def device_of(given: str | torch.device | None, trainer: Mapping[str, Any]) -> str:
    """Return the device of simulated ranks."""
    if given is None:
        return "cuda" if trainer.get("accelerator") in ("gpu", "cuda") else "cpu"
    try:
        return str(torch.device(given))
    except RuntimeError:
        raise RefusalError(f"compare(device={given!r}): must be a device of torch, such as 'cuda'") from None


def alpha_of(partition: object, alpha: float | None) -> float:
    """Return the concentration of the partition."""
    if alpha is None:
        return 0.5
    if not isinstance(partition, str) or partition != "dirichlet":
        raise RefusalError(f"compare(alpha={alpha!r}): needs the partition 'dirichlet'")
    return check_float("compare", "alpha", alpha, 0.0, open_low=True, open_high=True)


def rates_of(given: Sequence[float]) -> list[float]:
    """Return the learning rates."""
    return [
        check_float("compare", "lr", lr, 0.0, open_low=True, open_high=True) for lr in distinct("compare", "lr", given)
    ]


def mode_of(metric: str, mode: str | None) -> str:
    """Return whether the smallest or the largest metric is the best."""
    if mode is not None:
        return check_choice("compare", "mode", mode, ("min", "max"))
    if LOSS not in metric.lower():
        raise RefusalError(
            f"compare(metric={metric!r}): also set mode, to 'max' if more is better and otherwise to 'min'"
        )
    return "min"


def check(task: Task) -> None:
    """Check the other arguments of a task."""
    is_plain_network = hasattr(task.module, "training") and not isinstance(task.module, LightningModule)
    if not callable(task.module) or is_plain_network:
        raise RefusalError("compare(module=...): must be a LightningModule, its class, or a function that creates it")
    if task.labels is not None and not isinstance(task.labels, str):
        raise RefusalError("compare(labels=...): must be the name of an attribute of the training set")
    if task.labels is not None and task.partition not in ("dirichlet", "routed"):
        raise RefusalError(f"compare(labels={task.labels!r}): needs the partition 'dirichlet' or 'routed'")
    check_int("compare", "validations", task.validations, 1)
    check_float("compare", "step_seconds", task.step_seconds, 0.0, open_high=True)
    if not isinstance(task.link, Link):
        raise RefusalError(f"compare(link={task.link!r}): must be a Link, such as Link(mbit=20, ms=25)")
    known = signature(Trainer).parameters
    for name in task.trainer:
        if name in RESERVED:
            raise RefusalError(f"compare(trainer=...): leave out {name}, which the comparison sets")
        if name not in known:
            raise RefusalError(f"compare(trainer=...): unknown option {name!r}: {did_you_mean(name, known)}")
    check_int("Trainer", "accumulate_grad_batches", task.trainer.get("accumulate_grad_batches", 1), 1)
    check_choice(
        "Trainer", "gradient_clip_algorithm", task.trainer.get("gradient_clip_algorithm") or "norm", ("norm", "value")
    )
