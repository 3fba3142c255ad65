"""Classify digits with a packed ensemble of TorchUncertainty."""

import torch
from lightning.pytorch import seed_everything
from sklearn.datasets import load_digits
from torch.utils.data import DataLoader, TensorDataset
from torch_uncertainty import TUTrainer
from torch_uncertainty.models.mlp import packed_mlp
from torch_uncertainty.routines import ClassificationRoutine
from torch_uncertainty.transforms import RepeatTarget

import lightning_dopt  # noqa: F401

from ._round_trip import report, trainer_options


def arguments() -> dict[str, object]:
    """Return the arguments of a new routine."""
    model = packed_mlp(64, 10, [64], num_estimators=4)
    return {
        "model": model,
        "num_classes": 10,
        "loss": torch.nn.CrossEntropyLoss(),
        "is_ensemble": True,
        "format_batch_fn": RepeatTarget(4),
        "optim_recipe": torch.optim.Adam(model.parameters(), 0.01),
    }


if __name__ == "__main__":
    seed_everything(0, verbose=False)
    images, labels = map(torch.tensor, load_digits(return_X_y=True))
    images = images.float() / 16
    loaders = [
        DataLoader(TensorDataset(*part), 32) for part in zip(images.split(1397), labels.split(1397), strict=True)
    ]
    routine = ClassificationRoutine(**arguments())
    trainer = TUTrainer(max_epochs=5, **trainer_options())
    trainer.fit(routine, *loaders)
    trainer.save_checkpoint("routine.ckpt")
    accuracy = trainer.test(routine, loaders[1], verbose=False)[0]["test/cls/Acc"]
    loaded = ClassificationRoutine.load_from_checkpoint("routine.ckpt", **arguments())
    report(trainer, f"accuracy {accuracy:.3f}", routine.eval()(images), loaded.eval()(images))
