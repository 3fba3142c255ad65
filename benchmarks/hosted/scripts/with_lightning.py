"""The job under Lightning. The same script serves a hosted run, fixed ranks and a machine alone."""

from __future__ import annotations

import torch
from torch import Tensor

import lightning_dopt  # noqa: F401 (registers the strategy)
from benchmarks.hosted.scripts import job
from lightning_dopt.lightning import LightningModule, Trainer

ROUND = 10
"""Steps. Fixed ranks end together after a multiple of it; a hosted run is ended by ``dopt stop``."""


class Module(LightningModule):
    def __init__(self, model: job.Job) -> None:
        super().__init__()
        self.model = model

    def training_step(self, batch: Tensor) -> Tensor:
        self.model.round = (self.global_step + 1) // ROUND
        if self.model.round >= job.last_round():
            self.trainer.should_stop = True
        return self.model()

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return self.model.optimizer()


def main() -> None:
    parser = job.parser()
    parser.add_argument("--strategy", default="auto")
    parser.add_argument("--nodes", type=int, default=1)
    options = parser.parse_args()
    model = job.Job(options.machine, options.seconds)
    trainer = Trainer(
        strategy=options.strategy,
        num_nodes=options.nodes,
        accelerator="cpu",
        devices=1,
        max_steps=job.MOST_STEPS,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    samples = torch.zeros(2 * job.MOST_STEPS * job.BATCH, 1)  # the strategy counts them; the model makes up its inputs
    trainer.fit(Module(model), torch.utils.data.DataLoader(samples, batch_size=job.BATCH))
    model.finish()


if __name__ == "__main__":
    main()
