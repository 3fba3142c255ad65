"""Steps of a module in stages, with replacements for the module's own calls."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.optim import Optimizer
from torch.utils._pytree import tree_leaves
from torchmetrics import Metric

from lightning_dopt._utils.patch import ignore, patch, patched
from lightning_dopt._utils.random import forked_random
from lightning_dopt._utils.tensors import tensors
from lightning_dopt.comm import plain
from lightning_dopt.comm.checksum import digest
from lightning_dopt.compress._wire import as_bytes
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import LightningModule, Precision
from lightning_dopt.strategies.base.whole import WAY, wait_for_all
from lightning_dopt.strategies.local_learning.attachment import unchanged_metrics
from lightning_dopt.strategies.local_learning.heads import Heads
from lightning_dopt.strategies.pipeline.absent import readable
from lightning_dopt.strategies.pipeline.checks import NAME, number_of, own_names
from lightning_dopt.strategies.pipeline.logs import StepLogs
from lightning_dopt.strategies.pipeline.runtime import Pipeline, Replay, TorchPipeline
from lightning_dopt.strategies.pipeline.runtime.batches import cut_batch, samples
from lightning_dopt.strategies.pipeline.runtime.calls import Call
from lightning_dopt.strategies.pipeline.runtime.handover import loss_with_gradients, take_gradients
from lightning_dopt.strategies.pipeline.runtime.means import zero_of
from lightning_dopt.strategies.pipeline.runtime.replay import replaced_forward
from lightning_dopt.strategies.pipeline.runtime.shares import Loss, LossShares, Seeded
from lightning_dopt.strategies.pipeline.runtime.trace import Unchanged
from lightning_dopt.strategies.pipeline.stages import StagesOfModule
from lightning_dopt.strategies.pipeline.traces import without_traces

if TYPE_CHECKING:
    from lightning_dopt.strategies.pipeline.strategy import PipelineStrategy

Undo = Callable[[], object]
_ADVICE = (
    "give the module a method loss_count(batch) that returns what its loss is divided by, or take num_microbatches=1; "
    "check_loss=False trains on the micro-batches' own losses"
)


class _GotNothing(BaseException):
    """Ends a step on a rank that does not get the network's output."""


class StagedStep:
    """Runs a module's steps through a pipeline on one of its ranks.

    Args:
        module: The module.
        options: The options of the strategy.
        parts: The module's tensors by rank.
        fitting: Whether the module is trained, not only evaluated.

    Raises:
        ValueError: the ``training_step`` cannot be run in two halves.
    """

    pipeline: Pipeline
    logs: StepLogs
    last: int
    """The rank that runs steps with ``outputs="last"``."""
    last_logs: StepLogs

    def __init__(
        self, module: LightningModule, options: PipelineStrategy, parts: StagesOfModule, fitting: bool
    ) -> None:
        self.module, self.parts, self.timeout = module, parts, options.timeout
        self.network, self.samples = options.network, options.samples
        self.replay = Replay(module, self.network, others=Heads.NAME in module._modules) if fitting else None
        self.shares = LossShares(self._rehearse, getattr(module, "loss_count", None), options.check_loss, _ADVICE)
        self.in_step = False
        """Whether a step of validation, test or prediction is running, on all ranks."""
        self._usual = module.get_submodule(self.network).forward
        self._users = vars(module.get_submodule(self.network)).get("forward")
        self._traced: Unchanged | None = None
        self._first = True
        self._refusal: ValueError | None = None
        self.apart: set[int] = set()
        """Metrics (by ``id``) with states that differ between ranks."""
        self.idle: float | None = None
        """The share of the last step that this rank has waited for messages; ``None`` with torch's engine."""

    def watch_trace(self, at: Sequence[int | str] | None) -> None:
        """Refuse later changes of attributes that the traced forward of the network depends on."""
        with readable(self.module):
            names = [name for name in at or () if isinstance(name, str)]
            self._traced = Unchanged(self.module.get_submodule(self.network), names)

    def _check_trace(self) -> None:
        if self._traced is not None and self._traced.changed():
            with own_names(), self.usual_forward(), readable(self.module):
                self._traced.check()

    def connect(self, pipeline: Pipeline) -> None:
        """Set the pipeline, which calls :meth:`loss` and :meth:`inputs`."""
        self.pipeline, program = pipeline, pipeline.program
        owners = sorted({program.rank_of(pipe, program.stages - 1) for pipe in range(len(program.placement))})
        self.logs = StepLogs(self.module, pipeline, owners, self.apart)
        self.last = owners[-1]
        self.last_logs = StepLogs(self.module, pipeline, [self.last], self.apart)
        for runner in pipeline.runners:
            runner.own_loss, runner.weigh = self.own_loss, self._weighted
            runner.inputs_again = self._inputs_again
            if self.replay is not None and runner.last is not None:
                self.replay.result = runner.last.result

    @property
    def _takes_calls(self) -> bool:
        """Whether the stages take any arguments, and not only one tensor."""
        return self.pipeline.runners[0].last is not None

    # ------------------------------------------------------------------ training

    def train(self, batch: Any, number: int, fresh: bool) -> Tensor:
        """Run a batch forward and backward. Returns its loss with the gradients of this rank's stages. Collective.

        Args:
            batch: The batch.
            number: Its number in the epoch.
            fresh: Whether it differs from the batch before, with lazy sampling.
        """
        assert self.replay is not None
        self.replay.batch_idx = number
        self._check_trace()
        if self._first:
            self._try_first_half(batch)
        own = self.parts.own
        held = take_gradients(own)  # Lightning's backward adds the new ones, scaled for accumulation
        self.logs.begin(batch)
        self.shares.begin(batch)
        began, waited = time.perf_counter(), self.pipeline.ledger.stall_s
        with patched(self.pipeline.runners[0], network_context=self.replay.autocast):
            value = self.pipeline.step(batch, fresh, number_of(batch, self.samples))
        if not isinstance(self.pipeline, TorchPipeline):
            self.idle = (self.pipeline.ledger.stall_s - waited) / (time.perf_counter() - began)
        gradients = take_gradients(own, held)
        if self._first:
            self._first = False
            self._raise_together()
        self.logs.share()
        dtype = next((p.dtype for p in self.module.parameters()), torch.float32)
        value = value.to(self.module.device, torch.promote_types(dtype, torch.float32))
        return loss_with_gradients(value, own, gradients)

    def _try_first_half(self, batch: Any) -> None:
        """Run the step up to the network without leaving a trace, so that all ranks refuse what the first one would."""
        part = cut_batch(batch, min(self.pipeline.program.microbatches, samples(batch)))[0][0]
        with forked_random(self.parts.device), self.pipeline.runners[0].context():
            self._inputs_again(part)

    def _weighted(self, loss: Loss, output: Any, m: int, parts: Sequence[Any], seeded: Seeded) -> Tensor:
        """The share of a micro-batch in the loss. In the first step a refusal is kept, so that all ranks can raise it."""
        if self._refusal is None:
            try:
                return self.shares.weighted(loss, output, m, parts, seeded)
            except ValueError as error:
                refusal = RefusalError(f"{NAME}: {error}") if _ADVICE in str(error) else error
                if not self._first:
                    raise refusal from None
                self._refusal = refusal
        # The step must finish, since other ranks wait for gradients.
        return zero_of(next(leaf for leaf in tree_leaves(output) if isinstance(leaf, Tensor)))

    def _raise_together(self) -> None:
        """Raise the refusal of any rank on all of them. Collective."""
        texts = plain.all_gather(None if self._refusal is None else str(self._refusal))
        if self._refusal is not None:
            raise self._refusal
        for text in texts:
            if text is not None:
                raise RefusalError(text)

    def _rehearse(self, output: Any, part: Any) -> Tensor:
        """The loss of a made-up output, which leaves no trace in the module."""
        assert self.replay is not None
        with patched(self.replay, on_log=ignore), without_traces(self.module):
            return self.replay.loss(output, part)

    def loss(self, output: Tensor, part: Any) -> Tensor:
        """The loss of a micro-batch; records the logged values."""
        assert self.replay is not None
        self.replay.on_log = self.logs.log
        self.logs.microbatch(part)
        value = self.replay.loss(output, part)
        self.logs.updated()
        return value

    def own_loss(self, output: Tensor, part: Any) -> Tensor:
        """The loss of a micro-batch behind an auxiliary head; nothing is logged."""
        assert self.replay is not None
        self.replay.on_log = ignore
        with unchanged_metrics(self.module):
            return self.replay.loss(output, part)

    def inputs(self, part: Any) -> Tensor | Call:
        """The network's input for a micro-batch."""
        assert self.replay is not None
        return self.replay.call(part) if self._takes_calls else self.replay.inputs(part)

    def _inputs_again(self, part: Any) -> Tensor | Call:
        with without_traces(self.module):
            return self.inputs(part)

    def compare(self, batch: Any) -> None:
        """Refuse batches that differ between the ranks of the pipeline. Collective.

        Raises:
            ValueError: the batches differ.
        """
        sums = [int(digest(as_bytes(t.detach()), 0)) for t in tensors(batch)]
        found = plain.all_gather(sums, self.pipeline.p2p.group)
        if any(other != found[0] for other in found):
            raise RefusalError(
                f"{NAME}: ranks read different batches; all stages work on the same one, so load the same data in the same "
                "order on all ranks"
            )

    # ------------------------------------------------------------------ evaluation

    def evaluate_on_last(self, step: Callable[[], Any]) -> Any:
        """Run a step on the last stage's rank only, after the network's output, and log its values on all ranks.

        Args:
            step: The step, which calls the network once.

        Returns:
            The step's result on this rank, elsewhere ``None``.

        Raises:
            ValueError: the step calls the network more than once, or with arguments that the stages do not take.
        """
        here, calls = self.pipeline.rank == self.last, 0

        def forward(*args: Any, **kwargs: Any) -> Any:
            nonlocal calls
            calls += 1
            if calls > 1:
                raise RefusalError(
                    f"{NAME}(outputs='last'): a step must call {self.network!r} once; take outputs='all'"
                )
            output = self._forward(*args, to=self.last, **kwargs)
            if not here:
                raise _GotNothing
            return output

        def log(*args: Any, **kwargs: Any) -> None:
            if here:
                self.last_logs.log(*args, **kwargs)

        self.last_logs.begin()
        result = None
        with (
            replaced_forward(self.module, self.module.get_submodule(self.network), forward, log),
            suppress(_GotNothing),
        ):
            result = step()
        self.last_logs.share()
        return result if here else None

    # ------------------------------------------------------------------ replacements of the module's own calls

    def replaced_forward(self) -> Undo:
        """Run every call of the network through all stages, on all ranks together. Returns a function that undoes this."""
        return patch(self.module.get_submodule(self.network), forward=self._called)

    @contextmanager
    def usual_forward(self) -> Iterator[None]:
        """Within the block, the network has its own forward."""
        network = self.module.get_submodule(self.network)
        with patched(network, forward=self._users):
            if self._users is None:
                del vars(network)["forward"]
            yield

    def _why_not_in_stages(self, call: Call) -> str:
        if not self._takes_calls and not call.is_one_tensor:
            return "must be called with one tensor and nothing else"
        if call.needs_all_blocks:
            return f"must be called without {call.needs_all_blocks}"
        return ""

    def _called(self, *args: Any, **kwargs: Any) -> Any:
        suits_stages = not self._why_not_in_stages(Call(args, kwargs))
        if not (self.in_step and suits_stages) and self.parts.runs_alone:
            return self._usual(*args, **kwargs)
        if not self.in_step and suits_stages:
            wait_for_all(f"{NAME}: a call of the network", self.timeout)
        return self._forward(*args, **kwargs)

    def _forward(self, *args: Any, to: int | None = None, **kwargs: Any) -> Any:
        call = Call(args, kwargs)
        if reason := self._why_not_in_stages(call):
            raise RefusalError(
                f"{NAME}(network={self.network!r}): {reason}; put other calls, such as generate, into {WAY}"
            )
        self._check_trace()
        return self.pipeline.forward(call if self._takes_calls else next(tensors(call)), to)

    def clip_for(self, plugin: Precision) -> Undo:
        """Let a precision plugin clip by the norm over all stages. Returns a function that undoes this."""
        return patch(plugin, clip_grad_by_norm=self._clip_by_norm)

    def _clip_by_norm(self, optimizer: Optimizer, clip_val: int | float) -> None:
        chosen = [p for group in optimizer.param_groups for p in group["params"]]
        self.pipeline.clip_grad_norm_(float(clip_val), chosen)

    def sync_metric(self, metric: Metric, replicas: dist.ProcessGroup | None) -> Undo:
        """Let a metric synchronize its states as it is updated. Returns a function that undoes this.

        Evaluation updates it on all ranks of a pipeline alike, a training step on one rank only.

        Args:
            metric: The metric.
            replicas: The ranks with the same stages, if there are several pipelines.
        """
        available, group, apart = metric.distributed_available_fn, metric.process_group, self.apart
        return patch(
            metric,
            distributed_available_fn=lambda: (replicas is not None or id(metric) in apart) and available(),
            process_group=group if group is not None else replicas,
        )
