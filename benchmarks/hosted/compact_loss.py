"""``python -m benchmarks.hosted.compact_loss TEXT``: what compressed returns and compact snapshots cost in loss.

Two machines train a small transformer on the characters of a text, through the real protocol on a virtual clock. One joins
late, then loses its link, and later both do. The model counts as small, so that it travels whole, or as large.
"""

from __future__ import annotations

import argparse
import math
from pathlib import Path
from statistics import mean
from unittest import mock

import torch
from torch import Tensor, nn

from benchmarks.hosted.large_models import store
from lightning_dopt import plans
from lightning_dopt.outer import roles_of
from lightning_dopt.sites import reunion
from tests.support.virtual_host import HostBucket, train_at_host
from tests.support.virtual_sites import Run

STEPS, BATCH, CONTEXT, WIDTH = 600, 16, 32, 48
LATE, ONE_AWAY, BOTH_AWAY = 60, (150, 270), (380, 500)
"""In steps, which take one second."""
UPLOAD = 30
"""Steps that the slow upload of a return takes."""


class Transformer(nn.Module):
    """Two layers that predict the next byte of ASCII text."""

    def __init__(self) -> None:
        super().__init__()
        self.tokens = nn.Embedding(128, WIDTH)
        self.positions = nn.Embedding(CONTEXT, WIDTH)
        self.layers = nn.ModuleList(
            nn.TransformerEncoderLayer(WIDTH, 2, 4 * WIDTH, 0.0, batch_first=True, norm_first=True) for _ in range(2)
        )
        self.head = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 128))

    def forward(self, rows: Tensor) -> Tensor:
        """Return the loss."""
        hidden = self.tokens(rows[:, :-1]) + self.positions.weight
        for layer in self.layers:
            hidden = layer(hidden, nn.Transformer.generate_square_subsequent_mask(CONTEXT), is_causal=True)
        return nn.functional.cross_entropy(self.head(hidden).flatten(0, 1), rows[:, 1:].flatten())


class Machine:
    """The steps of one machine, on the tensors that the protocol gives it."""

    def __init__(self, rows: Tensor, seed: int) -> None:
        self.rows = rows
        self.seed = seed
        self.model = Transformer()
        self.optimizer = torch.optim.AdamW(self.model.parameters())

    def __call__(self, number: int, tensors: dict[str, Tensor], step: int) -> None:
        """Take a step with a warm-up and a linear decay."""
        for name, parameter in self.model.named_parameters():
            parameter.data = tensors[name]
        self.optimizer.param_groups[0]["lr"] = 5e-3 * min(step / 30, 1.1 - step / STEPS)
        generator = torch.Generator().manual_seed(hash((self.seed, number, step)) % 2**31)
        self.model(self.rows[torch.randint(len(self.rows), (BATCH,), generator=generator)]).backward()
        self.optimizer.step()
        self.optimizer.zero_grad()


def final_loss(text: Tensor, seed: int, is_large: bool, upload: float = 0.0) -> float:
    """Train, and return the loss on the last twentieth of the text."""
    cut = len(text) * 19 // 20
    torch.manual_seed(seed)
    model = Transformer()

    def tensors() -> dict[str, Tensor]:
        return {name: parameter.detach().clone() for name, parameter in model.named_parameters()}

    run = Run(plans.slow_link(scale_tables=False), STEPS, tensors=tensors, bucket=HostBucket(), watches=False)
    for fragment in run.layout.fragments:
        fragment.sender = fragment.sender._replace(inner="adam", roles=roles_of(model))
    uploaded = set()

    def size(key: str, length: int) -> float:
        is_upload = key.startswith("alone-parts/") and key not in uploaded
        uploaded.add(key)
        return 1e6 * upload / 4 if is_upload else 0.0

    links = [{"outages": outages, "rate": 1e6, "size": size} for outages in ([BOTH_AWAY], [ONE_AWAY, BOTH_AWAY])]
    machines = [Machine(text[:cut].unfold(0, CONTEXT + 1, 1), seed) for _ in links]
    with mock.patch.object(reunion, "IN_MEMORY", run.layout.snapshot_bytes - 1 if is_large else math.inf):
        sites = train_at_host(run, [1.0, 1.0], links, [0, LATE], train=machines)
    assert sum("was merged" in line for line in run.said) == 3, run.warnings
    assert any(record.get("compact") for record in run.records) == is_large
    model.load_state_dict(sites[0].weights.tensors)
    with torch.no_grad():
        return float(model(text[cut:].unfold(0, CONTEXT + 1, CONTEXT)))


def main() -> None:
    """Compare the two forms for each seed."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("text", type=Path, help="a text file, such as Tiny Shakespeare")
    parser.add_argument("--seeds", type=int, default=3)
    options = parser.parse_args()
    text = torch.tensor(list(options.text.read_bytes())) % 128
    methods = {
        "whole models, without delay": (False, 0),
        "compressed returns and compact snapshots, without delay": (True, 0),
        f"the same, and each return takes {UPLOAD} steps to upload": (True, UPLOAD),
    }
    losses: dict[str, list[float]] = {name: [] for name in methods}
    for seed in range(options.seeds):
        for name, method in methods.items():
            losses[name].append(final_loss(text, seed, *method))
            print(f"seed {seed}, {name}: {losses[name][-1]:.4f}", flush=True)
    whole = mean(next(iter(losses.values())))
    rows = [
        [name, ", ".join(f"{loss:.4f}" for loss in found), f"{100 * (mean(found) / whole - 1):+.2f} %"]
        for name, found in losses.items()
    ]
    columns = ["method", "validation loss of each seed", "mean, against whole models"]
    store("compact_loss", columns, rows, f"{options.seeds} seeds", "TEXT")


if __name__ == "__main__":
    main()
