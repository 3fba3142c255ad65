"""``python -m benchmarks.strategies.sharded.model_split [sequence] [drafts] [tensor] [tensor_loss]``: one model on two ranks.

Only ``tensor`` is timed, behind links. Results go to ``docs/_data/results/model_split.json``.
"""

from __future__ import annotations

import argparse
import json
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from transformers import AutoModelForCausalLM, AutoTokenizer

import lightning_dopt as dopt
from benchmarks import tables
from benchmarks.strategies.sharded import tensor_split
from lightning_dopt.strategies.sequence_parallel.runtime import SequenceSplit

FILE = tables.RESULTS / "model_split.json"
LLAMA, TOKENS = "HuggingFaceTB/SmolLM2-135M-Instruct", 512
PROMPTS = ("The history of the telephone begins", "To bake bread at home, you", "In a statement on Monday, the company")
NEW = 80


@contextmanager
def saved_bytes(model: nn.Module) -> Iterator[dict[int, int]]:
    """Collect the memory that autograd keeps for the backward pass, other than weights."""
    weights, found = {p.untyped_storage().data_ptr() for p in model.parameters()}, {}

    def note(tensor: Tensor) -> Tensor:
        storage = tensor.untyped_storage()
        if storage.data_ptr() not in weights:
            found[storage.data_ptr()] = storage.nbytes()
        return tensor

    with torch.autograd.graph.saved_tensors_hooks(note, lambda tensor: tensor):
        yield found


def sequence(world: dopt.ProcessGroupWorld) -> dict[str, Any]:
    """One forward and backward pass of a pretrained Llama on the project's license."""
    model = AutoModelForCausalLM.from_pretrained(LLAMA, dtype=torch.float32).train()
    text = (tables.DOCS.parent / "LICENSE").read_text()
    ids = AutoTokenizer.from_pretrained(LLAMA)(" ".join(text.split()), return_tensors="pt").input_ids[:, :TOKENS]
    rows, whole = [], None
    for name, codec in (
        ("one process", None),
        ("two ranks", None),
        ("two ranks, `Int8(block=64)`", dopt.Int8(block=64)),
    ):
        split = None if whole is None else SequenceSplit(model, world, codec)
        before = world.ledger.bytes
        with split.active() if split else nullcontext(), saved_bytes(model) as saved:
            loss = model(ids, labels=ids, use_cache=False).loss
        with split.backward() if split else nullcontext():
            loss.backward()
        gradient = torch.cat([p.grad.flatten() for p in model.parameters()])
        model.zero_grad()
        dist.all_reduce(gradient.div_(world.size))
        whole = gradient if whole is None else whole
        counts = torch.tensor([sum(saved.values()), world.ledger.bytes - before])
        dist.all_reduce(counts, dist.ReduceOp.MAX)
        error = float((gradient - whole).norm() / whole.norm())
        rows.append([name, f"{counts[0] / 1e6:.0f}", f"{counts[1] / 1e6:.1f}", f"{loss.item():.4f}", f"{error:.0e}"])
    return {
        "columns": ["run", "saved for backward, MB", "sent, MB", "loss", "relative error of the gradient"],
        "rows": rows,
    }


def drafts(world: dopt.ProcessGroupWorld) -> dict[str, Any]:
    """distilgpt2 drafts for gpt2."""
    name = ("distilbert/distilgpt2", "openai-community/gpt2")[world.rank]
    model, tokenizer = AutoModelForCausalLM.from_pretrained(name).eval(), AutoTokenizer.from_pretrained(name)
    rows = []
    for prompt in PROMPTS:
        ids, before = tokenizer(prompt, return_tensors="pt").input_ids, world.ledger.bytes
        tokens = dopt.inference.draft_and_verify(model, ids[0], world, NEW, stop=[tokenizer.eos_token_id])
        if world.rank:  # the server answers each draft with 8 bytes
            alone = model.generate(ids, max_new_tokens=NEW, do_sample=False)[0, ids.shape[1] :]
            rows.append(
                [prompt, len(tokens), (world.ledger.bytes - before) // 8, "yes" if alone.equal(tokens) else "no"]
            )
    return {"columns": ["prompt", "new tokens", "round trips", "equal to gpt2 alone"], "rows": rows}


PARTS: dict[str, Callable[[dopt.ProcessGroupWorld], dict[str, Any]]] = {"sequence": sequence, "drafts": drafts}
LAUNCHED: dict[str, Callable[[], dict[str, Any]]] = {"tensor": tensor_split.times, "tensor_loss": tensor_split.losses}
"""The parts that start their own ranks."""


def _store(part: str, found: dict[str, Any]) -> None:
    stored = json.loads(FILE.read_text()) if FILE.exists() else {}
    stored[part] = found | {"command": f"python -m benchmarks.strategies.sharded.model_split {part}"}
    FILE.write_text(json.dumps(stored, indent=1) + "\n")
    print(tables.table(f"model_split/{part}").markdown(), flush=True)


def _rank(rank: int, folder: str, parts: list[str]) -> None:
    torch.set_num_threads(1)
    dist.init_process_group("gloo", store=dist.FileStore(str(Path(folder, "store")), 2), rank=rank, world_size=2)
    for part in parts:
        found = PARTS[part](dopt.ProcessGroupWorld())
        if rank == 1:
            origin = {"hardware": "two processes on a CPU", "spread": "one run; the counts repeat exactly"}
            _store(part, found | origin)
    dist.barrier()
    dist.destroy_process_group()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("parts", nargs="*", help=f"of {', '.join([*PARTS, *LAUNCHED])}; default: all")
    parts = parser.parse_args().parts or [*PARTS, *LAUNCHED]
    if forked := [part for part in parts if part not in LAUNCHED]:
        with tempfile.TemporaryDirectory() as folder:
            torch.multiprocessing.start_processes(_rank, (folder, forked), 2, start_method="fork")
    for part in (part for part in parts if part in LAUNCHED):
        _store(part, LAUNCHED[part]())


if __name__ == "__main__":
    main()
