"""Language modelling: small decoder-only transformers, and text as bytes or tokens."""

from lightning_dopt_command.recipe_imports import import_short_name

from .data import TextFolder
from .llama import Llama
from .model import ByteGPT
from .tokens import TokenFiles

__all__ = ["ByteGPT", "Llama", "TextFolder", "TokenFiles"]

import_short_name(__name__)
