"""``python -m recipes.demo``: one small language model, trained on one process, and on two with ``slow_link`` and with DDP.

The runs on two processes see the same batches in the same order from the same start; what differs is what the processes tell
each other. Ends with a table and a report under ``runs/demo``. Needs no download: the text is Python's standard library.
"""

from __future__ import annotations

import csv
import json
import os
import shutil
import signal
import subprocess
import sys
import textwrap
import time
from dataclasses import asdict, dataclass, field
from pathlib import Path

OUT = Path("runs") / "demo"
WORKERS = 2
MBIT = 20.0  # the link for which times are forecast
SLOW_LINK = (MBIT, 25.0)  # Mbit/s and ms of the emulated link that the last line suggests
SMALL = [
    *("--model.n_embd=144", "--model.lr=1.5e-3"),
    *("--trainer.max_steps=400", "--trainer.val_check_interval=40"),
]


@dataclass
class Training:
    """One training and what came of it."""

    name: str
    steps: int = 0
    wall_seconds: float = 0.0
    val_loss: float = float("nan")
    bytes_per_worker: int = 0
    slow_link_seconds: float = 0.0
    train: list[tuple[int, float]] = field(default_factory=list)
    """(optimizer steps done, training loss)"""
    val: list[tuple[int, float]] = field(default_factory=list)
    """(optimizer steps done, validation loss)"""
    sent: dict[int, int] = field(default_factory=dict)
    """All bytes that a rank has sent, by optimizer steps done, where they were logged."""
    step_seconds: float = field(default=0.0, kw_only=True)
    """Seconds of training per step."""
    elapsed: dict[int, float] = field(default_factory=dict, kw_only=True)
    """Seconds since the start of training, by optimizer steps done, where they were logged."""

    @property
    def folder(self) -> Path:
        """Where Lightning logs and saves."""
        return OUT / self.name

    def forecast_seconds(self, step: int) -> float:
        """Add the time that the bytes up to ``step`` need on the slow link to the time that was measured.

        No run gets credit for sending while it computes, and none pays for latency.
        """
        return self.elapsed[step] + 8 * self.sent.get(step, 0) / (MBIT * 1e6)


def train(name: str, extra: list[str], config: str | None = None) -> Training:
    """Train ``recipes/llm/NAME.yaml``, or that of ``config``, in a process of its own and read what it logged.

    Raises:
        SystemExit: the training failed, with its status.
    """
    run = Training(name)
    shutil.rmtree(run.folder, ignore_errors=True)
    command = [sys.executable, "-m", "lightning_dopt.cli", "fit", "-c", f"llm/{config or name}"]
    command += [f"--trainer.logger.init_args.save_dir={OUT}", f"--trainer.logger.init_args.name={name}"]
    command += [*SMALL, "--trainer.callbacks+=lightning_dopt.callbacks.CommReport", *extra]
    print(f"\n$ dopt {' '.join(command[3:])}", flush=True)
    environment = {"OMP_NUM_THREADS": "1", "PYTHONWARNINGS": "ignore", **os.environ}
    began = time.monotonic()
    status = _finish(subprocess.Popen(command, env=environment, start_new_session=True))
    run.wall_seconds = time.monotonic() - began
    if status:
        raise SystemExit(status)
    _read(run, next(run.folder.rglob("metrics.csv")))
    return run


def _finish(process: subprocess.Popen[bytes]) -> int:
    """Wait; Ctrl-C ends the whole group of processes, first politely."""
    try:
        return process.wait()
    except KeyboardInterrupt:
        os.killpg(process.pid, signal.SIGINT)
        try:
            process.wait(20)
        except (subprocess.TimeoutExpired, KeyboardInterrupt):
            os.killpg(process.pid, signal.SIGKILL)
        raise


def _read(run: Training, file: Path) -> None:
    with file.open() as stream:
        for row in csv.DictReader(stream):
            done = int(row["step"]) + 1
            run.steps = max(run.steps, done)
            if row.get("train/loss"):
                run.train.append((done, float(row["train/loss"])))
            if row.get("val/loss"):
                run.val.append((done, float(row["val/loss"])))
            if row.get("time/elapsed_s"):
                run.elapsed[done] = float(row["time/elapsed_s"])
                run.step_seconds = run.elapsed[done] / done
            if row.get("comm/total_bytes"):
                run.sent[done] = int(float(row["comm/total_bytes"]))
    run.val_loss = run.val[-1][1]


def count_bytes(ours: Training, ddp: Training) -> None:
    """Total bytes of both runs, and how long they would have taken over a slow link.

    Ours are counted where they are sent. DDP does not count: its bytes are those of a broadcast of the model at the start, and
    of a ring all-reduce of all gradients in every step.
    """
    import yaml

    from .llm import ByteGPT

    config = yaml.safe_load(next(ours.folder.rglob("config.yaml")).read_text())
    model_bytes = sum(p.nbytes for p in ByteGPT(**config["model"]["init_args"]).parameters())
    # Between two ranks, a ring all-reduce sends each gradient once.
    ddp.sent = {step: (1 + step) * model_bytes for step in ddp.elapsed}
    for run in (ours, ddp):
        run.bytes_per_worker = run.sent[run.steps]
        run.slow_link_seconds = run.forecast_seconds(run.steps)


def table(ours: Training, ddp: Training, alone: Training | None = None) -> str:
    """Return the comparison, with a column for one process if that is given."""
    runs = {"slow_link": ours, "DDP": ddp}
    if alone is not None:
        runs["one machine"] = alone
    rows = {
        "": list(runs),
        "validation loss (nats per byte)": [f"{run.val_loss:.3f}" for run in runs.values()],
        "sent by a rank in all *": [f"{run.bytes_per_worker / 1e6:,.1f} MB" for run in runs.values()],
        "training time here": [f"{run.elapsed[run.steps]:.0f} s" for run in runs.values()],
        f"forecast for {MBIT:g} Mbit/s **": [f"{run.forecast_seconds(run.steps):.0f} s" for run in runs.values()],
    }
    lines = [title.ljust(34) + "".join(cell.rjust(14) for cell in cells) for title, cells in rows.items()]
    lines += [
        "*  counted for slow_link; computed for DDP, as the model once and all gradients in every step",
        "** the time here plus the time that these bytes need on the link, without overlap or latency",
    ]
    return "\n".join(lines)


def sentence(ours: Training, ddp: Training, alone: Training) -> str:
    """Return the result in one sentence, which is also the headline of the README."""
    return (
        f"In {ours.steps} steps of a small GPT, two processes with slow_link reach a validation loss of {ours.val_loss:.2f} "
        f"(DDP: {ddp.val_loss:.2f}, one alone: {alone.val_loss:.2f}) "
        f"and send {ours.bytes_per_worker / 1e6:,.0f} MB each (DDP, computed: {ddp.bytes_per_worker / 1e6:,.0f} MB), "
        f"so the forecast for a {MBIT:g} Mbit/s link is {ours.slow_link_seconds:.0f} s "
        f"against DDP's {ddp.slow_link_seconds:.0f} s (one alone, measured: {alone.elapsed[alone.steps]:.0f} s)."
    )


def main(extra: list[str]) -> None:
    """Train three times, compare, and save what was found; options are handed on to all trainings."""
    from lightning_dopt.cli.report import report

    OUT.mkdir(parents=True, exist_ok=True)
    print(
        f"Training a byte-level GPT on the Python standard library: {WORKERS} processes with slow_link and DDP, then one."
    )
    ours, ddp = train("slow_link", extra), train("ddp", extra)
    alone = train("alone", [*extra, "--trainer.devices=1", "--trainer.strategy=auto"], "ddp")
    count_bytes(ours, ddp)
    print(f"\n{table(ours, ddp, alone)}\n")
    print(textwrap.fill(sentence(ours, ddp, alone), 100), end="\n\n")
    (OUT / "results.json").write_text(json.dumps([asdict(run) for run in (ours, ddp, alone)], indent=1) + "\n")
    print(f"Numbers: {OUT / 'results.json'}")
    mbit, ms = SLOW_LINK
    options = [f"--mbit={mbit}", f"-o={OUT / 'report.html'}"]
    try:
        print(
            "Loss against steps, bytes and time:",
            report([str(ours.folder), str(ddp.folder), str(alone.folder), *options]),
        )
    except ImportError as error:
        print(f"A page with the curves {error}")
    print(f"Over an emulated link: dopt slow -n 2 --mbit {mbit:g} --ms {ms:g} -- dopt fit -c llm/slow_link")


if __name__ == "__main__":
    try:
        main(sys.argv[1:])
    except KeyboardInterrupt:
        print("\nstopped", file=sys.stderr)
        raise SystemExit(130) from None
