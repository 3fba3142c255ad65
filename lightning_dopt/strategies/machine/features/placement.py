"""Choose where a machine keeps the shared model, its momentum and the error feedback: the option ``offload``.

The activations are unknown until a step has run. So the state begins on the host, and may move before the first round.
"""

from __future__ import annotations

import torch
from typing_extensions import override

from lightning_dopt.engine.placement import device_memory, fits
from lightning_dopt.engine.side_stream import has_streams
from lightning_dopt.processes import launcher
from lightning_dopt.sites import placement
from lightning_dopt.strategies.machine.features.base import Feature
from lightning_dopt.strategies.machine.tensors import is_sharded
from lightning_dopt_command.units import as_bytes


class StatePlacement(Feature):
    """Moves the state to the device of rank 0 if that is known to do no harm."""

    _has_chosen = False

    @override
    def before_sync(self) -> None:
        rounds = self.rounds
        if self._has_chosen or not rounds.leader.leads:
            return
        self._has_chosen = True
        layout = rounds.site.layout
        device = layout.fragments[0].device
        if device.type == "cpu" or rounds.site.options.offload is True:
            return
        nbytes = placement.state_bytes(layout)
        subject = f"the shared model and its state ({as_bytes(nbytes)})"
        if obstacle := self._obstacle(device, nbytes):
            rounds.site.client.say(f"keeps {subject} in host memory, since {obstacle}")
            return
        for fragment in layout.fragments:
            if not fragment.buffers:
                fragment.state_device = device
        rounds.site.client.say(f"keeps {subject} on {device}; offload=True keeps them in host memory")

    def _obstacle(self, device: torch.device, nbytes: int) -> str:
        """Return why the state stays on the host; nothing if it can move."""
        site = self.rounds.site
        if any(map(is_sharded, self.rounds.tensors.present().values())):
            return "the weights are sharded"
        if not has_streams(device):
            return f"{device} has no streams"
        if site.options.offload == "auto":
            memory = device_memory(device)
            if memory is None:
                return f"{device} does not tell its free memory"
            if launcher.has_lacked_memory():
                return "an earlier start has run out of memory"
            if not fits(nbytes, memory):
                return f"training takes {as_bytes(memory.peak)} of {as_bytes(memory.capacity)} on {device}"
        return placement.why_on_host(site.layout)
