"""Keep the whole model alike on all machines: its untrained tensors, and the weights that are frozen or unfrozen later."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from typing_extensions import override

from lightning_dopt.sites import added, states
from lightning_dopt.sites.features.untrained import Untrained
from lightning_dopt.strategies.base.loop import TrainerLoop
from lightning_dopt.strategies.machine.features.base import Feature
from lightning_dopt.strategies.machine.features.unfrozen import UnfrozenWeights
from lightning_dopt.strategies.machine.features.untrained import ModuleUntrained
from lightning_dopt.strategies.machine.tensors import SiteTensors
from lightning_dopt.strategies.machine.unstepped import without_anchor

if TYPE_CHECKING:
    from lightning_dopt.strategies.machine.rounds import SiteRounds


def site_tensors(rounds: SiteRounds, saved: Mapping[str, Any]) -> SiteTensors:
    """Return the tensors of a loop. After a resume, weights are frozen and unfrozen as training had left them."""
    loop = rounds.loop
    named = rounds.named
    # A checkpoint has no `requires_grad`, and the hook that has changed it does not run again.
    flags = saved.get("toggled", {})
    parameters = named.parameters(loop.module)
    for name in flags.keys() & parameters.keys():
        parameters[name].requires_grad_(flags[name])
    first_trained = {name for name, p in parameters.items() if p.requires_grad != (name in flags)}
    first_trained -= without_anchor(rounds, named)
    callbacks = loop.trainer.callbacks if isinstance(loop, TrainerLoop) else []  # type: ignore[attr-defined]
    return SiteTensors(loop.module, named, list(callbacks), first_trained)


class WholeModel(Feature):
    """Follows all tensors but the weights that are always trained."""

    at_site: Untrained

    def __init__(self, rounds: SiteRounds, saved: Mapping[str, Any]) -> None:
        super().__init__(rounds, saved)
        self._leader = rounds.leader
        self._tensors = rounds.tensors
        self._run = rounds.run
        self.untrained = ModuleUntrained(rounds.leader, rounds.frozen, rounds.assigned, rounds.unstepped, saved)
        self.unfrozen = UnfrozenWeights(self._tensors, rounds.unstepped.weights)
        self.at_site = Untrained(self.untrained)
        self._has_begun = self._has_stepped = self._has_ended = False
        self._unfrozen_as_run: set[str] | None = None
        """The weights that :meth:`unfreeze_as_run` has dealt with; ``None`` before its first call."""

    @override
    def joined(self) -> None:
        """Begin to watch the weights. Callbacks have copied the module before it had the run's values."""
        self.follow_optimizers()
        self._reset_constant_averages()

    @override
    def follow_optimizers(self) -> None:
        self.unfrozen.watch(self.rounds.loop.optimizers)

    def _reset_constant_averages(self) -> None:
        self.untrained.reset_averages(self._run(self.untrained.constant_averages))

    @property
    def _epoch(self) -> int | None:
        loop = self.rounds.loop
        return loop.trainer.current_epoch if isinstance(loop, TrainerLoop) else None

    def within_missed_epoch(self, epoch: int) -> None:
        """Act in place of the batches of an epoch that the run has had without this machine."""
        if not self._has_begun:
            self._run(lambda: self.untrained.within_missed_epoch(epoch))

    def unfreeze_as_run(self) -> None:
        """Unfreeze what the run has unfrozen or will, in place of a hook that has failed.

        A weight that no optimizer holds stays frozen, so that :class:`~lightning_dopt.sites.freezing.Freezing` names it.
        """
        added = self._tensors.parameters.keys() - self._tensors.first_trained
        held = {id(p) for each in self.rounds.loop.optimizers for group in each.param_groups for p in group["params"]}
        for name, parameter in self._tensors.named_parameters().items():
            if name in added and name not in (self._unfrozen_as_run or ()) and id(parameter) in held:
                parameter.requires_grad_(True)
        self._unfrozen_as_run = added

    @override
    def before_step(self) -> None:
        """Look for unfrozen weights."""
        if not self._has_begun:
            self._has_begun = True
            self._run(lambda: self.untrained.before_first_batch(self._epoch))
        self.unfrozen.look()

    @override
    def after_step(self) -> None:
        """Keep a layer that initializes itself from its first batch from replacing what the run has learned."""
        if self._has_stepped:
            return
        self._has_stepped = True
        rounds = self.rounds
        rounds.assigned.look()
        rounds.unstepped.look()
        (written,) = self._leader.total(rounds.writes.found())
        rounds.rewrite(lambda: self._after_first_step(bool(written)))

    async def _after_first_step(self, written: bool) -> None:
        site = self.rounds.site
        if not site.is_newcomer:
            if written:
                site.overwritten()
                site.rounds.wrote_as_newcomer = not site.created
            return
        if written:
            site.client.warn("its first step has overwritten weights; it continues from the run's model instead")
        # Some loops cannot tell such a write from the optimizer's update.
        if written or not self.rounds.sees_updates:
            await site.weights.write(site.anchors())

    @override
    def before_sync(self) -> None:
        """Tell the protocol the epoch, which weights are frozen, and which have been unfrozen."""
        self.at_site.epoch = self._epoch
        self.unfrozen.look()
        if self._leader.leads:
            freezing = self.rounds.site.rounds.freezing
            freezing.unfreeze(self.unfrozen.take())
            freezing.frozen = self._tensors.frozen()

    @override
    def for_ranks(self) -> list[str]:
        """Return the names of the weights that have got anchors after the start of the run."""
        site = self.rounds.site
        return added.names_in(site.layout, site.mode.anchors)

    @override
    def follow(self, data: list[str]) -> None:
        self.rounds.follow_added(data)
        if self._unfrozen_as_run is not None and len(data) > len(self._unfrozen_as_run):
            self.unfreeze_as_run()

    @override
    def after_last_round(self) -> None:
        """Look for changes of the last model from now on."""
        if self._leader.leads:
            self.untrained.mark_last_round()

    @override
    def after_last_batch(self) -> None:
        """Let the last validation and its checkpoint see one model, also in teachers and averages."""
        if not self._has_ended:
            self._has_ended = True
            self._run(lambda: self.at_site.agree_on_changed(states.FINAL_BATCH))
            self._reset_constant_averages()

    @override
    def finished(self) -> None:
        """Prepare for the hooks after the last round. An average that they load must not round the frozen weights."""
        self._reset_constant_averages()
        if self._leader.leads:
            self.untrained.mark_final()

    @override
    def after_last_hooks(self, all_have_written: bool) -> None:
        """Agree on the weights that hooks have written since the last round, and store them for an export."""

        async def agree() -> None:
            names = self._tensors.names
            if not all_have_written:
                names = await self._leader.call(self.untrained.written_since_final)
            if names:
                await self.at_site.agree_on(states.RESULT, await self._leader.read(names), is_best=all_have_written)

        self._run(agree)

    @override
    def close(self, was_interrupted: bool) -> None:
        self.unfrozen.close()

    @override
    def state_dict(self) -> dict[str, Any]:
        """Return ``requires_grad`` of the parameters for which it has changed since the run began."""
        first = set(self._tensors.first_trained)
        flags = {name: p.requires_grad for name, p in self._tensors.named_parameters().items()}
        return {"toggled": {name: flag for name, flag in flags.items() if flag != (name in first)}}
