"""Time, bytes and memory of a method in a run."""

from __future__ import annotations

import functools
import math
from collections import Counter
from collections.abc import Mapping
from dataclasses import KW_ONLY, dataclass, replace
from itertools import accumulate
from typing import Any

import torch

from lightning_dopt import plans
from lightning_dopt._utils.names import known
from lightning_dopt.comm.ledger import all_reduce_bytes
from lightning_dopt.comm.link import Link
from lightning_dopt.compress import LowRank
from lightning_dopt.compress.base import Codec
from lightning_dopt.engine import mean_choice, shared_model
from lightning_dopt.engine.codec_ladder import CODECS, CodecLadder, hops_of, launches_of
from lightning_dopt.engine.forecast import Forecast, forecast
from lightning_dopt.engine.forecast.closed_form import ClosedForm, closed_form, settled
from lightning_dopt.flat.slots import Field, Lane, buckets
from lightning_dopt.outer import BoundedNesterov
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.sync.ladder import FRAGMENTS, Rung
from lightning_dopt.sync.two_levels import quantized_bucket_mb
from lightning_dopt.sync.what import Gradients

from . import evidence
from .evidence import Loss, Measured
from .run import Workload

Options = Mapping[str, int | float | str]

ADAM_COPIES = 4
"""Copies of the trainable parameters in every method: weights, gradients and Adam's two moments."""


@dataclass(frozen=True)
class Candidate:
    """A method with options, its cost and its expected loss."""

    method: str
    """``"ddp"``, or a function of :mod:`lightning_dopt.plans`."""
    options: Options
    """Arguments of the method."""
    seconds_per_step: float
    """Time of an optimizer step, with encoding and waiting."""
    bytes_per_step: float
    """Payload bytes that a rank sends per optimizer step; with sites, those that a site sends to others."""
    loss: Loss | None
    """Loss relative to DDP after as many steps; ``None`` if nothing was measured."""
    steps: int
    """Optimizer steps of the run."""
    _: KW_ONLY
    final_bytes: int = 0
    """Bytes of the mean that makes the final model, if replicas differ at the end."""
    mean_bytes: int = 0
    """Bytes of the means for validations and checkpoints before the end."""
    mean_seconds: float = 0.0
    """Time of all these means, the final one included."""
    step_range: tuple[float, float] | None = None
    """Least and most of :attr:`seconds_per_step`."""
    exponent: Measured = evidence.EXPONENT
    """The loss of this run falls as ``steps ** -exponent``."""
    memory: int = 0
    """Bytes of memory that a rank needs."""
    start_seconds: float = 0.0
    """Time of the round trips at the start and around validations, and of the first steps of ``adaptive_ddp``."""

    @property
    def total_bytes(self) -> float:
        """Bytes that a rank sends in the whole run."""
        return self.steps * self.bytes_per_step + self.mean_bytes + self.final_bytes

    @property
    def total_seconds(self) -> float:
        """Time of the run with the given number of steps, without the computing of validations and the writing of files."""
        return self.steps * self.seconds_per_step + self.mean_seconds + self.start_seconds

    @property
    def plan(self) -> Plan:
        """The plan; for DDP the one that does the same."""
        return plan_of(self.method, self.options)

    @property
    def name(self) -> str:
        """The call that makes the plan, such as ``diloco(sync_every=48)``."""
        return name_of(self.method, self.options)

    @property
    def python(self) -> str:
        """The line of Python that fixes this choice, after ``import lightning_dopt as dopt``."""
        if self.method == "ddp":
            return 'strategy = "ddp"'
        if self.method == "slow_link":
            return f"strategy = dopt.SlowLinkStrategy{self.name.removeprefix('slow_link')}"
        of_plan, of_strategy = self._by_owner
        more = "".join(f", {option}={value!r}" for option, value in of_strategy.items())
        return f"strategy = dopt.ReplicaStrategy(plan=dopt.plans.{name_of(self.method, of_plan)}{more})"

    @property
    def _by_owner(self) -> tuple[Options, Options]:
        """The options of the method's function, and those that only the strategy takes."""
        if self.method in evidence.GRADIENTS and "within" in self.options:
            return _without_within(self.options), {"within": self.options["within"]}
        return self.options, {}

    @property
    def yaml(self) -> str:
        """The line that fixes this choice below ``trainer:`` in a configuration file of any ``LightningCLI``."""
        if self.method == "ddp":
            return "strategy: ddp"
        of_plan, of_strategy = self._by_owner
        options = dict(of_plan)
        if "codec" in options:
            codec = known(Codec)[str(options["codec"])]
            options["codec"] = f"{{class_path: lightning_dopt.compress.{codec.__name__}}}"
        if self.method == "slow_link":
            return f"strategy: {_with_class_path('SlowLinkStrategy', options)}"
        plan = _with_class_path(f"plans.{self.method}", options)
        return f"strategy: {_with_class_path('ReplicaStrategy', {'plan': plan, **of_strategy})}"

    def more_steps(self) -> tuple[float, float, float]:
        """Steps to the loss that DDP has at the end, as a multiple of DDP's: at least, probably, at most; infinite if unknown."""
        loss, exponent = self.loss, self.exponent
        if loss is None:
            return (math.inf,) * 3
        return (
            (1 + loss.low) ** (1 / exponent.high),
            (1 + loss.likely) ** (1 / exponent.likely),
            (1 + loss.high) ** (1 / exponent.low),
        )

    def seconds_to_loss(self) -> tuple[float, float, float]:
        """Time to the loss that DDP has at the end of the run: at least, probably, at most; infinite if nothing was measured.

        The ends of the range take every uncertain number at its own end: loss, exponent, overlap, encoding and link.
        """
        fastest, slowest = self.step_range or (self.seconds_per_step,) * 2
        fewest, likely, most = (self.steps * factor for factor in self.more_steps())
        return (
            fewest * fastest + evidence.TRANSFER.low * self.mean_seconds + self.start_seconds,
            likely * self.seconds_per_step + self.mean_seconds + self.start_seconds,
            most * slowest + evidence.TRANSFER.high * self.mean_seconds + self.start_seconds,
        )

    @property
    def expected_seconds(self) -> float:
        """The time that decides: the geometric mean of :meth:`seconds_to_loss`, so that an uncertain gain counts less."""
        return float(math.prod(self.seconds_to_loss()) ** (1 / 3))


def name_of(method: str, options: Options) -> str:
    """Return the call of a method as text."""
    arguments = ", ".join(f"{option}={value!r}" for option, value in options.items())
    return "ddp" if method == "ddp" else f"{method}({arguments})"


def _with_class_path(name: str, options: Options) -> str:
    arguments = ", ".join(f"{option}: {value}" for option, value in options.items())
    return f"{{class_path: lightning_dopt.{name}, init_args: {{{arguments}}}}}"


def plan_of(method: str, options: Options) -> Plan:
    """Create the plan of a method; for DDP the one that does the same."""
    if method == "ddp":
        return Plan([Sync(what="gradients")])
    plan = plans.published()[method](**_without_within(options))
    return plan.across_machines(int(options.get("within", 1)))


def _without_within(options: Options) -> Options:
    return {option: value for option, value in options.items() if option != "within"}


def codec_of(method: str, options: Options) -> str:
    """Return the name of a method's codec in :data:`evidence.ENCODING`."""
    by_bits = "sign" if options.get("bits") == 1 else "e3m0"
    return str(options.get("codec", by_bits if method == "slow_link" else method))


def overlap_of(method: str, options: Options) -> int:
    """Return the steps that a message of a method may travel."""
    return max(sync.apply.delay for sync in plan_of(method, options))


def candidate(method: str, options: Options, run: Workload) -> Candidate:
    """Forecast the cost and the loss of a method, which must be one that :func:`choose` considers."""
    every = int(options.get("sync_every", 1))
    cost = _gradients(method, options, run) if method in evidence.GRADIENTS else _rounds(method, options, run)
    nbytes, waiting = cost
    encoding = _encoding(method, options, run) / every
    fixed = run.step_seconds + _jitter(method, options, run)
    low, likely, high = (
        fixed + wait * transfer + encoding * speed
        for wait, transfer, speed in zip(waiting, evidence.TRANSFER.range, evidence.ENCODING_SPEED.range, strict=True)
    )
    means, last = _means(method, every, run)
    mean_size, senders = 4 * run.count, run.n
    if method == "slow_link":
        senders //= int(options.get("within", 1))
        means, mean_size = _cheap_means(run, senders)
    mean = all_reduce_bytes(mean_size, senders)
    return Candidate(
        method,
        options,
        likely,
        nbytes,
        _loss(method, options, run),
        run.steps,
        final_bytes=last * mean,
        mean_bytes=(means - last) * mean,
        mean_seconds=means * run.link.all_reduce(mean_size, senders),
        step_range=(low, high),
        exponent=evidence.exponent(run.steps),
        memory=_memory(method, options, run),
        start_seconds=_start_seconds(method, run),
    )


def _start_seconds(method: str, run: Workload) -> float:
    seconds = (evidence.START_HOPS + evidence.EVALUATION_HOPS * run.evaluations()) * run.link.latency
    if method == "adaptive_ddp":
        seconds += evidence.DESCENT * run.link.transfer(all_reduce_bytes(run.count, run.n // run.within))
    return seconds


def _encoding(method: str, options: Options, run: Workload) -> float:
    """Seconds of the device for one exchange of all parameters."""
    copied = evidence.ENCODING[codec_of(method, options)] * run.count
    if method == "slow_link":
        sides = ((min(s[0], math.prod(s[1:])), math.prod(s)) for s in run.parameters.values() if len(s) > 1)
        per_outer_step = evidence.ORTHOGONALIZING * sum(side * size for side, size in sides)
        copied += per_outer_step * _outer_steps(int(options.get("sync_every", 1)))
    return 4 * copied / run.copy_speed


def _outer_steps(every: int) -> int:
    """Return how often a replica orthogonalizes each matrix in a round of so many steps."""
    if every < BoundedNesterov.own_from:
        return 1
    return min(FRAGMENTS, every // BoundedNesterov.round_steps)


def slow_link_rung(run: Workload, within: int = 1) -> Rung:
    """Return the rounds and bits on which ``slow_link`` settles in a run. A site counts as one rank."""
    link = run.link if within > 1 else _shared_link(run)
    encoding = _encoding("slow_link", {}, run) / FRAGMENTS
    rung = settled(plans.slow_link(), run.n // within, run.coarse, link, run.step_seconds, encoding)
    assert rung is not None
    return rung


def settled_ladder(run: Workload, within: int = 1) -> CodecLadder:
    """Return the ladder of ``adaptive_ddp``, on the rung that is expected in a run."""
    ladder = CodecLadder(run.parameters.values(), len(_buckets("adaptive_ddp", run, within)))
    ladder.begin_on(ladder.expected(run.link, run.n // within, run.step_seconds))
    return ladder


def _loss(method: str, options: Options, run: Workload) -> Loss | None:
    if method == "adaptive_ddp":
        ladder = settled_ladder(run, int(options.get("within", 1)))
        # The ladder's own assumption, and at most twice that.
        likely = ladder.more_steps(ladder.rung) ** evidence.exponent(run.steps).likely - 1
        return Loss(0.0, likely, 2 * likely + evidence.GRADIENTS[method].high)
    if method in evidence.GRADIENTS:
        return (evidence.FINE_TUNING_GRADIENTS if run.pretrained else evidence.GRADIENTS)[method]
    replicas = run.n // int(options.get("within", 1))
    every, overlap = int(options.get("sync_every", run.steps)), overlap_of(method, options)
    if method == "slow_link":
        bits = int(options.get("bits", 4))
        return evidence.slow_link(replicas, run.count, run.steps, every, bits, pretrained=run.pretrained)
    if run.pretrained:
        return evidence.fine_tuning(method, replicas, run.count, run.steps, every)
    pictures = any(len(shape) == 4 for shape in run.parameters.values())  # of a 2D convolution
    return evidence.local_steps(replicas, run.count, run.steps, every, overlap, codec_of(method, options), pictures)


def _means(method: str, every: int, run: Workload) -> tuple[int, int]:
    """Count the means of the replicas in a run, and those of them at its end."""
    if method in evidence.GRADIENTS:
        return 0, 0
    if method == "diloco":  # right after a round its replicas are equal
        return run.evaluations() - run.evaluations(every), int(run.steps % every > 0)
    return run.evaluations(), 1


def _cheap_means(run: Workload, replicas: int) -> tuple[int, int]:
    """Count the means that ``evaluate="auto"`` sends under ``slow_link``, and the bytes of each."""
    means = run.evaluations()
    bit_seconds = run.link.transfer(all_reduce_bytes(run.count // 8, replicas))
    allowed = mean_choice.SHARE * run.steps * run.step_seconds / means
    if run.count < mean_choice.SMALL or mean_choice.is_exact_cheap(bit_seconds, allowed):
        return means, 4 * run.count
    if not mean_choice.is_compressed_cheap(bit_seconds, allowed, replicas):
        means = 1
    return means, shared_model.compressed_bytes(run.count)


def _jitter(method: str, options: Options, run: Workload) -> float:
    """Seconds per step that ranks wait for the slowest; its delays average out over the steps of a round."""
    if "within" in options:
        return run.jitter_seconds
    if method == "lo_fi" or overlap_of(method, options):
        return 0.0
    return run.jitter_seconds / math.sqrt(int(options.get("sync_every", 1)))


# ---------------------------------------------------------------------- bytes and waiting per step: least, likely, most


def _gradients(method: str, options: Options, run: Workload) -> tuple[float, tuple[float, ...]]:
    """Gradients travel in buckets during the backward pass: the first leaves when it is full, the last one after the pass."""
    if "within" in options:  # a node then sends as one rank
        run = replace(run, n=run.n // int(options["within"]), within=1)
    message = _message(method, run)
    whole = message.seconds_per_step
    latency = min(whole, run.link.all_reduce(0, run.n) if method in ("ddp", "powersgd") else run.link.latency)
    if method == "adaptive_ddp":
        latency = whole - run.link.transfer(int(message.bytes_per_step))
    parts = _buckets(method, run)
    first, last = parts[-1].numel / run.count, _share_of_bytes(method, run, len(parts[0].fields))
    # Each launch pays the latency. Only encoded messages travel together.
    launches = len(parts) if method in ("ddp", "powersgd") else launches_of(whole - latency, latency, len(parts))
    busy = whole + (launches - 1) * latency
    backward = evidence.BACKWARD * run.step_seconds if run.backward_seconds is None else run.backward_seconds
    waiting = max(busy - (1 - first) * backward, latency + last * (whole - latency))
    return message.bytes_per_step, (waiting, waiting, busy)  # a busy processor may hide nothing


def _share_of_bytes(method: str, run: Workload, tensors: int) -> float:
    """Return the share of a step's bytes that the first so many tensors have. Factors shrink large matrices the most."""
    sizes = [math.prod(shape) for shape in run.parameters.values()]
    if method in ("adaptive_ddp", "powersgd"):
        codec = LowRank(4) if method == "powersgd" else CODECS[settled_ladder(run).rung]
        sizes = [codec.payload_bytes(shape) for shape in run.parameters.values()]
    return sum(sizes[:tensors]) / sum(sizes)


def _message(method: str, run: Workload) -> ClosedForm:
    """The cost of all gradients in one message."""
    if method == "adaptive_ddp":
        ladder = settled_ladder(run)
        sent = all_reduce_bytes(ladder.nbytes[ladder.rung], run.n)
        return ClosedForm(sent, run.link.transfer(sent) + hops_of(ladder.rung, run.n) * run.link.latency)
    if method == "powersgd":  # two sums, one for each factor
        nbytes = factor_bytes(run)
        seconds = run.link.all_reduce(nbytes, run.n) + run.link.all_reduce(0, run.n)
        return ClosedForm(all_reduce_bytes(nbytes, run.n), seconds)
    link = _shared_link(run) if method == "compressed_ddp" else run.link
    count = math.ceil(run.weight_bytes / 4) if method == "ddp" else run.count  # it sends the type of the weights
    found = closed_form(in_one_message(plan_of(method, {})), run.n, {"all": (count,)}, link)
    assert found is not None
    return found


def factor_bytes(run: Workload) -> int:
    """Return the bytes of a message of ``powersgd()``."""
    shapes = Counter(tuple(shape) for shape in run.parameters.values())
    return sum(count * LowRank(4).payload_bytes(shape) for shape, count in shapes.items())


def _shared_link(run: Workload) -> Link:
    """A rank's part of its node's link, for messages to all other ranks. A ring crosses that link only once."""
    if not run.has_sites:
        return run.link
    return Link(run.link.mbit * (run.n - 1) / (run.within * (run.n - run.within)), run.link.ms)


def _buckets(method: str, run: Workload, within: int = 1) -> list[Lane]:
    """The buckets of the gradients. The last of them leaves first."""
    sizes = [math.prod(shape) for shape in run.parameters.values()]
    fields = [
        Field("", offset, torch.Size([size])) for offset, size in zip(accumulate([0, *sizes]), sizes, strict=False)
    ]
    size = Gradients().bucket_mb
    if method in ("compressed_ddp", "adaptive_ddp"):
        size = quantized_bucket_mb(4 * run.count, run.n // within - 1)
    return buckets(Lane(torch.empty(run.count, device="meta"), fields), 1e6 * size)


def _rounds(method: str, options: Options, run: Workload) -> tuple[float, tuple[float, ...]]:
    if method == "lo_fi":
        return 0.0, (0.0, 0.0, 0.0)
    found = between_replicas(method, options, run)
    waiting = found.seconds_per_step - run.step_seconds
    return found.bytes_per_step, (waiting, waiting, waiting)


def between_replicas(method: str, options: Options, run: Workload) -> ClosedForm:
    """Forecast the rounds of a method with local steps. A site counts as one rank: links inside it take no time."""
    plan = plan_of(method, _without_within(options))
    within = int(options.get("within", 1))
    link = run.link if within > 1 else _shared_link(run)
    found = closed_form(plan, run.n // within, run.coarse, link, run.step_seconds)
    assert found is not None
    return found


def in_one_message(plan: Plan) -> Plan:
    """Return the same plan with all gradients in one message."""
    return Plan([Sync(**{**sync.arguments(), "what": Gradients(bucket_mb=0)}) for sync in plan])


# ---------------------------------------------------------------------- memory


def _memory(method: str, options: Options, run: Workload) -> int:
    """Bytes on the device, with a plan's state, messages and scratch. They do not depend on the length of rounds."""
    if method == "ddp" and run.dtype.itemsize == 2:  # its buckets have the type of the weights
        return int(run.weight_bytes * (ADAM_COPIES + 1) + run.other_memory)
    kind = {name: value for name, value in options.items() if name not in ("sync_every", "overlap")}
    kind |= {"within": 2} if "within" in kind else {}
    shapes = tuple((name, tuple(shape)) for name, shape in run.coarse.items())
    cost = _one_step(method, tuple(kind.items()), shapes, run.dtype)
    needed = int(run.weight_bytes * ADAM_COPIES + sum(cost.memory.values()) + run.other_memory)
    if method == "slow_link" and run.offloads and needed > (run.memory or math.inf):
        return needed - cost.offloaded
    return needed


@functools.lru_cache(64)
def _one_step(
    method: str, options: tuple[tuple[str, Any], ...], shapes: tuple[tuple[str, Any], ...], dtype: torch.dtype
) -> Forecast:
    return forecast(plan_of(method, dict(options)), 4, dict(shapes), steps=1, dtype=dtype)
