"""Fine-tune a causal language model of ``transformers`` on files of texts or chats: the recipe ``llm/finetune``.

``model.py`` has the module. ``pretrained.py`` checks its model, which :mod:`lightning_dopt.pretrained` loads and gives LoRA
adapters. ``data.py`` has the data module, and ``reader.py`` its base, which leads data through these stages:

1. ``sources.py`` finds the files for training and validation.
2. ``rows.py`` reads their *rows*. Each comes with its *place*, such as a file and a line, for error messages.
3. ``records.py`` turns a row into a *record*, which is a text or a chat.
4. ``examples.py`` tokenizes records into *examples*. Texts are joined, and cut into *blocks* of equal length. Of a chat, only the
   *answers* are trained on: the messages of the assistant.
5. ``stored.py`` and ``cache.py`` keep the examples on disk.
6. ``dataset.py`` gives a loader the examples of a *split*: those for training, or those for validation.

With ``--model.split``, ``stage_loader.py`` loads one stage of a pipeline on each rank. ``memory.py`` estimates what layers need,
``speeds.py`` measures the devices and the link, and ``cuts.py`` chooses the stages.
"""

from .data import TextData
from .model import CausalLM

__all__ = ["CausalLM", "TextData"]
