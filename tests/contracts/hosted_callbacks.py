"""A cell for each callback of the package under ``"slow_link"`` on hosted machines: what it must show, or its refusal."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace

from lightning.pytorch import seed_everything
from lightning.pytorch.loggers import CSVLogger

from benchmarks.gpu.models import Classifier, loader
from lightning_dopt import callbacks
from lightning_dopt.errors import RefusalError
from lightning_dopt.lowrank import Grass, ReLoRA
from tests.contracts.hosted_loops import STEPS, weights_of


@dataclass(frozen=True)
class Cell:
    """A callback under the contract.

    Attributes:
        make: Makes the callback.
        logs: Beginnings of the names of metrics that each machine must log, as rank 0 of fixed ranks does.
        says: Text that each machine must print, as that rank does.
        shows: Returns a value that must be true and equal to that rank's, from the Trainer and the callback.
        refusal: The beginning of the line that refuses it.
    """

    make: Callable
    logs: tuple[str, ...] = ()
    says: str = ""
    shows: Callable = lambda trainer, callback: True
    refusal: str = ""


def _logged_plan(trainer, _):
    return trainer.logger.experiment.hparams["comm_report"]["strategy"]


def _has_readings(trainer, _):
    """A hosted machine reports to the store, and fixed ranks to a file."""
    if hasattr(trainer.strategy, "url"):
        return any(Path(trainer.strategy.url, "readings").glob(f"{trainer.strategy.site_number}-*/*"))
    return Path(trainer.logger.log_dir, "readings.jsonl").exists()


def _trained_shapes(trainer, _):
    return {name: p.shape for name, p in trainer.lightning_module.named_parameters() if p.requires_grad}


CELLS = {
    "AdaptiveBatch": Cell(callbacks.AdaptiveBatch, refusal="AdaptiveBatch"),
    "BackwardLens": Cell(
        lambda: callbacks.BackwardLens(29, "model.layers.?"), shows=lambda _, lens: sorted(lens.tokens)
    ),
    "ClientErrors": Cell(callbacks.ClientErrors, refusal="ClientErrors"),
    "CommHealth": Cell(callbacks.CommHealth, refusal="CommHealth"),
    "CommReport": Cell(callbacks.CommReport, ("time/", "comm/latencies", "comm/total_bytes/0"), shows=_logged_plan),
    "Diff2": Cell(
        lambda: callbacks.DifferentialPrivacy(estimator=callbacks.Diff2(1e-4)), refusal="DifferentialPrivacy"
    ),
    "DifferentialPrivacy": Cell(callbacks.DifferentialPrivacy, refusal="DifferentialPrivacy"),
    "FlowSharpness": Cell(lambda: callbacks.FlowSharpness(29, steps=2, tolerance=10.0), ("flow/",)),
    "FreezeBatchNorm": Cell(callbacks.FreezeBatchNorm),
    "GradientReport": Cell(lambda: callbacks.GradientReport(8), ("gradients/kept", "gradients/rank"), "method: "),
    "LeakageAudit": Cell(lambda: callbacks.LeakageAudit(16, iterations=2), ("audit/",)),
    "LocalLearning": Cell(lambda: callbacks.LocalLearning(cuts=2), ("local",), shows=_trained_shapes),
    "Lojasiewicz": Cell(lambda: callbacks.Lojasiewicz(3), ("lojasiewicz",)),
    "LowRank": Cell(lambda: callbacks.LowRank(2, init="random"), ("lowrank/",), shows=_trained_shapes),
    "LowRank with LoRA": Cell(lambda: callbacks.LowRank(2, "lora"), shows=_trained_shapes),
    "LowRank with Grass": Cell(lambda: callbacks.LowRank(2, Grass()), refusal="LowRank(method=Grass"),
    "LowRank with ReLoRA": Cell(lambda: callbacks.LowRank(2, ReLoRA()), refusal="LowRank(method=ReLoRA"),
    "Mergeability": Cell(callbacks.Mergeability, refusal="Mergeability"),
    "Progress": Cell(callbacks.Progress, says=f"{STEPS}/{STEPS}"),
    "RestartPoints": Cell(lambda: callbacks.RestartPoints("points"), refusal="RestartPoints"),
    "RunStatus": Cell(callbacks.RunStatus, shows=_has_readings),
    "Teleport": Cell(callbacks.Teleport, refusal="Teleport"),
}


def fit(name, machine, device):
    """The script of a cell."""
    cell = CELLS[name]
    callback = cell.make()
    seed_everything(1)
    module = Classifier(norm=False)
    logger = CSVLogger("logs")
    logged = {}
    logger.log_metrics = lambda metrics, step: logged.update(metrics)
    trainer = machine.trainer(
        [callback],
        strategy="slow_link",
        accelerator=device,
        max_steps=STEPS,
        logger=logger,
        log_every_n_steps=1,
        val_check_interval=8,
        enable_progress_bar=isinstance(callback, callbacks.Progress),
    )
    try:
        trainer.fit(module, loader(4 * STEPS), loader(2, seed=1))
    except RefusalError as error:
        return SimpleNamespace(refusal=str(error))
    return SimpleNamespace(
        refusal="",
        step=trainer.global_step,
        weights=weights_of(module),
        logged={key: value for key, value in logged.items() if key.startswith(cell.logs)},
        shown=trainer.is_global_zero and cell.shows(trainer, callback),
    )
