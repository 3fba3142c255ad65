"""``dopt recipes run messages/diffcp``: DiffCP samples a sender's features from a few received numbers.

Reconstructed after Mao et al., arXiv 2409.19592; two crops of a digit stand in for the views of two cars. A diffusion transformer
gets the receiver's features, the sender's position and its short vector, all as channels. One network serves all lengths of the
vector. Needs the extra ``diffusion``.
"""

from __future__ import annotations

import torch
from diffusers import DiTTransformer2DModel
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, mse_loss, one_hot, pad

from lightning_dopt.compress import FP16, Compressor, Int4, Sign, TopK
from lightning_dopt.contrib import inference
from lightning_dopt.contrib.messages import FixedGraph, Messages

from ..diffusion import DigitDiffusion
from ..digits import CLASSES, Digits, mlp
from ..experiment import Row, command, fit
from .measured import Measured
from .views import held_out

MAP, FEATURES, POSITIONS, LENGTH = (2, 4, 4), 32, 3, 8


def send(values: Tensor, codec: Compressor | None) -> tuple[Tensor, float]:
    """Return what the receiver decodes of the sender's values, and the bytes per sample."""
    link = Messages(codec, FixedGraph([[0, 1], [0, 0]])).to(values.device).eval()
    return link(values[:, None].expand(-1, 2, -1)).messages[:, 0, 1], link.ledger.bytes / len(values)


class DiffCP(Measured):
    """A classifier of two agents' features, and two ways to restore the sender's: diffusion, and plain regression.

    The receiver sees the top two rows. The sender sees four rows, from row 2, 3 or 4 on. The decoders do not change the features.

    Args:
        width: Width of the transformer, a multiple of 16.
        lr: Learning rate of Adam.
    """

    def __init__(self, width: int = 48, lr: float = 5e-3) -> None:
        super().__init__(lr)
        self.near = nn.Sequential(mlp(16, 64, FEATURES), nn.Tanh())
        self.far = nn.Sequential(mlp(32 + POSITIONS, 64, FEATURES), nn.Tanh())
        self.head, self.alone = mlp(2 * FEATURES, 64, CLASSES), mlp(FEATURES, 64, CLASSES)
        self.extractors = nn.ModuleDict({way: mlp(FEATURES, 64, LENGTH) for way in ("diffusion", "regression")})
        self.regression = mlp(FEATURES + POSITIONS + LENGTH, 128, 128, FEATURES)
        self.condition = mlp(POSITIONS + LENGTH, 64, 2 * FEATURES)
        self.model = DiTTransformer2DModel(
            num_attention_heads=width // 16,
            attention_head_dim=16,
            in_channels=4 * MAP[0],
            out_channels=MAP[0],
            num_layers=1,
            sample_size=MAP[1],
            patch_size=2,
            num_embeds_ada_norm=POSITIONS,
        )
        self.model.transformer_blocks[0].norm1.emb.class_embedder.dropout_prob = 0.0
        self.noising = DigitDiffusion.scheduler(1000)

    def perceive(self, pixels: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        """Return the features of the receiver and of the sender, and the sender's random position, one-hot."""
        shift = torch.randint(POSITIONS, (len(pixels),), device=pixels.device)
        crop = pixels.gather(1, 8 * (2 + shift[:, None]) + torch.arange(32, device=pixels.device))
        position = one_hot(shift, POSITIONS).float()
        return self.near(pixels[:, :16]), self.far(torch.cat([crop, position], 1)), position

    def velocity(self, noisy: Tensor, levels: Tensor, own: Tensor, position: Tensor, vector: Tensor) -> Tensor:
        """Return the transformer's prediction for noisy features of the sender."""
        channels = torch.cat([noisy, own, self.condition(torch.cat([position, vector], 1))], 1)
        levels = levels.to(noisy.device).expand(len(noisy))
        return self.model(channels.view(len(noisy), -1, *MAP[1:]), levels, position.argmax(1)).sample.flatten(1)

    def restore(self, way: str, own: Tensor, position: Tensor, vector: Tensor, steps: int = 5) -> Tensor:
        """Return the sender's features as the receiver restores them from the first numbers of a vector."""
        vector = pad(vector, (0, LENGTH - vector.shape[1]))
        if way == "regression":
            return self.regression(torch.cat([own, position, vector], 1))
        scheduler, noise = DigitDiffusion.scheduler(steps), torch.randn_like(own)
        return inference.sample(lambda x, level: self.velocity(x, level, own, position, vector), scheduler, noise)

    def measure(self, batch: list[Tensor]) -> dict[str, Tensor]:
        """Return the sum of the losses of both classifiers and both decoders."""
        pixels, labels = batch
        own, other, position = self.perceive(pixels)
        loss = cross_entropy(self.head(torch.cat([own, other], 1)), labels)
        own, other, device = own.detach(), other.detach(), pixels.device
        loss = loss + cross_entropy(self.alone(own), labels)
        kept = torch.arange(LENGTH, device=device) < 2 ** torch.randint(4, (len(pixels), 1), device=device)
        vectors = {way: extractor(other) * kept for way, extractor in self.extractors.items()}
        noise, levels = torch.randn_like(other), torch.randint(1000, labels.shape, device=device)
        predicted = self.velocity(
            self.noising.add_noise(other, noise, levels), levels, own, position, vectors["diffusion"]
        )
        diffusion = mse_loss(predicted, self.noising.get_velocity(other, noise, levels))
        regression = mse_loss(self.restore("regression", own, position, vectors["regression"]), other)
        return {"loss": loss + diffusion + regression, "diffusion": diffusion, "regression": regression}


@torch.no_grad()
def table(module: DiffCP, batch: list[Tensor]) -> list[Row]:
    """Return accuracy and bytes for each way to send the features."""
    own, other, position = module.eval().perceive(batch[0])

    def row(name: str, features: Tensor | None, sent: float) -> Row:
        logits = module.alone(own) if features is None else module.head(torch.cat([own, features], 1))
        return {"message": name, "bytes": sent, "right, %": 100 * float((logits.argmax(1) == batch[1]).float().mean())}

    codecs = {"features": None, "Int4": Int4(), "Sign": Sign(), "TopK, 2 of 32": TopK(2 / FEATURES)}
    rows = [row("none", None, 0), *(row(name, *send(other, codec)) for name, codec in codecs.items())]
    for way, name in {"diffusion": "DiffCP", "regression": "regression"}.items():
        for length in (2, 4, 8):
            vector, sent = send(module.extractors[way](other)[:, :length], FP16())
            rows.append(row(f"{name}, {length} numbers", module.restore(way, own, position, vector), sent))
        rows.append(
            row(f"{name}, vector of another sample", module.restore(way, own, position, vector.roll(1, 0)), sent)
        )
    return rows


def compare(seed: int, steps: int = 900) -> list[Row]:
    """Train, and measure on other images.

    Args:
        seed: Seed of weights and noise.
        steps: Steps of training, with 64 images each.
    """
    module = DiffCP()
    fit(module, Digits(64), steps)
    return table(module, held_out(2))


if __name__ == "__main__":
    command(compare)
