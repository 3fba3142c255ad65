"""A class-conditional diffusion transformer of ``diffusers`` on images of 8 by 8 pixels."""

from __future__ import annotations

from typing import Any

import torch
from diffusers import DDIMScheduler, DiTTransformer2DModel
from sklearn.datasets import load_digits
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

from lightning_dopt.contrib.inference.diffusion import Denoiser
from lightning_dopt.lightning import LightningDataModule, LightningModule

CLASSES = 10
"""Also the label of images without a class."""


def digits() -> tuple[Tensor, Tensor]:
    """Return the images in [-1, 1], shape (1797, 1, 8, 8), and their labels."""
    pixels, labels = load_digits(return_X_y=True)
    return torch.tensor(pixels, dtype=torch.float32).view(-1, 1, 8, 8) / 8 - 1, torch.tensor(labels)


class Digits(LightningDataModule):
    """scikit-learn's digits; the last 200 are for validation.

    Args:
        batch_size: Batch size of each rank.
    """

    def __init__(self, batch_size: int = 64) -> None:
        super().__init__()
        self.batch_size = batch_size

    def train_dataloader(self) -> DataLoader:
        """Shuffled."""
        return DataLoader(TensorDataset(*(t[:-200] for t in digits())), self.batch_size, shuffle=True)

    def val_dataloader(self) -> DataLoader:
        """In order."""
        return DataLoader(TensorDataset(*(t[-200:] for t in digits())), self.batch_size)


class DigitDiffusion(LightningModule):
    """Predicts the velocity of noised digits, given their class or, for a tenth of them, none.

    Args:
        blocks: Transformer blocks.
        width: Width of the hidden state, a multiple of 16.
        lr: Learning rate of AdamW; it falls to 0 along a cosine.
    """

    def __init__(self, blocks: int = 2, width: int = 48, lr: float = 3e-3) -> None:
        super().__init__()
        self.save_hyperparameters()
        self.lr = lr
        self.model = DiTTransformer2DModel(
            num_attention_heads=width // 16,
            attention_head_dim=16,
            in_channels=1,
            num_layers=blocks,
            sample_size=8,
            patch_size=2,
            num_embeds_ada_norm=CLASSES,
        )
        for block in self.model.transformer_blocks:  # each would drop other labels
            block.norm1.emb.class_embedder.dropout_prob = 0.0
        self.noising = self.scheduler(1000)

    @staticmethod
    def scheduler(steps: int) -> Any:
        """Return DDIM with this number of steps, from the highest level of noise on."""
        made = DDIMScheduler(
            beta_schedule="squaredcos_cap_v2", prediction_type="v_prediction", timestep_spacing="trailing"
        )
        made.set_timesteps(steps)
        return made

    def denoiser(self, labels: Tensor) -> Denoiser:
        """Return the network for these classes."""
        return lambda x, timestep: self.model(x, timestep.to(x.device).expand(len(x)), labels).sample

    def _loss(self, pictures: Tensor, labels: Tensor) -> Tensor:
        noise, levels = torch.randn_like(pictures), torch.randint(1000, labels.shape, device=labels.device)
        predicted = self.model(self.noising.add_noise(pictures, noise, levels), levels, labels).sample
        return nn.functional.mse_loss(predicted, self.noising.get_velocity(pictures, noise, levels))

    def training_step(self, batch: list[Tensor], batch_idx: int) -> Tensor:
        """The squared error of the velocity."""
        pictures, labels = batch
        loss = self._loss(pictures, labels.masked_fill(torch.rand(len(labels), device=labels.device) < 0.1, CLASSES))
        self.log("train/loss", loss, prog_bar=True)
        return loss

    def validation_step(self, batch: list[Tensor], batch_idx: int) -> None:
        """The same with all classes given."""
        self.log("val/loss", self._loss(*batch), sync_dist=True, prog_bar=True)

    def configure_optimizers(self) -> Any:
        """AdamW with a cosine schedule."""
        optimizer = torch.optim.AdamW(self.parameters(), self.lr)
        steps = int(self.trainer.estimated_stepping_batches)
        return [optimizer], [
            {"scheduler": torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, steps), "interval": "step"}
        ]
