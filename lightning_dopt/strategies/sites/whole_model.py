"""Keep the whole model alike on all machines: its untrained tensors, and the weights that are frozen or unfrozen later."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from lightning_dopt.sites import states
from lightning_dopt.sites.site import Site
from lightning_dopt.strategies.base.loop import Loop, TrainerLoop
from lightning_dopt.strategies.sites.assigned import AssignedBuffers
from lightning_dopt.strategies.sites.frozen import FrozenWeights
from lightning_dopt.strategies.sites.leader import Leader
from lightning_dopt.strategies.sites.tensors import SiteTensors
from lightning_dopt.strategies.sites.unfrozen import UnfrozenWeights
from lightning_dopt.strategies.sites.untrained import ModuleUntrained


def site_tensors(loop: Loop, saved: Mapping[str, Any]) -> SiteTensors:
    """Return the tensors of a loop. After a resume, weights are frozen and unfrozen as training had left them."""
    # A checkpoint has no `requires_grad`, and the hook that has changed it does not run again.
    flags = saved.get("toggled", {})
    parameters = dict(loop.module.named_parameters())
    for name in flags.keys() & parameters.keys():
        parameters[name].requires_grad_(flags[name])
    first_trained = None
    if flags:
        first_trained = {name for name, p in parameters.items() if p.requires_grad != (name in flags)}
    callbacks = loop.trainer.callbacks if isinstance(loop, TrainerLoop) else []  # type: ignore[attr-defined]
    return SiteTensors(loop.module, list(callbacks), first_trained)


def toggled(tensors: SiteTensors) -> dict[str, bool]:
    """Return ``requires_grad`` of the parameters for which it has changed since the run began, for a checkpoint."""
    first = set(tensors.first_trained)
    flags = {name: p.requires_grad for name, p in tensors.module.named_parameters()}
    return {name: flag for name, flag in flags.items() if flag != (name in first)}


class WholeModel:
    """The part of :class:`~.rounds.SiteRounds` for all but the weights that are always trained. Its methods are collective.

    Args:
        loop: The training loop.
        leader: Runs the protocol on rank 0.
        run: :meth:`Leader.run`, with the strategy's handling of signals and lost ranks.
        frozen: The hashes of the frozen weights.
        assigned: The buffers that the rounds leave out.
        saved: The site's state in the checkpoint, if training is resumed.
    """

    site: Site
    """On rank 0 only."""

    def __init__(
        self,
        loop: Loop,
        leader: Leader,
        run: Callable[..., Any],
        frozen: FrozenWeights,
        assigned: AssignedBuffers,
        saved: Mapping[str, Any],
    ) -> None:
        self._loop = loop
        self._leader = leader
        self._tensors = leader.tensors
        self._run = run
        self.untrained = ModuleUntrained(leader, frozen, assigned, saved)
        self.unfrozen = UnfrozenWeights(self._tensors)
        self._has_begun = False
        self._has_ended = False

    def connect(self, site: Site) -> None:
        """Give the protocol the untrained tensors before it joins, on rank 0."""
        self.site = site
        site.untrained_tensors = self.untrained
        # Sites at a bucket may give the last model weights of their own.
        wants_one_result = site.options.folder is not None or self.untrained.has_averages
        site.agrees_on_result = wants_one_result and isinstance(self._loop, TrainerLoop)

    def joined(self) -> None:
        """Begin to watch the weights. Callbacks have copied the module before it had the run's values."""
        self.unfrozen.watch(self._loop.optimizers)
        self._reset_constant_averages()

    def _reset_constant_averages(self) -> None:
        self.untrained.reset_averages(self._run(self.untrained.constant_averages))

    def before_step(self) -> None:
        """Look for unfrozen weights."""
        if not self._has_begun:
            self._has_begun = True
            self._run(lambda: self.untrained.take_again(hooks_have_run=isinstance(self._loop, TrainerLoop)))
        self.unfrozen.look()

    def before_sync(self) -> None:
        """Tell the protocol which weights are frozen, and which have been unfrozen."""
        self.unfrozen.look()
        if self._leader.leads:
            freezing = self.site.rounds.freezing
            freezing.unfreeze(self.unfrozen.take())
            freezing.frozen = self._tensors.frozen()

    def after_last_round(self) -> None:
        """Look for changes of the last model from now on."""
        if self._leader.leads:
            self.untrained.mark_last_round()

    def after_last_batch(self) -> None:
        """Let the last validation and its checkpoint see one model, also in teachers and averages."""
        if not self._has_ended:
            self._has_ended = True
            self._run(lambda: self.site.agree_on_untrained(states.FINAL_BATCH))
            self._reset_constant_averages()

    def finished(self) -> None:
        """Prepare for the hooks after the last round. An average that they load must not round the frozen weights."""
        self._reset_constant_averages()
        if self._leader.leads:
            self.untrained.mark_final()

    def after_last_hooks(self, all_have_written: bool) -> None:
        """Agree on the weights that hooks have written since the last round, and store them for an export."""

        async def agree() -> None:
            names = []
            if all_have_written:
                names = self._tensors.names
            elif self.site.agrees_on_result:
                names = await self._leader.call(self.untrained.written_since_final)
            if names:
                await self.site.agree_on(states.RESULT, await self._leader.read(names))

        self._run(agree)
