"""What a resumed run begins with, and the batches that it takes. Neither depends on the rule by which it continues."""

import hashlib

import torch
from lightning.pytorch import Callback
from torch.utils._pytree import tree_leaves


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
