"""Mergeability: compare the average of all replicas to the replicas themselves."""

from __future__ import annotations

from lightning_dopt._utils.checks import check_int
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import Callback, LightningModule, Trainer
from lightning_dopt.strategies.base.measured import measured
from lightning_dopt.strategies.link import link_of, require_fixed_ranks
from lightning_dopt.strategies.replica import ReplicaStrategy


class Mergeability(Callback):
    """Measures a metric at every validation, for each replica's own weights and for the average of all replicas.

    .. code-block:: python

        Trainer(strategy="lo_fi", callbacks=[Mergeability("val_loss")])

    Logs ``merge/local/<metric>``, the mean over ranks of the metric for their own weights, ``merge/merged/<metric>``, the metric
    for the average, and ``merge/gain/<metric>``, local minus merged. Training does not change: weights, buffers, random states
    and metric objects of the module are restored. Costs two more passes over the validation data (or ``batches`` of it).

    Args:
        metric: A name that ``validation_step`` logs with ``self.log``.
        batches: Validation batches of each loader to use; 0 uses all.

    Raises:
        ValueError: an empty name or ``batches < 0``; in validation, a strategy other than :class:`ReplicaStrategy`, or a
            ``validation_step`` that does not log this name.

    Source: "A single merging suffices", arXiv 2507.06542.
    """

    def __init__(self, metric: str = "val_loss", batches: int = 0) -> None:
        if not isinstance(metric, str) or not metric:
            raise RefusalError(f"Mergeability(metric={metric!r}): must be a name that validation_step logs")
        self.metric = metric
        self.batches = check_int("Mergeability", "batches", batches, 0)

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Refuse other strategies before training starts."""
        if stage != "fit":
            return
        require_fixed_ranks("Mergeability", trainer, "averages all replicas at each validation")
        if link_of(trainer) is None:
            raise RefusalError(
                f"Mergeability: needs a strategy with replicas, such as ReplicaStrategy, got {type(trainer.strategy).__name__}"
            )

    def on_validation_epoch_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Measure and log, only within ``fit``."""
        strategy = trainer.strategy
        if trainer.sanity_checking or not isinstance(strategy, ReplicaStrategy):
            return
        if not strategy.fitting:
            return
        with strategy.replica.mean.own():
            local = measured(trainer, pl_module, self.metric, self.batches, "Mergeability")
            with strategy.replica.mean.model():
                merged = measured(trainer, pl_module, self.metric, self.batches, "Mergeability")
        for name, value in (("local", local), ("merged", merged), ("gain", local - merged)):
            pl_module.log(f"merge/{name}/{self.metric}", value, sync_dist=True)
