"""Run an unmodified ``training_step`` in two parts: up to the call of its network, and from there to the loss."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

import torch
from torch import Tensor, nn

from lightning_dopt._utils.patch import ignore, patched
from lightning_dopt.errors import RefusalError

from .calls import Call, LastOutputs

FOR_MORE = "a pipeline passes more only to blocks in an nn.ModuleList, and needs all arguments in example_input_array"


class _ReachedNetwork(BaseException):
    """Stops a step at the call of its network; ``except Exception`` in the step does not catch it."""


class Replay:
    """Gets the input of a network, and the loss for its output, from the step of a module.

    ``inputs`` runs the step until it calls the network, and returns the argument of that call. ``loss`` runs the step with a
    given output in place of the network's. Both fit the arguments of the same names of a pipeline, so a module written for
    Lightning trains in stages without changes. Its ``log`` and ``log_dict`` do nothing meanwhile, or call ``on_log``.

    The step must call the network exactly once. Its loss must be a mean over samples that depends only on the
    batch and the network's output (a penalty on weights would be lost).

    Args:
        module: The module with the step, such as a ``LightningModule``.
        network: The name of the network in the module, ``""`` for the module itself. It must contain all trainable parameters.
        step: The name of the step.
        others: Allow trainable parameters outside of the network.

    Raises:
        ValueError: The module has no such network or step, or, without ``others``, trainable parameters outside of the network.
    """

    def __init__(
        self, module: nn.Module, network: str = "model", step: str = "training_step", others: bool = False
    ) -> None:
        found = dict(module.named_modules()).get(network)
        if found is None:
            raise RefusalError(f"Replay(network={network!r}): {type(module).__name__} has no such module")
        if not callable(getattr(module, step, None)):
            raise RefusalError(f"Replay(step={step!r}): {type(module).__name__} has no such method")
        inside = set(found.parameters())
        for name, parameter in module.named_parameters():
            if parameter.requires_grad and parameter not in inside and not others:
                raise RefusalError(f"Replay(network={network!r}): '{name}' is outside of it and would not be trained")
        self.module, self.network, self.name, self.step = module, found, network, step
        self.batch_idx = 0
        """The ``batch_idx`` that the step gets, if it has this argument."""
        self.on_log: Callable[..., None] = ignore
        """Called instead of the module's ``log`` while a loss is computed; by default nothing is logged."""
        self.result: Callable[[LastOutputs, Call], Any] | None = None
        """Computes the network's return value, if the last stage leaves that to the call in the step."""
        self._autocast: dict[str, torch.dtype | None] = {}
        """By the type of device, the autocast in which the step has last called the network."""

    def inputs(self, batch: Any) -> Tensor:
        """Return the input of the network for this batch.

        Raises:
            ValueError: The step does not call the network, or not with one tensor.
        """
        call = self.call(batch)
        if not call.is_one_tensor or call.first is None:
            raise RefusalError(
                f"{self._where()}: must call {self._called()} with one tensor and nothing else; {FOR_MORE}"
            )
        return call.first

    def call(self, batch: Any) -> Call:
        """Return all arguments of the network for this batch.

        Raises:
            ValueError: The step does not call the network.
        """

        def stop(*args: Any, **kwargs: Any) -> Any:
            given = (*args, *kwargs.values())
            self._autocast = {x.device.type: _autocast_of(x.device.type) for x in given if isinstance(x, Tensor)}
            raise _ReachedNetwork(Call(args, kwargs))

        try:
            with replaced_forward(self.module, self.network, stop), torch.no_grad():
                self._run(batch)
        except _ReachedNetwork as reached:
            return reached.args[0]
        raise RefusalError(f"{self._where()}: does not call {self._called()}")

    def autocast(self) -> AbstractContextManager[Any]:
        """Return the autocast that the step has around its call of the network. Stages run outside of the step."""
        for device, dtype in self._autocast.items():
            if dtype != _autocast_of(device):
                return torch.autocast(device, dtype, enabled=dtype is not None)
        return nullcontext()

    def loss(self, output: Tensor | LastOutputs, batch: Any) -> Tensor:
        """Return the loss of the step for a given output of the network.

        Raises:
            ValueError: The step does not call the network exactly once, or does not return a loss.
        """
        calls = 0

        def answer(*args: Any, **kwargs: Any) -> Any:
            nonlocal calls
            calls += 1
            if isinstance(output, LastOutputs) and self.result is not None:
                return self.result(output, Call(args, kwargs))
            return output

        with replaced_forward(self.module, self.network, answer, self.on_log):
            result = self._run(batch)
        if calls != 1:
            raise RefusalError(f"{self._where()}: must call {self._called()} once, not {calls} times")
        value = result.get("loss") if isinstance(result, dict) else result
        if not isinstance(value, Tensor) or value.numel() != 1:
            raise RefusalError(
                f"{self._where()}: must return a loss, or a dictionary with 'loss', not {type(value).__name__}"
            )
        return value

    def _run(self, batch: Any) -> Any:
        step = getattr(self.module, self.step)
        names = list(inspect.signature(step).parameters)
        return step(batch, self.batch_idx) if len(names) > 1 else step(batch)

    def _called(self) -> str:
        return repr(self.name) if self.name else "the module itself"

    def _where(self) -> str:
        return f"{type(self.module).__name__}.{self.step}"


def _autocast_of(device: str) -> torch.dtype | None:
    is_enabled = torch.amp.is_autocast_available(device) and torch.is_autocast_enabled(device)
    return torch.get_autocast_dtype(device) if is_enabled else None


@contextmanager
def replaced_forward(
    module: nn.Module, network: nn.Module, forward: Callable[..., Any], log: Callable[..., None] | None = ignore
) -> Iterator[None]:
    """Replace the forward of a module's network, and its ``log`` unless that is ``None``.

    ``log_dict`` calls the new ``log`` for each entry.
    """

    def log_dict(dictionary: Mapping[str, Any], *args: Any, **kwargs: Any) -> None:
        assert log is not None
        for name, value in dictionary.items():
            log(name, value, *args, **kwargs)

    logs = {"log": log, "log_dict": log_dict} if log is not None else {}
    with patched(network, forward=forward), patched(module, **{k: v for k, v in logs.items() if hasattr(module, k)}):
        yield
