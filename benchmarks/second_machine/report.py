"""The tables of ``docs/results/second_machine.json``."""

from __future__ import annotations

from lightning_dopt.ladder import Rung

ROWS = ["gpt", "small_gpt", "resnet", "sgd", "non_iid", "small_gpt:4", "small_gpt:8"]
ROWS += ["long_gpt", "lora", "whole", "vit", "muon"]
COMMAND = "python -m benchmarks.second_machine"


def key(job: str, method: str, ranks: int, rate: float, seed: int, rung: Rung) -> str:
    """Return the name of a run in the file."""
    return f"{job}, {_method(method, rung)}, {ranks}, {rate:g}, {seed}"


def _method(method: str, rung: Rung) -> str:
    return method if method == "ddp" else f"{method} {rung.turn}/{rung.bits}"


def rung_key(job: str, ranks: int) -> str:
    """Return the name of a job's rung in the file."""
    return f"{job}, rung, {ranks}"
