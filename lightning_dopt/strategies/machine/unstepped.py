"""Keep the weights that nothing steps out of the rounds of a machine; :mod:`lightning_dopt.engine.unstepped` finds them.

Those that no optimizer has get no anchor. The others show what they are only during training, when the run's messages are laid
out. To the rounds they then keep their value, and machines share them like a frozen weight that changes.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, TypeVar

from torch import Tensor

from lightning_dopt.engine.unstepped import UnsteppedWeights, without_optimizer
from lightning_dopt.strategies.base.optimizers import parameters_of
from lightning_dopt.strategies.machine.names import TensorNames
from lightning_dopt.strategies.machine.tensors import is_plain, is_sharded, local
from lightning_dopt_command.store.log import MODEL

if TYPE_CHECKING:
    from lightning_dopt.strategies.machine.rounds import SiteRounds

T = TypeVar("T")


def _followed(rounds: SiteRounds, named: TensorNames) -> Mapping[str, Tensor]:
    """Return the parameters that may be left out. Shards do not see their gradients."""
    parameters = named.parameters(rounds.loop.module)
    if any(map(is_sharded, parameters.values())):
        return {}
    return {name: parameter for name, parameter in parameters.items() if is_plain(parameter)}


def without_anchor(rounds: SiteRounds, named: TensorNames) -> set[str]:
    """Return the weights that no optimizer has, except those that the run has begun with all the same. Collective."""
    names = without_optimizer(_followed(rounds, named), rounds.loop.optimizers, rounds.plan)

    async def of_run() -> list[str]:
        model = await rounds.entry.source.read_whole(MODEL)
        return [] if model is None else list(json.loads(model)["shapes"])

    return names.difference(rounds.run(of_run)) if names else names


class SiteUnstepped:
    """The ``SiteWeights`` that the rounds see, with a stand-in for each weight that has an anchor and is left out.

    Args:
        rounds: The rounds of this machine.
        saved: The names of the weights that had stand-ins when the checkpoint was saved.
    """

    def __init__(self, rounds: SiteRounds, saved: Iterable[str]) -> None:
        self._rounds = rounds
        self._leader = rounds.leader
        self._tensors = tensors = rounds.tensors
        self._inner = rounds.assigned
        outside = without_optimizer(_followed(rounds, tensors.named), rounds.loop.optimizers, rounds.plan)
        self.weights = UnsteppedWeights(
            lambda: _followed(rounds, tensors.named),
            lambda: rounds.loop.optimizers,
            rounds.plan,
            outside.difference(tensors.parameters),
        )
        self.weights.watches_sent = True
        self._stand_ins: dict[str, Tensor] = {}
        """On rank 0 only."""
        self._idle: set[str] = set()
        self._is_open = self.weights.is_open
        """As of the last decision, and so the same on all ranks."""
        self.nbytes = 0
        """The most bytes that have had stand-ins."""
        self.add(saved)

    @property
    def names(self) -> list[str]:
        """The names of the weights that have stand-ins."""
        return sorted(self._tensors.unstepped)

    def add(self, names: Iterable[str]) -> None:
        """Leave out weights that a checkpoint or another machine has left out. Other ranks follow at the next :meth:`look`."""
        weights = self.weights
        new = self._tensors.parameters.keys() & names
        weights.changed |= new
        weights.leave_out(weights.left_out | new)
        self._hold(new & weights.left_out, self._tensors.present)

    def _hold(self, names: Collection[str], values: Callable[[], Mapping[str, Tensor]]) -> None:
        new = set(names) - self._tensors.unstepped
        self._tensors.unstepped |= new
        if not (new and self._leader.leads):
            return
        present = self._tensors.present()
        found = values()
        self._stand_ins |= {name: local(found[name]).to(local(present[name]), copy=True) for name in new}
        self.nbytes = max(self.nbytes, sum(each.nbytes for each in self._stand_ins.values()))

    # ------------------------------------------------------------------ for the loop; collective

    def look(self) -> None:
        """Follow the gradients and changes since the last call. It must come before the package writes any weight."""
        tensors = self._tensors
        if not self._is_open or tensors.shown:
            return
        weights = self.weights
        weights.compare(waits=True)
        elsewhere = self._trained_elsewhere()
        gathered = self._leader.gather((weights.report(), elsewhere, sorted(weights.left_out)))
        _, elsewhere, left_out = gathered[0]
        weights.note_gradients(elsewhere)
        weights.left_out = set(left_out).difference(elsewhere)
        weights.decide(report for report, _, _ in gathered)
        self._is_open = weights.is_open

        held = weights.left_out.intersection(tensors.parameters)
        idle = (held | weights.idle()).intersection(tensors.parameters)
        self._release(set(left_out).intersection(tensors.first_trained) - held, elsewhere)
        self._hold(held, lambda: self._rounds.site.anchors())
        if idle != self._idle:
            self._follow_idle(idle, elsewhere)

    def _trained_elsewhere(self) -> list[str]:
        """Return, on rank 0, the weights that records have added to the run or that another machine has moved."""
        if not self._leader.leads:
            return []
        added = self._tensors.parameters.keys() - self._tensors.first_trained
        return sorted(added | self._rounds.site.rounds.freezing.trained_elsewhere)

    def _release(self, names: set[str], elsewhere: Collection[str]) -> None:
        """Return weights to the rounds. Those that another machine trains take the values of the rounds."""
        self._tensors.write(sorted(names.intersection(elsewhere)), self._stand_ins)
        self._tensors.unstepped -= names
        for name in names:
            self._stand_ins.pop(name, None)

    def _follow_idle(self, idle: set[str], elsewhere: Collection[str]) -> None:
        """Let changes of the weights without a gradient be no write to the model, unless their training then begins."""
        rounds = self._rounds
        present = self._tensors.present()
        if self.weights.changed & (self._idle - idle).difference(elsewhere):
            rounds.writes.written = True
        self._idle = idle
        rounds.writes.compare()
        rounds.writes.watch(self.stepped())
        if self._leader.leads:
            rounds.site.rounds.freezing.idle = {name: local(present[name]).dtype for name in idle}

    def stepped(self) -> list[Tensor]:
        """Return the weights with anchors that an optimizer steps. Others change between steps anyway. Not collective."""
        present = self._tensors.present()
        optimized = {id(p) for optimizer in self._rounds.loop.optimizers for p in parameters_of(optimizer)}
        weights = [present[name] for name in self._tensors.parameters if name not in self._idle]
        return [each for each in weights if id(each) in optimized] or weights

    # ------------------------------------------------------------------ for the rounds, on rank 0

    def _live(self, names: Iterable[str]) -> list[str]:
        return [name for name in names if name not in self._stand_ins]

    def _completed(self, names: Iterable[str], live: Mapping[str, Tensor]) -> dict[str, Tensor]:
        return {name: live[name] if name in live else self._stand_ins[name] for name in names}

    async def read(self, names: Sequence[str]) -> Mapping[str, Tensor]:
        """Return whole tensors."""
        tensors = self._completed(names, await self._inner.read(self._live(names)))
        if not self._stand_ins:
            return tensors
        return await self._leader.call(lambda: {name: tensor.cpu() for name, tensor in tensors.items()})

    async def use(self, names: Sequence[str], function: Callable[[Mapping[str, Tensor]], T], changes: bool) -> T:
        """Call a function with parameters."""
        return await self._inner.use(self._live(names), lambda live: function(self._completed(names, live)), changes)

    async def write(self, tensors: Mapping[str, Tensor]) -> None:
        """Overwrite tensors."""

        def write_stand_ins(stand_ins: Mapping[str, Tensor]) -> None:
            for name, stand_in in stand_ins.items():
                stand_in.copy_(tensors[name])

        if held := sorted(self._stand_ins.keys() & tensors.keys()):
            await self.use(held, write_stand_ins, changes=False)
        await self._inner.write({name: tensors[name] for name in self._live(tensors)})
