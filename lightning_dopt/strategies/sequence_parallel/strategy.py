"""SequenceParallelStrategy: groups of ranks share each sequence."""

from __future__ import annotations

import inspect
from typing import Any

from torch import Tensor
from torch.optim import Optimizer
from typing_extensions import override

from lightning_dopt import plans
from lightning_dopt._utils.checks import check_int
from lightning_dopt._utils.hints import Unpack
from lightning_dopt._utils.part import as_part
from lightning_dopt.comm import ProcessGroupWorld
from lightning_dopt.compress.base import Compressor
from lightning_dopt.engine import Engine
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import _private
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.strategies.base.inputs import agree_on_inputs
from lightning_dopt.strategies.base.keywords import (
    OptionsButWithin,
)
from lightning_dopt.strategies.base.optimizers import OptimizerIndex
from lightning_dopt.strategies.replica import ReplicaStrategy
from lightning_dopt.strategies.sequence_parallel.runtime import SequenceSplit
from lightning_dopt.topology import Sites

_ALONE = ("plan", "pace", "on_lost_peer", "patience", "leave_out")
"""Options of replicas that let one rank go on without another."""


class SequenceParallelStrategy(ReplicaStrategy):
    """Splits long sequences over groups of ranks, within the blocks of an unchanged transformer.

    .. code-block:: python

        strategy = SequenceParallelStrategy(size=2, codec=Int8(block=64), between="diloco")
        Trainer(devices=2, num_nodes=2, strategy=strategy).fit(module, data)

    The ranks of a group read the same batches and hold the whole model. In ``training_step`` each computes the blocks for its
    segment of the sequence; without a codec the gradients are those of one process. Embeddings, the head and all other steps and
    hooks see whole sequences. Attention must call ``torch.nn.functional.scaled_dot_product_attention``; a block that the split
    would change is refused in the first step. See :class:`~lightning_dopt.strategies.sequence_parallel.runtime.SequenceSplit` for
    the source.

    Args:
        size: Consecutive ranks that share a sequence; it divides the number of ranks.
        codec: Compresses keys, values and their gradients, such as ``Int8(block=64)``; ``None`` sends them unchanged.
        between: What groups exchange: the name of a method that has the option ``within``, such as ``"diloco"``, or its plan
            with ``within=size``. ``None`` averages the gradients of all ranks in every step.
        blocks: Name of the list of blocks, with ``*`` as a wildcard; ``None`` takes the one with the most parameters.
        **options: Those of :class:`ReplicaStrategy`, except ``plan`` and those for slow or lost ranks.

    Raises:
        ValueError: an argument that cannot work, when the strategy or the Trainer is made; a model that cannot be split, in the
            first step.
    """

    divides_samples = True
    _takes_within = False

    def __init__(
        self,
        size: int = 2,
        codec: Compressor | None = None,
        between: Plan | str | None = None,
        *,
        blocks: str | None = None,
        **options: Unpack[OptionsButWithin],
    ) -> None:
        name = type(self).__name__
        self.size = check_int(name, "size", size, 2)
        self.codec = None if codec is None else as_part(name, "codec", codec, Compressor)
        self.blocks = blocks
        usual = inspect.signature(ReplicaStrategy.__init__).parameters
        for option in _ALONE:
            if options.pop(option, usual[option].default) != usual[option].default:  # type: ignore[misc]
                raise RefusalError(
                    f"{name}({option}=...): ranks of a group need each other in every step; use between="
                )
        super().__init__(plan=_plan(name, between, size), **options)
        self._split: SequenceSplit | None = None

    @override
    def set_world_ranks(self) -> None:
        """Refuse a number of ranks that groups do not divide. Called when the Trainer is made."""
        super().set_world_ranks()
        ranks = self.num_nodes * self.num_processes
        if ranks % self.size:
            raise RefusalError(f"{type(self).__name__}(size={self.size}): must divide the number of ranks, {ranks}")

    @property
    @override
    def distributed_sampler_kwargs(self) -> dict[str, Any]:
        """The ranks of a group read the same batches."""
        return {"num_replicas": self.num_nodes * self.num_processes // self.size, "rank": self.global_rank // self.size}

    @override
    def _options(self) -> str:
        return f"{super()._options()}, size={self.size}, codec={self.codec!r}, blocks={self.blocks!r}"

    @override
    def _make_engine(self, index: OptimizerIndex) -> Engine:
        module = self.lightning_module
        assert module is not None
        assert self.world is not None
        if _private.is_compiled(module):
            raise RefusalError(f"{type(self).__name__}: cannot split a compiled module; leave torch.compile out")
        group = self.world.part([range(k, k + self.size) for k in range(0, self.world_size, self.size)], fast=True)
        self._split = SequenceSplit(module, group, self.codec, self.blocks)
        return super()._make_engine(index)

    @override
    def on_train_start(self) -> None:
        """Give the ranks of a group one random state, from which their loaders draw."""
        super().on_train_start()
        self._same_inputs(())

    def _same_inputs(self, batch: Any) -> None:
        """Compare the batches of a group, and give its ranks the random state of the first if theirs differ. Collective.

        Raises:
            ValueError: the batches differ.
        """
        assert self._split is not None
        group, device = self._split.world, self.root_device
        assert isinstance(group, ProcessGroupWorld)
        with self._name_failed_rank("comparison of batches"):
            agree_on_inputs(batch, group, device, "sequence", type(self).__name__, "sequences")

    @override
    def training_step(self, *args: Any, **kwargs: Any) -> Any:
        """Run the module's step with split blocks."""
        self._begun_fit()
        assert self._split is not None
        self._same_inputs((args, kwargs))
        with self._split.active():
            return super().training_step(*args, **kwargs)

    @override
    def backward(self, closure_loss: Tensor, optimizer: Optimizer | None, *args: Any, **kwargs: Any) -> Tensor:
        """Run the backward pass, in which activation checkpointing repeats split blocks."""
        assert self._split is not None
        with self._split.backward():
            return super().backward(closure_loss, optimizer, *args, **kwargs)

    @override
    def teardown(self) -> None:
        """Release what belongs to this fit."""
        self._split = None
        super().teardown()


def _plan(owner: str, between: Plan | str | None, size: int) -> Plan:
    """Return the plan of all ranks: a mean of gradients within each group, and what groups exchange.

    Raises:
        ValueError: ``between`` has no such mean.
    """
    if between is None:
        return Plan([Sync(what="gradients")])
    methods = {n: make for n, make in plans.published().items() if "within" in inspect.signature(make).parameters}
    if isinstance(between, str) and between in methods:
        return methods[between](within=size)
    if isinstance(between, Plan) and Sync(what="gradients", topology=Sites(size)) in between.syncs:
        return between
    raise RefusalError(
        f"{owner}(between={between!r}): must be one of {', '.join(map(repr, methods))}, or the plan of one with within={size}"
    )
