"""Chooses where a rank keeps anchors, outer momentum and error memories: the rule of ``offload="auto"``.

The activations are unknown until a step has run. So large state begins on the host, and moves to the device before the first round
if the steps have left ample room there. Results do not depend on the place, so each rank chooses for itself.

Own outer steps and merges change the weights where they are. Encoding and the outer step run where the state is, on a stream of
their own. The state stays on the host in these further cases:

* The outer step works on whole matrices, as ``Isotropic`` does, or the plan has a custom component, which may need the CPU.
* The weights are sharded, or the device is MPS, where the package uses no streams.
* An earlier start in this folder has run out of memory.
"""

from __future__ import annotations

import os
import warnings
from collections.abc import Mapping
from typing import Literal, NamedTuple

import torch
from torch import Tensor

from lightning_dopt.compress.memory import as_compressor
from lightning_dopt.engine.build import selected
from lightning_dopt.engine.host_memory import lack_on_host
from lightning_dopt.engine.side_stream import functions_of
from lightning_dopt.errors import RefusalError
from lightning_dopt.plan import Plan
from lightning_dopt_command.units import as_bytes

Offload = bool | Literal["auto"]

NEGLIGIBLE = 0.02
"""Share of the device up to which state is never offloaded, such as that of LoRA."""
HEADROOM = 1.5
"""Factor on the peak of the first steps. It leaves room for longer batches, messages and validation."""
TRAINING_COPIES = 4
"""Weights, gradients and two moments of Adam."""


class DeviceMemory(NamedTuple):
    """The memory of an accelerator, in bytes."""

    capacity: int
    """All that this process can use."""
    peak: int
    """The most that it has used."""


def device_memory(device: torch.device) -> DeviceMemory | None:
    """Ask an accelerator for its memory; ``None`` for devices that do not tell, such as the CPU."""
    functions = functions_of(device)
    if not hasattr(functions, "mem_get_info"):
        return None
    # The free memory excludes what torch's allocator has reserved.
    free, _ = functions.mem_get_info(device)
    return DeviceMemory(free + functions.memory_reserved(device), functions.max_memory_reserved(device))


def fits(state: int, device: DeviceMemory) -> bool:
    """Return whether a plan's state is kept on a device."""
    return state <= NEGLIGIBLE * device.capacity or HEADROOM * device.peak + state <= device.capacity


def check_offload(owner: str, offload: Offload) -> Offload:
    """Return the value of the option.

    Raises:
        ValueError: it is none of the three.
    """
    if not isinstance(offload, bool) and offload != "auto":
        raise RefusalError(f"{owner}(offload={offload!r}): must be True or False, or 'auto'")
    return offload


def state_bytes(plan: Plan, parameters: Mapping[str, Tensor]) -> int:
    """Return the bytes that a rank keeps for the syncs of parameters, with one momentum for each outer optimizer."""
    itemsize: int = getattr(torch, plan.state_dtype).itemsize
    total = itemsize * sum(p.numel() for p in parameters.values()) // plan.within if plan.outer_step else 0
    for sync in plan:
        if sync.what.slot != "parameters":
            continue
        count = sum(parameters[name].numel() for name in selected(sync, parameters))
        site = sync.topology.site_size or 1
        _, memory = as_compressor(sync.codec)
        has_anchor = sync.signal == "delta" or sync.outer is not None
        if has_anchor:
            total += torch.float32.itemsize * count
        if sync.outer is not None:
            shards = site if plan.shard_outer else 1
            total += itemsize * count // shards
        if memory is not None and memory.keys:
            total += itemsize * count // site
    return total


class Placement:
    """The place of one rank's state.

    Args:
        offload: The user's option.
        plan: The plan.
        parameters: The trained parameters.

    Raises:
        ValueError: the state needs the host, which has no room for it.
    """

    def __init__(self, offload: Offload, plan: Plan, parameters: Mapping[str, Tensor]) -> None:
        self.on_host = check_offload("Engine", offload) is True
        self.is_provisional = False
        """Whether :meth:`settle` has yet to be called."""
        self.pinned = self.on_host
        """Whether the host's memory is pinned. Torch never returns such memory, so it waits for :meth:`settle`."""
        self.notice: str | None = None
        """A choice that the user has not been told of."""
        self._device = next((p.device for p in parameters.values()), torch.device("cpu"))
        device = device_memory(self._device)
        if device is None:
            return
        self._state_bytes = state_bytes(plan, parameters)
        if not self.on_host and self._state_bytes <= NEGLIGIBLE * device.capacity:
            return
        weights = sum(p.nbytes for p in parameters.values())
        may_fit = TRAINING_COPIES * weights + self._state_bytes <= device.capacity
        if offload is False:
            if not may_fit:
                warnings.warn(
                    f"offload=False: the plan's state ({as_bytes(self._state_bytes)}) will not fit on {self._device} with the "
                    "weights, gradients and Adam; set offload='auto'",
                    stacklevel=2,
                )
            return
        self._try_host(offload, plan, weights, may_fit)

    def _try_host(self, offload: Offload, plan: Plan, weights: int, may_fit: bool) -> None:
        """Begin on the host if it has room. Otherwise ``"auto"`` stays on the device, if the state ``may_fit`` there."""
        sites = [sync.topology.site_size or 1 for sync in plan]
        ranks = int(os.environ.get("LOCAL_WORLD_SIZE", max(sites, default=1)))
        # The replica's weights are kept on the host, too, during a validation.
        needed = self._state_bytes + weights
        lack = lack_on_host(needed, ranks)
        # Torch rounds each pinned block up to a power of two.
        self._may_pin = not lack_on_host(2 * needed, ranks)
        self.pinned = self.pinned and self._may_pin
        if not lack:
            self.is_provisional = not self.on_host
            self.on_host = True
        elif not self.on_host and may_fit:
            self.notice = f"{self._subject} stay on {self._device}, because offloading {lack}"
        else:
            raise RefusalError(
                f"offload={offload!r}: keeping the shared model and its state off {self._device} {lack}; train LoRA adapters, "
                "set state_dtype='bfloat16', or take a machine with more memory"
            )

    @property
    def _subject(self) -> str:
        return f"offload='auto': the shared model and its state ({as_bytes(self._state_bytes)})"

    def settle(self) -> None:
        """Make the final choice, after at least one whole step."""
        device = device_memory(self._device)
        assert device is not None
        self.is_provisional = False
        self.on_host = not fits(self._state_bytes, device)
        self.pinned = self.on_host and self._may_pin
        place = "in host memory" if self.on_host else "on the device"
        self.notice = (
            f"{self._subject} are kept {place}; training takes {as_bytes(device.peak)} of {as_bytes(device.capacity)} "
            f"on {self._device}"
        )
