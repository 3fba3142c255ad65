"""Common U-Nets, autoencoders and image transformers of diffusers, at a small size."""

from functools import partial

import diffusers
import torch

from tests.sweeps.cases import Case

TIME = torch.tensor([3, 7])
UNET = {"block_out_channels": (32, 32), "layers_per_block": 1, "in_channels": 4, "out_channels": 4}
CODER = UNET | {"down_block_types": ("DownEncoderBlock2D",) * 2, "up_block_types": ("UpDecoderBlock2D",) * 2}
TRANSFORMER = {"num_attention_heads": 2, "attention_head_dim": 16, "in_channels": 4, "num_layers": 3}
JOINT = {"joint_attention_dim": 32, "pooled_projection_dim": 32}
CAPTIONS = {"sample_size": 8, "cross_attention_dim": 32, "caption_channels": 32}
IMAGE = (2, 4, 8, 8)
TEXT = {"timestep": TIME, "encoder_hidden_states": (2, 5, 32)}
POOLED = TEXT | {"pooled_projections": (2, 32)}


def blocks(attention, dimensions):
    down, up = f"DownBlock{dimensions}D", f"UpBlock{dimensions}D"
    return UNET | {"down_block_types": (attention + down, down), "up_block_types": (up, attention + up)}


MODELS = {
    "UNet1DModel": (blocks("", 1), (2, 4, 64), {"timestep": TIME}),
    "UNet2DModel": (blocks("Attn", 2), IMAGE, {"timestep": TIME}),
    "UNet2DConditionModel": (blocks("CrossAttn", 2) | {"cross_attention_dim": 32}, IMAGE, TEXT),
    "UNet3DConditionModel": (
        blocks("CrossAttn", 3) | {"cross_attention_dim": 32, "attention_head_dim": 8},
        (2, 4, 2, 8, 8),
        TEXT,
    ),
    "AutoencoderKL": (CODER, IMAGE, {}),
    "AutoencoderTiny": ({"in_channels": 4, "out_channels": 4}, (2, 4, 16, 16), {}),
    "AutoencoderOobleck": (
        {"encoder_hidden_size": 16, "decoder_channels": 16, "decoder_input_channels": 8}
        | {"downsampling_ratios": [2, 2], "channel_multiples": [1, 2]},
        (2, 2, 32),
        {},
    ),
    "VQModel": (CODER, IMAGE, {}),
    "Transformer2DModel": (TRANSFORMER | {"norm_num_groups": 2}, IMAGE, {}),
    "DiTTransformer2DModel": (TRANSFORMER | {"sample_size": 8}, IMAGE, {"timestep": TIME, "class_labels": TIME}),
    "PixArtTransformer2DModel": (
        TRANSFORMER | CAPTIONS,
        IMAGE,
        TEXT | {"added_cond_kwargs": {"resolution": None, "aspect_ratio": None}},
    ),
    "SanaTransformer2DModel": (
        TRANSFORMER | CAPTIONS | {"num_cross_attention_heads": 2, "cross_attention_head_dim": 16},
        IMAGE,
        TEXT,
    ),
    "SD3Transformer2DModel": (TRANSFORMER | JOINT | {"sample_size": 8, "caption_projection_dim": 32}, IMAGE, POOLED),
    "FluxTransformer2DModel": (
        TRANSFORMER | JOINT | {"num_single_layers": 2, "axes_dims_rope": (4, 4, 8)},
        (2, 16, 4),
        POOLED | {"img_ids": (16, 3), "txt_ids": (5, 3)},
    ),
}
"""The arguments of each class, the shape of its first input, and its other inputs or their shapes."""


def loss(shape, others, model):
    inputs = {name: torch.randn(given) if isinstance(given, tuple) else given for name, given in others.items()}
    return (model(torch.randn(shape), **inputs).sample - 1).square().mean()


def without_weight_norm(make):
    model = make()
    for layer in model.modules():
        if hasattr(layer, "weight_g"):
            torch.nn.utils.remove_weight_norm(layer)
    return model


def cases():
    found = {
        name: Case(partial(getattr(diffusers, name), **arguments), partial(loss, shape, others), is_large=True)
        for name, (arguments, shape, others) in MODELS.items()
    }
    audio = found["AutoencoderOobleck"]
    audio.advice["LowRank"] = ("remove that first", {"model": partial(without_weight_norm, audio.model)})
    return found
