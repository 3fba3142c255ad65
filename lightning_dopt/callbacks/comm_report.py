"""CommReport: logs what ``dopt report`` shows besides the usual metrics."""

from __future__ import annotations

import time
from typing import Any

import torch

from lightning_dopt.callbacks.run_state import ledger_of
from lightning_dopt.comm.ledger import Ledger
from lightning_dopt.lightning import Callback, LightningModule, Trainer, TrainerFn
from lightning_dopt.strategies.base.log_rows import exact
from lightning_dopt.strategies.link import link_of


class CommReport(Callback):
    """Logs the time that training takes, and with a :class:`ReplicaStrategy` the waiting of each rank and the traffic of each link.

    .. code-block:: python

        Trainer(strategy="gossip", callbacks=[CommReport()])

    Works with every strategy, also with Lightning's own, so that their runs can be compared by ``dopt report``.

    * With training metrics: ``time/elapsed_s``, seconds since training started, also over resumed runs; ``comm/latencies``, how
      often the latency of a link passes while payload travels.
    * With validation metrics also ``comm/stall_s/<rank>``, seconds that each rank has waited, ``comm/total_bytes/<rank>``, all
      that it has sent, and ``comm/sent/<from>/<to>``, payload bytes from rank to neighbor since the process started.
      Ranks exchange these numbers once per validation.
    * Among the hyperparameters, under ``comm_report``: the strategy, the world size and the number of trained parameters.
    """

    feeds_report = True
    """Lets the strategy log in rows of its own, such as the total after the last step."""

    def __init__(self) -> None:
        self._started = time.monotonic()
        self._before = 0.0
        """Seconds until the checkpoint that the run continues from."""
        self._latencies_before = self._latencies = 0

    def state_dict(self) -> dict[str, Any]:
        """The time and the latencies so far."""
        return {"elapsed_s": time.monotonic() - self._started, "latencies": self._latencies}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Continue from the counts of a checkpoint."""
        self._before, self._latencies_before = state_dict["elapsed_s"], state_dict["latencies"]

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Start the clock and log what stays the same."""
        self._started, self._before = time.monotonic() - self._before, 0.0
        log_facts(trainer, pl_module)

    def on_train_batch_end(self, trainer: Trainer, pl_module: LightningModule, *_: Any) -> None:
        """Log the time."""
        pl_module.log_dict(self._own(trainer), on_step=True, on_epoch=False)

    def on_validation_epoch_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Log the numbers of all ranks."""
        if trainer.sanity_checking or trainer.state.fn != TrainerFn.FITTING:
            return
        ledger = ledger_of(trainer)
        shared = _of_all_ranks(trainer, ledger) if ledger is not None else {}
        pl_module.log_dict({**self._own(trainer), **shared}, sync_dist=True)

    def _own(self, trainer: Trainer) -> dict[str, torch.Tensor]:
        ledger = ledger_of(trainer)
        own = {"time/elapsed_s": exact(time.monotonic() - self._started)}
        if ledger is None:
            return own
        self._latencies = self._latencies_before + ledger.latencies
        return own | {"comm/latencies": exact(self._latencies)}


def log_facts(trainer: Trainer, pl_module: LightningModule) -> None:
    """Log the strategy, the world size and the number of trained parameters among the hyperparameters."""
    link = link_of(trainer)
    facts = {
        "strategy": repr(link.plan) if link is not None else type(trainer.strategy).__name__,
        "world_size": trainer.world_size,
        "parameters": sum(p.numel() for p in pl_module.parameters() if p.requires_grad),
    }
    for logger in trainer.loggers:
        logger.log_hyperparams({"comm_report": facts})


def _of_all_ranks(trainer: Trainer, ledger: Ledger) -> dict[str, torch.Tensor]:
    """Waiting and total bytes of each rank, and bytes from each rank to its neighbors."""
    sent = [ledger.neighbors[j] for j in range(trainer.world_size)]
    own = torch.tensor([trainer.global_rank, ledger.stall_s, ledger.total, *sent], dtype=torch.float64)
    rows = trainer.strategy.all_gather(own.to(trainer.strategy.root_device)).reshape(-1, len(own)).tolist()
    found: dict[str, torch.Tensor] = {}
    for rank, stall, total, *links in rows:
        found[f"comm/stall_s/{rank:.0f}"] = exact(stall)
        found[f"comm/total_bytes/{rank:.0f}"] = exact(total)
        found |= {f"comm/sent/{rank:.0f}/{j}": exact(nbytes) for j, nbytes in enumerate(links) if nbytes}
    return found
