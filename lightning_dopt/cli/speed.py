"""The beginning of ``dopt simulate slow_link``: the speed of one job on more machines, which divide each batch."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from lightning_dopt.cli.methods import Request
from lightning_dopt.comm import Link
from lightning_dopt.engine.forecast import forecast
from lightning_dopt.sync import ladder, payoff
from lightning_dopt_command.errors import BadInputError
from lightning_dopt_command.units import as_seconds

START_TRIPS, PAUSE_TRIPS = 51, 15
"""Round trips before the first step, and for a validation with its checkpoint; see ``tests/strategies/test_round_trips.py``."""
_PLAIN_CHECKPOINT = 0.4
"""The share of a checkpoint that one machine writes, too. The rest is the state of a replica."""
_FOLLOWED = 1024
"""The most steps that are followed one by one."""
_PAYS = 1.15
"""A smaller gain is within the error that this forecast aims at."""
_TIMES = {
    "batch": "loading, forward and backward for the batches of all ranks on one machine; replaces --step_seconds",
    "optimizer": "the optimizer in a step, with its share of the hooks that end an epoch",
    "round": "computing for the messages and the outer step of a round",
    "validation": "a whole validation on one machine",
    "checkpoint": "a checkpoint",
}


class Run(NamedTuple):
    """The job on some machines."""

    speed: float
    """Against one machine."""
    round_steps: int
    losses: dict[str, float]
    """The seconds that more machines do not divide, by their cause."""


def add_times(parser: Any) -> None:
    """Add the options that a fit on one rank prints."""
    for name, text in _TIMES.items():
        parser.add_argument(f"--{name}_seconds", type=float, default=0.0, help=f"seconds of {text}")


def set_step_seconds(given: Any, words: Sequence[str]) -> None:
    """Check these options, and derive the step of ``-n`` ranks from ``--batch_seconds``."""
    for name in _TIMES:
        if not 0 <= given[f"{name}_seconds"] < float("inf"):
            raise BadInputError(f"--{name}_seconds={given[f'{name}_seconds']:g}: must be a number of at least 0")
    if given.batch_seconds:
        if any(word.startswith("--step_seconds=") for word in words):
            raise BadInputError("set only one of --step_seconds and --batch_seconds")
        given.step_seconds = given.batch_seconds / given.n + given.optimizer_seconds


def run_on(asked: Request, n: int) -> Run:
    """Forecast the job on ``n`` machines."""
    plan, given, model = asked.plan, asked.given, asked.model
    batch = given.batch_seconds or given.n * max(0.0, given.step_seconds - given.optimizer_seconds)
    step = batch / n + given.optimizer_seconds
    followed = min(given.steps, _FOLLOWED)
    every = min(given.validate_every, followed)
    link = Link(given.mbit, given.ms)
    cost = forecast(plan, n, model.shapes, followed, link, step, model.buffers, validate_every=every, evaluate="auto")
    start, in_pauses, end = cost.pauses.values()
    in_rounds = cost.total_seconds - followed * step - start - in_pauses - end
    pauses = given.steps // given.validate_every if every else 0
    pause = PAUSE_TRIPS * link.latency + (in_pauses / (followed // every) if every else 0.0)
    round_steps = plan.syncs[-1].when.period or 1
    if cost.rung is not None:
        # The forecast's messages take no computing, for which a real run also lengthens its rounds.
        times = ladder.IntervalTimes(travel=0.0, step=step, encoding=given.round_seconds / ladder.FRAGMENTS)
        round_steps = ladder.FRAGMENTS * max(cost.rung.interval, ladder.first_fit(times).interval)
    losses = {
        "the optimizer, which each machine runs whole": given.steps * given.optimizer_seconds,
        "computing for the rounds": given.steps / round_steps * given.round_seconds,
        "waiting for the rounds": in_rounds * given.steps / followed,
        "validations and checkpoints": pauses * (pause + given.checkpoint_seconds),
        "the start and the end": START_TRIPS * link.latency + start + end,
    }
    divided = given.steps * batch + pauses * given.validation_seconds
    alone = divided + given.steps * given.optimizer_seconds + pauses * _PLAIN_CHECKPOINT * given.checkpoint_seconds
    return Run(alone / (divided / n + sum(losses.values())), round_steps, losses)


def speeds(asked: Request) -> list[str]:
    """Describe the job on 2, 4 and 8 equal machines with one rank each; nothing for other methods and layouts."""
    given = asked.given
    is_other_layout = given.store or given.devices or given.spread or given.link_spread or asked.plan.within > 1
    if asked.name != "slow_link" or is_other_layout or not given.step_seconds:
        return []
    runs = {n: run_on(asked, n) for n in (2, 4, 8)}
    lines = ["machines  speed against one  steps in a round  largest loss of time"]
    for n, run in runs.items():
        cause, seconds = max(run.losses.items(), key=lambda loss: loss[1])
        loss = f"{as_seconds(seconds)} for {cause}" if seconds >= 1e-3 else "none"
        lines.append(f"{n:>8}{run.speed:>19.2f}{run.round_steps:>18}  {loss}")
    lines += ["", "This forecast divides each batch among the machines. A GPU may gain less from a smaller batch."]
    if any(payoff.progress(run.round_steps) < 1 for run in runs.values()):
        lines.append("Rounds of more than 32 steps cost loss by our measurements; train fewer weights (LoRA).")
    if runs[2].speed * payoff.progress(runs[2].round_steps) < _PAYS:
        lines.append("A second machine does not pay.")
    return [*lines, ""]
