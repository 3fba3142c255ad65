"""Split experts, their placement, and three degrees of sharding.

``python -m benchmarks.strategies.sharded.experts [chunks] [placement] [degrees]``

``chunks`` and ``degrees`` run on two nodes of ``dopt slow``. Results go to ``docs/_data/results/experts.json``.
"""

from __future__ import annotations

import os
import statistics
import time
from functools import cache
from itertools import pairwise
from typing import Any

import lightning as L  # noqa: N812
import torch
from lightning.pytorch.strategies import DDPStrategy
from torch import Tensor
from torch.utils.data import DataLoader

import lightning_dopt as dopt
from benchmarks.support.behind_links import Found, Part, main, trainer
from lightning_dopt.strategies.sharded.experts import record_routes
from lightning_dopt_command import slow
from recipes.llm import ByteGPT
from recipes.llm.data import text_files


@cache
def _text() -> Tensor:
    return torch.frombuffer(
        bytearray(b"".join(path.read_bytes() for path in text_files(None, None)[:150])), dtype=torch.uint8
    )


def windows(count: int, length: int, seed: int, held_out: bool = False) -> Tensor:
    """Return random pieces of the standard library's source, from its first nine tenths or from the last."""
    cut = len(_text()) * 9 // 10
    text = _text()[cut:] if held_out else _text()[:cut]
    starts = torch.randint(len(text) - length, (count, 1), generator=torch.Generator().manual_seed(seed))
    return text[starts + torch.arange(length)].long()


class Mixture(L.LightningModule):
    """A Mixtral on bytes with eight experts, two for each token, and the balancing loss."""

    def __init__(self, layers: int, width: int, hidden: int, seed: int = 0) -> None:
        import transformers

        super().__init__()
        torch.manual_seed(seed)
        library: Any = transformers
        sizes = {"num_hidden_layers": layers, "hidden_size": width, "intermediate_size": hidden, "vocab_size": 256}
        balanced = {"output_router_logits": True, "router_aux_loss_coef": 0.02, "use_cache": False}
        config = library.MixtralConfig(num_attention_heads=2, num_key_value_heads=2, **sizes, **balanced)
        self.model = library.MixtralForCausalLM(config)

    def training_step(self, batch: Tensor, batch_idx: int) -> Tensor:
        """The loss."""
        loss: Tensor = self.model(batch, labels=batch).loss
        return loss

    def configure_optimizers(self) -> torch.optim.Optimizer:
        """AdamW."""
        return torch.optim.AdamW(self.parameters(), 3e-3)


class Steps(L.Callback):
    """Notes the time and the bytes that this node has sent after each optimizer step."""

    def __init__(self) -> None:
        self.marks: list[tuple[float, int]] = []

    def on_train_batch_end(self, trainer: L.Trainer, *_: Any) -> None:
        """Note them."""
        if trainer.global_step > len(self.marks):
            trainer.strategy.barrier()
            self.marks.append((time.perf_counter(), slow.interface_bytes()[0]))

    def per_step(self) -> tuple[list[float], float]:
        """Return the milliseconds of all steps but the first, and their mean megabytes."""
        times, sent = zip(*self.marks, strict=True)
        megabytes = (sent[-1] - sent[0]) / (len(sent) - 1) / 1e6
        return [1e3 * (end - start) for start, end in pairwise(times)], megabytes


def chunks() -> Found:
    """Time steps with 2,048 tokens on each rank."""

    def split(**options: Any) -> dopt.ShardedStrategy:
        return dopt.ShardedStrategy(split="experts", after_forward="keep", **options)

    strategies = {
        "DDP": DDPStrategy,
        "experts": split,
        "experts, `chunks=2`": lambda: split(chunks=2),
        "experts, `chunks=4`": lambda: split(chunks=4),
        "experts, `chunks=8`": lambda: split(chunks=8),
        'experts, `chunks="auto"`': lambda: split(chunks="auto"),
        "experts, `chunks=2`, `Int8(block=64)`": lambda: split(chunks=2, activations=dopt.Int8(block=64)),
    }
    rows = []
    for name, make in strategies.items():
        steps, strategy = Steps(), make()
        data: Any = windows(16 * 6, 128, int(os.environ["RANK"]))
        trainer(strategy, max_steps=6, callbacks=[steps]).fit(Mixture(2, 128, 512), DataLoader(data, 16))
        ms, megabytes = steps.per_step()
        chosen = f" (takes {strategy.experts.chunks})" if "auto" in name else ""
        rows.append(
            [name + chosen, f"{statistics.median(ms):.0f}", f"{min(ms):.0f} to {max(ms):.0f}", f"{megabytes:.1f}"]
        )
    columns = ["strategy", "ms per step", "minimum to maximum", "MB per step and node"]
    return {"columns": columns, "rows": rows, "spread": "median of five steps of one run"}


def placement(ranks: int = 4, steps: int = 200) -> Found:
    """Train on one process, place the experts by training text, and count on held-out text."""
    found: dict[str, list[tuple[float, ...]]] = {}
    for seed in range(3):
        module = Mixture(4, 32, 32, seed)
        optimizer = module.configure_optimizers()
        for batch in windows(8 * steps, 64, seed).split(8):
            module.training_step(batch, 0).backward()
            optimizer.step()
            optimizer.zero_grad()
        with torch.no_grad():
            with record_routes(module) as seen:
                module.model(windows(128, 64, seed))
            with record_routes(module) as unseen:
                module.model(windows(128, 64, seed, held_out=True))
        placements = {"in order": seen.in_order(ranks)}
        placements |= {f"`max_load={bound}`": seen.place(ranks, bound, starts=4) for bound in (1.25, ranks)}
        for name, placed in placements.items():
            owners = placed.gather(1, unseen.choices.flatten(1)).view_as(unseen.choices)
            home = torch.arange(owners.shape[1])[:, None] * ranks // owners.shape[1]
            copies = sum(((owners == rank) & (home != rank)).any(-1).float().mean() for rank in range(ranks))
            found.setdefault(name, []).append((100 * unseen.crossings(placed), unseen.load(placed), float(copies)))
    rows = [
        [name, *(_spread(values, digits) for values, digits in zip(zip(*seeds, strict=True), (0, 2, 2), strict=True))]
        for name, seeds in found.items()
    ]
    columns = ["placement", "crossings, %", "load of the busiest rank", "copies sent per token and layer"]
    return {"columns": columns, "rows": rows, "spread": "mean and range of three seeds"}


def _spread(values: tuple[float, ...], digits: int) -> str:
    return f"{statistics.mean(values):.{digits}f} ({min(values):.{digits}f} to {max(values):.{digits}f})"


def degrees() -> Found:
    """Count the bytes between two nodes of four ranks, with the codecs of ZeRO++."""
    codecs: dict[str, Any] = {"weights": dopt.Int8(2048), "gradients": dopt.Int4(256), "find_unused_parameters": False}
    strategies: dict[str, dict[str, Any]] = {
        "ZeRO++": {"hops": 2, "after_forward": "node"},
        "`weight_degree=2`, `gradient_degree=4`": {"weight_degree": 2, "gradient_degree": 4},
    }
    rows = []
    for name, options in strategies.items():
        row = [name]
        for batches in (1, 4):
            steps, module = Steps(), ByteGPT(2, 2, 256, 16)
            data: Any = windows(3 * batches, 16, int(os.environ["RANK"]))
            strategy = dopt.ShardedStrategy(**codecs, **options)
            made = trainer(
                strategy, max_steps=3, accumulate_grad_batches=batches, callbacks=[steps], limit_val_batches=0
            )
            made.fit(module, DataLoader(data, 1))
            row += [f"{steps.per_step()[1]:.1f}", f"{strategy.ledger.bytes / 3e6:.1f}"]
        rows.append(row)
    kinds = ("MB that leave a node", "MB that a rank sends")
    columns = ["strategy", *(f"{batches}: {kind}" for batches in ("1 batch", "4 batches") for kind in kinds)]
    return {"columns": columns, "rows": rows, "spread": "mean of the steps of one run"}


PARTS = {
    "chunks": Part(chunks, mbit=200.0),
    "placement": Part(placement, timed=False),
    "degrees": Part(degrees, mbit=10_000.0, per_node=4, timed=False),
}

if __name__ == "__main__":
    main("benchmarks.strategies.sharded.experts", PARTS, __doc__)
