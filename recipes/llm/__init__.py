"""Language modelling: small decoder-only transformers, and text as bytes or tokens."""

from .data import TextFolder
from .llama import Llama
from .model import ByteGPT
from .tokens import TokenFiles

__all__ = ["ByteGPT", "Llama", "TextFolder", "TokenFiles"]
