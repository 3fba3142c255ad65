"""One machine of the job for GPUs: a compiled Llama in bf16-mixed, with clipping, a warm-up and a cosine. ``make gpu`` starts it.

On other devices the same job runs in float32, and is not compiled.
"""

from __future__ import annotations

import argparse
import importlib
import json
import math
import os
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from lightning.pytorch import Callback, LightningModule, Trainer, seed_everything
from lightning.pytorch.strategies import DDPStrategy
from torch import Tensor
from torch.nn import functional
from torch.utils.data import DataLoader, DistributedSampler

import lightning_dopt as dopt
from benchmarks.gpu.ranks import MOCK
from benchmarks.stopwatch import baselines, machines
from lightning_dopt._utils.tensors import synchronize
from recipes._common.decay import parameter_groups
from recipes.llm.llama import Llama
from recipes.llm.model import warmup_cosine

HOOK_RANK = 8
HELD_OUT_BATCHES = 32
ALONE, DDP, HOOK = "one machine", "DDP in bf16", f"PowerSGD hook of rank {HOOK_RANK}"
STRATEGIES: dict[str, Callable[[], Any]] = {
    ALONE: lambda: "auto",
    # All machines have the same seed, so DDP need not send its first weights.
    DDP: lambda: DDPStrategy(init_sync=False, broadcast_buffers=False, gradient_as_bucket_view=True),
    HOOK: lambda: DDPStrategy(init_sync=False, broadcast_buffers=False, bucket_cap_mb=baselines.ONE_BUCKET),
    "slow_link": lambda: "slow_link",
    "adaptive_ddp": lambda: "adaptive_ddp",
    "8 steps in 4 bits": lambda: dopt.SlowLinkStrategy(8, fragments=4),
    "32 steps in 1 bit": lambda: dopt.SlowLinkStrategy(32, fragments=4, bits=1),
    "Nesterov(0.7, 0.7)": lambda: dopt.SlowLinkStrategy(8, fragments=4, outer=dopt.Nesterov(0.7, 0.7)),
}
_CHOICES = ("comm/sync_every", "comm/bits", "comm/bytes_per_step")
"""The metrics that show which settings an adaptive strategy has reached."""


class Size(NamedTuple):
    """A Llama with heads of 64 numbers, and the sequences of a step on all machines together."""

    width: int
    layers: int
    vocabulary: int
    context: int
    batch: int


@dataclass(frozen=True)
class Run:
    """A fit.

    Attributes:
        device: As the Trainer's accelerator.
        size: The model and its batch.
        steps: Optimizer steps.
        strategy: A key of :data:`STRATEGIES`.
        machines: Those that share the batch.
        rate: The peak learning rate.
        muon: Whether Muon trains the matrices of the blocks, in place of AdamW.
        corpus: A file of ``corpus.py``. Without one, the tokens are random and nothing is validated.
        meeting: A file by which two fits that never talk begin their timed steps together.
    """

    device: str
    size: Size
    steps: int
    strategy: str = ALONE
    machines: int = 1
    rate: float = 1e-3
    muon: bool = False
    corpus: str | None = None
    meeting: str | None = None

    def measure(self, seconds: float, link: machines.Link | None = None) -> dict[str, Any]:
        """Run it in processes of its own, and return its figures."""
        return machines.run(__name__, [json.dumps(asdict(self))], self.machines, link, seconds)


class Model(Llama):
    """The Llama of the recipes, whose output layer is compiled together with its loss."""

    def __init__(self, size: Size, rate: float = 1e-3, muon: bool = False) -> None:
        hidden = round(size.width * 8 / 3 / 128) * 128
        super().__init__(size.vocabulary, size.layers, size.width // 64, size.width, hidden, size.context, rate)
        self.muon = muon
        self.score: Callable[[Tensor, Tensor], Tensor] = self._score

    def compile_parts(self) -> None:
        """Compile each block alone, so that all share one compilation and gradients leave during the backward pass."""
        torch._dynamo.config.optimize_ddp = False
        for block in self.layers:
            block.compile(dynamic=False)
        self.score = torch.compile(self._score, dynamic=False)

    def _score(self, x: Tensor, targets: Tensor) -> Tensor:
        return functional.cross_entropy(self.head(self.norm(x)).flatten(0, 1), targets.flatten())

    def _loss(self, batch: Tensor) -> Tensor:
        tokens = batch.long()
        x = self.embedding(tokens[:, :-1])
        for block in self.layers:
            x = block(x, self.cos, self.sin)
        return self.score(x, tokens[:, 1:])

    def configure_gradient_clipping(self, *_: Any, **__: Any) -> None:
        """Lightning would refuse to clip for a fused optimizer, although bfloat16 has no loss scale."""
        torch.nn.utils.clip_grad_norm_(self.parameters(), self.trainer.gradient_clip_val or math.inf)

    def configure_optimizers(self) -> Any:
        options: dict[str, Any] = {"lr": self.lr, "betas": (0.9, 0.95)}
        groups = parameter_groups(self, 0.1)
        optimizer: torch.optim.Optimizer
        if self.muon:
            from timm.optim import Muon

            matrices, vectors = groups
            tables = [self.embedding.weight, self.head.weight]
            blocks = [weight for weight in self.layers.parameters() if weight.dim() == 2]
            groups = [matrices | {"params": blocks}, matrices | {"params": tables, "use_fallback": True}, vectors]
            optimizer = Muon(groups, nesterov=True, adjust_lr_fn="match_rms_adamw", **options)
        else:
            optimizer = torch.optim.AdamW(groups, fused=self.device.type == "cuda", **options)
        steps = self.trainer.max_steps
        factor = partial(warmup_cosine, warmup_steps=steps // 20, max_steps=steps)
        return [optimizer], [{"scheduler": torch.optim.lr_scheduler.LambdaLR(optimizer, factor), "interval": "step"}]


class LateSteps(Callback):
    """Reads the clock at the middle and the end of a fit. The host runs ahead of a GPU, so it waits for the device there."""

    def __init__(self, run: Run) -> None:
        self._run = run
        self.times: list[float] = []
        self.choices: dict[str, float] = {}

    def on_train_batch_end(self, trainer: Trainer, module: LightningModule, *_: Any) -> None:
        if trainer.global_step not in (self._run.steps // 2, self._run.steps):
            return
        synchronize(module.device)
        if self._run.meeting and not self.times:
            store = torch.distributed.FileStore(self._run.meeting)
            store.set(f"arrived {store.add('arrivals', 1)}", "")
            store.wait(["arrived 2"])
        self.times.append(time.monotonic())
        logged = trainer.callback_metrics
        self.choices = {name.removeprefix("comm/"): float(logged[name]) for name in _CHOICES if name in logged}


def _sequences(run: Run) -> tuple[Any, Any]:
    """Return the sequences for training, and the held-out ones."""
    size = run.size
    if run.corpus is None:
        return torch.randint(size.vocabulary, (size.batch * run.steps, size.context + 1), dtype=torch.int32), None
    with np.load(run.corpus) as corpus:
        training, held_out = (torch.from_numpy(corpus[name].astype(np.int32)) for name in ("training", "held_out"))
    return training.unfold(0, size.context + 1, size.context), held_out.unfold(0, size.context + 1, size.context)


def fit(run: Run) -> dict[str, Any] | None:
    """Return the figures on rank 0."""
    on_gpu = run.device == "cuda"
    seed_everything(1, verbose=False)
    with torch.device("cuda" if on_gpu else "cpu"):
        model = Model(run.size, run.rate, run.muon)
    if on_gpu:
        model.compile_parts()
    training, held_out = _sequences(run)
    loader = partial(DataLoader, batch_size=run.size.batch // run.machines, pin_memory=on_gpu)
    # With this sampler on one machine too, all fits see the same batches.
    order = DistributedSampler(training, run.machines, int(os.environ.get("RANK", 0)))
    late = LateSteps(run)
    hooks = {DDP: [baselines.Halves()], HOOK: [baselines.PowerSGD(HOOK_RANK, at_once=run.corpus is None)]}
    trainer = Trainer(
        accelerator=run.device,
        strategy=STRATEGIES[run.strategy](),
        devices=1,
        num_nodes=run.machines,
        precision="bf16-mixed" if on_gpu else "32-true",
        max_steps=run.steps,
        gradient_clip_val=1.0,
        num_sanity_val_steps=0,
        limit_val_batches=0 if held_out is None else 1.0,
        callbacks=[late, *hooks.get(run.strategy, [])],
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(model, loader(training, sampler=order), None if held_out is None else loader(held_out))
    if not trainer.is_global_zero:
        return None
    middle, end = late.times
    figures = {"late step": (end - middle) / (run.steps - run.steps // 2), "end": time.monotonic() - end}
    if held_out is not None:
        figures["loss"] = float(trainer.callback_metrics["val/loss"])
    if on_gpu:
        figures["GB"] = torch.cuda.max_memory_allocated() / 1e9
        figures["reserved GB"] = torch.cuda.max_memory_reserved() / 1e9
    return figures | late.choices


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("run", type=json.loads, help="the fields of a Run, as JSON")
    parser.add_argument("--json", type=Path, required=True, help="gets the result")
    given = parser.parse_args()
    run = Run(**given.run | {"size": Size(*given.run["size"])})
    os.environ.update(machines.as_own_host(os.environ.get("RANK", "0")))
    if run.device == MOCK:
        importlib.import_module("tests.support.pretended_gpu")
    result = fit(run)
    if result is not None:
        given.json.write_text(json.dumps(result))
    if torch.distributed.is_initialized():
        # Otherwise a thread of gloo may abort the process while Python exits.
        torch.distributed.destroy_process_group()


if __name__ == "__main__":
    main()
