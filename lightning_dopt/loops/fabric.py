"""A strategy for Lightning Fabric that attaches a plan to the modules and optimizers that are set up."""

from __future__ import annotations

import math
import weakref
from collections.abc import Callable, Iterator
from contextlib import ExitStack, nullcontext
from datetime import timedelta
from functools import partial
from types import SimpleNamespace
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer
from typing_extensions import override

from lightning_dopt import plans
from lightning_dopt._utils.part import as_part
from lightning_dopt._utils.patch import patched
from lightning_dopt.comm import single
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import _private, fabric
from lightning_dopt.loops import order
from lightning_dopt.loops.run import Run
from lightning_dopt.loops.site import SiteRun
from lightning_dopt.loops.startup import before_the_run, is_relayed, is_site
from lightning_dopt.plan import Plan
from lightning_dopt.processes import devices, hosted_nodes, rendezvous
from lightning_dopt.strategies import METHODS
from lightning_dopt.strategies.base import checks, ddp_options, machines, start
from lightning_dopt.strategies.base.optimizers import parameters_of
from lightning_dopt.strategies.base.places import Place
from lightning_dopt.strategies.machine.loaders import SiteLoaders


class FabricStrategy(fabric.strategies.DDPStrategy):
    """Trains one replica per process under ``Fabric``. ``Fabric(strategy="slow_link")`` makes one.

    Args:
        plan: A plan, such as ``plans.slow_link(within=8)``, or the name of a method. An address means ``slow_link`` at that bucket.
        **options: ``evaluate``, ``offload``, ``within``, ``url`` and ``site_options`` of :class:`Run`, and those of Fabric's
            ``DDPStrategy``, such as ``timeout``.
    """

    run: Run
    """Exists once an optimizer is set up. Evaluate within ``run.mean_model()``, and end with ``run.finish()``."""

    def __init__(self, plan: Plan | str = "slow_link", **options: Any) -> None:
        self.plan = plan
        run_options = ("evaluate", "offload", "within", "url", "site_options")
        self._options = {name: options.pop(name) for name in run_options if name in options}
        of_fabric = ("process_group_backend", "start_method")
        super().__init__(**ddp_options.translated(type(self).__name__, of_fabric, options))
        _private.let_take_mps(FabricStrategy)
        if self._ddp_kwargs:
            raise TypeError(
                f"FabricStrategy({min(self._ddp_kwargs)}=...): no such option; the module is not wrapped in DDP"
            )
        self._backward_sync_control: Any = SimpleNamespace(no_backward_sync=lambda *_: nullcontext())
        self._module_references: list[weakref.ref[nn.Module]] = []

    @property
    def _modules(self) -> list[nn.Module]:
        """The modules that were set up, as far as the user still has them."""
        modules = [reference() for reference in self._module_references]
        return [module for module in modules if module is not None]

    @property
    def _is_running(self) -> bool:
        """Whether there is a run that has not ended."""
        return hasattr(self, "run") and not self.run.finished

    @override
    def _set_world_ranks(self) -> None:
        if is_relayed(self.plan, self._options.get("url")):
            hosted_nodes.take_place(self)
        super()._set_world_ranks()

    @override
    def setup_environment(self) -> None:
        """Connect the ranks, and say meanwhile which of them this one waits for."""
        self._set_world_ranks()
        timeout = self._timeout or timedelta(minutes=30)
        if hosted_nodes.has_place(self):
            hosted_nodes.connect(self, timeout)
        if self.world_size == 1:
            single.connect(timeout)
        if self.process_group_backend is None and self._crosses_by_gloo():
            _private.set_backend(self, "gloo")
        devices.take_gloo_without_nccl(self)
        needs_gloo = self.root_device.type == "cpu" or self.process_group_backend == "gloo"
        with rendezvous.connecting(rendezvous.Place.of_strategy(self), timeout, needs_gloo):
            super().setup_environment()

    def _crosses_by_gloo(self) -> bool:
        if self.num_nodes == 1 or is_site(self.plan, self._options.get("url")):
            return False
        plan = as_part("FabricStrategy", "plan", self.plan, Plan, plans.published())
        return machines.crosses_by_gloo(plan, self.world_size)

    @override
    def process_dataloader(self, dataloader: Any) -> Any:
        """In a hosted run or at a bucket, give a loader that shuffles this machine's order."""
        if is_site(self.plan, self._options.get("url")):
            return order.for_fabric(dataloader, self._loaders)
        return dataloader

    def _loaders(self) -> SiteLoaders | None:
        run = getattr(self, "run", None)
        if isinstance(run, SiteRun):
            return run.rounds.loaders
        return None

    @override
    def setup_module(self, module: nn.Module) -> Any:
        """Give all ranks the weights of rank 0. The module is not wrapped."""
        with before_the_run("fabric.setup()"):
            checks.refuse_unequal_ranks("", module, {})
            start.share_start(module)
        others = [each for each in self._modules if each is not module]
        self._module_references = [weakref.ref(each) for each in (*others, module)]
        return module

    @override
    def setup_optimizer(self, optimizer: Optimizer) -> Optimizer:
        """Attach the plan to this optimizer, and to those before it that have not stepped yet."""
        if self._is_running and self.run.engine.step:
            if self.run.at_site and self.run.follows(optimizer):  # a new run would find that this one has ended
                return optimizer
            self.run.finish()
        optimizers = [optimizer]
        if self._is_running:
            # Fabric sets optimizers up one by one, so the run of the earlier ones is replaced by a run of all.
            optimizers = [*self.run.optimizers, optimizer]
            self.run.close()
        trained = {id(p) for each in optimizers for p in parameters_of(each)}
        modules = [module for module in self._modules if not trained.isdisjoint(map(id, module.parameters()))]
        model = modules[0] if len(modules) == 1 else nn.ModuleList(modules)
        scaler = getattr(self.precision, "scaler", None)
        self.run = Run(model, optimizers, self.plan, scaler=scaler, timeout=self._timeout or 1800, **self._options)
        self.run.watch.grace = math.inf  # a script may end on rank 0 first, without a call of finish()
        return optimizer

    @override
    def backward(self, *args: Any, **kwargs: Any) -> None:
        """Run a backward pass, and refuse modules that it trains without the plan."""
        # Gradients that an earlier model has kept do not count.
        before = [(p, p.grad, _version(p.grad)) for p in self._outside_the_run()]
        super().backward(*args, **kwargs)
        if any(p.grad is not gradient or _version(gradient) != version for p, gradient, version in before):
            raise RefusalError(
                "FabricStrategy: a module has no optimizer in the run; pass one to fabric.setup, or freeze it"
            )

    def _outside_the_run(self) -> Iterator[Tensor]:
        """Yield the trainable parameters that no plan synchronizes."""
        modules = self._modules
        if self._is_running and modules == [self.run.model]:
            return
        inside: set[int] = set()
        if self._is_running:
            inside = set(map(id, self.run.loop.module.parameters()))
        for module in modules:
            for parameter in module.parameters():
                if parameter.requires_grad and id(parameter) not in inside:
                    yield parameter

    @override
    def clip_gradients_norm(self, module: nn.Module, optimizer: Optimizer, *args: Any, **kwargs: Any) -> Any:
        """Synchronize gradients, then clip their norm."""
        self.run.sync_gradients(optimizer)
        return super().clip_gradients_norm(module, optimizer, *args, **kwargs)

    @override
    def clip_gradients_value(self, module: nn.Module, optimizer: Optimizer, *args: Any, **kwargs: Any) -> None:
        """Synchronize gradients, then clip their values."""
        self.run.sync_gradients(optimizer)
        super().clip_gradients_value(module, optimizer, *args, **kwargs)

    def _has_optimizer_of_run(self, state: Any) -> bool:
        if not (self._is_running and isinstance(state, dict)):
            return False
        return any(isinstance(value, Optimizer) and self.run.follows(value) for value in state.values())

    def _contents(self, state: Any, filter: Any) -> Callable[[], dict[str, Any]]:
        return partial(self._convert_stateful_objects_in_state, state, filter or {})

    def _save_beside(self, path: Any, state: Any, filter: Any = None) -> None:
        save = partial(self.save_checkpoint, state=state, filter=filter)
        self.run.save_beside(path, save, self._contents(state, filter))

    @override
    def save_checkpoint(self, path: Any, state: Any, storage_options: Any = None, filter: Any = None) -> None:
        """Write the mean model; with an optimizer in the state, also a file for each rank."""
        if self._has_optimizer_of_run(state):
            self.run.write(path, self._contents(state, filter), "fabric.save()")
            self._save_beside(path, state, filter)
            return
        with ExitStack() as stack:
            if self._is_running:
                stack.enter_context(self.run.model_to_save("fabric.save()"))
            super().save_checkpoint(path, state, storage_options, filter)

    @override
    def load_checkpoint(self, path: Any, state: Any = None, strict: bool = True, **options: Any) -> Any:  # type: ignore[override]
        """Resume this rank's replica if the state has an optimizer; otherwise load the mean model."""
        load = partial(super().load_checkpoint, path, state, strict, **options)
        if not self._is_running:
            return load()
        rest: dict[str, Any] = {}

        def restore(saved: dict[str, Any]) -> None:
            # Fabric fills the user's state, but from the file that the run has read for this rank.
            with patched(self.checkpoint_io, load_checkpoint=lambda *_, **__: saved):
                rest.update(load())

        self.run.agree(Place.RESUME, "fabric.load()")
        resumes = self._has_optimizer_of_run(state)
        self.run.read(path, restore, resumes, **options)
        if resumes:
            self.run.try_write(path)
            self._save_beside(path, state)
        return rest


def _version(gradient: Tensor | None) -> int:
    if gradient is None:
        return -1
    return gradient._version


for _name in METHODS:
    fabric.strategies.STRATEGY_REGISTRY.register(_name, FabricStrategy, override=True, plan=_name)
