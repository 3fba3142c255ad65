"""Load a pretrained model with a head for the classes of a run, and what the data needs of it without its weights."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from torch import nn

from lightning_dopt.export import adapters
from lightning_dopt.lightning import rank_zero_warn
from lightning_dopt.lowrank.saved import from_pretrained
from lightning_dopt.pretrained import causal_lm
from lightning_dopt.pretrained.lora import targeted

from ..._common.classifier import places_in_head, reorder
from ..._common.errors import InputError
from ..._common.wording import listed
from ..finetune import pretrained
from ..finetune.pretrained import Tokenization
from .records import label_name


def tokenization(name: str) -> Tokenization:
    """Load the tokenizer of a model. One without a usable token for padding takes the end of a text.

    Raises:
        InputError: the model cannot classify, or cannot be loaded.
    """
    import transformers

    pretrained.check_folder(name)
    config = pretrained.config_of(name)
    with pretrained.loading(name):
        tokenizer = transformers.AutoTokenizer.from_pretrained(name, trust_remote_code=False)
    if type(config) not in transformers.MODEL_FOR_SEQUENCE_CLASSIFICATION_MAPPING:
        raise InputError(f"--model.name={name}: transformers has no text classifier for {type(config).__name__}")
    vocab_size = getattr(config.get_text_config(), "vocab_size", None)
    candidates = filter(None, (tokenizer.pad_token, tokenizer.eos_token, tokenizer.unk_token))
    embedded = [each for each in candidates if not vocab_size or tokenizer.convert_tokens_to_ids(each) < vocab_size]
    if not embedded or len(tokenizer) <= len(tokenizer.all_special_tokens):
        raise InputError(
            f"--model.name={name}: has no tokenizer with a padding token that the model has an embedding for"
        )
    if tokenizer.pad_token != embedded[0]:
        tokenizer.pad_token = embedded[0]
    # Padding on the left would shift the positions of a text. But XLNet classifies by the last position of the batch.
    side = "left" if getattr(config, "summary_type", None) == "last" else "right"
    tokenizer.padding_side = tokenizer.init_kwargs["padding_side"] = side
    limits = (pretrained.max_context(config), tokenizer.model_max_length)
    limit = min((each for each in limits if each and 0 < each < 1e9), default=None)
    if limit is not None:
        tokenizer.model_max_length = limit  # so that the export can cut long texts, too
    return Tokenization(name, tokenizer, limit, vocab_size)


def trained_classes(name: str) -> list[str]:
    """Return the classes of a trained classifier; none for any other model."""
    config = pretrained.config_of(name)
    if not any(kind.endswith("ForSequenceClassification") for kind in config.architectures or ()):
        return []
    return _classes(config)


def _classes(config: Any) -> list[str]:
    return [label_name(str(config.id2label[k])) for k in sorted(config.id2label)]


def load(
    name: str, classes: list[str], pad: int, attention: str | None, ignored: Sequence[str]
) -> tuple[Any, set[str]]:
    """Load a model; its last layer stays if it has these classes, in any order. torch's generator draws new weights.

    Returns:
        The model, and the names of its parameters that are new or belong to its head.

    Raises:
        InputError: with the cause in one line.
    """
    import transformers

    with pretrained.loading(name), causal_lm.bars_on_terminals_only(), _quiet():
        config = pretrained.config_of(name)
        known = _classes(config)
        config.id2label, config.label2id = dict(enumerate(classes)), {label: k for k, label in enumerate(classes)}
        config.problem_type = "single_label_classification"
        config.get_text_config().pad_token_id = pad  # by which a causal model finds the last token
        options = {"config": config, "ignore_mismatched_sizes": True}
        if attention is not None:
            options["attn_implementation"] = attention
        if getattr(config, "quantization_config", None):
            weights = _dequantized(name, config)
            del config.quantization_config
            kind: Any = transformers.MODEL_FOR_SEQUENCE_CLASSIFICATION_MAPPING[type(config)]
            model, report = kind.from_pretrained(None, state_dict=weights, output_loading_info=True, **options)
        else:
            kind = transformers.AutoModelForSequenceClassification
            model, report = from_pretrained(kind, name, **options)
    inner = {id(p) for p in model.base_model.parameters()}
    head = {key for key, p in model.named_parameters() if id(p) not in inner}
    new = {*report["missing_keys"], *(key if isinstance(key, str) else key[0] for key in report["mismatched_keys"])}
    lacking = [key for key in new - head if ".pooler." not in key]  # models for masked tokens are saved without it
    pretrained.check_weights(name, ignored, {"missing_keys": lacking, "unexpected_keys": []})
    places = places_in_head(known, classes)
    if places is None and any(each.endswith("Classification") for each in config.architectures or ()):
        rank_zero_warn(
            f"--model.name={name}: its trained last layer is replaced by a random one, since it has the classes "
            f"{listed(known)}, and the data has {listed(classes)}; to keep the layer, list its classes in --data.classes"
        )
    layers = [layer for path, layer in model.named_modules() if f"{path}.weight" in head - new]
    outputs = [layer for layer in layers if isinstance(layer, nn.Linear) and layer.out_features == len(classes)]
    if places is None:
        for layer in outputs:
            layer.reset_parameters()
    elif outputs:
        reorder(outputs[-1].parameters(), places)
    return model.float(), head | new


def _dequantized(name: str, config: Any) -> dict[str, Any]:
    """Return the weights of a model that was saved in 4 bits as plain tensors, since the export is a whole model."""
    import transformers

    if not config.quantization_config.get("load_in_4bit"):
        raise InputError(
            f"--model.name={name}: only the 4-bit format of bitsandbytes is supported; use the unquantized model"
        )
    rank_zero_warn(
        f"--model.name={name}: its 4-bit weights are expanded to float32, so they save no memory in this recipe"
    )
    saved = getattr(transformers, config.architectures[0]).from_pretrained(name, device_map={"": "cpu"})
    adapters._dequantize(saved, name)
    return dict(saved.state_dict())


def add_adapters(
    model: Any,
    rank: int,
    whole: set[str],
    lora_alpha: Any = None,
    lora_dropout: float | None = None,
    lora_targets: Sequence[str] | None = None,
) -> None:
    """Add LoRA adapters to the linear layers, in place, and freeze all other parameters but those named ``whole``."""
    import peft
    from transformers.pytorch_utils import Conv1D

    layers = {name: layer for name, layer in model.named_modules() if isinstance(layer, nn.Linear | Conv1D)}
    targets = [name for name in layers if f"{name}.weight" not in whole]
    if lora_targets:
        targets = targeted(targets, lora_targets)
    transposed = any(isinstance(layers[name], Conv1D) for name in targets)
    config = peft.LoraConfig(
        r=rank,
        lora_alpha=lora_alpha or 2 * rank,
        lora_dropout=lora_dropout or 0.0,
        target_modules=targets,
        fan_in_fan_out=transposed,
    )
    peft.inject_adapter_in_model(config, model)
    for name, parameter in model.named_parameters():
        parameter.requires_grad_(".lora_" in name or name in whole)


@contextmanager
def _quiet() -> Iterator[None]:
    """Hide the report that the head is new, which is meant."""
    from transformers.utils import logging

    level = logging.get_verbosity()
    logging.set_verbosity_error()
    try:
        yield
    finally:
        logging.set_verbosity(level)
