"""The tables of the docs that are computed from a benchmark's raw results. :mod:`benchmarks.tables` puts them into pages."""

from __future__ import annotations

from statistics import mean, stdev
from typing import Any

from benchmarks.tables import Table, stored

Run = dict[str, Any]
SIMULATED = "CPU, simulated ranks"
THREE_SEEDS = "mean and standard deviation of three seeds"


def _megabytes(count: float) -> str:
    return f"{count / 1e6:,.1f} MB"


def _against(loss: float, baseline: float) -> str:
    return "" if loss == baseline else f"{100 * (loss / baseline - 1):+.1f} %"


def _repeated(file: str) -> dict[str, list[Run]]:
    """Return the runs of each setting that has several seeds, best first. Single seeds served to choose the setting."""
    settings: dict[str, list[Run]] = {}
    for name, run in stored(file).items():
        if ", seed " in name:
            settings.setdefault(name.partition(", seed ")[0], []).append(run)
    repeated = {name: runs for name, runs in settings.items() if len(runs) > 1}
    return dict(sorted(repeated.items(), key=lambda item: _loss(item[1])))


def _loss(runs: list[Run]) -> float:
    return mean(run["loss"] for run in runs)


def _loss_and_spread(runs: list[Run]) -> str:
    return f"{_loss(runs):.3f} ± {stdev(run['loss'] for run in runs):.3f}"


def _against_ddp(file: str, command: str) -> Table:
    settings = _repeated(file)
    ddp = next(runs for name, runs in settings.items() if name.startswith("DDP"))
    rows = []
    for name, runs in settings.items():
        method, _, rate = name.rpartition(", ")
        payload = _megabytes(mean(run["bytes"] for run in runs))
        rows.append([method, rate, _loss_and_spread(runs), _against(_loss(runs), _loss(ddp)), payload])
    columns = ["method", "learning rate", "loss", "against DDP", "payload per rank"]
    return Table(columns, rows, f"{command} --json docs/_data/results/{file}.json", SIMULATED, THREE_SEEDS)


def one_bit() -> Table:
    """Methods with one bit per parameter on four ranks.

    Four ranks train 0.11 million parameters for 2,000 steps, and the mean is compressed a second time
    (``drive(two_phase=True)``).
    """
    options = "--methods DDP DRIVE Efficient-Adam --steps 2000 --width 64 --lr 6e-3"
    return _against_ddp("one_bit", f"python -m benchmarks.plans.equal_tokens {options}")


LONG_ROUNDS = "python -m benchmarks.plans.long_rounds --json docs/_data/results/long_rounds.json"


def long_rounds() -> Table:
    """DiLoCo after a dense phase; the benchmark counts the bytes after that phase only.

    As in DiLoCo's paper, all methods continue from one model: 1,500 steps with mean gradients, then 6,000 more. Two ranks train
    0.11 million parameters with ``ErrorFeedback(Int4())``. "One rank" sees half of the tokens.

    **The dense phase dominates the traffic.** Rounds of 75 steps send 565 times less than DDP after that phase, and 5 times
    less over the whole run.
    """
    settings, options = _repeated("long_rounds"), stored("long_rounds")["options"]
    ddp = settings["DDP, -"]
    dense = ddp[0]["bytes"] * options["dense"] / (options["steps"] - options["dense"])
    rows = []
    for name, runs in settings.items():
        later = runs[0]["bytes"]
        payloads = [_megabytes(later), _megabytes(dense + later)]
        rows.append([name.removesuffix(", -"), _loss_and_spread(runs), _against(_loss(runs), _loss(ddp)), *payloads])
    columns = ["method (outer learning rate, momentum)", "loss", "against DDP", "payload after the dense phase"]
    return Table([*columns, "payload of the whole run"], rows, LONG_ROUNDS, SIMULATED, THREE_SEEDS)


def outer_momentum() -> Table:
    """DiLoCo's loss by outer optimizer.

    This is the first seed of the runs of ``long_rounds``, by outer learning rate and momentum. The paper's momentum of 0.9
    loses most or all of what the second rank adds.
    """
    runs, outers = stored("long_rounds"), ("(0.7, 0.9)", "(0.7, 0.5)", "(1.0, 0.0)")
    rows = [
        [steps, *(f"{runs[f'DiLoCo, rounds of {steps}, {outer}, seed 0']['loss']:.3f}" for outer in outers)]
        for steps in (75, 500)
    ]
    return Table(["steps per round", *outers], rows, LONG_ROUNDS, SIMULATED, "one seed")
