"""Choose the weights that a site validates: the run's model, or its own."""

from __future__ import annotations

from lightning_dopt.lightning import rank_zero_warn
from lightning_dopt.sites.options import OWNER


class ValidationChoice:
    """Chooses the run's model, until a validation would repeat the result of the one before.

    Callbacks would take that for a plateau, and stop the run or lower its learning rate. So the site's own weights are validated
    from then on. It never changes back, since results of the two could not be compared.
    """

    def __init__(self) -> None:
        self.takes_own = False
        """Whether validation has turned out to be more frequent than rounds."""
        self.own_validated_at = -1
        """The step at which the site's own weights were validated, unless a sync has changed them since."""
        self._model_id = ""
        self._validated_id = ""
        self._validated_at = -1

    def synced(self, model_id: str) -> None:
        """Note the :attr:`~lightning_dopt.sites.modes.Mode.model_id` after a sync."""
        self._model_id = model_id
        self.own_validated_at = -1

    def begin(self, step: int) -> None:
        """Note a validation, and set :attr:`takes_own` for it."""
        would_repeat = self._validated_id == self._model_id and self._validated_at != step
        if would_repeat and not self.takes_own:
            self.takes_own = True
            rank_zero_warn(
                f"{OWNER}: validation is more frequent than rounds, so from now on it uses this machine's own weights instead "
                "of the run's model, and so do the checkpoints that follow it"
            )
        self._validated_id = self._model_id
        self._validated_at = step
        if self.takes_own:
            self.own_validated_at = step
