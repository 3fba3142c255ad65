"""What a plan does if only its codec is named: few bytes, nothing lost, and a word before the start if it cannot be right."""

from __future__ import annotations

import re

import pytest
import torch
from torch import Tensor

from lightning_dopt import (
    BF16,
    EF21,
    Clipped,
    Difference,
    ErrorFeedback,
    Every,
    Int4,
    Int8,
    Median,
    Plan,
    Ring,
    Sign,
    Simulation,
    Sync,
    plans,
)
from lightning_dopt.compress.base import Codec
from lightning_dopt.engine.forecast import forecast, square_layers
from tests.support.trainer_tools import Regressor, on_ranks, regression, trainer

FEWER_BITS = {32: None, 16: BF16(), 8: Int8(), 4: Int4(), 1: Sign()}


@pytest.mark.parametrize("n", [2, 8, 16, 32])
def test_fewer_bits_are_fewer_bytes_with_any_number_of_ranks(n: int) -> None:
    shapes = square_layers(1_000_000)
    sent = {bits: max(forecast(plans.diloco(1, codec=c), n, shapes, 1).bytes) for bits, c in FEWER_BITS.items()}
    assert list(sent.values()) == sorted(sent.values(), reverse=True)
    for bits, nbytes in sent.items():
        assert nbytes <= sent[32] * bits / 32 * 1.07  # scales of blocks


def drift(plan: Plan, n: int = 4, steps: int = 40) -> float:
    """How far replicas with unequal data are driven from the minimum of their mean loss, where they start."""
    targets = torch.randn(n, 256, generator=torch.Generator().manual_seed(0))

    def backward(rank: int, replica: dict[str, Tensor], step: int) -> None:
        replica["x"].grad = replica["x"].detach() - targets[rank]

    def sgd(parameters: list[Tensor]) -> torch.optim.Optimizer:
        return torch.optim.SGD(parameters, lr=0.05)

    run = Simulation(plan, n, lambda _: {"x": targets.mean(0)}, backward, sgd).run(steps)
    return float((run.stacked().mean(0) - targets.mean(0)).norm())


@pytest.mark.slow
@pytest.mark.parametrize("codec", [Int8(), Int4(), Sign()], ids=repr)
def test_what_is_sent_in_few_bits_is_not_lost(codec: Codec) -> None:
    def rounds(transport: str) -> Plan:
        return Plan([Sync(Every(1), signal="delta", codec=codec, transport=transport)])  # type: ignore[arg-type]

    bare, chosen = rounds("all_gather"), rounds("auto")
    assert (bare.syncs[0].codec, chosen.syncs[0].codec) == (codec, ErrorFeedback(codec))  # type: ignore[arg-type]
    told = drift(chosen), drift(bare)
    assert told[0] < 0.5 * told[1]


def test_more_bytes_than_without_a_codec_are_said_before_the_start() -> None:
    bare = Plan([Sync(Every(4), signal="delta", codec=Int8(), transport="all_gather")])
    with pytest.warns(UserWarning, match=r"with 16 ranks each sends .* more than .* without a codec; use") as told:
        forecast(bare, 16, square_layers(10_000), 1)
    assert len(told) == 1
    assert "\n" not in str(told[0].message)


@pytest.mark.parametrize(
    ("plan", "steps", "silent"),
    [
        (plans.diloco(500), 20, True),
        (plans.diloco(500), 499, True),
        (plans.diloco(500), 500, False),
        (plans.diloco(500), float("inf"), False),
        (plans.lo_fi(), 20, False),
        (plans.compressed_ddp(), 1, False),
        (plans.qsr(), 1, False),  # rounds of unknown length
        (Plan(), 20, False),  # asked for
    ],
)
def test_runs_that_never_average_are_known_before_they_start(plan: Plan, steps: float, silent: bool) -> None:
    (engine,) = Simulation(
        plan, 1, lambda _: {"x": torch.zeros(2)}, lambda *_: None, lambda ps: torch.optim.SGD(ps, lr=0.1)
    ).engines
    assert engine.never_averages(steps) == silent


@pytest.mark.parametrize(
    ("sync", "advice"),
    [
        (lambda: Sync(what="gradients", codec=EF21(Int8()), combine=Median()), "codec=ErrorFeedback(Int8())"),
        (lambda: Sync(topology=Ring(), codec=Difference(Int8()), combine=Clipped()), "codec=Identity()"),
    ],
)
def test_robust_rules_name_a_codec_that_suits_them(sync, advice: str) -> None:  # type: ignore[no-untyped-def]
    with pytest.raises(ValueError, match=re.escape(f"this memory needs a weighted sum; use {advice}")):
        sync()


@pytest.mark.slow
def test_a_run_that_would_end_before_its_first_sync_is_refused_before_a_step() -> None:
    def job(rank: int) -> int:
        made = trainer("diloco", max_steps=2)
        with pytest.raises(ValueError, match="before the first sync"):
            made.fit(Regressor(), regression())
        trainer("diloco", fast_dev_run=2).fit(Regressor(), regression())
        return made.global_step

    assert on_ranks(job) == [0, 0]
