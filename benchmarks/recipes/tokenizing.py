"""Time and memory of preparing texts and chats for ``llm/finetune``, next to ``datasets.map`` on the same files.

Files are read and tokenized for SmolLM2, with a context of 1024. Documents are 4,000 characters of Python each; the
chats are the package's, repeated. ``datasets`` reads the file and runs one batched ``map`` on all cores. Processor
seconds include workers. A second start reads the files once, for their hash. Memory is the largest rise in one
process.
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import os
import re
import resource
import sysconfig
import tempfile
import time
import warnings
from collections.abc import Callable
from functools import partial
from itertools import chain, cycle
from pathlib import Path
from typing import Any

os.environ |= {"HF_HUB_DISABLE_TELEMETRY": "1", "HF_DATASETS_DISABLE_PROGRESS_BARS": "1"}

import datasets
from lightning_dopt.recipes.llm.finetune import CausalLM, TextData
from lightning_dopt.recipes.llm.finetune.data import EXAMPLE

from benchmarks.tables import RESULTS

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
CONTEXT = 1024
CORES = len(os.sched_getaffinity(0))


def in_fork(work: Callable[[], Any]) -> tuple[Any, float, float, float]:
    """Return the result, seconds, processor seconds with those of workers, and the largest rise of one process's memory in MB."""
    context = multiprocessing.get_context("fork")
    results: Any = context.SimpleQueue()

    def run() -> None:
        resident, start = _megabytes("VmRSS"), time.perf_counter()
        result = work()
        seconds, own, workers = time.perf_counter() - start, *map(resource.getrusage, (0, resource.RUSAGE_CHILDREN))
        peak = max(_megabytes("VmHWM"), workers.ru_maxrss / 1000)
        results.put((result, seconds, sum(each.ru_utime + each.ru_stime for each in (own, workers)), peak - resident))

    child = context.Process(target=run)
    child.start()
    child.join()
    assert child.exitcode == 0
    return results.get()


def _megabytes(name: str) -> float:
    return int(re.findall(rf"{name}:\s+(\d+)", Path("/proc/self/status").read_text())[0]) / 1000


def write(file: Path, parts: list[str], megabytes: float) -> Path:
    with file.open("w", encoding="utf-8") as stream:
        for part in cycle(parts):
            if stream.tell() > megabytes * 1e6:
                return file
            stream.write(part)
    raise ValueError("no parts")


def ours(file: Path, model: Any) -> None:
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        TextData(str(file), cache=str(file.parent / "ours"), context=CONTEXT)._read(model)


def with_datasets(file: Path, model: Any) -> None:
    """Texts in blocks; chats with a mask from the length of their prompt. Both in one pass of ``map``, on all cores."""
    tokenizer = model.tokenizer

    def texts(rows: dict[str, list]) -> dict[str, list]:
        ids = list(chain.from_iterable([*each, tokenizer.eos_token_id] for each in tokenizer(rows["text"]).input_ids))
        return {"input_ids": [ids[start : start + CONTEXT] for start in range(0, len(ids), CONTEXT)]}

    def chats(rows: dict[str, list]) -> dict[str, list]:
        encode = partial(tokenizer.apply_chat_template, return_dict=False)
        whole = encode(rows["messages"])
        prompts = encode([chat[:-1] for chat in rows["messages"]], add_generation_prompt=True)
        masks = [[0] * len(a) + [1] * (len(b) - len(a)) for a, b in zip(prompts, whole, strict=True)]
        return {"input_ids": whole, "mask": masks}

    tokenizer.model_max_length = 10**9
    kind = "text" if file.suffix == ".txt" else "json"
    read = getattr(datasets.Dataset, f"from_{kind}")(str(file), cache_dir=str(file.parent / "theirs"))
    work = chats if "messages" in read.column_names else texts
    read.map(work, batched=True, num_proc=CORES if len(read) > 1 else None, remove_columns=read.column_names)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--megabytes", type=float, default=30, help="of documents; chats have a tenth, the line a third"
    )
    parser.add_argument("--clock", action="store_true", help="add times of the clock, which need a quiet machine")
    parser.add_argument("--hardware", default=f"{CORES} virtual CPU cores")
    parser.add_argument("--output", type=Path, default=RESULTS / "tokenizing.json")
    given = parser.parse_args()
    sources = "".join(file.read_text("utf-8") for file in sorted(Path(sysconfig.get_path("stdlib")).glob("*.py")))
    documents = [sources[start : start + 4000] for start in range(0, len(sources), 4000)]
    model, rows = CausalLM.without_weights(MODEL), []
    with tempfile.TemporaryDirectory() as folder:
        cases = {
            "documents": ("a.jsonl", [json.dumps({"text": text}) + "\n" for text in documents], 1),
            "chats": ("b.jsonl", EXAMPLE.read_text("utf-8").splitlines(keepends=True), 10),
            "one line": ("c.txt", [" ".join(text.split()) for text in documents], 3),
        }
        for name, (file_name, parts, divisor) in cases.items():
            file = write(Path(folder, file_name), parts, given.megabytes / divisor)
            for tool, prepare in (("`TextData`", ours), ("`datasets.map`", with_datasets)):
                first, second = (in_fork(partial(prepare, file, model)) for _ in range(2))
                figures = [f"{first[2]:.1f}", f"{second[2]:.1f}", f"{first[3]:.0f}", *[f"{first[1]:.1f}"] * given.clock]
                rows.append([f"{name}, {file.stat().st_size / 1e6:.0f} MB", tool, *figures])
                print(*rows[-1], sep=" | ", flush=True)
    columns = [
        "file",
        "prepared by",
        "processor s",
        "at the second start",
        "MB more",
        *["s of the clock"] * given.clock,
    ]
    command = f"python -m benchmarks.recipes.tokenizing --megabytes {given.megabytes:g}" + " --clock" * given.clock
    method = {"command": command, "hardware": given.hardware, "spread": "one run each"}
    given.output.write_text(json.dumps({**method, "columns": columns, "rows": rows}, indent=1) + "\n")


if __name__ == "__main__":
    main()
