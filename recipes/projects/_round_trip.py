"""What the scripts that save and load their models have in common."""

from __future__ import annotations

import sys
from typing import Any

import torch


def trainer_options() -> dict[str, Any]:
    """Return the arguments of a quiet Trainer on two ranks, with the strategy that the command line names."""
    return {
        "strategy": sys.argv[1],
        "accelerator": "cpu",
        "devices": 2,
        "enable_progress_bar": False,
        "enable_model_summary": False,
    }


def report(trainer: Any, score: str, trained: torch.Tensor, loaded: torch.Tensor) -> None:
    """Print a score, if the loaded model answers as the trained one."""
    if trainer.is_global_zero:
        torch.testing.assert_close(loaded, trained)
        print(f"{score} after {trainer.global_step} steps")
