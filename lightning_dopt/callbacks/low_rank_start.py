"""``LowRank(init="svd")`` in a fit: run the dense module on some training batches, and leave no trace of that."""

from __future__ import annotations

import copy
import inspect
import itertools
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from lightning_dopt._utils.patch import ignore, patched
from lightning_dopt._utils.probe import probing
from lightning_dopt._utils.tensors import map_tensors
from lightning_dopt.callbacks.low_rank_checks import is_split
from lightning_dopt.checkpoints import _private_loops as loops
from lightning_dopt.checkpoints.rng import RandomStream, same_random_numbers
from lightning_dopt.comm import outside, plain
from lightning_dopt.files import first_line
from lightning_dopt.lightning import CombinedLoader, DummyLogger, LightningModule, Trainer, rank_zero_warn
from lightning_dopt.lowrank import batches, calibration, merged, notes, report
from lightning_dopt.lowrank.choice import Conversion, ranks_of
from lightning_dopt.lowrank.matrices import Matrix
from lightning_dopt.strategies.base.start import share_start

_STATE_BYTES = 1 << 24
"""Larger tensors among the plain attributes of a module are taken for constants."""


def convert_on_data(
    trainer: Trainer,
    chosen: Sequence[Conversion],
    convert: Callable[[], list[float]],
    count: int,
    kept: Collection[str],
) -> list[str]:
    """Convert the module of a Trainer to the factors that suit its data, or else by the plain SVD. Collective.

    Args:
        trainer: Is about to fit.
        chosen: The conversions.
        convert: Makes them by SVD, and returns the errors.
        count: The batches to which each rank fits the layers. A quarter as many others measure the loss.
        kept: The layers for which ``convert`` has found the factors of an earlier fit.

    Returns:
        The lines for the user.
    """
    ranks = {path: rank for path, rank in ranks_of(chosen).items() if rank}
    if not ranks or not count:
        report.warn_if_far(convert(), "with calibration_batches above 0 it loses far less")
        return []
    module = trainer.lightning_module
    with _on_device(trainer, Matrix.at(module, next(iter(ranks))).weight) as device:
        trial = _Trial(trainer, device)
        if not trial.total(torch.tensor(len(ranks.keys() - kept))):
            convert()
            return []
        if obstacle := trial.read(count):
            rank_zero_warn(
                f"LowRank(init='svd'): looks at no data, since {obstacle}; it approximates the weights alone"
            )
            report.warn_if_far(convert(), "fine-tune it for longer")
            return []
        before = trial.loss()
        missed = calibration.project(module, ranks, trial.run, trial.total)
        convert()
        after = trial.loss()

    line = f"LowRank: {len(ranks) - len(missed)} layers are fitted to {trial.count} training batches"
    if not trial.held_out:
        line += "; no others are left to measure the loss, which needs a lower calibration_batches"
    elif before is not None and after is not None:
        line += f"; on others the loss goes from {before:.4g} to {after:.4g}"
    else:
        line += f"; the loss is unknown, since {trial.failure or 'the step returns none'}"
    if missed:
        cause = f", and {trial.failure}" if trial.failure else ""
        rank_zero_warn(
            f"LowRank(init='svd'): {len(missed)} layers got no data{cause}; they approximate their weights alone, which loses "
            f"more, such as {missed[0]}"
        )
    return [f"{line} ({notes.OTHER_DATA})"]


@contextmanager
def _on_device(trainer: Trainer, weight: Tensor) -> Iterator[torch.device]:
    """Move the module to its device for the block, unless the strategy is there to split it. Lightning does so only later."""
    module = trainer.lightning_module
    home = weight.device
    is_in_one_place = all(each.device == home for each in module.parameters())
    device = trainer.strategy.root_device if is_in_one_place and not is_split(trainer) else home
    with ExitStack() as stack:
        # Within configure_model, Lightning has made the device and the type of the model the defaults.
        stack.enter_context(torch.device("cpu"))
        stack.callback(torch.set_default_dtype, torch.get_default_dtype())
        if weight.dtype != torch.get_default_dtype():
            torch.set_default_dtype(torch.float32)
        if device != home:
            # Not the module's own method, which would also change the device that it reports.
            nn.Module.to(module, device)
            stack.callback(nn.Module.to, module, home)
        yield device


class _Trial:
    """Runs the step of a Trainer's module on a few batches, of which each rank has its own.

    The step may need what a later hook prepares. Its errors end only that call: the layers that have run still count.
    """

    def __init__(self, trainer: Trainer, device: torch.device) -> None:
        self._trainer = trainer
        self._module = trainer.lightning_module
        self._device = device
        self._batches: list[Any] = []
        self._has_others = trainer.world_size > 1 and dist.is_initialized()
        self._optimizers = 1
        self.held_out: list[Any] = []
        self.count = 0
        self.failure = ""

    def read(self, count: int) -> str:
        """Read equally many batches on all ranks. Return the reason if a rank has none. Collective."""
        with same_random_numbers():
            obstacle = self._obstacle() or self._read(count + max(1, count // 4))
        shapes = hash(tuple(weight.shape for weight in self._module.parameters() if not obstacle))
        reports = [(obstacle, len(self._batches), shapes)]
        if self._has_others:
            reports = plain.all_gather(reports[0])
        obstacles, counts, models = zip(*reports, strict=True)
        if any(obstacles):
            return str(next(filter(None, obstacles)))
        if len(set(models)) > 1:
            return "the ranks have different models"
        self.held_out = self._batches[count : min(counts)]
        del self._batches[min(count, *counts) :]
        self.count = len(self._batches) * len(counts)
        if self._has_others and self._device == self._trainer.strategy.root_device:
            share_start(self._module)  # perhaps only rank 0 has loaded the weights
        return ""

    def _obstacle(self) -> str:
        callbacks = self._trainer.callbacks  # type: ignore[attr-defined]
        if any(kind.__name__ == "DifferentialPrivacy" for each in callbacks for kind in type(each).__mro__):
            return "DifferentialPrivacy would not account for that"
        if any(nn.parameter.is_lazy(each) or each.is_meta for each in self._module.parameters()):
            return "some weights of the module do not exist yet"
        return ""

    def _read(self, count: int) -> str:
        stream = RandomStream()
        # Lightning has not divided the samples yet, so ranks shuffle differently.
        stream.seed(self._trainer.global_rank)
        try:
            with stream.active():
                loaders = loops.fresh_loaders(self._trainer)
                given = loaders if isinstance(loaders, CombinedLoader) else CombinedLoader(loaders, "max_size_cycle")
                copies = [batches.copy_of(each, (Trainer,)) for each in given.flattened]
                if any(each is None for each in copies):
                    return "the training data can be read only once, as from a generator"
                combined = copy.copy(given)
                combined.flattened = copies
                self._batches = [batch for batch, _, _ in itertools.islice(combined, count)]
        except Exception as error:  # a real fault comes again in the fit, and no rank waits here
            return f"the training data raised {type(error).__name__}: {first_line(error)}"
        return "" if self._batches else "the training data have no batch"

    def total(self, tensor: Tensor) -> Tensor:
        """Return the sum of a tensor over all ranks. Collective."""
        if not self._has_others:
            return tensor
        summed = tensor.to(self._trainer.strategy.root_device)
        dist.all_reduce(summed)
        outside.count_all_reduce(summed.nbytes)
        return summed.to(tensor.device)

    def loss(self) -> float | None:
        """Return the mean loss over the held-out batches of all ranks, if the step gives one. Collective."""
        losses = self.run(self.held_out)
        # Only the step tells how many optimizers a module with manual optimization unpacks.
        while not (losses or self._module.automatic_optimization) and self._optimizers < 3:
            self._optimizers += 1
            losses = self.run(self.held_out)
        if not losses:
            self._optimizers = 1
        summed, count = self.total(torch.tensor([sum(map(float, losses)), len(losses)], dtype=torch.float32)).tolist()
        return summed / count if count else None

    def run(self, others: Sequence[Any] = ()) -> list[Tensor]:
        """Run the batches for the fit, or any others, and return the losses that there are."""
        losses: list[Any] = []
        self.failure = ""
        with self._without_traces(backward=lambda loss, *_, **__: losses.append(loss)):
            for index, batch in enumerate(others or self._batches):
                try:
                    result = self._step(batch, index)
                except Exception as error:
                    self.failure = f"training_step raised {type(error).__name__} before the fit: {first_line(error)}"
                    continue
                if self._module.automatic_optimization:
                    losses.append(result.get("loss") if isinstance(result, Mapping) else result)
        return [loss.detach().mean() for loss in losses if isinstance(loss, Tensor)]

    def _step(self, batch: Any, index: int) -> Any:
        trainer = self._trainer
        # A step may change its batch, which the next pass needs again.
        batch = loops.on_device(trainer, copy.deepcopy(batch), self._device)
        with ExitStack() as stack:
            if "mixed" in trainer.precision:
                stack.enter_context(trainer.precision_plugin.forward_context())
            elif trainer.precision != "32-true":
                dtype = next(self._module.parameters()).dtype
                batch = map_tensors(batch, lambda tensor: tensor.to(dtype) if tensor.is_floating_point() else tensor)
            step = self._module.training_step
            parameters = inspect.signature(step).parameters.values()
            takes_index = len(parameters) > 1 or any(each.kind is each.VAR_POSITIONAL for each in parameters)
            return step(batch, index) if takes_index else step(batch)

    @contextmanager
    def _without_traces(self, backward: Callable[..., None]) -> Iterator[None]:
        """Within the block, the module has no dropout, trains and logs nothing, and forgets what it changes in itself."""
        trainer, module = self._trainer, self._module
        # BatchNorm will normalize by the batches of the new data.
        by_batches = [part for part in module.modules() if part.training and hasattr(part, "track_running_stats")]
        idle = [torch.optim.SGD([torch.zeros(1)], lr=0.0) for _ in range(self._optimizers)]
        stream = RandomStream()
        stream.seed(0)
        with ExitStack() as stack:
            stack.enter_context(stream.active())
            stack.enter_context(probing(module, self._device, {}, precise=False))
            stack.enter_context(torch.no_grad())
            if hasattr(torch.compiler, "set_stance"):  # since torch 2.6
                stack.enter_context(torch.compiler.set_stance("force_eager"))
            stack.callback(setattr, trainer, "loggers", trainer.loggers)
            trainer.loggers = [DummyLogger()]
            stack.callback(setattr, trainer.strategy, "optimizers", trainer.strategy.optimizers)
            trainer.strategy.optimizers = list(idle)
            for part in module.modules():
                _copy_state(part)
                if isinstance(part, LightningModule):
                    stack.enter_context(patched(part, log=ignore, log_dict=ignore, print=ignore, _device=self._device))
            for part in by_batches:
                part.training = True
            stand_ins: Any = dict.fromkeys(("toggle_optimizer", "untoggle_optimizer", "clip_gradients"), ignore)
            optimizers = idle if len(idle) > 1 else idle[0]
            stand_ins |= {"manual_backward": backward, "optimizers": lambda *_, **__: optimizers}
            stack.enter_context(patched(module, **stand_ins))
            yield


def _copy_state(part: nn.Module) -> None:
    """Give a module copies of the attributes that a step may change in place, such as the states of a metric."""
    for name, value in vars(part).items():
        if name not in merged.OF_TORCH:
            vars(part)[name] = _copied(value, depth=2)


def _copied(value: Any, depth: int) -> Any:
    if type(value) is Tensor and not value.is_sparse and value.nbytes <= _STATE_BYTES:
        return value.detach().clone()
    if not depth or not isinstance(value, list | dict | set | deque):
        return value
    new = copy.copy(value)
    if type(value) in (dict, defaultdict):
        new.update({key: _copied(inner, depth - 1) for key, inner in value.items()})  # type: ignore[union-attr]
    return new
