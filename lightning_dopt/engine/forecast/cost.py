"""Forecast: bytes, memory and virtual time of a plan, computed from shapes before anything is trained."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal

import torch

from lightning_dopt._utils.checks import check_choice, check_int
from lightning_dopt.comm.ledger import Ledger
from lightning_dopt.comm.link import Link, one_per_rank
from lightning_dopt.compress.base import Compressor
from lightning_dopt.engine.forecast.means import Means, changed_at_end, closed, differing
from lightning_dopt.engine.forecast.sized import META, SizedEngine
from lightning_dopt.engine.forecast.world import AllRanks
from lightning_dopt.engine.mean_choice import Mean
from lightning_dopt.engine.shared_model import applied_rounds
from lightning_dopt.errors import RefusalError
from lightning_dopt.plan import Plan
from lightning_dopt.sync.ladder import Rung
from lightning_dopt.topology.data_weights import uncounted, with_weights

Shapes = Mapping[str, Sequence[int]]


@dataclass(frozen=True)
class Forecast:
    """The cost of a run, as :class:`~lightning_dopt.Simulation` counts it."""

    n: int
    """World size."""
    steps: int
    """Optimizer steps. Syncs at the end of training are counted, too."""
    ledgers: tuple[Ledger, ...]
    """Bytes and messages of every rank, per sync."""
    rounds: Mapping[str, int]
    """Rounds by sync."""
    peak_step_bytes: int
    """Payload bytes of the busiest rank in the busiest optimizer step (or at the end)."""
    seconds: float
    """Virtual time until the last rank has finished."""
    stall_s: float
    """Virtual time that a rank waits, of the rank that waits longest."""
    replanned: Mapping[str, int]
    """For each sync with a budget, the rounds between two choices. The forecast counts the first choice throughout."""
    memory: Mapping[str, int]
    """Bytes of a rank beyond model, gradients and inner optimizer, by purpose."""
    transports: Mapping[str, Mapping[str, int]]
    """By sync and possible transport, the payload bytes of the busiest rank in one exchange. The transport in use comes first;
    where parts of a sync use different ones, that of most bytes."""
    reasons: Mapping[str, str]
    """By sync, the reason for the first of :attr:`transports`, for the largest message if there are several (buckets, dtypes)."""
    mean_bytes: int = field(default=0, kw_only=True)
    """Bytes that a rank sends to average replicas that differ, for validations, checkpoints and the final model."""
    mean_seconds: float = field(default=0.0, kw_only=True)
    """Virtual time of these means."""
    rung: Rung | None = field(default=None, kw_only=True)
    """For a plan with ``fit_link``, the rounds and bits at the end of the run."""
    offloaded: int = field(default=0, kw_only=True)
    """Bytes of :attr:`memory` that ``offload="auto"`` moves to the host if the device is short of memory."""
    pauses: Mapping[str, float] = field(default_factory=dict, kw_only=True)
    """The parts of :attr:`total_seconds` in which ranks wait outside the rounds: start, validations and checkpoints, end."""
    machine_bytes: int = field(default=0, kw_only=True)
    """With ``devices``, the payload bytes that leave the first machine for the syncs."""
    machine_mean_bytes: int = field(default=0, kw_only=True)
    """The same for the means of replicas."""
    codec: Compressor | None = field(default=None, kw_only=True)
    """For ``adaptive_ddp``, the codec at the end of the run."""

    @property
    def total_bytes(self) -> int:
        """Bytes of the busiest rank in the whole run, with the means; ranks that start with equal weights send nothing more."""
        return max(self.bytes) + self.mean_bytes

    @property
    def total_seconds(self) -> float:
        """Virtual time with the means; validations and saves themselves take none."""
        return self.seconds + self.mean_seconds

    @property
    def bytes(self) -> list[int]:
        """Payload bytes that each rank sends for the syncs, as in ``comm/bytes``."""
        return [ledger.bytes for ledger in self.ledgers]

    @property
    def bytes_per_step(self) -> float:
        """Payload bytes of the busiest rank, spread over all steps."""
        return max(self.bytes) / self.steps

    def sync_bytes(self, label: str) -> int:
        """Payload bytes of the busiest rank for one sync."""
        return max((ledger.entries[label].bytes for ledger in self.ledgers if label in ledger.entries), default=0)


def forecast(
    plan: Plan,
    n: int,
    parameters: Shapes,
    steps: int = 1000,
    link: Link | Sequence[Link] | None = None,
    step_seconds: float | Sequence[float] = 0.0,
    buffers: int = 0,
    dtype: torch.dtype = torch.float32,
    lr: Callable[[int], float] | None = None,
    *,
    validate_every: int = 0,
    evaluate: Literal["consensus", "auto"] = "consensus",
    inside_sites: bool = True,
    devices: int = 1,
    short_rounds: bool = False,
) -> Forecast:
    """Compute the cost of ``steps`` optimizer steps of a plan, end of training included.

    Runs the engine over tensors that have a shape and no content. Order and sizes of messages and the waiting are those of a
    real run; bytes and times equal those of :class:`~lightning_dopt.Simulation` exactly. Not counted are the flags of mixed
    precision and other messages of a few bytes. Means of the replicas are counted apart (:attr:`Forecast.total_bytes`).
    Messages of a budget are assumed to keep their first size
    (:attr:`Forecast.replanned`), and a schedule that measures (``Drifted``) to sync whenever it may, which costs most.

    The time of gradients is an upper bound: nothing travels during the backward pass, and each bucket pays the latency.

    Args:
        plan: The plan.
        n: World size.
        parameters: Shape of each trainable parameter by name, in the order of the module.
        steps: Optimizer steps.
        link: Speed of the links, one for all or one per rank; ``None`` means unlimited. ``Sync(transport="auto")`` takes
            the faster one over it, or over the slowest.
        step_seconds: Seconds that one inner step takes, one number or one per rank.
        buffers: Number of floating point elements in the module's buffers, if they are averaged.
        dtype: Type of the parameters.
        lr: Learning rate after so many completed steps, for schedules that read it (``QSR``); with ``None`` their rounds are
            as short as they get.
        validate_every: Optimizer steps between two validations or checkpoints of the mean model; 0 means none.
        evaluate: The option of the strategy.
        inside_sites: Whether bytes count that stay inside a site.
        devices: The ranks of a machine, which share its link. Messages between them take no bandwidth.
        short_rounds: Whether ``slow_link`` may take rounds of 4 steps, as it does on CPUs and in a ``Simulation``. GPUs never do.

    Raises:
        ValueError: a plan that does not suit ``n``, parameters it does not find, or a number out of range.
    """
    check_int("forecast", "steps", steps, 1)
    check_int("forecast", "buffers", buffers, 0)
    check_int("forecast", "n", n, 1)
    check_int("forecast", "validate_every", validate_every, 0)
    each = [float(step_seconds)] if isinstance(step_seconds, (int, float)) else list(step_seconds)
    if len(each) not in (1, n) or min(each) < 0:
        raise RefusalError(f"forecast(step_seconds={step_seconds!r}): must be one number of at least 0, or {n} of them")
    check_choice("forecast", "evaluate", evaluate, ("consensus", "auto"))
    if n % check_int("forecast", "devices", devices, 1):
        raise RefusalError(f"forecast(devices={devices}): must divide the {n} ranks")
    if uncounted(plan):  # the weights of the ranks change no message
        replicas = n // plan.within
        plan = with_weights(plan, [1 / replicas] * replicas)
    world = AllRanks(n, link)
    world.per_machine = devices
    world.counts_inside_sites = inside_sites
    named = {name: torch.empty(tuple(shape), dtype=dtype, device=META) for name, shape in parameters.items()}
    engine = SizedEngine(plan, named, world, {"buffers": torch.empty(buffers, device=META)}, lr)
    if engine.fitter is not None and not short_rounds:
        engine.fitter.short = None
    memory = engine.peak_memory()
    means = Means(engine, one_per_rank("forecast", link, n) or [Link()], crossing=not inside_sites)

    run = _DryRun(engine, world, means, may_avoid_mean=evaluate == "auto")
    for step in range(1, steps + 1):
        run.step(each)
        if validate_every > 0 and step % validate_every == 0:
            run.validate()
    run.finish()
    # Fitted rounds may have become long enough for own outer steps.
    if of_own_steps := engine.memory().get("own steps"):
        memory["own steps"] = of_own_steps

    ranks = world.ranks
    if len(ranks) < n:
        # All ranks were equal, and one stood for them.
        ranks = ranks * n
    return Forecast(
        n=n,
        steps=steps,
        ledgers=tuple(rank.ledger for rank in ranks),
        rounds=engine.rounds(),
        peak_step_bytes=run.peak_step_bytes,
        seconds=max(rank.clock.now for rank in ranks),
        stall_s=max(rank.clock.stall_s for rank in ranks),
        replanned=engine.replanned(),
        memory=memory,
        transports=engine.transports(),
        reasons=engine.reasons(),
        mean_bytes=means.bytes,
        mean_seconds=means.seconds,
        rung=engine.fitter.rung if engine.fitter is not None else None,
        codec=engine.codec_fitter.codec if engine.codec_fitter is not None else None,
        offloaded=engine.offloaded(),
        pauses=run.pauses,
        machine_bytes=world.crossing,
        machine_mean_bytes=means.crossing if 1 < devices < n else 0,
    )


class _DryRun:
    """Takes the steps of a forecast as a strategy would, and notes the busiest step and the pauses."""

    def __init__(self, engine: SizedEngine, world: AllRanks, means: Means, may_avoid_mean: bool) -> None:
        self.engine = engine
        self.world = world
        self.means = means
        self.peak_step_bytes = 0
        self.pauses = {"start": 0.0, "validations and checkpoints": 0.0, "end": 0.0}
        self._may_avoid_mean = may_avoid_mean
        self._rounds_before_step: dict[str, int] = {}
        self._just_validated = False

    def step(self, seconds: list[float]) -> None:
        """Take one optimizer step, in which the ranks compute for ``seconds``."""
        engine = self.engine
        world = self.world
        self._just_validated = False
        self._rounds_before_step = engine.rounds()
        bytes_before = [rank.ledger.bytes for rank in world.ranks]
        world.run(engine.before_step())
        if engine.has_second_pass:
            world.run(engine.perturb())
        world.compute(seconds)
        world.run(engine.on_gradients())
        world.run(engine.after_step())
        self.peak_step_bytes = max(self.peak_step_bytes, world.most_since(bytes_before))
        # Ranks wait for the first fragment, by which the link is timed, before they send the second.
        if engine.fitter is not None and engine.fitter.fragments_sent <= 2:
            self.pauses["start"] = self._waited()

    def validate(self) -> None:
        """Count the communication of a validation or a checkpoint."""
        waited = self._waited()
        choice = self._choose_mean(applied_rounds(self.engine))
        if choice != Mean.EXACT:
            self.world.run(self.engine.wait_pending())
        if choice == Mean.COMPRESSED:
            self.means.add_compressed()
        elif choice == Mean.EXACT:
            self.means.add(differing(self.engine, self._rounds_before_step))
        self.pauses["validations and checkpoints"] += self._waited() - waited
        self._just_validated = True

    def finish(self) -> None:
        """Count the last rounds and the final mean."""
        engine = self.engine
        world = self.world
        bytes_before = [rank.ledger.bytes for rank in world.ranks]
        waited = self._waited()
        choice = self._choose_mean()
        if choice != Mean.EXACT and not engine.plan.last_round:
            world.run(engine.wait_pending())
            # The mean of a validation after the last step is the final model.
            if not (self._just_validated and choice == Mean.COMPRESSED):
                self.means.add_compressed()
        elif self._just_validated and not engine.plan.acts_at_end:
            world.run(engine.wait_pending())
        else:
            needs_mean = set(engine.parameters)
            if self._just_validated:
                # The mean of that validation is still valid for parameters that do not change any more.
                needs_mean = changed_at_end(engine)
            world.run(engine.finish())
            needs_mean &= differing(engine, self._rounds_before_step)
            self.means.add(needs_mean - closed(engine))
        self.peak_step_bytes = max(self.peak_step_bytes, world.most_since(bytes_before))
        self.pauses["end"] = self._waited() - waited

    def _choose_mean(self, rounds: float | None = None) -> Mean:
        choice, step = self.engine.mean_choice, self.engine.step
        if self.world.link is not None:
            computing = max(rank.clock.now - rank.clock.stall_s for rank in self.world.ranks)
            choice.expect(self.world.link, computing / step)
        return choice.choose(step, rounds=rounds) if self._may_avoid_mean else Mean.EXACT

    def _waited(self) -> float:
        """Return the seconds that the slowest rank has waited so far."""
        return min(rank.clock.stall_s for rank in self.world.ranks) + self.means.seconds


def square_layers(count: int, width: int = 512) -> dict[str, tuple[int, ...]]:
    """Make the shapes of a model of ``count`` parameters: as many square matrices as fit, then the rest.

    Raises:
        ValueError: ``count < 1`` or ``width < 1``.
    """
    check_int("square_layers", "count", count, 1)
    check_int("square_layers", "width", width, 1)
    matrices, rest = divmod(count, width * width)
    rows, single = divmod(rest, width)
    shapes: dict[str, tuple[int, ...]] = {f"layer{k}.weight": (width, width) for k in range(matrices)}
    if rows:
        shapes["head.weight"] = (rows, width)
    if single:
        shapes["head.bias"] = (single,)
    return shapes
