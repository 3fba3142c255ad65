"""How much higher the loss gets than with data parallel training (DDP): measurements, and the rule that fits them."""

from __future__ import annotations

import math
from dataclasses import dataclass

MOST_RANKS = 128
"""World size of the largest run with local steps that a loss was published for."""


@dataclass(frozen=True)
class Loss:
    """Loss relative to DDP after as many steps: 0.02 is 2 % higher."""

    low: float
    likely: float
    high: float


@dataclass(frozen=True)
class Measured:
    """A number of the rule, the range in which it was found, and where."""

    low: float
    likely: float
    high: float
    source: str

    @property
    def range(self) -> tuple[float, float, float]:
        """The three numbers."""
        return self.low, self.likely, self.high


EXPONENT = Measured(
    0.04,
    0.07,
    0.09,
    "loss against steps: arXiv 2203.15556 for 35M to 10B parameters; 0.055 in docs/measurements/local_updates.md",
)
"""The loss falls as ``steps ** -EXPONENT``, so 1 % of loss is worth 15 % more steps."""

SHORT_EXPONENT = Measured(
    0.1,
    0.2,
    0.66,
    "byte GPTs after 300 and 400 steps: 0.15 to 0.29; both fine-tuning recipes, 64 to 102 steps: 0.1 to 0.66",
)
"""The same in runs of a few hundred steps, where the loss falls faster."""
_SHORT, _LONG = 400, 2000
"""Steps up to which the second exponent was measured, and from which on the first."""

BACKWARD = 2 / 3
"""Share of the backward pass in a step, if it was not measured: it has twice the operations of the forward pass."""

UPDATE = 12.0
"""Time of a step of ``torch.optim.AdamW``, in copies of the parameters: ResNet-18 on one core."""

TRANSFER = Measured(0.91, 1.0, 1.09, "twenty random plans behind shaped links: `python -m benchmarks.engine.forecasts`")
"""Measured time of waiting relative to its forecast."""

ENCODING = {"ddp": 0.0, "compressed_ddp": 10.0, "terngrad": 23.0, "drive": 30.0, "powersgd": 13.0, "lo_fi": 0.0}
ENCODING |= {"int8": 18.0, "e3m0": 24.0, "sign": 18.0, "adaptive_ddp": 20.0}
"""Processor time of an exchange in copies of the parameters: by method, beyond that of DDP, or by the codec of a round.
From the runs of ``python -m benchmarks.strategies.planned.choice``.
Those of ``drive``, ``int8``, ``sign`` and ``adaptive_ddp`` are estimates."""

START_HOPS, EVALUATION_HOPS, DESCENT = 60, 20, 2.0
"""The latencies that the start of a fit takes, and each validation with its checkpoint; and the messages in eight bits that
``adaptive_ddp`` sends until it has found its codec: ``python -m benchmarks.stopwatch``."""

ORTHOGONALIZING = 0.25
"""The same for orthogonalizing a matrix, for each element of its shorter side: ten operations per element and side."""

ENCODING_SPEED = Measured(
    0.5, 1.0, 3.0, "`python -m benchmarks.compress.compressors`: 1 to 124 million elements, with and without C"
)
"""Measured time of encoding relative to :data:`ENCODING`."""

PER_ROUND = Measured(
    0.2,
    1.5,
    5.6,
    "arXiv 2607.03011, 2606.22768, 2407.07852 (0.66 to 3); byte GPTs: `python -m benchmarks.plans.equal_tokens`",
)
"""Loss for one step of a round, times the steps of the run: short runs have too few rounds."""

PER_DELAY = Measured(1.3, 4.0, 12.0, "byte GPT of 43,000 parameters, 4 ranks, 1000 and 2000 steps, overlap 6 and 12")
"""Loss for one step that a message may travel, times the steps of the run."""

PER_AGE = Measured(0.0, 0.006, 0.006, "at most 0.2 % with an overlap of 10 and rounds of 30: arXiv 2501.18512")
"""Loss for a message that travels a whole round, in runs of any length."""

PER_FEEDBACK = Measured(
    0.2, 0.4, 0.8, "16 runs of the same GPT: 4-bit floats, signs, the largest 1 to 10 %; rounds of 12 to 100 steps"
)
"""Loss for one step that error feedback holds back what a codec has left out, times the steps of the run."""

LEFT_OUT = {"int8": 0.0, "e3m0": 0.04, "sign": 0.62}
"""Squared error of a codec relative to the change of the weights in a round, in the same runs."""

GRADIENTS = {
    "ddp": Loss(0.0, 0.0, 0.0),
    "compressed_ddp": Loss(0.0, 0.0, 0.0025),
    "adaptive_ddp": Loss(0.0, 0.0, 0.01),  # an estimate for four bits; low ranks add to it
    "terngrad": Loss(0.0, 0.012, 0.019),
    "drive": Loss(0.0, 0.02, 0.046),
    "powersgd": Loss(0.0, 0.11, 0.115),
}
"""Loss with compressed gradients: ``python -m benchmarks.compress.end_to_end``, ``benchmarks.plans.equal_tokens``, and a byte GPT
after 2000 steps. Seeds differ by 0.25 %."""

FINE_TUNING_GRADIENTS = GRADIENTS | {
    "terngrad": Loss(0.0, 0.05, 0.065),
    "drive": Loss(0.0, 0.06, 0.115),
    "powersgd": Loss(0.0, 0.036, 0.115),
}
"""The same from trained weights: ``python -m benchmarks.strategies.planned.choice``. ``terngrad`` lost 6.5 % with LoRA,
``powersgd`` 3.6 % with ResNet-18. ``drive``, not measured, is taken to lose more than ``terngrad``, as from random weights."""

FINE_TUNING = {
    "diloco": Measured(
        0.0, 0.3, 1.5, "not measured from trained weights: the likely PER_ROUND of pictures and of text"
    ),
    "lo_fi": Measured(
        0.0, 0.06, 0.27, "+2.4 and +9.2 % after 64 steps; none in long runs of large models, arXiv 2210.11948"
    ),
}
"""Loss from trained weights for a round as long as the run: ``python -m benchmarks.strategies.planned.choice``. The most for
``lo_fi`` is what one machine loses in ``python -m benchmarks.stopwatch``."""

PER_STEP = Measured(0.0, 0.1, 0.25, "`benchmarks.second_machine`, `benchmarks.strategies.planned.choice`: mostly < 0")
"""Loss of ``slow_link`` for each of the first 24 steps of a round, times the steps of the run. One in one bit counts 1.5 times."""

PER_LATE_STEP = Measured(0.0, 1.2, 2.5, "an estimate from trials with byte GPTs; no benchmark repeats them")
"""The same for each further step."""

FEWEST_STEPS = 0.7
"""The share of DDP's steps that ``slow_link`` needs at best from random weights: ``python -m benchmarks.same_loss``."""
_LOWEST_LOSS = -0.084
"""Its best loss against DDP after equally many steps, with rounds of 8: ``python -m benchmarks.second_machine``."""
_GAINING_ROUND, _MEASURED_REPLICAS = 16, 8
"""The longest round and the most replicas with which it has ended below DDP there."""

_UNSEEN = 0.005
"""What ``slow_link`` may lose in a job that is unlike the measured ones."""

_DATA_PARALLEL = 18.129, -0.0953
_DILOCO = {2: (18.768, -0.0969), 4: (19.762, -0.0992), 8: (21.051, -0.1018)}
"""``loss = A * parameters ** a`` by number of replicas, rounds of 30 steps: arXiv 2503.09799, table 8."""
_FITTED = 35e6, 10e9
"""Parameters of the models in that table."""


def exponent(steps: int) -> Measured:
    """Return the exponent of the loss in a run of so many steps; between the measured lengths it is interpolated."""
    if steps >= _LONG:
        return EXPONENT
    share = min(1.0, math.log(_LONG / steps) / math.log(_LONG / _SHORT))
    pairs = zip(SHORT_EXPONENT.range, EXPONENT.range, strict=True)
    low, likely, high = (short**share * long ** (1 - share) for short, long in pairs)
    return Measured(low, likely, high, SHORT_EXPONENT.source)


def fine_tuning(method: str, n: int, parameters: int, steps: int, sync_every: int) -> Loss | None:
    """Loss of local steps relative to DDP, from trained weights.

    It was measured on two ranks. More ranks add what they add in training from random weights.

    Args:
        method: A name in :data:`FINE_TUNING`.
        n: Number of replicas.
        parameters: Number of trainable parameters.
        steps: Optimizer steps of the run.
        sync_every: Steps per round.

    Returns:
        ``None`` for more than :data:`MOST_RANKS` replicas.
    """
    if n > MOST_RANKS:
        return None
    many, two = _in_long_runs(n, parameters), _in_long_runs(2, parameters)
    low, likely, high = (each * sync_every / steps for each in FINE_TUNING[method].range)
    return Loss(low, likely + many.likely - two.likely, high + many.high)


def slow_link(
    n: int, parameters: int, steps: int, sync_every: int, bits: int, *, pretrained: bool = False
) -> Loss | None:
    """Loss of ``slow_link`` relative to DDP, from random or from trained weights.

    It was measured on small models with up to eight replicas. More replicas add what they add to DiLoCo, and the upper end allows
    for all that DiLoCo loses in long runs of large models.

    Args:
        n: Number of replicas.
        parameters: Number of trainable parameters.
        steps: Optimizer steps of the run.
        sync_every: Steps per round.
        bits: Bits per parameter.
        pretrained: Whether the run fine-tunes. The outer step has saved no steps then.

    Returns:
        ``None`` for more than :data:`MOST_RANKS` replicas.
    """
    if n > MOST_RANKS:
        return None
    length = sync_every * (1.5 if bits == 1 else 1.0)
    early, late = min(length, 24) / steps, max(0.0, length - 24) / steps
    low, likely, high = (a * early + b * late for a, b in zip(PER_STEP.range, PER_LATE_STEP.range, strict=True))
    many, measured = _in_long_runs(n, parameters), _in_long_runs(min(n, _MEASURED_REPLICAS), parameters)
    if not pretrained and sync_every <= _GAINING_ROUND and n <= _MEASURED_REPLICAS:
        low = max(FEWEST_STEPS ** exponent(steps).high - 1, _LOWEST_LOSS)
    return Loss(low, likely + many.likely - measured.likely + _UNSEEN, high + many.high + 2 * _UNSEEN)


def local_steps(
    n: int, parameters: int, steps: int, sync_every: int, overlap: int, codec: str, pictures: bool = False
) -> Loss | None:
    """Loss of DiLoCo and Streaming DiLoCo relative to DDP.

    What arrives late costs its lateness relative to the length of the run; a part that depends on world size and model does not
    shrink in longer runs.
    Models of images lose a fifth of that or nothing: a ConvNeXt on CIFAR-10 ended 2.1 % below to 0.3 % above DDP with rounds
    of 8 to 48 steps (``python -m benchmarks.compress.end_to_end``, and 1200 steps), and larger ones do as well with 8 to 16 steps
    (arXiv 1808.07217).

    Args:
        n: World size.
        parameters: Number of trainable parameters.
        steps: Optimizer steps of the run.
        sync_every: Steps per round.
        overlap: Steps that a message may travel.
        codec: A name in :data:`LEFT_OUT`; with error feedback.
        pictures: Whether the model is one of images instead of text.

    Returns:
        ``None`` for more than :data:`MOST_RANKS` ranks: nothing was measured.
    """
    if n > MOST_RANKS:
        return None
    held_back = LEFT_OUT[codec] / (1 - LEFT_OUT[codec])  # rounds
    terms: list[tuple[Loss | Measured, float]] = [
        (_in_long_runs(n, parameters), 1.0),
        (PER_ROUND, sync_every / steps),
        (PER_DELAY, overlap / steps),
        (PER_AGE, overlap / sync_every),
        (PER_FEEDBACK, held_back * sync_every / steps),
    ]
    low, likely, high = (
        sum(getattr(term, bound) * weight for term, weight in terms) for bound in ("low", "likely", "high")
    )
    return Loss(0.0, 0.2 * likely, high) if pictures else Loss(low, likely, high)


def _in_long_runs(n: int, parameters: int) -> Loss:
    """The part that is as large in runs of any length. Like the others it is made up by training longer than DDP.

    For 178M parameters arXiv 2607.03011 measured 0, 1.0, 2.4 % with 2, 4, 8 ranks, where this says 0.4, 1.2, 2.6 %, and 16.5 %
    with 128, where this says 14 %. Models below 35M parameters ended up to 0.8 % below DDP
    (``docs/_data/results/local_updates.json``).
    """
    size = min(max(parameters, _FITTED[0]), _FITTED[1])
    logs = {ranks: _log_ratio(ranks, size) for ranks in _DILOCO}
    if n <= 8:
        below = 2 if n < 4 else 4
        share = math.log2(n / below)
        log = (1 - share) * logs[below] + share * logs[2 * below]
    else:
        log = logs[8] + (logs[8] - logs[4]) * ((n / 8) ** 0.45 - 1) / (0.45 * math.log(2))
    likely = math.expm1(log)
    low = max(0.0, likely - 0.004) if parameters >= _FITTED[0] else 0.0
    return Loss(low, likely, 1.2 * likely + 0.004)


def _log_ratio(ranks: int, size: float) -> float:
    factor, exponent = _DILOCO[ranks]
    return math.log(factor / _DATA_PARALLEL[0]) + (exponent - _DATA_PARALLEL[1]) * math.log(size)
