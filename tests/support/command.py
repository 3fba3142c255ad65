"""Run ``dopt`` in this process."""

from __future__ import annotations

import shlex

from lightning.pytorch import LightningDataModule, LightningModule

from lightning_dopt import (
    cli,
)

TASK = (
    "--model=lightning.pytorch.demos.boring_classes.BoringModel "
    "--data=lightning.pytorch.demos.boring_classes.BoringDataModule "
    "--trainer.accelerator=cpu --trainer.logger=false --trainer.enable_checkpointing=false "
)


def command(words: list[str]) -> cli.DoptCLI:
    """What the command line makes of a task and some words, without training."""
    return cli.DoptCLI(
        LightningModule,
        LightningDataModule,
        subclass_mode_model=True,
        subclass_mode_data=True,
        run=False,
        args=[*words, *shlex.split(TASK)],
    )
