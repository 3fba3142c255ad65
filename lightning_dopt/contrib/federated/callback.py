"""ClientErrors: measure, after every round, the error on each client's data of the model without that client."""

from __future__ import annotations

from typing import Any

from lightning_dopt._utils.checks import check_int
from lightning_dopt.contrib.federated import client_errors
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import Callback, LightningModule, Trainer
from lightning_dopt.strategies.base.measured import measured
from lightning_dopt.strategies.link import link_of, require_fixed_ranks


class ClientErrors(Callback):
    """Measures the errors that ``plans.fedce(errors=...)`` uses to weight clients.

    .. code-block:: python

        Trainer(strategy=ReplicaStrategy(plans.fedce(errors="times")), callbacks=[ClientErrors("val_loss")])

    After every round each rank measures ``metric`` on its own validation data, for the model that the round would have given
    without this rank. The next round sends the value. Training does not change. Costs a pass over the rank's validation data (or
    ``batches`` of it) per round. Logs ``fedce/error`` of the rank.

    Args:
        metric: A name that ``validation_step`` logs with ``self.log``; at least 0, larger is worse.
        batches: Validation batches of each loader to use; 0 uses all.

    Raises:
        ValueError: an empty name or ``batches < 0``; when training starts, a plan that does not use errors; in training, no
            validation data, or a ``validation_step`` that does not log this name.

    Source: FedCE, arXiv 2303.16520.
    """

    measures_client_errors = True

    def __init__(self, metric: str = "val_loss", batches: int = 0) -> None:
        if not isinstance(metric, str) or not metric:
            raise RefusalError(f"ClientErrors(metric={metric!r}): must be a name that validation_step logs")
        self.metric = metric
        self.batches = check_int("ClientErrors", "batches", batches, 0)

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Refuse plans that do not use errors."""
        if stage != "fit":
            return
        require_fixed_ranks("ClientErrors", trainer, "serves plans.fedce")
        link = link_of(trainer)
        if link is None or not client_errors.counted(link.plan):
            raise RefusalError(
                "ClientErrors: the plan does not use errors; use it with plans.fedce(errors='plus') or 'times'"
            )

    def on_train_batch_end(self, trainer: Trainer, pl_module: LightningModule, *_: Any) -> None:
        """Measure after a round."""
        link = link_of(trainer)
        assert link is not None
        engine = link.engine
        if engine is None or not client_errors.due(engine):
            return
        with client_errors.without_own(engine):
            error = float(measured(trainer, pl_module, self.metric, self.batches, "ClientErrors"))
        client_errors.report(engine, error)
        pl_module.log("fedce/error", error)
