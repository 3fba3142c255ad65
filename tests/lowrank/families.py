"""Tiny models of 29 families, each with its inputs. ``python -m tests.lowrank.families`` stores the table of the manual."""

import copy
import json
from dataclasses import asdict
from functools import partial

import timm
import torch
from torch import nn

from benchmarks import tables
from lightning_dopt import lowrank
from lightning_dopt.lowrank.convert import conversions
from recipes.llm import ByteGPT

RANK = 4
TOKENS = (torch.arange(20).view(2, 10) * 7) % 40 + 3
WORDS = {"input_ids": TOKENS}
TRANSLATION = WORDS | {"decoder_input_ids": TOKENS}
BLOCKS = {"hidden_size": 32, "num_hidden_layers": 4, "num_attention_heads": 2}
WIDE = BLOCKS | {"intermediate_size": 48}
TEXT = WIDE | {"vocab_size": 50, "max_position_embeddings": 32, "pad_token_id": 0, "bos_token_id": 1, "eos_token_id": 2}
GROUPED = TEXT | {"num_key_value_heads": 1, "head_dim": 16}
PATCHES = WIDE | {"image_size": 16, "patch_size": 8}
VIT = {"img_size": 32, "patch_size": 8, "embed_dim": 32, "depth": 4, "num_heads": 2}
SPEECH = {
    f"{side}_{key}": n
    for side in ("encoder", "decoder")
    for key, n in {"layers": 4, "attention_heads": 2, "ffn_dim": 48}.items()
}


def waves(*shape):
    return torch.arange(torch.Size(shape).numel()).float().square().sin().view(shape)


def from_transformers(name, sizes, inputs=WORDS, **more):
    def make():
        import transformers

        kind = getattr(transformers, name)
        return kind(kind.config_class(**copy.deepcopy(sizes | more)))

    return make, inputs


def from_timm(name, side=32, **sizes):
    return partial(timm.create_model, name, num_classes=3, **sizes), {"x": waves(2, 3, side, side)}


FAMILIES = {
    "Llama": from_transformers("LlamaForCausalLM", GROUPED),
    "Qwen3": from_transformers("Qwen3ForCausalLM", GROUPED),
    "Gemma 2": from_transformers("Gemma2ForCausalLM", GROUPED),
    "GPT-2": from_transformers("GPT2LMHeadModel", {"n_embd": 32, "n_layer": 4, "n_head": 2, "vocab_size": 50}),
    "GPT-NeoX": from_transformers("GPTNeoXForCausalLM", TEXT),
    "OPT": from_transformers("OPTForCausalLM", TEXT, ffn_dim=48),
    "Mixtral": from_transformers("MixtralForCausalLM", GROUPED, num_local_experts=3),
    "Qwen2-MoE": from_transformers(
        "Qwen2MoeForCausalLM", GROUPED, num_experts=4, moe_intermediate_size=16, shared_expert_intermediate_size=16
    ),
    "BERT": from_transformers("BertForMaskedLM", TEXT),
    "ModernBERT": from_transformers("ModernBertForMaskedLM", TEXT, cls_token_id=1, sep_token_id=2),
    "ALBERT": from_transformers("AlbertForMaskedLM", TEXT, embedding_size=16),
    "T5": from_transformers(
        "T5ForConditionalGeneration",
        {"d_model": 32, "d_ff": 48, "d_kv": 4, "num_layers": 4, "vocab_size": 50},
        TRANSLATION,
    ),
    "Whisper": from_transformers(
        "WhisperForConditionalGeneration",
        SPEECH | {"d_model": 32, "vocab_size": 50, "pad_token_id": 0, "num_mel_bins": 8, "max_source_positions": 6},
        {"input_features": waves(2, 8, 12), "decoder_input_ids": TOKENS},
    ),
    "Mamba": from_transformers("MambaForCausalLM", BLOCKS, vocab_size=50, time_step_rank=6),
    "LFM2": from_transformers("Lfm2ForCausalLM", GROUPED, full_attn_idxs=[1]),
    "LLaVA": from_transformers(
        "LlavaForConditionalGeneration",
        {"text_config": TEXT, "vision_config": PATCHES, "image_token_index": 49},
        {"input_ids": TOKENS.index_fill(1, torch.arange(4), 49), "pixel_values": waves(2, 3, 16, 16)},
    ),
    "wav2vec2": from_transformers(
        "Wav2Vec2ForCTC", WIDE, {"input_values": waves(2, 1600)}, conv_dim=[16] * 7, mask_time_prob=0.0, layerdrop=0.3
    ),
    "ViT of transformers": from_transformers(
        "ViTForImageClassification", PATCHES, {"pixel_values": waves(2, 3, 16, 16)}
    ),
    "ViT": from_timm("vit_tiny_patch16_224", **VIT),
    "BEiT": from_timm("beit_base_patch16_224", **VIT),
    "CaiT": from_timm("cait_xxs24_224", **VIT),
    "Swin": from_timm("swin_tiny_patch4_window7_224", img_size=32, window_size=2, embed_dim=12, depths=(2, 4)),
    "PVT": from_timm("pvt_v2_b0", depths=(2, 2, 3, 3), embed_dims=(8, 16, 20, 32)),
    "gMLP": from_timm("gmlp_ti16_224", 48, img_size=48),
    "ConvNeXt": from_timm("convnext_tiny", dims=(8, 16, 24, 32), depths=(2, 2, 3, 3)),
    "ResNet": from_timm("resnet18", 64, channels=(8, 16, 24, 32)),
    "MobileNetV3": from_timm("mobilenetv3_small_050", 64),
    "`nn.Transformer`": (
        partial(nn.Transformer, 32, 2, 3, 3, 48, batch_first=True),
        {"src": waves(2, 6, 32), "tgt": waves(2, 5, 32)},
    ),
    "`ByteGPT`": (partial(ByteGPT, n_layer=4, n_head=2, n_embd=32, context=16), {"tokens": TOKENS}),
}


def outputs(model, name):
    out = model(**FAMILIES[name][1])
    return out if isinstance(out, torch.Tensor) else out[0]


def converted_share(model):
    """Convert a model, and return the share of its weights outside the embeddings that was replaced."""
    tables = {id(layer.weight) for layer in model.modules() if isinstance(layer, nn.Embedding)}
    before = [weight for weight in model.parameters() if id(weight) not in tables]
    after = set(map(id, lowrank.convert(model, rank=RANK, init="random").parameters()))
    return sum(weight.numel() for weight in before if id(weight) not in after) / sum(map(torch.numel, before))


def table():
    kinds = {"CR-Net's layers": [], "CR-Net's layers, and plain factors for some matrices": [], "plain factors": []}
    for name, (make, _) in FAMILIES.items():
        made = conversions(lowrank.convert(make(), rank=RANK, init="random"))
        is_plain = {layer in each["plain"] for each in made for layer, rank in each["layers"].items() if rank}
        list(kinds.values())[any(is_plain) + all(is_plain)].append(name)
    rows = [[kind, ", ".join(names)] for kind, names in kinds.items()]
    command = "python -m pytest tests/lowrank/test_families.py"
    return tables.Table(["the default method gives", "families"], rows, command, "CPU", "one tiny model of each family")


if __name__ == "__main__":
    (tables.RESULTS / "lowrank_families.json").write_text(json.dumps(asdict(table()), indent=1) + "\n")
