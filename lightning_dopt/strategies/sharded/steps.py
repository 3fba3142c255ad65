"""Steps of a sharded module, in which ranks may use different units, and the whole model outside of them."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from typing import Any, TypeVar

import torch
from torch import Tensor
from typing_extensions import override

from lightning_dopt._utils.patch import patched
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import LightningModule
from lightning_dopt.strategies.base.whole import WholeModel, tensors_of
from lightning_dopt.strategies.sharded import _lightning, guards
from lightning_dopt.strategies.sharded.calls import Calls
from lightning_dopt.strategies.sharded.experts.split import ExpertSplit
from lightning_dopt.strategies.sharded.nodes import NodeReplicas
from lightning_dopt.strategies.sharded.runtime._private import shard_modules, without_sharding
from lightning_dopt.strategies.sharded.runtime.agreement import UnitAgreement
from lightning_dopt.strategies.sharded.runtime.degrees import Degrees
from lightning_dopt.strategies.sharded.split.tensor import TensorSplit
from lightning_dopt.strategies.sharded.start import (
    UNEQUAL_CHANGES,
    LateLoads,
    gathered,
    sharded_parameters,
    share,
    take_values,
)
from lightning_dopt.strategies.sharded.tensor import TensorGroups

T = TypeVar("T")


class ShardedSteps(WholeModel):
    """Runs the steps of a sharded module. Derived classes set :attr:`_units` in ``setup``."""

    steps: int
    _nodes: NodeReplicas | None
    _units: UnitAgreement | None = None
    _degrees: Degrees
    _tensor: TensorGroups | None = None
    experts: ExpertSplit | None = None
    """With ``split="experts"``, after ``setup``: its ``chunks`` are the number in use, its ``seconds`` the profile."""

    @property
    def _module(self) -> LightningModule:
        assert self.lightning_module is not None
        return self.lightning_module

    @property
    def _loads(self) -> LateLoads:
        return LateLoads.of(self._module)

    @property
    def _calls(self) -> Calls:
        return Calls.of(self._module)

    # ------------------------------------------------------------------ steps

    @contextmanager
    def _agreed_step(self, args: tuple[Any, ...] | None = None) -> Iterator[None]:
        """Within the block, ranks may use different units.

        Args:
            args: The batch and its index; ``None`` in a backward pass.

        Raises:
            ValueError: only some ranks have loaded weights since the last step.
        """
        assert self._units is not None
        split = nullcontext() if self._tensor is None else self._tensor.step(args)
        with split, self._units.step(), patched(self._calls, in_step=True):
            yield
            if not self._units.settle(self._loads.forget()):
                raise RefusalError(UNEQUAL_CHANGES.format("the model"))

    @override
    def on_train_start(self) -> None:
        """Give ranks that split one replica by tensor one random state, from which their loaders draw."""
        super().on_train_start()
        if self._tensor is not None:
            self._tensor.agree()

    @override
    def training_step(self, *args: Any, **kwargs: Any) -> Any:
        """Run syncs between nodes that come before the forward pass, then the module's training step."""
        if self.driver is not None:
            self.driver.refuse_new_parameters("ShardedStrategy(between=...)")
            self.driver.before_step()
        by_hand = not self._trainer.lightning_module.automatic_optimization
        with (
            self._degrees.forward(),
            self._agreed_step(args),
            patched(self, _trains=True),
            patched(self._calls, by_hand=by_hand),
        ):
            return super().training_step(*args, **kwargs)

    @override
    def backward(self, closure_loss: Tensor, *args: Any, **kwargs: Any) -> Tensor:
        """Run the backward pass; the hooks after it see all gradients.

        Raises:
            ValueError: the loss was computed from shards.
        """
        guards.refuse_sharded_loss(closure_loss)
        self._calls.end_forward(closure_loss)
        module = self._module
        usual = module.backward

        def backward(*args: Any, **kwargs: Any) -> None:
            accumulates = _lightning.is_accumulating(self._trainer)
            with self._degrees.backward(accumulates), self._agreed_step():
                usual(*args, **kwargs)
            if self._tensor is not None:
                self._tensor.after_backward(accumulates)

        with patched(module, backward=backward):
            return super().backward(closure_loss, *args, **kwargs)

    def _with_all_gradients(self, closure: Callable[[], T]) -> Callable[[], T]:
        """Let a closure end with the gradients that have stayed in their groups."""

        def complete() -> T:
            loss = closure()
            if self._tensor is None:
                self._degrees.flush()
            else:
                self._tensor.average()
            return loss

        return complete if self._degrees.gradients or self._tensor is not None else closure

    def _finish_batches(self, last: bool) -> None:
        """Take part in the steps of ranks that have more batches to evaluate."""
        if self._units is not None:
            self._units.finish(last)

    @override
    def validation_step(self, *args: Any, **kwargs: Any) -> Any:
        """Run the module's step."""
        with self._agreed_step(args):
            return super().validation_step(*args, **kwargs)

    @override
    def test_step(self, *args: Any, **kwargs: Any) -> Any:
        """Run the module's step."""
        with self._agreed_step(args):
            return super().test_step(*args, **kwargs)

    @override
    def predict_step(self, *args: Any, **kwargs: Any) -> Any:
        """Run the module's step."""
        with self._agreed_step(args):
            return super().predict_step(*args, **kwargs)

    # ------------------------------------------------------------------ collectives of the user within a step

    def _settle(self, group: Any = None) -> None:
        """Let ranks that need more units catch up: they cannot while this rank waits in another collective."""
        if self._units is not None and group in (None, torch.distributed.group.WORLD):
            self._units.settle()

    @override
    def reduce(self, tensor: Any, group: Any = None, reduce_op: Any = "mean") -> Any:
        """Reduce a tensor over all ranks, by default to the mean."""
        self._settle(group)
        return super().reduce(tensor, group, reduce_op)

    @override
    def all_gather(self, tensor: Tensor, group: Any = None, sync_grads: bool = False) -> Tensor:
        """Stack the tensors of all ranks."""
        self._settle(group)
        return super().all_gather(tensor, group, sync_grads)

    @override
    def broadcast(self, obj: T, src: int = 0) -> T:
        """Send plain data of rank ``src`` to all ranks."""
        self._settle()
        return super().broadcast(obj, src)

    @override
    def barrier(self, *args: Any, **kwargs: Any) -> None:
        """Wait for all ranks."""
        self._settle()
        super().barrier(*args, **kwargs)

    # ------------------------------------------------------------------ evaluation

    def _follow_hooks(self) -> None:
        """Before the first step, give all ranks what hooks have loaded on rank 0. Collective."""
        if self._loads.watches:
            with self._name_failed_rank("start of the shards"):
                self._loads.follow()

    def _share_buffers(self) -> None:
        """Give all ranks the buffers of rank 0, as DDP does. Collective."""
        buffers = list(self._trainer.lightning_module.buffers())
        if buffers:
            with self._name_failed_rank("buffers of the module"):
                share(buffers, self.root_device)

    @override
    def on_validation_start(self) -> None:
        """Validate the mean of all nodes, with the buffers of rank 0."""
        super().on_validation_start()
        self._follow_hooks()
        self._share_buffers()
        if self._nodes is not None:
            self._nodes.show()

    @override
    def on_validation_end(self) -> None:
        """Continue with the weights of each node."""
        if self._nodes is not None:
            self._nodes.hide()
        super().on_validation_end()

    @override
    def on_test_start(self) -> None:
        """Test the weights of rank 0."""
        super().on_test_start()
        self._follow_hooks()

    @override
    def on_predict_start(self) -> None:
        """Predict with the weights of rank 0."""
        super().on_predict_start()
        self._follow_hooks()

    # ------------------------------------------------------------------ the whole model

    @override
    def _is_spread(self) -> bool:
        module = self.lightning_module
        return module is not None and (bool(shard_modules(module)) or TensorSplit.of(module) is not None)

    @override
    def _gather_model(self, device: torch.device) -> dict[str, Tensor]:
        module = self._module
        self._loads.follow()
        values = {}
        with nullcontext() if self._nodes is None else self._nodes.mean():
            sharded = sharded_parameters(module)
            for name, tensor in tensors_of(module):
                value = sharded.get(name, tensor).detach()
                if hasattr(value, "to_local"):
                    value = gathered(value.to(self.root_device))
                values[name] = value.to(device, copy=True)
        share([values[name] for name, _ in module.named_buffers()], device)
        return values

    @contextmanager
    @override
    def _ordinary_module(self) -> Iterator[None]:
        split = TensorSplit.of(self._module)
        with nullcontext() if split is None else split.ordinary(), without_sharding(self._module, __package__):
            yield

    @override
    def _take_values(self, values: Mapping[str, Tensor]) -> None:
        take_values(self._module, values, sharded_parameters(self._module))
        if self._loads.watches:
            self._loads.watch()
