"""What a resumed run begins with, and the batches that it takes. Neither depends on the rule by which it continues."""

import hashlib
import json
from pathlib import Path

import torch
from lightning.pytorch import Callback
from torch.nn.functional import mse_loss
from torch.nn.utils import vector_to_parameters
from torch.utils._pytree import tree_leaves

from tests.releases.families import batches
from tests.support.trainer_tools import flat


def digest(value):
    leaves = [leaf.tolist() if torch.is_tensor(leaf) else leaf for leaf in tree_leaves(value)]
    return hashlib.sha256(repr(leaves).encode()).hexdigest()[:12]


def of_replica(module, optimizers, step):
    states = [optimizer.state_dict()["state"] for optimizer in optimizers]
    return {"weights": digest(dict(module.named_parameters())), "optimizers": digest(states), "step": step}


class Beginning(Callback):
    """Leaves its notes in the module, as ``beginning``."""

    def on_train_batch_start(self, trainer, module, batch, batch_idx):
        if not hasattr(module, "beginning"):
            module.beginning = of_replica(module, trainer.optimizers, trainer.global_step)
        module.beginning["batches"] = digest([module.beginning.get("batches"), batch])


@torch.no_grad()
def loss_ratio(module, stored):
    """Return the loss of a module as a multiple of that with the flat weights that its own release has ended with."""
    inputs, targets = (tensor.to(module.dtype) for tensor in batches().dataset.tensors)
    if "batches" not in module.beginning:  # plain loops learn another function
        targets = inputs[:, :1]
    own = mse_loss(module(inputs), targets)
    vector_to_parameters(torch.tensor(stored, dtype=module.dtype), module.parameters())
    return float(own / mse_loss(module(inputs), targets))


def result(module, name):
    """Return what a rank reports of a run in the present folder. Only a resumed one has stored weights beside it."""
    found = {"weights": flat(module).tolist(), "beginning": module.beginning}
    if (file := Path("../weights.json")).exists():
        found["loss_ratio"] = loss_ratio(module, json.loads(file.read_text())[name])
    return found
