"""Choose the method that is expected to reach the loss of data parallel training first."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Literal

import torch

from lightning_dopt._utils.checks import check_choice, check_float
from lightning_dopt.comm.link import Link
from lightning_dopt.engine.forecast import Shapes
from lightning_dopt_command.units import as_bytes

from . import evidence
from .cost import Candidate, candidate
from .methods import calls
from .run import COPY_SPEEDS, Workload

Prefer = Literal["time", "loss"]
Objection = Callable[[Candidate], str | None]
"""Gives a reason against a candidate, or ``None``."""

WORTH = 1.1
"""DDP is left only for a method that is this many times as fast: forecasts are that far off, and DDP loses nothing."""
_TIMED = ("compressed_ddp", "adaptive_ddp", "slow_link")
"""The advised methods, which were timed in whole fits. The first is what ``adaptive_ddp`` does on a fast link."""
SLOWEST = 1.5
"""With ``prefer="loss"``, a run may take this many times as long as without communication."""


@dataclass(frozen=True)
class Choice:
    """The candidates, and which of them to take."""

    run: Workload
    best: Candidate
    candidates: tuple[Candidate, ...]
    """All candidates, the one that is expected to reach the loss of DDP first at the beginning."""
    why: str
    """The reason, in a sentence."""
    dropped: Mapping[str, str] = field(default_factory=dict, kw_only=True)
    """The reason against each method, or each single candidate, that could not be chosen."""

    @property
    def pays(self) -> bool:
        """Whether the chosen method is expected to reach the loss of DDP before one machine alone does."""
        return self.run.within == self.run.n or self.best.seconds_to_loss()[1] < self.run.alone_seconds

    @property
    def fits(self) -> bool:
        """Whether the chosen method fits into the memory of a rank; true if that is unknown."""
        return self.run.memory is None or self.best.memory <= self.run.memory


def choose(
    n: int,
    parameters: Shapes,
    steps: int,
    link: Link,
    step_seconds: float,
    prefer: Prefer = "time",
    max_loss: float | None = None,
    jitter_seconds: float = 0.0,
    *,
    within: int = 1,
    pretrained: bool = False,
    validate_every: int = 0,
    save_every: int = 0,
    backward_seconds: float | None = None,
    copy_speed: float = COPY_SPEEDS["gpu"],
    memory: float | None = None,
    other_memory: float = 0.0,
    dtype: torch.dtype = torch.float32,
    offloads: bool = False,
) -> Choice:
    """Choose the method that is expected to reach the loss of data parallel training (DDP) first.

    Candidates send gradients in every step (whole, in 8 bits, ternary, in one bit, at low rank), or take local steps (DiLoCo,
    Streaming DiLoCo and ``slow_link`` with rounds of several lengths, ``lo_fi``). Times count transfers, encoding, what the
    backward pass hides, and the means for validations and checkpoints. Losses follow measurements of models that were trained
    with Adam (:mod:`lightning_dopt.strategies.planned.planner.evidence`).

    Args:
        n: World size.
        parameters: Shape of each trainable parameter by name.
        steps: Optimizer steps of the run. The longer it is, the less local steps cost.
        link: Speed of the slowest link; with ``within``, that of a node.
        step_seconds: Seconds that one inner step of the slowest rank takes.
        prefer: ``"loss"`` takes the lowest expected loss after all steps instead, among methods that take at most 1.5 times as
            long as training without communication.
        max_loss: Leaves out methods with a higher expected loss, relative to DDP: 0.01 allows 1 %. ``None`` allows any.
        jitter_seconds: Seconds that a step takes longer on average if ranks wait for each other in each, because another one is
            the slowest each time.
        within: Ranks per node. Above 1, methods that train each node as one replica are candidates, too.
        pretrained: Whether the run fine-tunes trained weights. Other losses apply then, and ``lo_fi`` is a candidate.
        validate_every: Optimizer steps between two validations; 0 means none. Replicas that differ are averaged for each.
        save_every: The same for checkpoints.
        backward_seconds: Seconds of the last backward pass of a step, in which gradients can travel; ``None`` means two thirds
            of the step.
        copy_speed: Bytes that the device copies per second, for the time of encoding; the default is that of a GPU.
        memory: Bytes of memory of a rank's device. Methods that need more are left out. ``None`` means unknown.
        other_memory: Bytes of it that frozen weights and activations take.
        dtype: Type of the weights.
        offloads: Whether ``slow_link`` keeps its state on the host if the device has no room for it.

    Raises:
        ValueError: a number out of range.
    """
    check_preferences("choose", prefer, max_loss)
    run = Workload(
        n,
        parameters,
        steps,
        link,
        step_seconds,
        jitter_seconds,
        within=within,
        pretrained=pretrained,
        validate_every=validate_every,
        save_every=save_every,
        backward_seconds=backward_seconds,
        copy_speed=copy_speed,
        memory=memory,
        other_memory=other_memory,
        dtype=dtype,
        offloads=offloads,
    )
    run.check("choose")
    return choose_for(run, prefer, max_loss)


def choose_for(
    run: Workload, prefer: Prefer = "time", max_loss: float | None = None, objection: Objection | None = None
) -> Choice:
    """Choose a method for a run, see :func:`choose`; ``objection`` must allow at least one candidate."""
    wanted, dropped = calls(run)
    found = sorted((candidate(*call, run) for call in wanted), key=lambda each: each.expected_seconds)
    allowed = found
    rules: list[Objection] = [objection or (lambda _: None), _unmeasured, lambda each: _too_lossy(each, max_loss)]
    rules.append(lambda each: _too_large(each, run))
    for rule in rules:
        reasons = {each.name: reason for each in allowed if (reason := rule(each))}
        if len(reasons) < len(allowed):  # if nothing fits, the choice still says which messages suit the link
            allowed = [each for each in allowed if each.name not in reasons]
            dropped |= reasons
    best = _fastest(allowed) if prefer == "time" else _closest(allowed, run)
    return Choice(run, best, tuple(found), _reason(best, found, run, prefer), dropped=dropped)


def check_preferences(owner: str, prefer: str, max_loss: float | None) -> None:
    """Check two options of :func:`choose`.

    Raises:
        ValueError: one is out of range.
    """
    check_choice(owner, "prefer", prefer, ("time", "loss"))
    if max_loss is not None:
        check_float(owner, "max_loss", max_loss, 0.0)


def _unmeasured(each: Candidate) -> str | None:
    return f"no loss was measured for more than {evidence.MOST_RANKS} replicas" if each.loss is None else None


def _too_lossy(each: Candidate, max_loss: float | None) -> str | None:
    lossy = max_loss is not None and each.loss is not None and each.loss.likely > max_loss
    return f"the expected loss is above max_loss={max_loss}" if lossy else None


def _too_large(each: Candidate, run: Workload) -> str | None:
    if run.memory is None or each.memory <= run.memory:
        return None
    return f"needs more than the {as_bytes(run.memory)} of memory"


def _fastest(candidates: list[Candidate]) -> Candidate:
    """DDP unless another method is clearly faster, and then likewise ``slow_link`` where it may save steps, and then the
    methods that the manual advises.

    Otherwise, of those within 2 % of the fastest, the one that sends least.
    Streaming DiLoCo in one bit must be clearly faster, too: less is known of what it loses.
    """
    clearly = [each for each in candidates if each.expected_seconds <= WORTH * candidates[0].expected_seconds]
    ddp = [each for each in clearly if each.method == "ddp"]
    saving_steps = [each for each in clearly if each.loss is not None and each.loss.low < 0]
    timed = [each for each in clearly if each.method in _TIMED]
    if advised := ddp or saving_steps or timed:
        return advised[0]
    proven = [each for each in clearly if each.options.get("codec") != "sign"] or clearly
    near = [each for each in proven if each.expected_seconds <= 1.02 * proven[0].expected_seconds]
    return min(near, key=lambda each: each.total_bytes)


def _closest(candidates: list[Candidate], run: Workload) -> Candidate:
    """The candidate with the lowest expected loss among those that hardly wait; if all wait, among the fastest."""
    limit = SLOWEST * max(run.steps * run.step_seconds, min(each.total_seconds for each in candidates))
    allowed = [each for each in candidates if each.total_seconds <= limit]
    return min(allowed, key=lambda c: (c.loss.likely if c.loss else 1.0, c.method != "ddp", c.total_bytes))


def _reason(best: Candidate, candidates: list[Candidate], run: Workload, prefer: Prefer) -> str:
    ddp = next(each for each in candidates if each.method == "ddp")
    share = 1 - run.steps * run.step_seconds / best.total_seconds
    overhead = f"waiting and encoding take {100 * share:.0f} % of the time"
    if prefer == "loss":
        return f"it has the lowest loss among the methods that wait least; {overhead}"
    if best is ddp:
        return f"{overhead}, and no method that is allowed gets there {100 * (WORTH - 1):.0f} % sooner"
    seconds = best.seconds_to_loss()[1]
    peer, theirs = "DDP", ddp.total_seconds
    if run.within < run.n and run.alone_seconds < theirs:  # DDP behind a slow link is easy to beat
        peer, theirs = "one machine", run.alone_seconds
    return f"the run is expected to reach DDP's loss {theirs / seconds:.2g} times as fast as {peer}; {overhead}"
