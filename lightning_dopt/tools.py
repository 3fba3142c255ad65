"""For custom components and recipes: checks of arguments, random numbers from counters, and freeing memory."""

from lightning_dopt._utils.checks import check_choice, check_flag, check_float, check_int
from lightning_dopt._utils.memory import release_freed_memory
from lightning_dopt._utils.random import uniform

__all__ = ["check_choice", "check_flag", "check_float", "check_int", "release_freed_memory", "uniform"]
