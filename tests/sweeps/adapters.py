"""The methods of peft, on a small Llama."""

import dataclasses
from functools import partial

import peft
import torch
import transformers

from tests.sweeps.cases import Case

COMMON = {"task_type": "CAUSAL_LM", "target_modules": ["q_proj", "v_proj"], "num_virtual_tokens": 4}
ARGUMENTS = {
    "ADALORA": {"total_step": 20},
    "ADAPTION_PROMPT": {"target_modules": None, "adapter_len": 4, "adapter_layers": 2},
    "C3A": {"block_size": 8},
    "CPT": {"cpt_token_ids": [1, 2, 3, 4], "cpt_mask": [1] * 4, "cpt_tokens_type_mask": [1, 2, 3, 4]},
    "FOURIERFT": {"n_frequency": 100},
    "IA3": {"feedforward_modules": []},
    "LN_TUNING": {"target_modules": None},
    "P_TUNING": {"encoder_hidden_size": 32},
    "SHADOW": {"target_modules": None},
    "TRAINABLE_TOKENS": {"target_modules": None, "token_indices": [1, 2, 3]},
    "VBLORA": {"vector_length": 16},
    "WAVEFT": {"n_frequency": 100},
}
VARIANTS = {
    "DoRA": {"use_dora": True},
    "PiSSA": {"init_lora_weights": "pissa"},
    "a head": {"modules_to_save": ["lm_head"]},
}
WITH_TASKS = ("POLY", "MULTITASK_PROMPT_TUNING")


def llama():
    sizes = {"hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 2, "num_attention_heads": 2}
    return transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=100, use_cache=False, **sizes))


def adapted(kind, arguments):
    known = {each.name for each in dataclasses.fields(kind)}
    common = {name: value for name, value in COMMON.items() if name in known}
    return peft.get_peft_model(llama(), kind(**common | arguments))


def loss(model, **inputs):
    tokens = (torch.randint(10, (2, 1)) + torch.arange(8)) % 10
    return model(input_ids=tokens, attention_mask=torch.ones_like(tokens), labels=tokens, **inputs).loss


def cases():
    found = {}
    for method, kind in peft.PEFT_TYPE_TO_CONFIG_MAPPING.items():
        inputs = {"task_ids": torch.zeros(2, dtype=torch.int64)} if method.name in WITH_TASKS else {}
        found[method.name] = Case(partial(adapted, kind, ARGUMENTS.get(method.name, {})), partial(loss, **inputs))
    for name, arguments in VARIANTS.items():
        found[f"LORA with {name}"] = Case(partial(adapted, peft.LoraConfig, arguments), loss)
    advice = {"LowRank": ("adapters", {"model": llama, "loss": loss})}
    found = {name: dataclasses.replace(case, advice=dict(advice)) for name, case in found.items()}
    if "CPT" in found:
        found["CPT"].advice["fast_gossip"] = ("CompressedDDPStrategy", "adaptive_ddp")
    return found
