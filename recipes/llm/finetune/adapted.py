"""An exported LoRA adapter in its base model, for ``dopt test`` and ``dopt predict``."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from typing_extensions import override

from lightning_dopt.export import adapters
from lightning_dopt.pretrained import causal_lm

from ..._common.errors import InputError
from .model import CausalLM
from .pretrained import Tokenization


class AdaptedLM(CausalLM):
    """Evaluates an adapter with the data type, the quantization and the tokens that it was trained with.

    Args:
        name: The folder of the adapter.
        base: Its base model, if that has moved.
    """

    def __init__(self, name: str, *, base: str | None = None) -> None:
        self._folder = Path(name).expanduser()
        super().__init__(base or adapters.base_name(self._folder), samples=0)
        self.history.start_from(name)

    @override
    def _tokenization(self, chat_template: str | None) -> Tokenization:
        try:
            tokenization = Tokenization.of(self.name, adapter=True)
        except InputError as error:
            cause = str(error).removeprefix("--model.name=")
            raise InputError(f"cannot load the adapter's base model; pass it with --base: {cause}") from error
        tokenization.tokenizer = causal_lm.load_tokenizer(adapters.tokenizer_source(self._folder, self.name))
        return tokenization

    @override
    def _load(self, attention: str | None, ignored: Sequence[str]) -> Any:
        with causal_lm.bars_on_terminals_only():
            return adapters.load(self._folder, self.name).get_base_model()

    @override
    def setup(self, stage: str) -> None:
        if stage == "fit":
            raise InputError("to train an exported adapter further, first merge it with `dopt export --merge`")
