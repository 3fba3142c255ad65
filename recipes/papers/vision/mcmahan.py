"""``dopt recipes run vision/mcmahan``: the rounds of FedAvg to 97 % on MNIST with 100 clients, next to the published ones.

The protocol is that of table 1 in McMahan et al. (arXiv 1602.05629): a network with two hidden layers of 200 units, ten clients in
a round, one local epoch, and batches of ten. A non-IID client has two shards of the images sorted by digit. As in the paper, the
accuracy is that on the test images. The paper tunes the learning rate and interpolates between rounds. Here the first round at
the target counts, and several rates are tried only if ``--lr`` lists them.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal

import torch
from lightning.pytorch import LightningModule
from torch import Tensor, nn
from torch.nn import functional

import lightning_dopt as dopt

from ..._common.loading import memory_loader
from ...vision.data import ImageData, PictureSet
from ..experiment import Row, command

Split = Literal["iid", "shards"]
CLIENTS = 100
PUBLISHED = {"iid": 87, "shards": 664}


def network() -> nn.Module:
    """Return the paper's 2NN, which has 199,210 weights."""
    return nn.Sequential(
        nn.Flatten(), nn.Linear(784, 200), nn.ReLU(), nn.Linear(200, 200), nn.ReLU(), nn.Linear(200, 10)
    )


class TwoLayers(LightningModule):
    """Trains the 2NN with plain SGD."""

    def __init__(self, lr: float = 0.1) -> None:
        super().__init__()
        self.lr = lr
        self.model = network()

    def training_step(self, batch: Sequence[Tensor]) -> Tensor:
        """Return the mean loss."""
        return functional.cross_entropy(self.model(batch[0]), batch[1])

    def validation_step(self, batch: Sequence[Tensor]) -> None:
        """Log the share of right answers."""
        self.log("accuracy", (self.model(batch[0]).argmax(1) == batch[1]).double().mean())

    def configure_optimizers(self) -> torch.optim.Optimizer:
        """Return SGD."""
        return torch.optim.SGD(self.parameters(), self.lr)


def mnist(root: str, download: bool = False) -> list[PictureSet]:
    """Return the images for training and test, with pixels from 0 to 1."""
    data = ImageData("mnist", root, download, image_size=28)
    data.prepare_data()
    data.setup("fit")
    sets = (data.train_dataloader().dataset, data.val_dataloader().dataset)
    return [PictureSet(each.pictures, each.targets, torch.zeros(1), torch.ones(1)) for each in sets]


def shards(labels: Tensor, seed: int) -> list[Tensor]:
    """Give each client two random shards of the samples sorted by class."""
    pieces = labels.argsort(stable=True).tensor_split(2 * CLIENTS)
    pairs = torch.randperm(len(pieces), generator=torch.Generator().manual_seed(seed)).view(CLIENTS, 2)
    return [torch.cat([pieces[first], pieces[second]]) for first, second in pairs]


def compare(
    seed: int,
    root: str = "data",
    download: bool = False,
    split: Split | None = None,
    lr: tuple[float, ...] = (0.1,),
    rounds: int = 1000,
) -> list[Row]:
    """Count the rounds.

    Args:
        seed: Decides the first weights, the clients' images and the draws.
        root: The folder with the files of MNIST.
        download: Fetch them if they are missing.
        split: Only this row.
        lr: The learning rates to try.
        rounds: The most rounds of a run.
    """
    train, test = mnist(root, download)
    loaders = (memory_loader(train, 10, 0, torch.utils.data.RandomSampler(train)), memory_loader(test, 1000, 0))
    methods = {"FedAvg": dopt.plans.fedavg(fraction=0.1, counts="data")}
    protocol = {
        "ranks": CLIENTS,
        "local_epochs": 1,
        "rounds": rounds,
        "metric": "accuracy",
        "mode": "max",
        "target": 0.97,
    }
    rows: list[Row] = []
    splits = [split] if split else PUBLISHED
    for name in splits:
        partition = "iid" if name == "iid" else shards(train.targets, seed)
        result = dopt.compare(TwoLayers, loaders, methods, partition=partition, lr=lr, seeds=[seed], **protocol)
        (needed,) = result.scores("FedAvg")
        rows.append({"clients": name, **result.best("FedAvg"), "rounds to 97 %": needed, "published": PUBLISHED[name]})
    return rows


if __name__ == "__main__":
    command(compare, seeds=1)
