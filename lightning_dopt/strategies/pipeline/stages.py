"""A module with a network in stages: its tensors on this rank, and on others."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import compress
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from lightning_dopt.comm import outside, plain
from lightning_dopt.comm.host import host_buffer, on_host, to_host
from lightning_dopt.engine import equal
from lightning_dopt.lightning import LightningModule, move_data_to_device
from lightning_dopt.local_learning.heads import Heads
from lightning_dopt.pipeline import Stage, cut
from lightning_dopt.strategies.pipeline.checks import NAME, PipelineOptions, own_names


def cut_module(options: PipelineOptions, module: LightningModule, count: int, device: torch.device) -> list[Stage]:
    """Cut the network of a module into stages.

    Args:
        options: Say which network, and where or by what to cut it.
        module: The whole module; its ``example_input_array``, if there is one, is the network's example.
        count: Number of stages.
        device: Of the module.

    Raises:
        ValueError: there is no such network, it cannot be cut, or an example is missing.
    """
    example = module.example_input_array
    example = example[0] if isinstance(example, tuple) and len(example) == 1 else example
    example = example.to(device) if isinstance(example, Tensor) else None
    if options.balance == "time" and example is None:
        raise ValueError(
            f"{NAME}(balance='time'): needs {type(module).__name__}.example_input_array, an input of the network"
        )
    with own_names():
        network = dict(module.named_modules()).get(options.network)
        if network is None:
            raise ValueError(f"Replay(network={options.network!r}): {type(module).__name__} has no such module")
        if options.split is not None:
            return cut(network, at=options.split, example=example)
        return cut(network, count, balance=options.balance, example=example)


class StagesOfModule:
    """The parameters and buffers of a module by stage.

    Memory of stages on other ranks is freed: all elements of a tensor share one NaN. So names and shapes, and with them
    optimizers and checkpoints, are those of the whole module on all ranks, and accidental use of such a tensor gives NaN.

    Args:
        module: The whole module.
        stages: All stages of a network in it, which share its tensors.
        holders: For each stage, the ranks of the default group that hold it; checkpoints take the tensors of the first.
        rank: This rank in the default group.
        ranks: The ranks that together hold one whole model. The first one provides the initial values, and collects all
            values for checkpoints.
    """

    def __init__(
        self,
        module: nn.Module,
        stages: Sequence[nn.Module],
        holders: Sequence[Sequence[int]],
        rank: int,
        ranks: Sequence[int],
    ) -> None:
        self.module, self.rank, self.ranks, self.zero = module, rank, ranks, ranks[0]
        self.by_host = dist.is_initialized() and "nccl" not in dist.get_backend()  # gloo sends from the host only
        places: dict[int, list[int]] = {}
        shared: set[int] = set()
        for stage, row in zip(stages, holders, strict=True):
            for tensor in (*stage.parameters(), *stage.buffers()):
                shared |= {id(tensor)} if id(tensor) in places and places[id(tensor)] != [*row] else set()
                places[id(tensor)] = list(dict.fromkeys([*places.get(id(tensor), []), *row]))
        self.holders = {name: places[id(t)] for name, t in _named(module) if id(t) in places}
        """For each parameter and buffer of the network, by name, the ranks that hold it; in the same order on all ranks."""
        self.tied = [name for name, p in module.named_parameters() if id(p) in shared]
        """Names of parameters in stages of several ranks."""

    @property
    def foreign(self) -> list[str]:
        """Names of tensors that only other ranks hold."""
        return [name for name, ranks in self.holders.items() if self.rank not in ranks]

    @property
    def own(self) -> list[nn.Parameter]:
        """The parameters that this rank trains."""
        foreign, parameters = set(self.foreign), dict(self.module.named_parameters())
        return [p for n, p in parameters.items() if n in self.holders and n not in foreign and p.requires_grad]

    @property
    def freed(self) -> bool:
        """Whether the memory of other stages is freed."""
        return any(is_placeholder(tensor) for name, tensor in _named(self.module) if name in self.holders)

    def missing(self) -> list[str]:
        """Names of freed tensors that this rank must hold."""
        mine = set(self.holders) - set(self.foreign)
        return [name for name, tensor in _named(self.module) if name in mine and is_placeholder(tensor)]

    def spread(self) -> None:
        """Send the initial values from the rank ``zero`` to the ranks that hold them, unless all have them. Collective."""
        named = list(_once(self.module))
        with torch.no_grad():
            for name, tensor in compress(named, equal.differing([tensor for _, tensor in named])):
                if name not in self.holders:
                    dist.broadcast(tensor.data, self.zero)
                    outside.count_broadcast(tensor.nbytes, self.zero)
                    continue
                for peer in self.holders[name]:
                    self._move(tensor.data, self.zero, peer)

    def free(self) -> None:
        """Free the memory of all other stages."""
        foreign = set(self.foreign)
        for name, tensor in _once(self.module):
            if name in foreign:
                tensor.data = _placeholder(tensor)

    def fill(self) -> None:
        """Give every rank the values of all stages, without auxiliary heads. Collective."""
        with torch.no_grad():
            for name, tensor in _once(self.module):
                if name in self.holders and not name.startswith(Heads.NAME):
                    if is_placeholder(tensor):
                        tensor.data = torch.empty(tensor.shape, dtype=tensor.dtype, device=tensor.device)
                    dist.broadcast(tensor.data, self.holders[name][0])
                    outside.count_broadcast(tensor.nbytes, self.holders[name][0])

    def state_dict(self) -> dict[str, Any]:
        """The module's state dict, on the rank ``zero`` with the values of all stages. Collective."""
        state: dict[str, Any] = self.module.state_dict()
        for name, value in state.items():
            source = self.holders[name][0] if name in self.holders else self.zero
            if source == self.zero or not isinstance(value, Tensor):
                continue
            if self.rank == self.zero:
                value = torch.empty(value.shape, dtype=value.dtype, device=value.device)
                state[name] = value
            self._move(value, source, self.zero)
        return state

    def load_state_dict(self, state: Mapping[str, Any], strict: bool) -> None:
        """Load the tensors that this rank holds.

        Raises:
            RuntimeError: with ``strict``, if names are missing or unknown.
        """
        foreign = set(self.foreign)
        mine = {name: value for name, value in state.items() if name not in foreign}
        result = self.module.load_state_dict(mine, strict=False)
        missing = [name for name in result.missing_keys if name not in foreign or name not in state]
        if strict and (missing or result.unexpected_keys):
            raise RuntimeError(
                f"the checkpoint does not fit {type(self.module).__name__}: it lacks {missing}, and has "
                f"{list(result.unexpected_keys)} beyond it"
            )

    def collect(self, mine: Any) -> list[Any]:
        """Gather objects on the first of ``ranks``, in their order; an empty list elsewhere. Collective."""
        if self.rank not in self.ranks:
            return []
        mine = move_data_to_device(mine, "cpu")  # otherwise tensors would be restored on their sender's GPU
        if self.rank != self.zero:
            plain.send(mine, self.zero)
            return []
        return [plain.receive(peer) if peer != self.zero else mine for peer in self.ranks]

    def _move(self, tensor: Tensor, source: int, target: int) -> None:
        if source == target:
            return
        copied = self.by_host and not on_host(tensor)
        if self.rank == source:
            dist.send(to_host(tensor) if copied else tensor.contiguous(), target)
            outside.count(tensor.nbytes)
        elif self.rank == target:
            received = host_buffer(tensor) if copied else tensor
            dist.recv(received, source)
            if copied:
                tensor.copy_(received)


def is_placeholder(tensor: Tensor) -> bool:
    """Whether all elements of a tensor share one number, because its memory was freed."""
    return tensor.numel() > 1 and all(s == 0 for s in tensor.stride())


def _placeholder(tensor: Tensor) -> Tensor:
    value = float("nan") if tensor.is_floating_point() else 0
    return torch.full((), value, dtype=tensor.dtype, device=tensor.device).expand(tensor.shape)


def _named(module: nn.Module) -> Iterator[tuple[str, Tensor]]:
    yield from module.named_parameters(remove_duplicate=False)
    yield from module.named_buffers(remove_duplicate=False)


def _once(module: nn.Module) -> Iterator[tuple[str, Tensor]]:
    seen: set[int] = set()
    for name, tensor in _named(module):
        if id(tensor) not in seen:
            seen.add(id(tensor))
            yield name, tensor
