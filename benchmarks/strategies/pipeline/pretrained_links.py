"""``python -m benchmarks.strategies.pipeline.pretrained_links``: LoRA on a pretrained model, with each link at equal bytes."""

from __future__ import annotations

import argparse
import json
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from benchmarks import tables
from lightning_dopt import Int4, Int8
from lightning_dopt.pretrained import causal_lm
from lightning_dopt.strategies.pipeline import runtime
from lightning_dopt.strategies.pipeline.runtime import AQSGD, Clapping, Direct, Link
from recipes.llm.finetune.data import EXAMPLE

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
RESULT = tables.RESULTS / "pretrained_links.json"
BATCH = 4
TOKENS = 32
STEPS = 24
BUDGET = STEPS * sum(codec.payload_bytes((BATCH, TOKENS, 576)) for codec in (Int8(), Int4()))


class Method(NamedTuple):
    forward: Link | None
    back: Link | None
    by_steps: bool = False
    """Whether it ends after :data:`STEPS` steps, and not after :data:`BUDGET` bytes."""
    batches: int = 1000
    """The number of batches after which the data repeat."""


METHODS = {
    "uncompressed, equal steps": Method(None, None, by_steps=True),
    "`Int8()` forward, `Int4()` back": Method(Direct(Int8()), Direct(Int4())),
    "`Int4()` both ways, equal steps": Method(Direct(Int4()), Direct(Int4()), by_steps=True),
    "`Int4()` both ways": Method(Direct(Int4()), Direct(Int4())),
    "uncompressed": Method(None, None),
    "Clapping-FU": Method(Clapping("FU", 0.5, Int4()), Clapping("FU", 0.5, Int4())),
    "Clapping-FC": Method(Clapping("FC", 0.5, Int4(), "zero"), Clapping("FC", 0.5, Int4(), "zero")),
    "AQ-SGD, one pass": Method(AQSGD(Int4()), Direct(Int4())),
    "AQ-SGD, three passes over six batches": Method(AQSGD(Int4()), Direct(Int4()), batches=6),
}


def examples() -> Tensor:
    """Return the beginnings of the example chats. They have one length, which the buffers of Clapping need."""
    tokenizer = causal_lm.load_tokenizer(MODEL)
    chats = [json.loads(line)["messages"] for line in EXAMPLE.read_text().splitlines()]
    texts = ["\n".join(f"{each['role']}: {each['content']}" for each in chat) for chat in chats]
    rows = torch.tensor([row[: TOKENS + 1] for row in tokenizer(texts)["input_ids"] if len(row) > TOKENS])
    return rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))]


def loss(output: Any, rows: Tensor) -> Tensor:
    return nn.functional.cross_entropy(output.logits.flatten(0, 1), rows[:, 1:].flatten())


def train(method: Method, rows: Tensor, seed: int) -> dict[str, float]:
    """Train with the recipe's learning rate, which falls to zero at the end. Validate without a link."""
    model = causal_lm.load(MODEL, lora=8)
    stages = runtime.cut(model, at=["model.layers.15"])
    program = runtime.gpipe(2, 1)
    pipeline = runtime.SimulatedPipeline(stages, program, loss, lambda part: part[:, :-1], method.forward, method.back)
    optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], weight_decay=0.0)
    validation, training = rows[:24], rows[24:]
    order = torch.randperm(len(training), generator=torch.Generator().manual_seed(seed))
    batches = order.split(BATCH)[:-1][: method.batches]
    clock = runtime.LazyClock(getattr(method.forward, "probability", 1.0), seed)
    steps = drawn = sent = 0
    done = 0.0
    while done < 1:
        fresh = clock.fresh(steps)
        drawn += fresh
        chosen = batches[(drawn - 1) % len(batches)]
        pipeline.step(training[chosen], fresh, chosen)
        optimizer.param_groups[0]["lr"] = 1e-3 * (1 - done)
        optimizer.step()
        optimizer.zero_grad()
        steps += 1
        sent = sum(ledger.bytes for ledger in pipeline.ledgers)
        done = steps / STEPS if method.by_steps else sent / BUDGET
    return {"steps": steps, "bytes": sent, "loss": float(pipeline.evaluate(validation))}


def table() -> tables.Table:
    """The loss of a pretrained model with each link, from the stored results.

    SmolLM2-135M-Instruct trains LoRA adapters of rank 8 in two stages, on batches of four times 32 tokens of the example chats.
    A run ends once it has sent the bytes of the second row, unless it says "equal steps". Clapping (``p = 0.5``) and AQ-SGD use
    ``Int4()``. All runs have the recipe's learning rate, untuned, and are validated without a link.

    The second row is the default of ``llm/finetune_split``, because it matches uncompressed training on the same data. Four
    bits both ways learn less from the same data. At equal bytes they win, followed by Clapping-FC, since they take more steps
    while the loss still falls fast. So they can pay if the link is the limit and data are plentiful. Clapping-FU and AQ-SGD
    spend their bytes on the first visit of each batch. These runs are short, and longer ones may rank differently.
    """
    runs = tables.stored(RESULT.stem)
    exact = next(iter(runs.values()))["loss"]
    rows = [
        [
            name,
            run["steps"],
            f"{run['bytes'] / 1e6:.1f}",
            f"{run['loss']:.3f}",
            f"{100 * (run['loss'] / exact - 1):+.1f} %",
        ]
        for name, run in runs.items()
    ]
    columns = ["link", "steps", "MB", "validation loss", "against the first row"]
    command = "python -m benchmarks.strategies.pipeline.pretrained_links"
    return tables.Table(columns, rows, command, "CPU, simulated ranks", "one seed")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=0)
    seed = parser.parse_args().seed
    rows = examples()
    results = {}
    for name, method in METHODS.items():
        results[name] = train(method, rows, seed)
        print(name, results[name], flush=True)
    RESULT.write_text(json.dumps(results, indent=1) + "\n")


if __name__ == "__main__":
    main()
