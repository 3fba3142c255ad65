"""The layers of ``torch.nn`` that have state, each within the blocks of the common model."""

import re
from functools import partial

import torch
from torch import nn
from torch.ao import quantization
from torch.nn.utils import parametrizations, prune

from tests.sweeps.cases import STRATEGIES, WIDTH, Case, NextToken, next_token, plain_sgd

SHAPES = {"1d": (8,), "2d": (2, 4), "3d": (2, 2, 2)}
TRANSFORMER = {"d_model": WIDTH, "nhead": 2, "dim_feedforward": WIDTH, "batch_first": True}


class Called(nn.Module):
    """Gives a layer the inputs that it takes, and returns a tensor like the hidden states."""

    def __init__(self, make, call):
        super().__init__()
        self.layer = make()
        self.call = call

    def forward(self, hidden):
        output = self.call(self.layer, hidden)
        return (output[0] if isinstance(output, tuple) else output).reshape(hidden.shape)


def once(layer, hidden):
    return layer(hidden)


def twice(layer, hidden):
    return layer(hidden, hidden)


def by_row(layer, hidden):
    return layer(hidden.flatten(0, 1))


def on_grid(shape, layer, hidden):
    return layer(hidden.transpose(1, 2).unflatten(2, shape)).flatten(2).transpose(1, 2)


def looked_up(layer, hidden):
    # DDP divides a sparse gradient in place. Without the factor, that would share its memory with the gradient of `hidden`.
    return hidden + 0.5 * layer(torch.randint(20, (32, 1))).view_as(hidden)


def as_loss(layer, hidden):
    loss = layer(hidden.flatten(0, 1), torch.randint(WIDTH, (32,)))
    return hidden * getattr(loss, "loss", loss)


def of_torch():
    """Return how to create and to call each layer."""
    found = {}
    for name in nn.modules.__all__:
        kind = getattr(nn, name)
        inputs = () if name.startswith("Lazy") else (WIDTH,)
        grid = partial(on_grid, SHAPES.get(name[-2:], (8,)))
        if "Conv" in name:
            found[name] = partial(kind, *inputs, WIDTH, 3, padding=1), grid
        elif re.search("(Batch|Instance)Norm", name):
            found[name] = partial(kind, *inputs, affine=True, track_running_stats=True), grid
        elif re.fullmatch("RNN|LSTM|GRU|(Lazy)?Linear", name):
            found[name] = partial(kind, *inputs, WIDTH), once
        elif name.endswith("Cell"):
            found[name] = partial(kind, WIDTH, WIDTH), by_row
        elif name in ("LayerNorm", "RMSNorm", "PReLU"):
            found[name] = partial(kind, WIDTH), by_row
        elif name.startswith("Embedding"):
            found[name] = partial(kind, 100, WIDTH, padding_idx=0), looked_up
            found[f"{name} with max_norm"] = partial(kind, 100, WIDTH, max_norm=1.0), looked_up
            found[f"sparse {name}"] = partial(kind, 100, WIDTH, sparse=True), looked_up
        elif name == "LinearCrossEntropyLoss":
            found[name] = partial(kind, WIDTH, WIDTH), as_loss
    encoder = partial(nn.TransformerEncoderLayer, **TRANSFORMER)
    decoder = partial(nn.TransformerDecoderLayer, **TRANSFORMER)
    return found | {
        "AdaptiveLogSoftmaxWithLoss": (partial(nn.AdaptiveLogSoftmaxWithLoss, WIDTH, WIDTH, [8, 16], 2), as_loss),
        "BatchNorm1d without momentum": (partial(nn.BatchNorm1d, WIDTH, momentum=None), by_row),
        "Bilinear": (partial(nn.Bilinear, WIDTH, WIDTH, WIDTH), twice),
        "CrossEntropyLoss": (lambda: nn.CrossEntropyLoss(torch.rand(WIDTH)), as_loss),
        "GroupNorm": (partial(nn.GroupNorm, 4, WIDTH), by_row),
        "LSTM with projections": (partial(nn.LSTM, WIDTH, WIDTH, 2, bidirectional=True, proj_size=WIDTH // 2), once),
        "MultiheadAttention": (partial(nn.MultiheadAttention, WIDTH, 2), lambda layer, x: layer(x, x, x)),
        "ParameterDict": (lambda: nn.ParameterDict({"w": torch.eye(WIDTH)}), lambda layer, x: x @ layer["w"]),
        "ParameterList": (lambda: nn.ParameterList([torch.eye(WIDTH)]), lambda layer, x: x @ layer[0]),
        "Transformer": (partial(nn.Transformer, num_encoder_layers=1, num_decoder_layers=1, **TRANSFORMER), twice),
        "TransformerDecoder": (lambda: nn.TransformerDecoder(decoder(), 2), twice),
        "TransformerDecoderLayer": (decoder, twice),
        "TransformerEncoder": (lambda: nn.TransformerEncoder(encoder(), 2), once),
        "TransformerEncoderLayer": (encoder, once),
    }


def quantization_aware(layer, version=1):
    parts = nn.Sequential(quantization.QuantStub(), layer, quantization.DeQuantStub())
    parts.qconfig = quantization.get_default_qat_qconfig("x86", version)
    return quantization.prepare_qat(parts)


def fused(layer):
    norm = nn.BatchNorm2d(WIDTH) if isinstance(layer, nn.Conv2d) else nn.BatchNorm1d(WIDTH)
    return quantization_aware(quantization.fuse_modules_qat(nn.Sequential(layer, norm), ["0", "1"]))


CHANGES = {
    "orthogonal": parametrizations.orthogonal,
    "spectral_norm": parametrizations.spectral_norm,
    "weight_norm": parametrizations.weight_norm,
    "spectral_norm by a hook": nn.utils.spectral_norm,
    "weight_norm by a hook": nn.utils.weight_norm,
    "l1_unstructured": partial(prune.l1_unstructured, name="weight", amount=0.5),
    "random_unstructured": partial(prune.random_unstructured, name="weight", amount=0.5),
    "ln_structured": partial(prune.ln_structured, name="weight", amount=0.5, n=2, dim=0),
    "random_structured": partial(prune.random_structured, name="weight", amount=0.5, dim=0),
    "fake quantization": partial(quantization_aware, version=0),
    "fused fake quantization": quantization_aware,
    "fake quantization and batch norm": fused,
}


def model_with(make, call, is_called):
    model = NextToken(partial(Called, make, call))
    if is_called:
        next_token(model)
    return model


def cases():
    layers = of_torch()
    plain = {"Linear": (layers["Linear"][0], by_row), "Conv2d": layers["Conv2d"]}
    for name, (make, call) in plain.items():
        for words, change in CHANGES.items():
            layers[f"{name} with {words}"] = (lambda make=make, change=change: change(make())), call
    found = {}
    for name, layer in layers.items():
        fields = {"optimizer": plain_sgd} if name.startswith("sparse") else {}
        if "quantization" in name:
            advice = ("on one batch before the fit", {"model": partial(model_with, *layer, is_called=True)})
            fields["advice"] = dict.fromkeys(STRATEGIES, advice)
        # DDP also needs lazy layers to have run.
        found[name] = Case(partial(model_with, *layer, is_called=name.startswith("Lazy")), **fields)
    return found
