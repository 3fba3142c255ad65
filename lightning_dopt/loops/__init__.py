"""Plans in other loops than that of Lightning's Trainer: plain torch, Fabric, and the Trainer of transformers."""

from lightning_dopt.loops.fabric import FabricStrategy
from lightning_dopt.loops.hugging_face import attach_trainer
from lightning_dopt.loops.run import Run, attach

__all__ = ["FabricStrategy", "Run", "attach", "attach_trainer"]
