"""The tensors of a module as whole tensors on rank 0, whether ranks replicate or shard them."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from lightning_dopt.comm import outside
from lightning_dopt.comm.groups import device_of
from lightning_dopt.engine.equal import digests, same_but_for_rounding
from lightning_dopt.engine.host_memory import lack_on_host
from lightning_dopt.errors import RefusalError
from lightning_dopt.flat.slots import distinct, has_mean, real
from lightning_dopt.sites.options import OWNER
from lightning_dopt.strategies.machine.averages import averages_of
from lightning_dopt.strategies.machine.names import TensorNames

HOST_COPIES = 3
"""Copies of the trained weights that rank 0 keeps: the shared model, outer momentum, and error feedback or a message."""
OUTAGE_COPIES = 3
"""Further copies while it trains alone: its own model with momentum, and those of a fragment in an outer step."""


def is_sharded(tensor: Tensor) -> bool:
    """Return whether a tensor is spread over ranks."""
    return hasattr(tensor, "to_local")


def digests_by_name(present: Mapping[str, Tensor], names: Iterable[str]) -> dict[str, int]:
    """Return digests of this rank's parts of those named tensors that are present."""
    names = [name for name in names if name in present]
    return dict(zip(names, digests(local(present[name]) for name in names), strict=True))


def is_plain(tensor: Tensor) -> bool:
    """Return whether a tensor is no more than its values. Quantized weights have scales elsewhere."""
    if type(tensor) not in (Tensor, nn.Parameter) and not is_sharded(tensor):
        return False
    return tensor.layout == torch.strided and not (tensor.is_quantized or tensor.is_meta) and tensor.numel() > 0


def local(tensor: Any) -> Tensor:
    """Return this rank's part of a tensor as real numbers, without repeated memory; writing to it changes the tensor."""
    detached = tensor.detach()
    if is_sharded(detached):
        detached = detached.to_local()
    return distinct(real(detached))


def whole(tensor: Any) -> Tensor:
    """Return a tensor with the parts of all ranks. Collective if it is sharded."""
    if not is_sharded(tensor):
        return tensor.detach()
    outside.count_all_gather(local(tensor).nbytes)
    return tensor.detach().full_tensor()


class SiteTensors:
    """Reads and writes the trained parameters and the floating point buffers of a module. All methods are collective.

    Tensors travel one at a time, so a device never holds more than one whole tensor of a sharded model.

    Args:
        module: The module, already on its devices.
        named: Names its tensors.
        callbacks: The loop's callbacks, which may keep copies of the module.
        first_trained: The parameters that the run has begun with.
    """

    def __init__(
        self, module: nn.Module, named: TensorNames, callbacks: Sequence[object], first_trained: Collection[str]
    ) -> None:
        self.module = module
        self.named = named
        self._present: dict[str, Tensor] | None = None
        self._callbacks = callbacks
        self.leads = dist.get_rank() == 0
        self._reshard()
        saved = set(named.state(module))
        buffers = {n: b for n, b in named.buffers(module).items() if n in saved and has_mean(b)}
        trained = {name: p for name, p in self.named_parameters().items() if name in first_trained}
        self.first_trained = list(trained)
        self.parameters = {name: shape_of(p) for name, p in trained.items()}
        self.buffers = {name: shape_of(b) for name, b in buffers.items()}
        plain = {name: shape_of(p) for name, p in self.named_parameters().items() if is_plain(p)}
        self._shapes = plain | self.parameters | self.buffers
        double = any(local(p).dtype == torch.float64 for p in trained.values())
        self.dtype = torch.float64 if double else torch.float32
        self._own: dict[str, Tensor] | None = None
        """This rank's own weights, while the module has those of :meth:`show`."""
        self._aside: dict[str, Tensor] | None = None
        """The same, while it has weights that the user's code has written in place of those."""
        self._shown: list[int] = []
        """The hashes of the shown parameters."""
        self._shown_buffers: dict[str, int] = {}
        self.assigned: set[str] = set()
        """The buffers that :meth:`show` leaves as they are; see :mod:`.assigned`."""
        self.unstepped: set[str] = set()
        """The parameters that it leaves as they are; see :mod:`.unstepped`."""
        self.after_write: Callable[[Collection[str]], None] = lambda names: None
        self._values: Mapping[str, Tensor] = {}
        self.check_host(self.parameters)

    def check_host(self, names: Iterable[str]) -> None:
        """Refuse a machine that the system would kill in its first rounds or its first outage with these weights."""
        if not self.leads:
            return
        count = sum(math.prod(self._shapes[name]) for name in names)
        if lack := lack_on_host((HOST_COPIES + OUTAGE_COPIES) * count * self.dtype.itemsize):
            raise RefusalError(
                f"{OWNER}: the shared model with its state and its copy for an outage {lack}; train LoRA adapters, "
                "or use a machine with more memory"
            )

    @property
    def names(self) -> list[str]:
        """The names of all tensors that sites average."""
        return [*self.parameters, *self.buffers]

    def _reshard(self) -> None:
        """After a forward pass without a backward pass, FSDP2 leaves copies in place of the parameters."""
        for part in self.module.modules():
            if any(kind.__name__ == "FSDPModule" for kind in type(part).__mro__):
                part.reshard()  # type: ignore[operator]

    def present(self) -> dict[str, Tensor]:
        """Return the module's tensors by name; modules may replace their buffers in each forward pass."""
        if self._present is not None:
            return self._present
        self._reshard()
        return {**self.named_parameters(), **self.named.buffers(self.module)}

    @contextmanager
    def at_rest(self) -> Iterator[None]:
        """Look the tensors up once for a block in which none of the user's code runs."""
        before, self._present = self._present, self.present()
        try:
            yield
        finally:
            self._present = before

    def named_parameters(self) -> dict[str, nn.Parameter]:
        """Return all parameters of the module, also the frozen ones. Not collective."""
        return self.named.parameters(self.module)

    def with_averages(self) -> dict[str, Tensor]:
        """Return the module's tensors, and those of the callbacks' copies of it."""
        return self.present() | averages_of(self._callbacks, self.module, self.named)

    def _holding(self, names: Iterable[str]) -> dict[str, Tensor]:
        present = self.present()
        if all(name in present for name in names):
            return present
        return self.with_averages()

    def follow(self, added: Iterable[str]) -> bool:
        """Include the weights that the run has added since its start. Return whether they have changed. Not collective."""
        names = [*self.first_trained, *added]
        if names == list(self.parameters):
            return False
        self.parameters = {name: self._shapes[name] for name in names}
        return True

    def frozen(self) -> dict[str, torch.dtype]:
        """Return the types of the weights that sites average, and that are frozen now. Not collective."""
        present = self.present()
        return {name: local(present[name]).dtype for name in self.parameters if not present[name].requires_grad}

    def resized(self) -> str | None:
        """Return the name of a tensor that is new, is gone or has another shape, if sites need it. Not collective."""
        present = self.present()
        trainable = [name for name, p in self.named_parameters().items() if p.requires_grad]
        for name in sorted({*self.names, *trainable}):
            if name not in present or shape_of(present[name]) != self._shapes.get(name):
                return name
        return None

    def check(self) -> None:
        """Refuse a module with other tensors than when it joined.

        Raises:
            ValueError: a tensor is new or resized.
        """
        resized = self.resized()
        if resized is not None:
            raise RefusalError(
                f"{OWNER}: {resized!r} was added, removed or resized during training, but all machines of a run share one "
                "set of tensors; create it before training and freeze it until it is needed, or use one fit for each phase"
            )

    def read(self, names: Collection[str], in_place: bool = False) -> dict[str, Tensor]:
        """Return whole tensors in the CPU memory of rank 0, which may be views of the live ones; nothing on other ranks.

        With ``in_place``, those that are not sharded stay on their device.
        """
        present = self._holding(names)
        found = {}
        for name in names:
            if self.leads and in_place and not is_sharded(present[name]):
                found[name] = local(present[name])
                continue
            tensor = whole(present[name])
            if self.leads:
                found[name] = local(tensor).cpu()
        return found

    def write_back(self, changed: Mapping[str, Tensor]) -> None:
        """Do :meth:`write` on rank 0 for tensors that it has read in place. The only rank has nothing left to copy."""
        present = self._holding(changed)
        if dist.get_world_size() > 1 or any(is_sharded(present[name]) for name in changed):
            self.write(list(changed), changed)
        else:
            self.after_write(changed)

    @torch.no_grad()
    def write(self, names: Collection[str], values: Mapping[str, Tensor]) -> None:
        """Give all ranks the ``values`` of rank 0."""
        present = self._holding(names)
        for name in names:
            tensor: Any = present[name]
            part = local(tensor)
            if dist.get_world_size() == 1 and not is_sharded(tensor):
                if not _is_same(part, values[name]):
                    part.copy_(values[name])
                continue
            sent = torch.empty(shape_of(tensor), dtype=part.dtype, device=device_of(None))
            if self.leads:
                sent.copy_(values[name])
            if is_sharded(tensor):
                from torch.distributed.tensor import distribute_tensor

                outside.count(sent.nbytes - part.nbytes if self.leads else 0)
                sent = distribute_tensor(sent, tensor.device_mesh, tensor.placements).to_local()
            else:
                dist.broadcast(sent.view(-1).view(torch.uint8), 0)
                outside.count_broadcast(sent.nbytes, 0)
            part.copy_(sent)
        self.after_write(names)

    # ------------------------------------------------------------------ other weights for a while

    @property
    def shown(self) -> bool:
        """Whether the module holds the values of :meth:`show`."""
        return self._own is not None

    def show(self, values: Mapping[str, Tensor]) -> None:
        """Put ``values`` of rank 0 into the module until :meth:`hide`. The site's own weights wait in CPU memory."""
        present = self.present()
        names = [name for name in self.names if name not in self.assigned and name not in self.unstepped]
        self._own = {name: local(present[name]).to("cpu", copy=True) for name in names}
        self.write(names, values)
        self._shown = self._digests()
        self._shown_buffers = digests_by_name(present, self.buffers)
        self._values = values

    def hide(self, agree: bool = True) -> bool:
        """Restore the site's own weights, unless the user's code has written others meanwhile. Collective with ``agree``.

        Returns:
            Whether the user's code has written them.
        """
        own, self._own = self._own, None
        if own is None:
            return False
        # Digests first, since comparing values gathers the whole model.
        written = agree and _on_any_rank(self._digests() != self._shown) and _on_any_rank(self._differs())
        present = self.present()
        if written:
            self._aside = own
        else:
            self._values = {}
            now = digests_by_name(present, self.buffers)
            for name, values in own.items():
                if now.get(name) == self._shown_buffers.get(name):  # what the user's code has put into a buffer stays
                    local(present[name]).copy_(values)
        self.after_write(self.buffers)
        return written

    def swapped_in(self) -> int:
        """Return a digest of this rank's weights if the user's code has replaced the shown ones; else 0."""
        now = self._digests()
        return 0 if now == self._shown else hash(tuple(now))

    @property
    def is_swapped(self) -> bool:
        """Whether the user's code has written over the shown weights, and training has not continued since."""
        return self._aside is not None

    def take_back(self) -> bool:
        """Restore the site's own weights if the user's code has put the shown ones back, as a moving average does."""
        if self._aside is None:
            return False
        self._own = self._aside
        is_back = not self.hide()
        self._aside = None
        self._values = {}
        return is_back

    def _differs(self) -> bool:
        """Return on rank 0 whether the parameters differ from the shown ones by more than rounding."""
        differs = False
        # The loop must not end early, since each read is collective and only rank 0 sees a difference.
        for name in self._stepped():
            for now in self.read([name]).values():
                if not same_but_for_rounding(now, self._values[name].to(now.device, now.dtype)):
                    differs = True
        return differs

    def _digests(self) -> list[int]:
        present = self.present()
        return digests(local(present[name]) for name in self._stepped())

    def _stepped(self) -> list[str]:
        return [name for name in self.parameters if name not in self.unstepped]

    @contextmanager
    def own_weights(self) -> Iterator[None]:
        """Within the block, the module holds the site's own weights, also during :meth:`show`."""
        self._swap()
        try:
            yield
        finally:
            self._swap()

    def _swap(self) -> None:
        present = self.present()
        for name, away in (self._own or {}).items():
            held = local(present[name]).to("cpu", copy=True)
            local(present[name]).copy_(away)
            away.copy_(held)  # new memory for each would leave gaps as large as the model

    def copy_of(self, state_dict: Callable[[], dict[str, Any]], values: Mapping[str, Tensor]) -> dict[str, Any]:
        """Return a copy of the ``state_dict`` that the module has with the ``values`` of rank 0.

        Each tensor of the site returns as soon as it is copied, so both together take the memory of one model.
        """
        self.show(values)
        try:
            state = dict(state_dict())
            present = self.present()
            own = self._own or {}
            keys = _keys_by_tensor(state, present)
            # Unknown entries may be views of trained tensors, so they are copied before any of those is restored.
            for name in sorted(keys, key=lambda name: name in own):
                is_frozen = name not in own and isinstance(present.get(name), nn.Parameter)
                if not is_frozen:
                    state |= {key: _copy_off_device(state[key]) for key in keys[name]}
                if name in own:
                    local(present[name]).copy_(own.pop(name))
            return state
        finally:
            self.hide(agree=False)


def _is_same(one: Tensor, other: Tensor) -> bool:
    return one.device == other.device and one.data_ptr() == other.data_ptr() and one.stride() == other.stride()


def _copy_off_device(tensor: Tensor) -> Tensor:
    """Copy a tensor for a checkpoint. Shards must stay with their mesh, and subclasses may need their device."""
    if type(tensor) in (Tensor, nn.Parameter):
        return tensor.to("cpu", copy=True)
    return tensor.clone()


def _keys_by_tensor(state: Mapping[str, Any], tensors: Mapping[str, Tensor]) -> dict[str, list[str]]:
    """Group the keys of a state dict by the name of the tensor with the same memory; it is empty if none has."""
    names = {_place(tensor): name for name, tensor in tensors.items()}
    names.pop(None, None)
    keys: dict[str, list[str]] = {}
    for key, value in state.items():
        if isinstance(value, Tensor):
            name = names.get(_place(value), "")
            keys.setdefault(name, []).append(key)
    return keys


def _place(tensor: Any) -> tuple[int, int] | None:
    """Return the address and the length of this rank's part of a tensor; ``None`` if it is sparse or empty."""
    if is_sharded(tensor):
        tensor = tensor.to_local()
    if tensor.layout != torch.strided or not tensor.numel():
        return None
    return tensor.data_ptr(), tensor.numel()


def _on_any_rank(value: bool) -> bool:
    count = torch.tensor([int(value)], device=device_of(None))
    dist.all_reduce(count)
    return bool(count.item())


def shape_of(tensor: Tensor) -> tuple[int, ...]:
    """Return the shape in which a tensor is read and written."""
    if is_sharded(tensor):
        return tuple(tensor.shape)
    return tuple(local(tensor).shape)
