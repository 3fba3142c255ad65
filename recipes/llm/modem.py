"""``recipes/llm/modem.sh``: fine-tune a pretrained language model over the link of a modem.

SmolLM2 with 135 million weights learns to answer on which continent a city lies. Two ranks measure the loss on both sides of the
weights, along random directions, and send a byte for each: no gradient exists anywhere. ``--method lora`` trains LoRA factors with
DDP and AdamW instead. Accuracy is that on cities that are not trained on.

``--data`` takes a file of your own questions, ``--model`` any causal language model of the Hugging Face hub.
``python -m recipes.llm.modem`` does without the slow link: it starts two processes on this machine, or takes its part in a job that
torchrun has started.
"""

from __future__ import annotations

import csv
import logging
import os
import random
import re
import sys
import time
from pathlib import Path
from typing import Any
from zoneinfo import available_timezones

import psutil
import torch
from lightning.pytorch import Callback, LightningModule, Trainer, seed_everything
from lightning.pytorch.utilities import rank_zero_only
from torch import Tensor
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

from lightning_dopt import ZerothOrderStrategy
from lightning_dopt.files import FileError, lines, read_table

from .._common.options import Options

CONTINENTS = ("Africa", "America", "Asia", "Europe")
HELD_OUT = 128
MODEM = 9600
"""Bits in a second."""


class Pretrained(LightningModule):
    """A causal language model of the Hugging Face hub that chooses one of a few answers.

    Args:
        name: Name of the model.
        answers: The first token of each answer.
        lr: Learning rate.
        rank: Rank of LoRA factors, trained with AdamW; 0 trains the model's own weights with SGD.
    """

    def __init__(self, name: str, answers: list[int], lr: float, rank: int = 0) -> None:
        super().__init__()
        from transformers import AutoModelForCausalLM

        self.answers, self.lr, self.rank = answers, lr, rank
        self.model: Any = AutoModelForCausalLM.from_pretrained(name).float()
        if rank:
            from peft import LoraConfig, get_peft_model

            self.model = get_peft_model(self.model, LoraConfig(r=rank, task_type="CAUSAL_LM"))

    def forward(self, ids: Tensor, mask: Tensor) -> Tensor:
        """The logits of the answers, shape (questions, answers)."""
        logits: Tensor = self.model(input_ids=ids, attention_mask=mask, logits_to_keep=1, use_cache=False).logits
        return logits[:, -1, self.answers]

    def training_step(self, batch: list[Tensor], batch_idx: int) -> Tensor:
        """The cross-entropy of the right answers."""
        ids, mask, right = batch
        return cross_entropy(self(ids, mask), right)

    def configure_optimizers(self) -> Any:
        """AdamW for LoRA factors, else SGD; the learning rate falls to zero."""
        trained = [p for p in self.parameters() if p.requires_grad]
        optimizer = torch.optim.AdamW(trained, self.lr) if self.rank else torch.optim.SGD(trained, self.lr)
        schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, self.trainer.max_steps)
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": schedule, "interval": "step"}}


class Results(Callback):
    """Prints the progress, and then the accuracy on held-out questions and what the steps have taken.

    Args:
        method: Its name.
        held_out: Questions as in :func:`tokens`.
    """

    def __init__(self, method: str, held_out: TensorDataset) -> None:
        self.method, self.held_out = method, held_out

    def accuracy(self, module: LightningModule) -> float:
        """The share of right answers."""
        with torch.no_grad():
            right = [module(ids, mask).argmax(1) == right for ids, mask, right in DataLoader(self.held_out, 16)]
        return float(torch.cat(right).float().mean())

    @rank_zero_only
    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Measure the start, and begin to count."""
        largest_memory(forget=True)
        self.before = self.accuracy(pl_module)
        self.inference = largest_memory(forget=True)
        self.started, self.sent = time.perf_counter(), bytes_sent()

    @rank_zero_only
    def on_train_batch_end(self, trainer: Trainer, pl_module: LightningModule, outputs: Any, *_: Any) -> None:
        """Print the progress on stderr."""
        seconds, loss = time.perf_counter() - self.started, float(outputs["loss"])
        line = f"\r{self.method}: step {trainer.global_step} of {trainer.max_steps}, {seconds:.0f} s, loss {loss:.3f} "
        print(line, end="", file=sys.stderr, flush=True)

    @rank_zero_only
    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Print the results of rank 0 as a table."""
        seconds, sent, memory = time.perf_counter() - self.started, bytes_sent() - self.sent, largest_memory()
        after = self.accuracy(pl_module)
        print(file=sys.stderr)
        print("method        accuracy          steps  seconds   bytes sent  at 9,600 bit/s  memory  inference")
        print(
            f"{self.method:12}  {self.before:6.1%} -> {after:6.1%}  {trainer.global_step:5}  {seconds:7.0f}  {sent:11,}"
            f"  {sent * 8 / MODEM:12,.0f} s  {memory:3.0f} MB  {self.inference:6.0f} MB",
            flush=True,
        )


def bytes_sent() -> int:
    """Bytes that a rank has sent, headers included: all that this machine or network namespace has sent, per rank."""
    return psutil.net_io_counters(nowrap=False).bytes_sent // int(os.environ.get("LOCAL_WORLD_SIZE", "2"))


def largest_memory(forget: bool = False) -> float:
    """The largest resident memory of this process in MB, since the last call with ``forget``; on Linux."""
    found = re.search(r"VmHWM:\s+(\d+)", Path("/proc/self/status").read_text(encoding="utf-8"))
    assert found is not None
    if forget:
        Path("/proc/self/clear_refs").write_text("5", encoding="utf-8")
    return int(found[1]) * 1024 / 1e6


def cities() -> list[list[str]]:
    """A question about each city that has a time zone, and the answer."""
    places = [zone.split("/") for zone in sorted(available_timezones())]
    known = {place[-1].replace("_", " "): place[0] for place in places if place[0] in CONTINENTS}
    return [[f"The city of {city} lies on the continent", continent] for city, continent in known.items()]


def tokens(model: str, rows: list[list[str]]) -> tuple[TensorDataset, list[int]]:
    """Pairs of a question and its answer, in random order.

    Returns:
        The tokens of each question, their mask, and the number of the answer; the first token of each answer.
    """
    from transformers import AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(model, padding_side="left")
    tokenizer.pad_token = tokenizer.pad_token or tokenizer.eos_token
    rows = random.Random(0).sample(rows, len(rows))
    answers = sorted({answer for _, answer in rows})
    asked = tokenizer([question for question, _ in rows], padding=True, return_tensors="pt")
    right = torch.tensor([answers.index(answer) for _, answer in rows])
    first = [tokenizer(f" {answer}")["input_ids"][0] for answer in answers]
    return TensorDataset(asked["input_ids"], asked["attention_mask"], right), first


def questions(file: Path) -> list[list[str]]:
    """Read a table with the columns ``question`` and ``answer``, or lines with a question, a tab and the answer.

    Raises:
        FileError: the file cannot be read, or a line has another form.
    """

    def columns(header: list[str]) -> list[int]:
        names = [name.lower() for name in header]
        return [names.index(name) for name in ("question", "answer")] if {"question", "answer"} <= set(names) else []

    table = read_table(file, columns)
    if chosen := columns(table.header):
        rows = [(number, [cells[k].strip() for k in chosen if k < len(cells)]) for number, cells in table.rows]
    else:
        split = ((number, line.rstrip().split("\t")) for number, line in enumerate(lines(file), 1) if line.strip())
        rows = [(number, [unquoted(cell.strip()) for cell in cells]) for number, cells in split]
    for number, cells in rows:
        if len(cells) != 2:
            raise FileError(f"{file}, line {number}: must have a question, a tab and the answer")
    return [cells for _, cells in rows]


def unquoted(cell: str) -> str:
    """Remove the quotes that a spreadsheet puts around a whole cell."""
    return next(csv.reader([cell]))[0] if re.fullmatch(r'"([^"]|"")*"', cell) else cell


def main() -> None:
    """Train as the command line says."""
    options = Options("recipes/llm/modem.sh", description="Fine-tune a language model over a slow link.")
    options.add_argument("--method", choices=["forward_only", "lora"], default="forward_only")
    options.add_argument("--data", type=Path, help="file, each line with a question, a tab and the answer")
    options.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="name on the hub, or folder")
    options.add_argument("--match", default="*norm*", help="parameters that forward_only trains")
    options.add_argument("--lr", type=float, help="learning rate")
    options.add_argument("--steps", type=int, default=8)
    options.add_argument("--samples", type=int, default=8, help="directions of each rank in a step")
    options.add_argument("--batch", type=int, default=8, help="questions of each rank in a step")
    chosen = options.parse_args()

    logging.getLogger("lightning.pytorch").setLevel(logging.WARNING)
    seed_everything(0, verbose=False)
    gradients = chosen.method == "lora"
    try:
        rows = questions(chosen.data) if chosen.data else cities()
    except FileError as error:
        options.error(str(error))
    if len(rows) <= HELD_OUT:
        options.error(f"--data={chosen.data}: needs more than {HELD_OUT} lines with a question, a tab and the answer")
    data, answers = tokens(chosen.model, rows)
    held_out, train = TensorDataset(*data[:HELD_OUT]), TensorDataset(*data[HELD_OUT:])
    here = int(os.environ.get("LOCAL_WORLD_SIZE", "2"))
    trainer = Trainer(
        accelerator="cpu",
        devices=here,
        num_nodes=int(os.environ.get("WORLD_SIZE", here)) // here,
        strategy="ddp" if gradients else ZerothOrderStrategy(chosen.match, chosen.samples),
        max_steps=chosen.steps,
        callbacks=[Results(chosen.method, held_out)],
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    module = Pretrained(chosen.model, answers, chosen.lr or (1e-3 if gradients else 0.003), 8 if gradients else 0)
    trainer.fit(module, DataLoader(train, chosen.batch, shuffle=True, drop_last=True))


if __name__ == "__main__":
    main()
