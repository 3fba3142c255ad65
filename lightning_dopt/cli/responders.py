"""The models of ``dopt chat``. Each is called with a line, and prints its response."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Sequence
from importlib import import_module
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from lightning_dopt import lowrank
from lightning_dopt.errors import RefusalError
from lightning_dopt.export import adapters
from lightning_dopt.files import first_line
from lightning_dopt.files.terminal import printable
from lightning_dopt.lowrank import saved
from lightning_dopt.pretrained import causal_lm
from lightning_dopt.pretrained.config_file import read_config

NEW = "/new"
_LABELS_SHOWN = 5


def load(name: str, options: Any) -> Callable[[str], None]:
    """Load a model by its kind.

    Args:
        name: A folder, or a model on the hub.
        options: Those of ``dopt chat``.

    Raises:
        ValueError: the model neither generates text nor classifies.
    """
    import transformers

    folder = Path(name)
    device = _device(options.device)
    if (folder / adapters.CONFIG).is_file():
        model = adapters.load(folder, options.base)
        tokenizer = causal_lm.load_tokenizer(adapters.tokenizer_source(folder, options.base))
        return Conversation(model.to(device), tokenizer, options)
    if options.base is not None:
        raise RefusalError(f"--base: is for adapters, and {options.model} is a whole model")
    if folder.is_dir() and "pretrained_cfg" in read_config(folder):
        return _image_classifier(name, device)
    config = transformers.AutoConfig.from_pretrained(name, trust_remote_code=False)
    if any(kind.endswith("ForSequenceClassification") for kind in config.architectures or ()):
        return _text_classifier(name, device)
    is_masked = type(config) in transformers.MODEL_FOR_MASKED_LM_MAPPING and not getattr(config, "is_decoder", False)
    if is_masked or config.is_encoder_decoder or type(config) not in transformers.MODEL_FOR_CAUSAL_LM_MAPPING:
        raise RefusalError(f"{options.model}: is neither a causal language model nor a classifier")
    return Conversation(causal_lm.load(name, dtype="auto").to(device), causal_lm.load_tokenizer(name), options)


def _device(given: str | None) -> torch.device:
    if given is None:
        return torch.device("cuda" if torch.cuda.is_available() else "cpu")
    try:
        return torch.empty(0, device=given).device
    except (RuntimeError, AssertionError) as error:
        raise RefusalError(f"--device={given}: {first_line(error)}") from error


class Conversation:
    """A language model with the turns so far. Without a chat template it continues each line by itself."""

    def __init__(self, model: Any, tokenizer: Any, options: Any) -> None:
        self.model = model.eval()
        self.tokenizer = tokenizer
        self.options = options
        self.turns: list[dict[str, str]] = []
        self._is_chat = bool(tokenizer.chat_template) and not options.raw
        self._context = getattr(model.config.get_text_config(), "max_position_embeddings", None) or sys.maxsize
        if options.system is not None and not self._is_chat:
            raise RefusalError("--system: needs a chat template; without one, put the text into the prompt")

    def __call__(self, line: str) -> None:
        """Print the answer to a message.

        Raises:
            ValueError: the message is longer than the model's context, or the template refuses it.
        """
        if line.strip() == NEW:
            self.turns.clear()
            return
        ids = self._encode(line)
        reserved = min(self.options.max_new_tokens, self._context // 2)
        while self.turns and len(ids) + reserved > self._context:
            print("(the context is full: the oldest turn is dropped)", file=sys.stderr)
            del self.turns[:2]
            ids = self._encode(line)
        if len(ids) >= self._context:
            raise RefusalError(f"the prompt has {len(ids):,} tokens, and the model takes {self._context:,}: shorten it")
        answer = self._generate(ids)
        if self._is_chat:
            self.turns += [{"role": "user", "content": line}, {"role": "assistant", "content": answer.strip()}]

    def _encode(self, line: str) -> list[int]:
        from jinja2 import TemplateError

        if not self._is_chat:
            ids = list(self.tokenizer(line, verbose=False)["input_ids"])
            if len(ids) > 1 and ids[-1] == self.tokenizer.eos_token_id:  # some tokenizers end every text
                ids.pop()
            return ids
        messages = [*self.turns, {"role": "user", "content": line}]
        if self.options.system is not None:
            messages.insert(0, {"role": "system", "content": self.options.system})
        try:
            text = self.tokenizer.apply_chat_template(messages, tokenize=False, add_generation_prompt=True)
        except TemplateError as error:
            raise RefusalError(f"the model's chat template refuses the messages: {first_line(error)}") from error
        return list(self.tokenizer(text, add_special_tokens=False, verbose=False)["input_ids"])

    def _generate(self, ids: list[int]) -> str:
        stops = causal_lm.stop_tokens(self.model, self.tokenizer)
        sampling: dict[str, Any] = {"do_sample": False, "temperature": None, "top_p": None, "top_k": None}
        if self.options.temperature:
            sampling = {"do_sample": True, "temperature": float(self.options.temperature)}
        inputs = torch.tensor([ids], device=self.model.device)
        output = self.model.generate(
            input_ids=inputs,
            attention_mask=torch.ones_like(inputs),
            max_new_tokens=min(self.options.max_new_tokens, self._context - len(ids)),
            num_beams=1,
            eos_token_id=stops or None,
            pad_token_id=self.tokenizer.eos_token_id,
            streamer=_streamer(self.tokenizer),
            **sampling,
        )
        new = output[0, len(ids) :].tolist()
        if new[-1] in stops:
            new.pop()
        elif len(new) == self.options.max_new_tokens:
            print(f"(cut after {len(new)} tokens by --max_new_tokens)", file=sys.stderr)
        else:
            print("(cut at the end of the model's context)", file=sys.stderr)
        return str(self.tokenizer.decode(new, skip_special_tokens=True))


def _streamer(tokenizer: Any) -> Any:
    from transformers import TextStreamer

    class Streamer(TextStreamer):
        def on_finalized_text(self, text: str, stream_end: bool = False) -> None:
            super().on_finalized_text(printable(text), stream_end)

    return Streamer(tokenizer, skip_prompt=True, skip_special_tokens=True)


def _text_classifier(name: str, device: torch.device) -> Callable[[str], None]:
    import transformers

    model = lowrank.load(name) if saved.is_low_rank(name) else name
    classify: Any = transformers.pipeline(
        "text-classification", model, tokenizer=name, device=device, trust_remote_code=False
    )

    def respond(line: str) -> None:
        text, _, pair = line.partition("\t")
        (scores,) = classify([{"text": text, "text_pair": pair or None}], top_k=None, truncation=True)
        _print_labels([each["label"] for each in scores], torch.tensor([each["score"] for each in scores]))

    return respond


def _image_classifier(folder: str, device: torch.device) -> Callable[[str], None]:
    reading = import_module("lightning_dopt.recipes.vision.reading")
    model = lowrank.load(folder).to(device)
    labels = model.pretrained_cfg.get("label_names") or range(model.num_classes)

    def respond(line: str) -> None:
        image = reading.prepare(os.path.expanduser(line.strip()), folder)
        with torch.no_grad():
            _print_labels(labels, model(image[None].to(device))[0].softmax(-1))

    return respond


def _print_labels(labels: Sequence[object], scores: Tensor) -> None:
    likeliest = scores.argsort(descending=True)[:_LABELS_SHOWN].tolist()
    print(printable(", ".join(f"{labels[k]} {scores[k]:.3f}" for k in likeliest)), flush=True)
