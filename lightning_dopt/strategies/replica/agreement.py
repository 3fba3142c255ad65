"""Agreement of all ranks between two steps: to stop, to save, or to follow changes of the module by the user's code."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable
from contextlib import nullcontext
from typing import Literal

import torch

from lightning_dopt.comm.host import upload
from lightning_dopt.comm.leave_out import LeaveOut
from lightning_dopt.engine.gradient_half import GradientHalf
from lightning_dopt.flat.layouts import conform_states
from lightning_dopt.lightning import LightningModule, TrainerFn, rank_zero_info
from lightning_dopt.plan import Plan
from lightning_dopt.strategies.base.checks import refuse_unequal_names
from lightning_dopt.strategies.base.collectives import Collectives
from lightning_dopt.strategies.base.consensus import ConsensusModel
from lightning_dopt.strategies.base.written import WrittenWeights
from lightning_dopt.strategies.replica.changes import Changes
from lightning_dopt.strategies.replica.pacer import Pacer
from lightning_dopt.strategies.replica.places import Place, refuse_places


class Agreement(Collectives):
    """Ranks with an engine each. They exchange a few numbers where they synchronize anyway, and act on them alike."""

    plan: Plan
    evaluate: Literal["auto", "consensus", "anchor", "local"]
    consensus: ConsensusModel | None = None
    pacer: Pacer | None = None
    _changes: Changes | None = None
    _begun = False
    """Whether the first step of this fit has started."""
    _resumed = False
    """Whether this fit continues from the replicas' files of a checkpoint."""

    @abstractmethod
    def _connect(self) -> None:
        """Create the engine, and what depends on it, for the parameters that are trainable now."""

    @abstractmethod
    def _share_start(self, module: LightningModule) -> None:
        """Broadcast the weights that training starts from. Collective."""

    @property
    def fitting(self) -> bool:
        """Whether this is a fit with an engine."""
        module = self.lightning_module
        return self.engine is not None and module is not None and module.trainer.state.fn == TrainerFn.FITTING

    @property
    def in_step(self) -> bool:
        """Whether all ranks take the same steps, so that a collective between two steps is possible."""
        return self.world_size > 1 and not self.tolerant

    @property
    def _writes(self) -> WrittenWeights:
        assert self.driver is not None
        return self.driver.writes

    def look_for_writes(self) -> None:
        """Look for weights that the user's code has written, unless the module holds others than the replica's own."""
        if self.driver is not None and self.consensus is not None and not self.consensus.shown:
            self.driver.writes.compare()

    def _start_training(self) -> None:
        """Follow layouts that hooks have given the weights, also in the states that optimizers have loaded."""
        if self.engine is not None:
            self.engine.flat.reclaim()
            self.engine.flat.hand_back()
        conform_states(self.optimizers)

    def _trains_alone(self) -> bool:
        """Whether ranks take steps of their own now, so that they cannot synchronize before the next one."""
        return False

    def _syncs_next(self) -> bool:
        engine = self.engine
        assert engine is not None
        if engine.world.leave_out is not None:  # ranks ask with a sync, and look for the answer after it
            return engine.communicates() or engine.communicates(engine.step)
        return engine.waits_for_all()

    def _exchange(self, stop: bool) -> Callable[[], bool]:
        """Start to agree before a step, see :meth:`_agree`."""
        if not self.in_step:
            return self._broadcast_stop(stop)
        assert self.engine is not None
        assert self._changes is not None
        self.look_for_writes()
        carrier, trained = self.engine.carrier, self._changes.trained
        # On all ranks alike: new layers need mean gradients at once.
        if trained and self.engine.world.leave_out is None:
            carrier = None
        return self._agree(stop, Place.BATCH) if carrier is None else self._ask(stop, trained, carrier)

    def _ask(self, stop: bool, trained: bool, carrier: LeaveOut | GradientHalf) -> Callable[[], bool]:
        """Agree only after a round in which a rank has asked for it. The question travels with what is sent anyway."""
        warned = self._signal is not None and self._signal.requeues
        carrier.asks = stop or warned or trained or self._writes.was_written()

        def wait() -> bool:
            asked, carrier.asked = carrier.asked, False
            return asked and self._agree(stop, Place.BATCH)()

        return wait

    def _exchange_now(self, stop: bool) -> bool:
        """Agree between two syncs of the plan: other ranks do the same, or wait at the next sync."""
        return self._agree(stop, Place.ALONE)()

    @property
    def _stopped_together(self) -> bool:
        return super()._stopped_together and self.in_step

    def _agree(self, stop: bool, place: Place) -> Callable[[], bool]:
        """Start one small all-reduce between all ranks.

        Returns:
            A function that waits for the result, acts on it, and returns whether to stop.
        """
        assert self.engine is not None
        assert self._changes is not None
        places = [0] * self.world_size
        places[self.global_rank] = place.at(self.engine.step)  # with zeros elsewhere, the maximum is a gather
        own = upload([*places, *self._flags(stop), self._changes.trained, 0], torch.int64, self.root_device)
        own[-1] = self.driver is not None and self._writes.written
        pending = self._reduce_max(own)

        def wait() -> bool:
            *reached, stops, requeues, trained, written = pending().tolist()
            kinds = set(map(Place.of, reached))
            training = kinds <= {Place.ALONE, Place.BATCH}  # a run saved at validation would not repeat it
            if requeues and training and self._signal is not None:
                self._signal.requeue()
            if Place.ALONE in kinds:  # these ranks have not reached this place yet
                return (training and bool(stops)) or (place != Place.ALONE and self._agree(stop, place)())
            refuse_places(reached)
            if trained:
                self._adopt()
            elif written:
                self._writes.restart()
            return bool(stops)

        return wait

    def _adopt(self) -> None:
        """Follow a changed set of trainable parameters on all ranks.

        Raises:
            ValueError: ranks train different parameters.
        """
        module, old = self.lightning_module, self.engine
        assert module is not None
        assert old is not None
        now = [name for name, p in module.named_parameters() if p.requires_grad]
        refuse_unequal_names(now, self.world_size)
        old.run(old.restart())  # waits for messages in flight, which the new engine would not know
        before = {name: id(p) for name, p in old.parameters.items()}
        self._connect()
        engine = self.engine
        assert engine is not None
        new = [name for name, p in engine.parameters.items() if before.get(name) != id(p)]
        engine.load_schedules(old.schedules())
        engine.run(engine.restart())
        engine.run(engine.average(new))
        what = f"{len(new)} parameters are new, such as {new[0]!r}" if new else "some are no longer trained"
        rank_zero_info(f"step {engine.step}: the plan follows {len(now)} parameters from now on; {what}")

    def _begin_training(self) -> None:
        """Before the first forward pass, follow changes by hooks since :meth:`setup`: loaded weights, frozen or new layers."""
        self._begun = True
        assert self._changes is not None
        module = self.lightning_module
        assert module is not None
        changed = self._on_any_rank(self._changes.since_start)
        if not changed:
            return
        if self._resumed:
            self._adopt() if self._on_any_rank(self._changes.trained) else self._writes.restart()
            return
        self._share_start(module)
        self._connect()

    def _on_any_rank(self, value: bool) -> bool:
        return self.reduce_boolean_decision(value, all=False) if self.world_size > 1 else value

    def after_epoch(self) -> None:
        """Check that all ranks have come to the end of the epoch."""
        if any(not sync.when.at_end for sync in self.plan):
            self._compare_places(Place.EPOCH)

    def _compare_places(self, place: Place) -> None:
        """Check that all ranks have reached the same place: one with fewer batches would wait for ever."""
        self.look_for_writes()
        if self.driver is not None and self.world_size == 1:
            self.driver.writes.hold()
        if self.in_step and self.engine is not None and not self.interrupted:
            with self._watch.resting(self.engine.step) if self._watch is not None else nullcontext():
                self._agree(False, place)()
