"""The life of one replica in any training loop: its start, its agreements, its mean model, its end and its resume."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from torch import nn

from lightning_dopt._utils.names import plain_name
from lightning_dopt._utils.patch import ignore
from lightning_dopt.engine import Engine
from lightning_dopt.flat.layouts import conform_states
from lightning_dopt.strategies.base.agreement import Agreement, Ranks
from lightning_dopt.strategies.base.changes import Changes
from lightning_dopt.strategies.base.driver import LoopDriver
from lightning_dopt.strategies.base.freezing import Freezing, average_gradients
from lightning_dopt.strategies.base.mean_model import MeanModel
from lightning_dopt.strategies.base.places import Place


class Replica:
    """One rank's replica during one fit. ``ReplicaStrategy`` calls it from Lightning's hooks, and ``Run`` from the user's calls.

    Methods that change the plan or the mean model are collective.

    Args:
        driver: Runs the plan in the loop.
        ranks: The other ranks.
        evaluate: The option of ``ReplicaStrategy``.
        on_reconnect: Renews what depends on the engine, after that was replaced.
        may_alternate: See :class:`Freezing`.
    """

    mean_class: type[MeanModel] = MeanModel

    def __init__(
        self,
        driver: LoopDriver,
        ranks: Ranks,
        evaluate: str,
        on_reconnect: Callable[[], None] = ignore,
        may_alternate: bool = True,
    ) -> None:
        self.driver = driver
        self.has_begun = False
        self._loop = driver.loop
        self._ranks = ranks
        self._evaluate = evaluate
        self._on_reconnect = on_reconnect
        self._may_alternate = may_alternate
        self._is_resumed = False
        self._result_step: int | None = None
        self.freezing = Freezing(self._loop, may_alternate)
        self.changes = Changes(driver, self.reconnect, self.freezing)
        self.agreement = Agreement(ranks, driver, self.changes, self.look_for_writes)
        self._follow_engine()

    @property
    def engine(self) -> Engine:
        """The present engine. Any agreement may replace it, and :attr:`mean` with it."""
        return self.driver.engine

    def reconnect(self) -> None:
        """Recreate the engine for the present weights, optimizers and plan."""
        self.driver.reconnect()
        self.changes.reset()
        self._follow_engine()
        self._on_reconnect()

    def _follow_engine(self) -> None:
        self.mean = self.mean_class(
            self.engine,
            self.driver.module,
            self._evaluate,
            is_last_step=lambda: self._loop.is_last_step,
            is_result=lambda: self.is_result,
            is_stopping=self._ranks.is_stopping,
        )
        self.agreement.fit_to_plan()
        self.freezing.connect(self.driver.index, self.has_begun)

    # ------------------------------------------------------------------ start

    def follow_layouts(self) -> None:
        """Follow layouts that hooks have given the weights, also in the states that optimizers have loaded. Not collective."""
        self.engine.flat.reclaim()
        self.engine.flat.hand_back()
        conform_states(self._loop.optimizers)

    def begin(self) -> None:
        """Before the first step, follow what the user's code has done to the module: loaded weights, frozen or new layers."""
        self.has_begun = True
        self.driver.unstepped.remember()
        # Without the interruption, these ranks would follow frozen layers at their next agreement.
        can_wait = self._is_resumed and self._ranks.in_step and self._may_alternate and not self._must_follow_now()
        has_new_layers = not can_wait and self._loop.shows_frozen and self.changes.trainable_changed
        # A hook may update buffers or a frozen teacher in each step. A resumed run must not forget its state for that.
        has_new_values = self.changes.values_changed(only_trained=self._is_resumed)
        if not self._ranks.on_any(has_new_values or has_new_layers):
            return
        if not self._is_resumed:
            # A new run has no state to lose, so it simply starts from the changed module.
            self._ranks.share_start()
            self.freezing.agree()
            with self.freezing.as_planned():
                self.driver.watch_again()
                self.freezing.begin_again()
                self.reconnect()
        elif not self.changes.follow():
            self.driver.writes.restart()

    # ------------------------------------------------------------------ between steps

    def follow_layers(self) -> None:
        """Follow layers that were frozen, thawed or added, if that cannot wait for the next agreement."""
        if not self.has_begun:
            return
        if self._ranks.size == 1:
            # It has no agreements.
            is_due = self.driver.writes.on_write == "agree" and self.engine.communicates()
            cannot_wait = is_due and self.changes.trainable_changed
        else:
            cannot_wait = self._must_follow_now()
        if cannot_wait:
            self.changes.follow()

    def _must_follow_now(self) -> bool:
        """Return whether ranks would step a new layer along their own gradients, and so stay apart."""
        shares_gradients = any(self.engine.gradients) and not self._ranks.may_miss_some
        return shares_gradients and self.changes.has_new_layers

    def follow_optimizers(self) -> None:
        """Continue with the optimizers that the user's code has given the loop."""
        if not self.has_begun:
            self.begin()
        elif self.changes.trainable_changed:
            self.changes.follow()
        if self.driver.has_other_optimizers:
            with self.freezing.as_planned():
                self.driver.follow_optimizers(self.reconnect)

    def average_strays(self, on_any_rank: Callable[[], bool] | None = None) -> None:
        """Give the ranks that must stay equal the mean of gradients that the plan lacks; see :meth:`Freezing.take_strays`."""
        strays = self.freezing.take_strays(on_any_rank)
        if strays and (ranks := self.driver.safety_net.equal_ranks()) is not None:
            self.engine.run(average_gradients(strays, ranks, self.engine.all_runners[0].label))

    def look_for_writes(self) -> None:
        """Look for weights that the user's code has written, unless the module holds the mean model."""
        if not self.mean.shown:
            self.driver.writes.compare()
            if self.has_begun:
                self.driver.unstepped.compare()

    def agree(self, place: Place) -> None:
        """Check that all ranks have reached a place after the same step, and follow their changes of the module."""
        # The module is about to change, which would hide whether a write has been undone.
        if place != Place.EPOCH:
            self.driver.writes.settle()
        self.agreement.compare_places(place, follows=not self.mean.shown)

    # ------------------------------------------------------------------ the mean model

    def hide(self) -> None:
        """After ``mean.show``, swap the replica's own weights back in, unless the user's code has written others."""
        hide_again = self.mean.way_back()
        if self.mean.hide():
            self.driver.writes.write_unless_undone(hide_again)
        # The swap itself must not count as a write.
        self.driver.writes.synced()

    # ------------------------------------------------------------------ end

    @property
    def is_result(self) -> bool:
        """Whether the present mean is the result, unless the loop takes another step."""
        return self._result_step == self._loop.step

    def keep_as_result(self) -> None:
        """Let exactly the present mean be the result if no step follows, since the user has it."""
        self._result_step = self._loop.step

    def complete(self) -> None:
        """Complete the plan after the last step, so that the mean is the result. Ranks must have agreed."""
        # A pooled round in flight would move the model that a callback may have chosen.
        self.driver.finish(as_it_is=self.is_result or self.mean.compresses_final_mean or self.engine.plan.pools)
        self.driver.writes.synced()

    def close(self) -> None:
        """Release the engine, also after an error. Not collective."""
        self.mean.hide()
        self.mean.known.forget()
        self.agreement.close()
        self.driver.close()
        self.engine.flat.release()

    # ------------------------------------------------------------------ state

    def ever_trained(self, model: nn.Module) -> set[str]:
        """Return the names of a model's weights that may have left the values with which the run began."""
        weights = self.freezing.ever_trained()
        named = model.named_parameters(remove_duplicate=False)
        return {plain_name(name) for name, weight in named if weight.requires_grad or weight in weights}

    def state_dict(self) -> dict[str, Any]:
        """Return views of the plan's state, and which weights it has. A message in flight is saved as its result."""
        self.engine.run(self.engine.wait_pending())
        return {
            "engine": self.engine.state_dict(),
            "copies": self.driver.copies.state_dict(),
            "unstepped": self.driver.left_out,
            "trained": self.driver.trained,
            "freezing": self.freezing.state_dict(),
            "is_result": self.is_result,
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from :meth:`state_dict`. The module, its optimizers and the loop's step must have been restored."""
        with self.changes.as_saved(state.get("unstepped", ()), state.get("trained", ())):
            self.engine.load_state_dict(state["engine"])
        self.freezing.load_state_dict(state.get("freezing"))
        self.driver.copies.load_state_dict(state.get("copies", []))
        self._result_step = self._loop.step if state.get("is_result") else None
        self._is_resumed = True

    def continue_as_it_is(self) -> None:
        """Continue from a checkpoint that was loaded after this object was created. It takes the place of :meth:`begin`."""
        self.has_begun = True
        self.driver.writes.begin_again()
        self.driver.writes.watch_restored()
        self.driver.unstepped.remember()
