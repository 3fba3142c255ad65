"""Low-rank models: CR-Net, CoLA, SLTrain, LoRA and others, without Lightning."""

from lightning_dopt import _earlier
from lightning_dopt.lowrank.cola_sltrain import CoLA, SLTrain
from lightning_dopt.lowrank.convert import convert
from lightning_dopt.lowrank.crnet import CRNet
from lightning_dopt.lowrank.diagonal import Diagonal
from lightning_dopt.lowrank.grass import Grass
from lightning_dopt.lowrank.lora import LoRA, ReLoRA, restart, rewarm
from lightning_dopt.lowrank.merging import merge
from lightning_dopt.lowrank.method import Factored, Method
from lightning_dopt.lowrank.recompute import predicted_error
from lightning_dopt.lowrank.registry import method
from lightning_dopt.lowrank.saved import load

_earlier.extend()

__all__ = [
    "CRNet",
    "CoLA",
    "Diagonal",
    "Factored",
    "Grass",
    "LoRA",
    "Method",
    "ReLoRA",
    "SLTrain",
    "convert",
    "load",
    "merge",
    "method",
    "predicted_error",
    "restart",
    "rewarm",
]
