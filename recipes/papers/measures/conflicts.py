"""``dopt recipes run measures/conflicts``: how often the gradients of two tasks conflict, by the share trained.

"Proactive Gradient Conflict Mitigation in Multi-Task Learning: A Sparse Training Perspective" (arXiv 2411.18615). Two
overlaid digits stand in for the paper's tasks, and the encoder of a small autoencoder for its pretrained network.

Unlike in the paper the heads are masked, too.
"""

from __future__ import annotations

from itertools import product
from statistics import fmean

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, mse_loss, pad

import lightning_dopt as dopt
from lightning_dopt.callbacks import GradientReport
from lightning_dopt.lightning import Callback, Trainer

from ..digits import CLASSES, Classifier, Digits, digits, mlp
from ..experiment import QUIET, Row, command

_WIDE = 8 * 12


def overlaid(pixels: Tensor) -> Tensor:
    """Return images of 8 by 12 pixels: each digit on the left, and the one before it in the batch on the right."""
    pictures = pixels.view(-1, 8, 8)
    return torch.maximum(pad(pictures, (0, 4)), pad(pictures.roll(1, 0), (4, 0))).flatten(1)


class TwoTasks(Classifier):
    """Even ranks learn the left digit, odd ranks the right one, with shared layers and ten logits for each task.

    Args:
        lr: Learning rate of Adam.
        pretraining: Steps in which the shared layers learn to reconstruct the images, when the module is made.
    """

    def __init__(self, lr: float = 0.01, pretraining: int = 100) -> None:
        net, pixels = mlp(_WIDE, 64, 32, 2 * CLASSES), digits()[0]
        autoencoder = nn.Sequential(net[:-1], nn.Linear(32, _WIDE))
        optimizer = torch.optim.Adam(autoencoder.parameters(), 0.01)
        for chosen in torch.randint(len(pixels), (pretraining, 64)):
            pictures = overlaid(pixels[chosen])
            mse_loss(autoencoder(pictures), pictures).backward()  # type: ignore[no-untyped-call]
            optimizer.step()
            optimizer.zero_grad()
        super().__init__(net, lr)
        self.report = GradientReport(2)

    def configure_callbacks(self) -> Callback:
        """The report that compares the ranks."""
        return self.report

    def training_step(self, batch: list[Tensor], batch_idx: int) -> Tensor:
        """Return the loss of this rank's task."""
        task = self.global_rank % 2
        return cross_entropy(self(overlaid(batch[0])).chunk(2, 1)[task], batch[1].roll(task))

    def validation_step(self, batch: list[Tensor], batch_idx: int) -> None:
        """Log the means over both tasks, and ``val/conflicts``, the share of the measured steps with a conflict."""
        logits = torch.cat(self(overlaid(batch[0])).chunk(2, 1))
        labels = torch.cat([batch[1], batch[1].roll(1)])
        found = {"val/loss": cross_entropy(logits, labels), "val/accuracy": (logits.argmax(1) == labels).float().mean()}
        self.log_dict(found, prog_bar=True, sync_dist=True)
        if conflicts := self.report.findings.values.get("negative_cosines"):
            self.log("val/conflicts", fmean(conflicts), prog_bar=True, sync_dist=True)


def compare(
    seed: int,
    steps: int = 200,
    ratios: tuple[float, ...] = (1.0, 0.3),
    rates: tuple[float, ...] = (0.003, 0.01, 0.03, 0.1),
) -> list[Row]:
    """Train on two processes, with each share of every neuron's weights and each learning rate."""
    rows: list[Row] = []
    for ratio, lr in product(ratios, rates):
        torch.manual_seed(seed)
        plan = dopt.Plan([dopt.Sync(what="gradients")], corrections=[dopt.NeuronMask(ratio)])
        options = {"devices": 2, "max_steps": steps, "val_check_interval": steps, "check_val_every_n_epoch": None}
        trainer = Trainer(**QUIET | options, strategy=dopt.ReplicaStrategy(plan=plan, start_method="fork"))
        trainer.fit(TwoTasks(lr), Digits())
        found = {name: 100 * float(trainer.callback_metrics[f"val/{name}"]) for name in ("conflicts", "accuracy")}
        name = f"{100 * ratio:g} %"
        rows.append(
            {"trained": name, "lr": lr, "% of steps with a conflict": found["conflicts"], "% right": found["accuracy"]}
        )
    return rows


if __name__ == "__main__":
    command(compare)
