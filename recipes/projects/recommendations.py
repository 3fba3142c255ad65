"""Recommend the next item with SASRec of RecTools."""

import os

import pandas as pd
import torch
from pytorch_lightning import Trainer, seed_everything
from rectools import Columns
from rectools.dataset import Dataset
from rectools.models import SASRecModel, load_model

import lightning_dopt  # noqa: F401

from ._round_trip import report, trainer_options

USERS = 256
ITEMS = 50


def make_trainer() -> Trainer:
    """RecTools stores the name of this function with the model."""
    return Trainer(max_epochs=10, enable_checkpointing=False, **trainer_options())


if __name__ == "__main__":
    os.environ["TORCH_FORCE_NO_WEIGHTS_ONLY_LOAD"] = "1"  # RecTools keeps arrays in its checkpoints
    seed_everything(0, verbose=False)
    rows = [(user, (user + 3 * day) % ITEMS, 1.0, day) for user in range(USERS) for day in range(8)]
    dataset = Dataset.construct(pd.DataFrame(rows, columns=Columns.Interactions))
    model = SASRecModel(n_factors=32, session_max_len=8, batch_size=16, get_trainer_func=make_trainer)
    model.fit(dataset)
    trainer = model.fit_trainer
    model.save(f"rank{trainer.global_rank}.pkl")
    trainer.strategy.barrier()
    found = [each.recommend(range(USERS), dataset, 1, filter_viewed=True) for each in (model, load_model("rank0.pkl"))]
    hits = (found[0][Columns.Item] == (found[0][Columns.User] + 24) % ITEMS).mean()
    report(trainer, f"hit rate {hits:.3f}", *(torch.tensor(each[Columns.Score].to_numpy()) for each in found))
