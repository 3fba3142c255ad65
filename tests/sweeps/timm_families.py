"""One small model of each file of ``timm.models``, with fewer of its equal blocks."""

from contextlib import suppress
from functools import partial
from itertools import product

import timm
import torch
from torch import nn
from torch.nn.functional import cross_entropy

from tests.sweeps.cases import Case

SMALL = """test_ xx_small xxs xxtiny atto pico nano 050 035 slim_dw 46x_c w18_small 002 _b0 _t0 _s0 _m0 _t8 128s tiny _ti _xs
    _s12 _s1 focus_s resnetv2_18 resnet18 14d 26ts small 2d_s iformer_t tresnet_m v5_base"""
"""Parts of the names of small models, the smallest first."""
VIT = {"embed_dim": 64, "depth": 2, "num_heads": 2}
NARROWER = {
    "beit": VIT,
    "davit": {"embed_dims": (24, 48, 96, 192)},
    "deepseek_vit": VIT,
    "gemma4_vit": VIT,
    "hiera": {"embed_dim": 24},
    "hieradet_sam2": {"embed_dim": 24},
    "metaformer": {"dims": (32, 64, 96, 128)},
    "mobilenetv5": {"channel_multiplier": 0.125},
    "mvitv2": {"embed_dim": (24, 48, 96, 192)},
    "naflexvit": VIT,
    "nasnet": {"num_features": 384},
    "nest": {"embed_dims": (24, 48, 96)},
    "qwen3_vit": VIT,
    "swin_transformer": {"embed_dim": 24},
    "swin_transformer_v2": {"embed_dim": 24},
    "swin_transformer_v2_cr": {"embed_dim": 24},
    "tresnet": {"width_factor": 0.25},
    "twins": {"embed_dims": (16, 32, 80, 128)},
    "vgg": {"mlp_ratio": 0.01},
    "vision_transformer_sam": VIT,
}


def smallest(family):
    names = timm.list_models(module=family)
    return next((name for part in SMALL.split() for name in names if part in name), names[0])


def shorten(model):
    """Drop the last block of a list while the two before it have the same shapes."""
    for blocks in list(model.modules()):
        while isinstance(blocks, nn.Sequential | nn.ModuleList) and len(blocks) > 2:
            first, second, last = ([weight.shape for weight in block.parameters()] for block in list(blocks)[-3:])
            if not (last and first == second == last):
                break
            delattr(blocks, list(blocks._modules)[-1])
    return model


def create(family):
    """Return the first of ever larger variants that runs."""
    make = partial(timm.create_model, smallest(family), num_classes=10)
    variants = product((NARROWER.get(family, {}), {}), (shorten, lambda model: model), ({"img_size": 64}, {}))
    for widths, change, size in variants:
        with suppress(TypeError, AssertionError):
            model = change(make(**widths, **size))
            if find_side(model):
                return model
    raise RuntimeError(f"{smallest(family)} takes none of the images")


def find_side(model):
    for side in (64, 96, model.default_cfg["input_size"][-1]):
        model.side = side
        with suppress(Exception), torch.no_grad():
            loss(model)
            return True
    return False


def loss(model):
    logits = model(torch.randn(4 if model.side < 100 else 2, 3, model.side, model.side))
    return cross_entropy(logits, torch.arange(len(logits)))


def cases():
    return {family: Case(partial(create, family), loss, is_large=True) for family in timm.list_modules()}
