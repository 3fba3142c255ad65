"""Fine-tune a causal language model of ``transformers`` on files of texts or chats: the recipe ``llm/finetune``."""

from .data import TextData
from .model import CausalLM

__all__ = ["CausalLM", "TextData"]
