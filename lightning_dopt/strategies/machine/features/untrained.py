"""The tensors of a module and its callbacks that no round averages, and which of them have changed."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Any

import torch
from torch import Tensor

from lightning_dopt.errors import RefusalError
from lightning_dopt.sites.options import OWNER
from lightning_dopt.sites.states import UNSTEPPED, State, unstepped_in
from lightning_dopt.strategies.machine.assigned import AssignedBuffers
from lightning_dopt.strategies.machine.averages import original_name
from lightning_dopt.strategies.machine.frozen import FrozenWeights, hash_of
from lightning_dopt.strategies.machine.leader import Leader
from lightning_dopt.strategies.machine.tensors import digests_by_name, is_plain, is_sharded, local, shape_of, whole
from lightning_dopt.strategies.machine.unstepped import SiteUnstepped


class ModuleUntrained:
    """The :class:`~lightning_dopt.sites.features.untrained.UntrainedTensors` of a module. Creating it is collective.

    Args:
        leader: Reads and writes the tensors on all ranks.
        frozen: The hashes of the frozen weights.
        assigned: The buffers that the rounds leave out.
        unstepped: The weights that they leave out.
        saved: The site's state in the checkpoint, if training is resumed.
    """

    def __init__(
        self,
        leader: Leader,
        frozen: FrozenWeights,
        assigned: AssignedBuffers,
        unstepped: SiteUnstepped,
        saved: Mapping[str, Any],
    ) -> None:
        self._leader = leader
        self._assigned = assigned
        self._unstepped = unstepped
        self._tensors = tensors = leader.tensors
        present = tensors.with_averages()
        trained = set(tensors.names)
        self._names = [name for name, tensor in present.items() if name not in trained and is_plain(tensor)]
        self._at_start = {name: present[name] for name in self._names}
        self._nbytes = assigned.nbytes + sum(local(present[name]).nbytes for name in self._names)

        self.hashes = dict(frozen.loaded)
        buffers = [name for name in self._names if name not in frozen.names and original_name(name) is None]
        for name in buffers:
            self.hashes[name] = hash_of(whole(present[name]))
        self.optional: Collection[str] = set(buffers) - set(tensors.named.state(tensors.module))

        self._run = saved.get("run")
        self._restored = set(self._names).difference(frozen.names, self.optional).union(saved.get("moved", ()))
        self._restored.update(assigned.names, (UNSTEPPED + name for name in unstepped.names))
        self._changed: set[str] = set()
        self._checksums: dict[str, int] = {}
        """The checksums of the tensors that still have their first values."""
        self._taken = State(0, {})
        self._final: dict[str, int] = {}

    @property
    def nbytes(self) -> int:
        """The size of the tensors that may change."""
        return self._nbytes + self._unstepped.nbytes

    def peek(self, name: str) -> Tensor | None:
        """Return a tensor in any thread, unless it is sharded."""
        tensor = self._at_start.get(name)
        if tensor is None or is_sharded(tensor):
            return None
        return local(tensor)

    def restored(self, run: str) -> Collection[str]:
        """Return the names of the tensors that the checkpoint has brought, if it is of this run."""
        if run != self._run:
            return ()
        return self._restored

    async def take(self, values: Mapping[str, Tensor]) -> None:
        """Overwrite the tensors that the module or its callbacks have with the same shape."""
        if not values:
            return
        if unstepped := unstepped_in(values):
            await self._leader.call(lambda: self._unstepped.add(unstepped))
            values = {**values, **unstepped}
        present = await self._leader.call(self._tensors.with_averages)
        fitting = {}
        for name, value in values.items():
            own = present.get(name)
            # A cache that a validation has created cannot be written.
            if own is not None and shape_of(own) == value.shape and not own.is_inference():
                fitting[name] = value
            elif own is not None and name not in self.optional:
                raise RefusalError(
                    f"{OWNER}: {name!r} has the shape {list(value.shape)} in the run and {list(own.shape)} here; use the same "
                    "model on all machines, and do not resize its buffers"
                )
        self._assigned.add(fitting)
        await self._leader.write(fitting)

    async def begin(self, changed: Collection[str], taken: State) -> None:
        """Look for changes from now on."""
        self._changed = set(changed)
        self._taken = taken
        unchanged = [name for name in self._names if name not in changed]
        self._checksums = await self._leader.call(lambda: self._checksums_of(unchanged))

    async def within_missed_epoch(self, epoch: int) -> None:
        """Undo what hooks have done so far, if the run's tensors are of this epoch and so include that already."""
        if epoch == self._taken.epoch:
            await self.take(self._taken.tensors)

    async def before_first_batch(self, epoch: int | None) -> None:
        """Undo what the hooks of missed epochs have done, unless they came after the run's tensors were stored.

        Args:
            epoch: That of the batch; ``None`` if the loop has no such hooks.
        """
        taken, self._taken = self._taken, State(0, {})
        if epoch is None:
            return
        names = list(taken.tensors)
        if taken.epoch is not None and taken.epoch < epoch:
            # A hook that averages over an epoch without batches gives NaN.
            names = await self._leader.call(lambda: self._with_nan(taken.tensors))
        await self.take({name: taken.tensors[name] for name in names})

    def _with_nan(self, names: Iterable[str]) -> list[str]:
        present = self._tensors.with_averages()
        return [name for name in names if name in present and local(present[name]).isnan().any()]

    async def changed(self, without: Collection[str]) -> Mapping[str, Tensor]:
        """Return the tensors that have changed since the run began."""
        names = await self._leader.call(lambda: self._find_changed(without))
        changed = dict(await self._leader.read([*names, *self._unstepped.names]))
        for name in self._unstepped.names:
            changed[UNSTEPPED + name] = changed.pop(name)
        return changed

    def _find_changed(self, without: Collection[str]) -> list[str]:
        for name, checksum in self._checksums_of(self._checksums).items():
            if checksum != self._checksums[name]:
                self._changed.add(name)
                del self._checksums[name]
        present = self._tensors.with_averages()
        names = [name for name in self._names if name in self._changed and name in present and name not in without]
        # The average of a constant changes only by rounding.
        names = [name for name in names if original_name(name) not in self._checksums]
        return names + self._assigned.names

    def _checksums_of(self, names: Iterable[str]) -> dict[str, int]:
        return digests_by_name(self._tensors.with_averages(), names)

    # ------------------------------------------------------------------ averages of callbacks

    async def constant_averages(self) -> list[str]:
        """Return the names of the averages of tensors that have never changed."""
        return [name for name in self._names if original_name(name) in self._checksums]

    @torch.no_grad()
    def reset_averages(self, names: Iterable[str]) -> None:
        """Give averages the values of the module's tensors, on this rank."""
        present = self._tensors.with_averages()
        for name in names:
            original = present.get(original_name(name) or "")
            if original is not None and original.shape == present[name].shape:
                local(present[name]).copy_(local(original))

    # ------------------------------------------------------------------ after the last round

    def mark_last_round(self) -> None:
        """Remember the averaged tensors, on rank 0. The hooks of the last batch and epoch may still change them."""
        tensors = self._tensors
        self._final = self._checksums_of(name for name in tensors.names if name not in tensors.unstepped)

    def mark_final(self) -> None:
        """Remember the run's last model, on rank 0."""
        changed = [name for name in self._names if name in self._changed and original_name(name) is None]
        now = self._checksums_of(name for name in [*self._tensors.names, *changed] if name not in self.optional)
        self._final = now | self._final

    def written_since_final(self) -> list[str]:
        """Return the names of the model's tensors if hooks have given it other values, and not another form."""
        now = self._checksums_of(self._final)
        if now == self._final or now.keys() != self._final.keys() or self._tensors.resized() is not None:
            return []
        # An adapter that was merged into its base would need that whole base.
        constant = {name: checksum for name, checksum in self._checksums.items() if name not in now}
        for name, checksum in self._checksums_of(constant).items():
            if checksum != constant[name] and original_name(name) is None and name not in self.optional:
                return []
        # A forward pass in a hook moves only running statistics, which are far smaller than the model.
        buffers = self._tensors.buffers
        if all(now[name] == self._final[name] for name in now if name not in buffers):
            return list(buffers)
        return list(now)
