"""Pipelines run by ``torch.distributed.pipelining``."""

from __future__ import annotations

import inspect
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from datetime import timedelta
from functools import partial
from itertools import product
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from lightning_dopt._utils.patch import kept_modes
from lightning_dopt.comm import SyncError
from lightning_dopt.comm.point_to_point import no_answer
from lightning_dopt.errors import RefusalError

from .gaps import Gaps
from .p2p import Comm, ProcessP2P
from .pipeline import Pipeline, first_of
from .program import Program
from .runner import Context, Inputs, Loss, Runner, _Pass
from .torch_schedules import ONE_STAGE, TORCH_SCHEDULES, torch_program, torch_schedule

KEPT = 4
"""Number of batch shapes for which torch's buffers are kept."""
_COMPUTATIONS = ("forward_one_chunk", "backward_one_chunk", "backward_weight_one_chunk")
"""The methods by which torch's schedules let a stage compute."""


class TorchPipeline(Pipeline):
    """A :class:`Pipeline` with training steps run by ``torch.distributed.pipelining``. It has no links.

    :meth:`step` has the same contract. Losses, gradients, dropout masks, evaluation and clipping are the same, too. ``program``
    only selects the schedule; the program that is checked is torch's own table. torch needs micro-batches of equal size: other
    batches run on the runtime of :class:`Pipeline`, in the same order of computations.

    Args:
        stages: As for :class:`Pipeline`, like all following arguments.
        program: The schedule, one of ``"gpipe"``, ``"1f1b"``, ``"interleaved"``, ``"looped_bfs"``, ``"interleaved_zero_bubble"``,
            ``"zbv"`` and ``"dualpipev"`` (see :func:`~.make_program`).
        loss: ``loss(output, part)``.
        inputs: ``inputs(part)``.
        seed: Seed of dropout.
        timeout: How long a rank waits for another one.
        group: The process group of this pipeline.
        context: Context manager around every forward.

    Raises:
        RuntimeError: ``torch.distributed`` is not initialized.
        ValueError: As for :class:`Pipeline`; or the installed torch does not have the schedule.
    """

    def __init__(
        self,
        stages: Sequence[nn.Module],
        program: Program,
        loss: Loss,
        inputs: Inputs = first_of,
        seed: int = 0,
        timeout: timedelta = timedelta(minutes=30),
        group: dist.ProcessGroup | None = None,
        context: Context = nullcontext,
    ) -> None:
        if program.name not in TORCH_SCHEDULES:
            raise RefusalError(f"TorchPipeline(program='{program.name}'): torch has {', '.join(TORCH_SCHEDULES)}")
        torch_schedule(program.name)
        if program.name not in ONE_STAGE:
            program = torch_program(program.name, program.ranks, program.microbatches, program.stages // program.ranks)
        super().__init__(stages, program, loss, inputs, None, None, seed, timeout, group, context)


class _TorchRunner(Runner):
    """A rank with training passes run by torch's schedule."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self._engines: dict[str, _Engine] = {}

    def _walk(self, run: _Pass) -> Comm[None]:
        if not run.train or len(run.parts) < self.program.microbatches or len(set(run.signatures)) > 1:
            yield from super()._walk(run)
            return
        engine = self._engines.get(run.signatures[0])
        if engine is None:
            if len(self._engines) == KEPT:
                del self._engines[next(iter(self._engines))]
            with self._shapes() as seen:
                yield from super()._walk(self._first_part(run))
            self.p2p.finish()
            engine = self._engines[run.signatures[0]] = _Engine(self, seen)
        engine.step(run)

    def _first_part(self, run: _Pass) -> _Pass:
        """The first micro-batch, as a run that ends with the output of the last stage."""
        first = self.program.rank_of(0, 0) == self.p2p.rank
        needs_input = first or self.last is not None
        given = [self._input(0, run, again=True)] if needs_input else run.parts[:1]
        return _Pass(given, run.weights[:1], run.infos[:1], run.signatures[:1], False, None)

    @contextmanager
    def _shapes(self) -> Iterator[dict[int, tuple[Any, Any]]]:
        """Record input and output of each stage of this rank, in evaluation mode, so that running statistics do not change."""
        seen: dict[int, tuple[Any, Any]] = {}

        def keep(number: int, module: nn.Module, args: Any, output: Any) -> None:
            seen[number] = args[0], output

        with kept_modes(*self.stages.values()), ExitStack() as hooks:
            for (_, number), stage in self.stages.items():
                hooks.enter_context(stage.register_forward_hook(partial(keep, number)))
                for module in stage.modules():
                    module.training = False
            yield seen


TorchPipeline._runner = _TorchRunner


class _Engine:
    """torch's stages and schedule for one shape of batches."""

    def __init__(self, runner: _TorchRunner, seen: dict[int, tuple[Any, Any]]) -> None:
        from torch.distributed.pipelining import PipelineStage

        self.runner = runner
        self.run: _Pass | None = None
        self.output: Tensor | None = None
        """Output of the last stage, until its loss is computed."""
        self.error: BaseException | None = None
        """An error raised by the model, which torch would wrap."""
        assert isinstance(runner.p2p, ProcessP2P)
        program, last = runner.program, runner.program.stages - 1
        index = torch.zeros(1, dtype=torch.int64)
        made = []
        for _, number in program.held(runner.p2p.rank):
            given, output = seen[number]
            x = index if number == 0 else given.new_empty(given.shape).requires_grad_()
            y = torch.zeros(1) if number == last else output.new_empty(output.shape).requires_grad_()
            part = _Part(self, number)
            made.append(PipelineStage(part, number, last + 1, given.device, x, y, group=runner.p2p.group))
        self.gaps = Gaps(runner.p2p.ledger, given.device)
        for stage, name in product(made, _COMPUTATIONS):
            setattr(stage, name, self.gaps.computing()(getattr(stage, name)))
        kind = torch_schedule(program.name)
        # Losses are weighted already, so torch must not divide by the number of micro-batches.
        options = {"scale_grads": False} if "scale_grads" in inspect.signature(kind.__init__).parameters else {}
        stages = made[0] if program.name in ONE_STAGE else made
        self.schedule = kind(stages, program.microbatches, loss_fn=self._loss, **options)
        here, n = sorted(seen), program.microbatches
        self.sent = {
            "activations": n * sum(seen[s][1].nbytes for s in here if s < last and not program.local(0, s)),
            "gradients": n * sum(seen[s][0].nbytes for s in here if s > 0 and not program.local(0, s - 1)),
        }
        self.first, self.last = (program.rank_of(0, s) == runner.p2p.rank for s in (0, last))

    def step(self, run: _Pass) -> None:
        """Run forward and backward of all micro-batches, in torch's order."""
        self.run, self.error = run, None
        numbers = torch.arange(len(run.parts))
        target = numbers if self.last else None
        try:
            with self.gaps.step():
                self.schedule.step(*([numbers] if self.first else []), target=target, microbatch=numbers)
        except Exception as error:
            if self.error is not None:
                raise self.error from None
            raise self._failure(error) from error
        finally:
            self.run = self.output = None
        for label, nbytes in self.sent.items():  # torch does not count the bytes that it sends
            if nbytes:
                self.runner.p2p.ledger.sent(label, nbytes)

    def computed(self, number: int, x: Tensor, m: int) -> Tensor:
        """Run a stage, and return the output that torch gets."""
        assert self.run is not None
        try:
            if number == 0:
                x = self.runner._input(m, self.run)
            y = self.runner._computed(0, number, m, x, self.run)
        except BaseException as error:
            self.error = error
            raise
        if number < self.runner.program.stages - 1:
            out: Tensor = y.contiguous()  # torch sends it as it is
            out = out.clone() if out is x or out._is_view() else out  # torch detaches it in place
            return out if out.requires_grad else out.requires_grad_()  # torch needs it for frozen stages, too
        self.output = y  # the loss is computed right after this
        return torch.zeros(1)

    def _loss(self, _: Tensor, number: Tensor) -> Tensor:
        assert self.run is not None
        assert self.output is not None
        try:
            with self.gaps.computing():
                loss = self.runner._loss_of(self.output, int(number), self.run)
        except BaseException as error:
            self.error = error
            raise
        self.run.losses[0] = self.run.losses.get(0, torch.zeros((), dtype=torch.float64)) + loss.detach().double().cpu()
        return loss

    def _failure(self, error: Exception) -> Exception:
        """Return the error itself, or for a failed communication one that names the missing rank."""
        words = str(error).lower()
        if not isinstance(error, dist.DistError) and not any(
            w in words for w in ("gloo", "nccl", "timed out", "connection", "peer")
        ):
            return error
        p2p = self.runner.p2p
        assert isinstance(p2p, ProcessP2P)
        label = f"pipeline, {self.runner.program.name}"
        who = p2p.diagnose(label, p2p.step) or "a neighboring rank"
        return SyncError(no_answer(p2p.ranks[p2p.rank], p2p.step, label, who, 0.0, error))


class _Part(nn.Module):
    """A stage as torch calls it, with the index of the micro-batch."""

    def __init__(self, engine: _Engine, number: int) -> None:
        super().__init__()
        self.number = number
        self.stage = engine.runner.stages[0, number]
        self.engine = engine

    def forward(self, x: Tensor, microbatch: Tensor) -> Tensor:
        """Return the output of the stage; the last stage returns a placeholder."""
        return self.engine.computed(self.number, x, int(microbatch))
