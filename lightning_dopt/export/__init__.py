"""Write the model of a checkpoint for other tools: ``transformers``, ``peft``, timm, or any that reads safetensors."""

from lightning_dopt.export.causal_lm import describe
from lightning_dopt.export.folder import export_checkpoint
from lightning_dopt.export.formats import KEY

__all__ = ["KEY", "describe", "export_checkpoint"]
