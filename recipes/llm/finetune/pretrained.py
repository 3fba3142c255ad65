"""Check a pretrained model, and refuse one that would load only in part. Its tokenization is available without its weights."""

from __future__ import annotations

import copy
import hashlib
import json
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from fnmatch import fnmatch
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import torch

from lightning_dopt.files import first_line, read_text
from lightning_dopt.lightning import rank_zero_warn
from lightning_dopt.pretrained import causal_lm
from lightning_dopt.pretrained.config_file import read_config

from ..._common.errors import InputError
from ..._common.wording import listed
from .chats import ChatTokens
from .template import plain_template

_CONSTANTS = re.compile(r"(masked_bias|(attn|attention)\.bias|causal_mask|inv_freq|position_ids|embed_positions)$")
"""Buffers that old files have among their weights, and that models now compute."""
_PROBE = " Größe:\n\t12.5 %, 東京 \N{SLIGHTLY SMILING FACE}"
"""Tokenizers with equal vocabularies may still split this differently."""


@dataclass
class Tokenization:
    """The facts about a model that decide how data is tokenized for it.

    Attributes:
        name: On the hub, or a folder.
        tokenizer: With the template of the run.
        max_context: The largest number of positions, if there is one.
        vocab_size: The number of embeddings, if it is known.
        stops: The tokens at which the pretrained model ends a generation.
        adapter: Whether only adapters are trained. They are loaded into the pretrained model, which keeps its ``stops``.
    """

    name: str
    tokenizer: Any
    max_context: int | None = None
    vocab_size: int | None = None
    stops: Sequence[int] = ()
    adapter: bool = False

    @classmethod
    def of(cls, name: str, chat_template: str | None = None, adapter: bool = False) -> Tokenization:
        """Load the configuration and the tokenizer of a model.

        Raises:
            InputError: it is not a causal language model, or cannot be loaded.
        """
        import transformers

        check_folder(name)
        config = config_of(name)
        _check_causal(name, config)
        with loading(name):
            tokenizer = transformers.AutoTokenizer.from_pretrained(name, trust_remote_code=False)
        if tokenizer.eos_token_id is None or not tokenizer("a", add_special_tokens=False)["input_ids"]:
            raise InputError(f"--model.name={name}: has no tokenizer with an end-of-text token")
        text = config.get_text_config()
        if chat_template is not None:
            tokenizer.chat_template = _template_in(chat_template)
        elif not tokenizer.chat_template and text is not config:
            # A model that also takes images keeps its template with the files of its processor.
            file = _file(name, "chat_template.json")
            if file:
                tokenizer.chat_template = _template_in(file)
        stops = _configured_stops(name, config)
        ordinary = [stop for stop in stops if stop not in special_ids(tokenizer)]
        if ordinary and tokenizer.eos_token_id not in stops and not adapter:
            rank_zero_warn(
                f"--model.name={name}: its configuration has eos_token_id {listed(ordinary)}, which is not a special token of its "
                f"tokenizer; the trained model stops at {tokenizer.eos_token!r} instead"
            )
            stops = [stop for stop in stops if stop not in ordinary]
        return cls(name, tokenizer, max_context(config), getattr(text, "vocab_size", None), stops, adapter)

    def stops_after_training(self, chats: bool) -> list[int]:
        """Return the model's own stop tokens, the end of a text and, after training on ``chats``, the ends of an answer."""
        ends = ChatTokens(self.tokenizer).ends if chats else [self.tokenizer.eos_token]
        return list(dict.fromkeys([*self.stops, *self.tokenizer.convert_tokens_to_ids(ends)]))

    def identity(self) -> list[Any]:
        """Return all that decides the tokens of an example, as JSON values."""
        import tokenizers
        import transformers

        tokenizer = self.tokenizer
        # This comes first: it calls the tokenizer, which resets the truncation and padding that are among its rules.
        facts = self.facts()
        if tokenizer.is_fast:
            rules = tokenizer.backend_tokenizer.to_str()
        else:
            files = (tokenizer.init_kwargs.get(name) for name in tokenizer.vocab_files_names)
            rules = str([Path(file).read_bytes() for file in files if file and os.path.isfile(file)])
        plain = {k: v for k, v in tokenizer.init_kwargs.items() if isinstance(v, bool) and "local" not in k}
        settings = [type(tokenizer).__name__, plain, str(tokenizer.special_tokens_map), tokenizer.truncation_side]
        versions = [transformers.__version__, tokenizers.__version__]
        return [facts, _hash_of([rules, settings]), versions, self.vocab_size, list(self.stops), self.adapter]

    def facts(self) -> dict[str, str]:
        """Return hashes of the tokenizer and of the template; a model without a template has the plain one."""
        tokenizer = self.tokenizer
        tokens = [sorted(tokenizer.get_vocab().items()), tokenizer.eos_token_id, list(tokenizer(_PROBE)["input_ids"])]
        return {
            "the tokenizer of --model.name": _hash_of(tokens),
            "the template (--model.chat_template)": _hash_of(tokenizer.chat_template or plain_template(tokenizer)),
        }


def config_of(name: str) -> Any:
    """Load the configuration of a model, without running code that comes with it."""
    import transformers

    with loading(name):
        return transformers.AutoConfig.from_pretrained(name, trust_remote_code=False)


def _configured_stops(name: str, config: Any) -> list[int]:
    """Return the tokens at which the files of a model end a generation."""
    import transformers

    generation = transformers.GenerationConfig.from_model_config(config)
    with suppress(OSError):  # the model has no generation_config.json
        generation = transformers.GenerationConfig.from_pretrained(name)
    stops = generation.eos_token_id
    return [stops] if isinstance(stops, int) else list(stops or ())


def special_ids(tokenizer: Any) -> set[int]:
    """Return the tokens that are no ordinary text."""
    return {*tokenizer.all_special_ids, *tokenizer.get_added_vocab().values()}


def max_context(config: Any) -> int | None:
    """Return the largest number of tokens that a model takes, if there is one."""
    import transformers

    text = config.get_text_config()
    positions = getattr(text, "max_position_embeddings", None) or getattr(text, "max_seq_len", None)
    if positions is None or positions < 0:  # XLNet says -1
        return None
    if type(text) in transformers.MODEL_FOR_MASKED_LM_MAPPING and not text.is_encoder_decoder:
        # RoBERTa and its relatives count positions from after the padding index. Only their layers show that.
        with torch.device("meta"), torch.random.fork_rng(devices=[]):
            skeleton = transformers.AutoModel.from_config(copy.deepcopy(text))
        for path, layer in skeleton.named_modules():
            if path.endswith("position_embeddings") and getattr(layer, "padding_idx", None) is not None:
                return int(positions - layer.padding_idx - 1)
    return int(positions)


def load(
    name: str,
    lora: int,
    dtype: str,
    attention: str | None,
    ignored: Sequence[str],
    quantize: int | None = None,
    **adapters: Any,
) -> Any:
    """Load a model.

    Args:
        name: On the hub, or a folder.
        lora: The rank of adapters; 0 adds none.
        dtype: Data type of the pretrained weights.
        attention: The ``attn_implementation`` of ``transformers``.
        ignored: Patterns of weights that may be missing or left over.
        quantize: The bits of the frozen matrices.
        adapters: Further options of LoRA.

    Raises:
        InputError: with the cause in one line.
    """
    if quantize:
        require_quantization()
    check = partial(check_weights, name, ignored)
    how = f" with --model.attention={attention}" if attention else ""
    with loading(name, how), causal_lm.bars_on_terminals_only():
        model = causal_lm.load(name, lora, dtype, attention=attention, check=check, quantize=quantize, **adapters)
    stored = config_of(name)
    # Some classes skip the other parts of their model by design, and report nothing.
    files_have_other_parts = stored.get_text_config() is not stored
    model_has_only_text = model.config.get_text_config() is model.config
    if files_have_other_parts and model_has_only_text and not (lora or ignored):
        raise InputError(
            f"--model.name={name}: {type(model).__name__} has only its part for text, and the export would lose the others; "
            """add --model.lora 8, or if that is intended, --model.ignore_weights '["*vis*"]'"""
        )
    return model


def require_quantization() -> None:
    """Refuse QLoRA without its packages."""
    import transformers

    too_old = tuple(map(int, transformers.__version__.split(".")[:2])) < (4, 53)
    if too_old or find_spec("bitsandbytes") is None:
        raise InputError(
            "--model.quantize=4: needs the extra `quantize`: pip install bitsandbytes 'transformers>=4.53'"
        )


def is_quantized(name: str) -> bool:
    """Check for a model that was saved with quantized weights."""
    config = config_of(name)
    return any(getattr(each, "quantization_config", None) for each in (config, config.get_text_config()))


def processor_files(name: str, config: Any) -> list[str]:
    """Return the files that tell how a model for more than text prepares its other inputs."""
    if config.get_text_config() is config:
        return []
    names = ("processor_config.json", "preprocessor_config.json", "video_preprocessor_config.json")
    paths = [_file(name, file) for file in names]
    return [path for path in paths if path is not None]


def check_folder(name: str) -> None:
    """Refuse a name that is meant as a folder, but has no model."""
    is_local = os.path.exists(name) or name.startswith((".", "/")) or name.count("/") > 1
    if is_local and not os.path.isdir(name):
        raise InputError(f"--model.name={name}: no such folder")
    if os.path.isdir(name) and not os.path.exists(f"{name}/config.json"):
        cause = f"--model.name={name}: the folder has no config.json"
        if os.path.exists(f"{name}/adapter_config.json"):
            cause += f"; it has a LoRA adapter: merge it into its model with `dopt export --merge {name} FOLDER`"
        raise InputError(cause)
    if os.path.isdir(name):
        read_config(name)  # transformers fails with errors of many classes if it is damaged


def _check_causal(name: str, config: Any) -> None:
    import transformers

    if config.is_encoder_decoder:
        raise InputError(f"--model.name={name}: is not a causal language model: it would lose its encoder")
    if type(config) in transformers.MODEL_FOR_MASKED_LM_MAPPING and not getattr(config, "is_decoder", False):
        raise InputError(
            f"--model.name={name}: is not a causal language model: it would see the tokens that it predicts; to classify texts "
            "with it, use -c llm/classify"
        )


def check_weights(name: str, ignored: Sequence[str], report: Mapping[str, Any]) -> None:
    """Refuse a model that would start partly from random numbers, or would be exported without some of its weights."""
    causes = {
        "missing_keys": "its files lack weights, which would start from random numbers",
        "unexpected_keys": "the model would lose weights of its files",
    }
    for kind, cause in causes.items():
        keys = sorted(key for key in report[kind] if not _CONSTANTS.search(key))
        keys = [key for key in keys if not any(fnmatch(key, pattern) for pattern in ignored)]
        if keys:
            modules = keys
            if len(keys) > 3:
                modules = sorted({key.partition(".")[0] + ".*" for key in keys})
            patterns = ", ".join(f'"{pattern}"' for pattern in (*ignored, *modules))
            raise InputError(
                f"--model.name={name}: {cause}: {listed(keys, 3)}; if that is intended, add --model.ignore_weights '[{patterns}]'"
            )


def _template_in(file: str) -> str:
    """Read a template in Jinja, or the one in a JSON file of a tokenizer or a processor."""
    text = read_text(file)
    with suppress(json.JSONDecodeError, KeyError, TypeError):
        text = json.loads(text)["chat_template"]
    if not isinstance(text, str) or "messages" not in text:
        raise InputError(f"--model.chat_template={file}: is not a Jinja template that writes `messages`")
    return text


def _file(name: str, file: str) -> str | None:
    """Return the path of a file of a model, or ``None`` if it has none."""
    from transformers.utils import cached_file

    try:
        return cached_file(name, file)
    except OSError:
        return None


@contextmanager
def loading(name: str, how: str = "") -> Iterator[None]:
    """Turn errors of the block into one line."""
    try:
        yield
    except (ModuleNotFoundError, InputError):
        raise
    except Exception as error:  # of the hub, safetensors or the model's own code
        cause = first_line(error)
        if cause.startswith("--model."):  # it names the option that is at fault
            raise InputError(cause) from error
        raise InputError(f"--model.name={name}: cannot load the model{how}: {cause}") from error


def _hash_of(value: Any) -> str:
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()[:12]
