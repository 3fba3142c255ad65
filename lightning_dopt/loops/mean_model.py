"""Put the mean model in the place of this rank's replica, for an evaluation, a checkpoint, or the end of a run."""

from __future__ import annotations

from lightning_dopt.loops.state import RunState
from lightning_dopt.strategies.base.consensus import ConsensusModel


class MeanModel:
    """Shows and hides the mean model of fixed ranks.

    A mean that was evaluated or saved after the last step is the result of the run. Completing the plan must not change it.

    Args:
        run: The run of this rank.
        evaluate: The option of :class:`Run`.
    """

    def __init__(self, run: RunState, evaluate: str) -> None:
        self._run = run
        self._evaluate = evaluate
        self.result_step: int | None = None
        """If the run ends after this step, the present mean is its result."""

    def make_consensus(self) -> ConsensusModel:
        """Create the object that averages the replicas of the run's present engine."""
        run = self._run
        consensus = ConsensusModel(run.engine, run.loop.module)
        consensus.evaluate = self._evaluate
        consensus.is_last_step = lambda: self.is_result or run.has_ended
        return consensus

    @property
    def is_result(self) -> bool:
        """Whether the present mean is the result, unless the run takes another step."""
        return self.result_step == self._run.step

    @property
    def is_shown(self) -> bool:
        """Whether the module has the mean model now."""
        return self._run.consensus.shown

    def show(self, validates: bool) -> None:
        """Put the mean model into the module, for a validation or else for a checkpoint. Collective."""
        consensus = self._run.consensus
        # An anchor lacks the steps since the last round, so it is never the result.
        if self._evaluate == "anchor" and self.is_result:
            consensus.evaluate = "consensus"
        else:
            consensus.evaluate = self._evaluate
        consensus.show(validates=validates)
        if not consensus.anchored:
            self.result_step = self._run.step

    def hide(self) -> None:
        """Put this rank's replica back."""
        run = self._run
        was_written = run.consensus.hide()
        if was_written:
            run.driver.writes.write()
        run.driver.writes.synced()

    def complete(self) -> None:
        """Complete the plan after the last step, so that the mean is the result. Collective."""
        run = self._run
        if self.is_result:
            run.driver.finish(as_it_is=True)
            return
        run.driver.finish(as_it_is=run.consensus.compresses_final_mean)
        run.driver.writes.synced()
        self.result_step = run.step
