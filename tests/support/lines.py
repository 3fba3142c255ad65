"""A model with one weight, which shows the data that it was trained on."""

import torch
from lightning.pytorch import LightningModule
from torch.utils.data import DataLoader, TensorDataset


class Line(LightningModule):
    def __init__(self, lr=0.1, optimizer="SGD", config=None):
        super().__init__()
        self.save_hyperparameters()
        self.layer = torch.nn.Linear(1, 1, bias=False)
        torch.nn.init.zeros_(self.layer.weight)

    @property
    def slope(self):
        return self.layer.weight.item()

    def forward(self, x):
        return self.layer(x)

    def training_step(self, batch, index):
        return (self(batch[0]) - batch[1]).square().mean()

    def validation_step(self, batch, index):
        self.log("val_loss", self.training_step(batch, index), sync_dist=True)

    def configure_optimizers(self):
        return getattr(torch.optim, self.hparams.optimizer)(self.parameters(), self.hparams.lr)


def points(slope, scale=1.0):
    """Return eight batches of points on a line."""
    x = scale * torch.linspace(0.9, 1.1, 32).unsqueeze(1)
    return DataLoader(TensorDataset(x, slope * x), batch_size=4, shuffle=True)
