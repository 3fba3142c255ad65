"""Learn a collective variable of a curve with an autoencoder of mlcolvar, and export it as for PLUMED."""

import torch
from lightning.pytorch import Trainer, seed_everything
from mlcolvar.cvs import AutoEncoderCV
from mlcolvar.data import DictDataset, DictModule

import lightning_dopt  # noqa: F401

from ._round_trip import report, trainer_options

if __name__ == "__main__":
    seed_everything(0, verbose=False)
    points = (torch.rand(1000, 1) * torch.arange(1, 7)).sin()
    module = AutoEncoderCV([6, 32, 32, 1])
    trainer = Trainer(max_epochs=10, enable_checkpointing=False, **trainer_options())
    trainer.fit(module, DictModule(DictDataset({"data": points}), batch_size=32))
    if trainer.is_global_zero:
        module.to_torchscript("variable.ptc", method="trace")
    trainer.strategy.barrier()
    score = f"validation loss {trainer.callback_metrics['valid_loss']:.4f}"
    report(trainer, score, module(points), torch.jit.load("variable.ptc")(points))
