"""A module with a network in stages: its tensors on this rank, and on others."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from itertools import compress
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.optim import Optimizer

from lightning_dopt.comm import outside, plain
from lightning_dopt.comm.groups import device_of
from lightning_dopt.engine import equal
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import LightningModule, move_data_to_device
from lightning_dopt.lowrank.crnet import CrossBlock
from lightning_dopt.strategies.base.whole import broadcast_into, give_memory, tensors_of
from lightning_dopt.strategies.local_learning.heads import Heads
from lightning_dopt.strategies.pipeline.absent import Absent, empty_out, fill_in, is_absent, readable
from lightning_dopt.strategies.pipeline.checks import NAME, own_names
from lightning_dopt.strategies.pipeline.example import example_call
from lightning_dopt.strategies.pipeline.runtime import Stage, cut

if TYPE_CHECKING:
    from lightning_dopt.strategies.pipeline.strategy import PipelineStrategy

HOST = torch.device("cpu")


def cut_module(options: PipelineStrategy, module: LightningModule, count: int, device: torch.device) -> list[Stage]:
    """Cut the network of a module into stages.

    Args:
        options: Say which network, and where or by what to cut it.
        module: The whole module.
        count: Number of stages.
        device: Where the stages will run.

    Raises:
        ValueError: there is no such network, it cannot be cut, or an example is missing.
    """
    example = example_call(module, options.network)
    if options.balance == "time" and example is None:
        raise RefusalError(
            f"{NAME}(balance='time'): needs {type(module).__name__}.example_input_array, an input of the network"
        )
    with own_names(), readable(module):
        network = dict(module.named_modules()).get(options.network)
        if network is None:
            raise RefusalError(f"Replay(network={options.network!r}): {type(module).__name__} has no such module")
        if options.split is not None:
            stages = cut(network, at=options.split, example=example)
        else:
            stages = cut(network, count, balance=options.balance, example=example, device=device)
    for stage in stages:
        blocks = [part for part in stage.modules() if isinstance(part, CrossBlock)]
        if {block.chain for block in blocks} != {block.chain for block in blocks if block.index == 0}:
            raise RefusalError(f"{NAME}: cannot cut the chained blocks of a CR-Net; use LowRank(method='factored')")
    return stages


class StagesOfModule:
    """The parameters and buffers of a module by stage.

    Only this rank's stages go to its device. The others stay on the host until training starts, and are :class:`Absent` from
    then on. So names and shapes, and with them optimizers and checkpoints, are those of the whole module on all ranks.

    Args:
        module: The whole module.
        stages: All stages of a network in it, which share its tensors.
        holders: For each stage, the ranks of the default group that hold it; checkpoints take the tensors of the first.
        ranks: The ranks that together hold one whole model. The first one collects all values for checkpoints.
        device: This rank's device.
    """

    def __init__(
        self,
        module: nn.Module,
        stages: Sequence[nn.Module],
        holders: Sequence[Sequence[int]],
        ranks: Sequence[int],
        device: torch.device,
    ) -> None:
        self.module, self.ranks, self.device = module, ranks, device
        self.rank, self.zero = dist.get_rank(), ranks[0]
        self._own_stages = [stage for stage, row in zip(stages, holders, strict=True) if self.rank in row]
        places: dict[int, list[int]] = {}
        shared: set[int] = set()
        for stage, row in zip(stages, holders, strict=True):
            for tensor in (*stage.parameters(), *stage.buffers()):
                shared |= {id(tensor)} if id(tensor) in places and places[id(tensor)] != [*row] else set()
                places[id(tensor)] = list(dict.fromkeys([*places.get(id(tensor), []), *row]))
        self.holders = {name: places[id(t)] for name, t in tensors_of(module) if id(t) in places}
        """For each parameter and buffer of the network, by name, the ranks that hold it; in the same order on all ranks."""
        self.foreign = {name for name, row in self.holders.items() if self.rank not in row}
        """Names of tensors that only other ranks hold."""
        self.tied = [name for name, p in module.named_parameters() if id(p) in shared]
        """Names of parameters in stages of several ranks."""
        self._started: dict[str, int] | None = None
        self._partial = False  # whether some ranks have never had the whole model

    @property
    def own(self) -> list[nn.Parameter]:
        """The parameters that this rank trains."""
        named = self.module.named_parameters()
        return [p for name, p in named if name in self.holders and name not in self.foreign and p.requires_grad]

    @property
    def freed(self) -> bool:
        """Whether the memory of other stages is freed."""
        return any(is_absent(tensor) for _, tensor in self._of_model())

    @property
    def runs_alone(self) -> bool:
        """Whether this rank has the whole network on its device."""
        return not (self.freed or self._partial) and (self.device == HOST or not self.foreign)

    def missing(self) -> list[str]:
        """Names of freed tensors that this rank must hold."""
        return [name for name, tensor in tensors_of(self.module) if name not in self.foreign and is_absent(tensor)]

    def _of_model(self) -> list[tuple[str, Tensor]]:
        """All tensors but those of auxiliary heads."""
        return [(name, tensor) for name, tensor in tensors_of(self.module) if not name.startswith(Heads.NAME)]

    # ------------------------------------------------------------------ start

    def materialize(self) -> None:
        """Give ranks that have created the module on the meta device their own stages, from rank 0. Collective.

        Raises:
            ValueError: rank 0 has no values either.
        """
        named = list(tensors_of(self.module))
        first, *others = plain.all_gather([name for name, tensor in named if tensor.is_meta])
        if first:
            raise RefusalError(
                f"{NAME}: '{first[0]}' is on the meta device of rank 0; only other ranks may create it there"
            )
        wanted = {name for names in others for name in names}
        self._partial = bool(wanted)
        for name, tensor in named:
            if tensor.is_meta:
                give_memory(tensor, HOST)
                if name in self.foreign:
                    empty_out(tensor, name, self.device)
            if name in wanted:
                _receive(tensor)

    def spread(self) -> None:
        """Give all ranks the values of rank 0, as far as they differ. Collective."""
        self._started = self._digests()
        self._share(self._started)

    def follow(self) -> bool:
        """Give all ranks the values of rank 0 that hooks have changed since :meth:`spread`. Collective.

        Returns:
            Whether a rank has changed any.
        """
        if self._started is None:
            return False
        now = self._digests()
        mine = [name for name, value in self._started.items() if now.get(name, value) != value]
        changed = {name for names in plain.all_gather(mine) for name in names}
        if changed:
            self._started = now
            self._share({name: value for name, value in now.items() if name in changed})
        return bool(changed)

    def _digests(self) -> dict[str, int]:
        named = {name: tensor for name, tensor in tensors_of(self.module) if not is_absent(tensor)}
        return dict(zip(named, equal.digests(named.values()), strict=True))

    def _share(self, digests: dict[str, int]) -> None:
        """Broadcast those of the tensors with these digests that differ from rank 0's on a rank that has them."""
        assert self._started is not None
        if len(set(plain.all_gather(hash(tuple(digests.values()))))) == 1:  # one number, if all are equal
            return
        first, *others = plain.all_gather(digests)
        tensors = dict(tensors_of(self.module))
        for name, value in first.items():
            if any(theirs.get(name, value) != value for theirs in others):
                _receive(tensors[name])
                if name in digests:
                    self._started[name] = value

    # ------------------------------------------------------------------ memory

    def place(self) -> None:
        """Move everything to the device, except the stages of other ranks."""
        show = self.hide()
        for name, tensor in tensors_of(self.module):
            if name not in self.foreign:
                tensor.data = tensor.data.to(self.device)  # ``Module.to`` would replace buffers that stages refer to
        for part in (self.module, *self._own_stages):
            part.to(self.device)
        show()

    def hide(self) -> Callable[[], None]:
        """Make tensors of other stages absent if they are not on the device. Returns a function that brings them back."""
        tensors = dict(tensors_of(self.module))
        away = [name for name in self.foreign if name in tensors and tensors[name].device != self.device]
        kept = {name: tensors[name].data for name in away if not is_absent(tensors[name])}
        for name in away:
            empty_out(tensors[name], name, self.device)

        def show() -> None:
            for name, values in kept.items():
                fill_in(tensors[name], values)

        return show

    def free(self) -> None:
        """Free the memory of all other stages."""
        self._started = None
        for name, tensor in tensors_of(self.module):
            if name in self.foreign:
                empty_out(tensor, name, self.device)

    def fill(self) -> None:
        """Give every rank the values of all stages, without auxiliary heads; those of other ranks are on the host. Collective."""
        self._partial = False
        for name, tensor in self._of_model():
            if name in self.holders:
                if is_absent(tensor):
                    fill_in(tensor, torch.empty(tensor.shape, dtype=tensor.dtype, device=HOST))
                broadcast_into(tensor, self.holders[name][0])

    def share_buffers(self, source: int, group: dist.ProcessGroup) -> None:
        """Give a pipeline the buffers outside of the network that the rank with the loss has: only it runs whole steps."""
        buffers = [buffer for name, buffer in self.module.named_buffers() if name not in self.holders]
        for buffer in compress(buffers, equal.differing(buffers, group) if buffers else ()):
            broadcast_into(buffer, dist.get_global_rank(group, source), group)

    def fill_states(self, optimizer: Optimizer) -> None:
        """Give every rank an optimizer's states of all stages, on the host. Collective."""
        for name, parameter in self.module.named_parameters():
            if name in self.holders and not name.startswith(Heads.NAME):
                own = move_data_to_device(optimizer.state.get(parameter, {}), HOST)
                state = plain.broadcast(own, self.holders[name][0])
                if state and name in self.foreign:
                    optimizer.state[parameter] = state

    def gather(self, device: torch.device) -> dict[str, Tensor]:
        """Return copies of all tensors of the module on a device. Collective."""
        absent = [name for name, tensor in self._of_model() if is_absent(tensor)]
        lacking = {name for names in plain.all_gather(absent) for name in names}
        values = {}
        for name, tensor in self._of_model():
            if is_absent(tensor):
                values[name] = torch.empty(tensor.shape, dtype=tensor.dtype, device=device)
            else:
                values[name] = tensor.detach().to(device, copy=True)
            if name in lacking:
                broadcast_into(values[name], self.holders[name][0])
        return values

    def take(self, values: Mapping[str, Tensor]) -> None:
        """Copy values into the tensors that this rank has."""
        for name, tensor in self._of_model():
            if name in values:
                tensor.copy_(values[name])

    # ------------------------------------------------------------------ checkpoints

    def state_dict(self) -> dict[str, Any]:
        """The module's state dict; on the rank ``zero`` with the values of other stages, which are on the host. Collective."""
        state: dict[str, Any] = self.module.state_dict()
        tensors, wire = dict(tensors_of(self.module)), device_of()
        lacking = {key: value for key, value in state.items() if isinstance(value, Absent)}  # hooks may rename keys
        received = {}
        for name in plain.broadcast(sorted({value.model_name for value in lacking.values()}), self.zero):
            source, tensor = self.holders[name][0], tensors[name]
            if self.rank == source:
                dist.send(tensor.detach().to(wire).contiguous(), self.zero)
                outside.count(tensor.nbytes)
            elif self.rank == self.zero:
                box = torch.empty(tensor.shape, dtype=tensor.dtype, device=wire)
                dist.recv(box, source)
                received[name] = box.to(HOST)
        if self.rank == self.zero:
            state.update({key: received[value.model_name].to(value.dtype) for key, value in lacking.items()})
        return state

    def collect(self, mine: Any) -> list[Any]:
        """Gather objects on the first of ``ranks``, in their order; an empty list elsewhere. Collective."""
        if self.rank not in self.ranks:
            return []
        mine = move_data_to_device(mine, "cpu")  # otherwise tensors would be restored on their sender's GPU
        if self.rank != self.zero:
            plain.send(mine, self.zero)
            return []
        return [plain.receive(peer) if peer != self.zero else mine for peer in self.ranks]


def _receive(tensor: Tensor) -> None:
    """Take part in a broadcast from rank 0; an absent tensor stays so."""
    broadcast_into(torch.empty(tensor.shape, dtype=tensor.dtype, device=HOST) if is_absent(tensor) else tensor, 0)
