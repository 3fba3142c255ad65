"""Choose the method that is expected to reach the loss of data parallel training first."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Literal

from lightning_dopt import plans
from lightning_dopt._checks import check_choice, check_float, check_int
from lightning_dopt.comm.ledger import all_reduce_bytes
from lightning_dopt.comm.link import Link
from lightning_dopt.forecast import Shapes
from lightning_dopt.forecast.closed_form import closed_form
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.planner import evidence
from lightning_dopt.planner.evidence import Loss
from lightning_dopt.what import Gradients

Options = Mapping[str, int | float | str]
Prefer = Literal["time", "loss"]

ROUNDS = 20
"""Fewest rounds of a run; with fewer, losses were not measured."""
HEADROOM = 1.25
"""Streaming DiLoCo gets rounds that leave the link idle for a fifth of the time."""
SLOWEST = 1.5
"""With ``prefer="loss"``, steps may take this many times as long as without communication."""


@dataclass(frozen=True)
class Run:
    """What a method is chosen for; see :func:`choose`."""

    n: int
    parameters: Shapes
    steps: int
    link: Link
    step_seconds: float
    jitter_seconds: float = 0.0


@dataclass(frozen=True)
class Candidate:
    """A method with options, its cost and its expected loss."""

    method: str
    """``"ddp"``, or a function of :mod:`lightning_dopt.plans`."""
    options: Options
    """Arguments of the method."""
    seconds_per_step: float
    """Time of an optimizer step, waiting included."""
    bytes_per_step: float
    """Payload bytes that a rank sends per optimizer step."""
    loss: Loss | None
    """Loss relative to DDP after as many steps; ``None`` if nothing was measured."""
    steps: int
    """Optimizer steps of the run."""
    final_bytes: int = field(default=0, kw_only=True)
    """Bytes of the mean that makes the final model, if replicas differ at the end."""

    @property
    def total_bytes(self) -> float:
        """Bytes that a rank sends in the whole run, without validations and checkpoints."""
        return self.steps * self.bytes_per_step + self.final_bytes

    @property
    def plan(self) -> Plan:
        """The plan; for DDP the one that does the same."""
        return plan_of(self.method, self.options)

    @property
    def name(self) -> str:
        """The call that makes the plan, such as ``diloco(sync_every=48)``."""
        options = ", ".join(f"{option}={value!r}" for option, value in self.options.items())
        return "ddp" if self.method == "ddp" else f"{self.method}({options})"

    @property
    def python(self) -> str:
        """The line of Python that fixes this choice, after ``import lightning_dopt as dopt``."""
        if self.method == "ddp":
            return 'strategy = "ddp"'
        return f"strategy = dopt.ReplicaStrategy(plan=dopt.plans.{self.name})"

    @property
    def yaml(self) -> str:
        """The line that fixes this choice below ``trainer:`` in a configuration file of ``dopt fit``."""
        if self.method == "ddp":
            return "strategy: ddp"
        options = "".join(f", {option}: {value}" for option, value in self.options.items())
        return f"strategy: {{name: {self.method}{options}}}"

    def seconds_to_loss(self) -> tuple[float, float, float]:
        """Time to the loss that DDP has at the end of the run: at least, probably, at most; infinite if nothing was measured."""
        if self.loss is None:
            return (math.inf,) * 3
        whole, power = self.steps * self.seconds_per_step, 1 / evidence.EXPONENT.likely
        low, likely, high = (whole * (1 + loss) ** power for loss in (self.loss.low, self.loss.likely, self.loss.high))
        return low, likely, high


@dataclass(frozen=True)
class Choice:
    """The candidates, and which of them to take."""

    run: Run
    best: Candidate
    candidates: tuple[Candidate, ...]
    """All candidates, the one that probably reaches the loss of DDP first at the beginning."""
    why: str
    """The reason, in a sentence."""


def choose(
    n: int,
    parameters: Shapes,
    steps: int,
    link: Link,
    step_seconds: float,
    prefer: Prefer = "time",
    max_loss: float | None = None,
    jitter_seconds: float = 0.0,
) -> Choice:
    """Choose the method that is expected to reach the loss of data parallel training (DDP) first.

    Candidates are gradients in every step (uncompressed, 8 bits, ternary), DiLoCo in 8 bits and Streaming DiLoCo in 4 bits and
    1 bit, with rounds of several lengths. Times are those of :func:`~lightning_dopt.forecast.forecast`; losses follow
    measurements of language models that were trained with Adam (:mod:`lightning_dopt.planner.evidence`).

    Args:
        n: World size.
        parameters: Shape of each trainable parameter by name.
        steps: Optimizer steps of the run. The longer it is, the less local steps cost.
        link: Speed of the slowest rank's link.
        step_seconds: Seconds that one inner step of the slowest rank takes.
        prefer: ``"loss"`` takes the lowest expected loss after all steps instead, among methods with steps that take at most
            1.5 times as long as without communication.
        max_loss: Leaves out methods with a higher expected loss, relative to DDP: 0.01 allows 1 %. ``None`` allows any.
        jitter_seconds: Seconds that a step takes longer on average if ranks wait for each other in each, because another one is
            the slowest each time.

    Raises:
        ValueError: a number out of range.
    """
    check_int("choose", "n", n, 2)
    check_int("choose", "steps", steps, 1)
    check_float("choose", "step_seconds", step_seconds, 0.0, open_low=True)
    check_float("choose", "jitter_seconds", jitter_seconds, 0.0)
    check_preferences("choose", prefer, max_loss)
    if not parameters:
        raise ValueError("choose(parameters={}): must have at least one trainable parameter")
    run = Run(n, parameters, steps, link, step_seconds, jitter_seconds)
    calls: list[tuple[str, Options]] = [("ddp", {}), ("compressed_ddp", {})]
    calls += [("terngrad", {})] if n <= 8 else []  # gathered, which takes more bytes than 8 bits from then on
    calls += _diloco(run)
    for codec in ("e3m0", "sign"):
        calls += _streaming(run, codec)
    found = [candidate(*call, run) for call in calls]
    found.sort(key=lambda candidate: candidate.seconds_to_loss()[1])
    allowed = [c for c in found if c.loss is None or max_loss is None or c.loss.likely <= max_loss]
    best = _fastest(allowed) if prefer == "time" else _closest(allowed, step_seconds)
    return Choice(run, best, tuple(found), _reason(best, found, step_seconds))


def check_preferences(owner: str, prefer: str, max_loss: float | None) -> None:
    """Check two options of :func:`choose`.

    Raises:
        ValueError: one is out of range.
    """
    check_choice(owner, "prefer", prefer, ("time", "loss"))
    if max_loss is not None:
        check_float(owner, "max_loss", max_loss, 0.0)


def _fastest(candidates: list[Candidate]) -> Candidate:
    """Of the candidates within 2 % of the fastest, DDP, else the one that sends least.

    Forecasts do not count the time of encoding, so codecs must gain something. One-bit messages must gain 10 %: less is known
    of what they lose.
    """
    times = {candidate.name: candidate.seconds_to_loss()[1] for candidate in candidates}
    proven = [candidate for candidate in candidates if candidate.options.get("codec") != "sign"]
    allowed = proven if times[proven[0].name] <= 1.1 * times[candidates[0].name] else candidates
    near = [candidate for candidate in allowed if times[candidate.name] <= 1.02 * times[allowed[0].name]]
    return min(near, key=lambda candidate: (candidate.method != "ddp", candidate.bytes_per_step))


def _closest(candidates: list[Candidate], step_seconds: float) -> Candidate:
    """The candidate with the lowest expected loss among those that hardly wait; if all wait, among the fastest."""
    measured = [(c.loss.likely, c) for c in candidates if c.loss is not None]
    limit = SLOWEST * max(step_seconds, min(c.seconds_per_step for _, c in measured))
    allowed = [(loss, c) for loss, c in measured if c.seconds_per_step <= limit]
    return min(allowed, key=lambda pair: (pair[0], pair[1].method != "ddp", pair[1].bytes_per_step))[1]


def _reason(best: Candidate, candidates: list[Candidate], step_seconds: float) -> str:
    ddp = next(candidate for candidate in candidates if candidate.method == "ddp")
    waiting = 1 - step_seconds / best.seconds_per_step
    if best is ddp:
        return f"ranks wait {100 * waiting:.0f} % of the time, and no other method gets there more than 2 % sooner"
    faster = f"steps are {ddp.seconds_per_step / best.seconds_per_step:.3g} times as fast as with DDP"
    if best.loss and best.loss.likely:
        faster += ", which outweighs the higher loss"
    return f"{faster}; ranks wait {100 * waiting:.0f} % of the time"


# ---------------------------------------------------------------------- candidates


def _diloco(run: Run) -> list[tuple[str, Options]]:
    rounds = [every for every in (12, 24, 48, 100, 200, 500) if every * ROUNDS <= run.steps]
    return [("diloco", {"sync_every": every, **_outer(run.n, run.steps // every), "codec": "int8"}) for every in rounds]


def _streaming(run: Run, codec: str) -> list[tuple[str, Options]]:
    """Rounds as short as the link allows, and 2, 4 and 8 times as long."""
    fragments = min(4, len(run.parameters))
    blocking = plan_of(
        "streaming_diloco", {"sync_every": fragments, "fragments": fragments, "overlap": 0, "codec": codec}
    )
    cost = closed_form(blocking, run.n, run.parameters, run.link)
    assert cost is not None
    needed = (
        HEADROOM * fragments * cost.seconds_per_step / run.step_seconds
    )  # steps that the messages of a round travel
    overlap = max(1, 2 * math.ceil(needed / (2 * fragments)))  # two phases, each in half of it
    shortest = max(12, 4 * math.ceil(needed / 4))
    rounds = [every for every in (shortest * 2**k for k in range(4)) if every * ROUNDS <= run.steps and overlap < every]
    return [
        (
            "streaming_diloco",
            {
                "sync_every": every,
                "fragments": fragments,
                "overlap": overlap,
                **_outer(run.n, run.steps // every),
                "codec": codec,
            },
        )
        for every in rounds
    ]


def _outer(n: int, rounds: int) -> Options:
    """Outer learning rate and momentum; many rounds allow more momentum, more ranks a higher rate (arXiv 2503.09799)."""
    if rounds < 300:
        return {"outer_lr": 0.7, "outer_momentum": 0.5}
    return {"outer_lr": 0.4 if n <= 2 else 0.6 if n <= 4 else 0.8, "outer_momentum": 0.9}


def plan_of(method: str, options: Options) -> Plan:
    """The plan of a method; for DDP the one that does the same."""
    return Plan([Sync(what="gradients")]) if method == "ddp" else plans.published()[method](**options)


def candidate(method: str, options: Options, run: Run) -> Candidate:
    """Forecast the cost and the loss of a method, which must be one that :func:`choose` considers."""
    plan, loss = plan_of(method, options), evidence.GRADIENTS.get(method)
    final = 0
    if loss is None:
        count = sum(math.prod(shape) for shape in run.parameters.values())
        every, overlap, codec = options["sync_every"], options.get("overlap", 0), options["codec"]
        pictures = any(len(shape) == 4 for shape in run.parameters.values())  # of a 2D convolution
        loss = evidence.local_steps(run.n, count, run.steps, int(every), int(overlap), str(codec), pictures)
        if method != "diloco" or run.steps % int(every):  # right after a round of DiLoCo replicas are equal
            final = all_reduce_bytes(4 * count, run.n)
    else:
        plan = in_one_message(plan)
    cost = closed_form(plan, run.n, run.parameters, run.link, run.step_seconds)
    assert cost is not None
    seconds = cost.seconds_per_step + _waiting(options, run.jitter_seconds)
    return Candidate(method, options, seconds, cost.bytes_per_step, loss, run.steps, final_bytes=final)


def _waiting(options: Options, jitter_seconds: float) -> float:
    """Seconds per step that ranks wait for the slowest; its delays average out over the steps of a round."""
    if options.get("overlap"):
        return 0.0
    return jitter_seconds / math.sqrt(int(options.get("sync_every", 1)))


def in_one_message(plan: Plan) -> Plan:
    """The same plan with all gradients in one message: forecasts do not know that buckets are sent during backward."""
    return Plan([Sync(**{**sync.arguments(), "what": Gradients(bucket_mb=0)}) for sync in plan])
