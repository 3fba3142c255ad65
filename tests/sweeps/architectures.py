"""The families that the contracts of pipelines and of low-rank layers use too."""

from functools import partial

import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import default_collate

from tests.lowrank.families import FAMILIES
from tests.sweeps.cases import Case

SAMPLES = 8


def without_noise(name):
    """Build a model that draws no random numbers, and in which no sample sees another."""
    torch.manual_seed(0)
    model = FAMILIES[name][0]()
    for part in model.modules():
        if isinstance(part, nn.Dropout):
            part.p = 0.0
        if isinstance(part, nn.BatchNorm2d):
            part.eval()
        for holder in (part, getattr(part, "config", part)):
            for key, value in vars(holder).items():
                if "drop" in key and isinstance(value, float):
                    setattr(holder, key, 0.0)
    return model


def sample(name, index):
    """Texts have different lengths, and every other one is padded on the left."""
    made = {key: value[index % 2].clone() for key, value in FAMILIES[name][1].items()}
    for key, value in made.items():
        if value.is_floating_point():
            made[key] = value.roll(index, -1)
    if "input_ids" in made:
        mask = torch.arange(10) < 10 - index % 5
        if index % 2 and "pixel_values" not in made:
            mask = mask.flip(0)
        made["attention_mask"] = mask.long()
        made["labels"] = made["input_ids"].masked_fill(~mask, -100)
    return made


def loss_on(model, batch):
    output = model(**batch)
    if "labels" in batch:
        return output.loss
    logits = getattr(output, "logits", output).flatten(0, -2)
    return cross_entropy(logits, torch.ones(len(logits), dtype=torch.int64))


def loss(name, model):
    return loss_on(model, default_collate([sample(name, int(index)) for index in torch.randint(SAMPLES, (4,))]))


def cases():
    return {name: Case(partial(without_noise, name), partial(loss, name), is_large=True) for name in FAMILIES}
