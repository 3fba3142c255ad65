"""Closed formulas of bytes and time against the forecast, for the DiLoCo family at 8 to 1024 workers."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from lightning_dopt import Gradients, Link, Plan, Sync, Tree, plans
from lightning_dopt.cli import BadInputError, run, spread
from lightning_dopt.compress import E3M0
from lightning_dopt.engine.forecast import forecast, square_layers
from lightning_dopt.engine.forecast.closed_form import closed_form

SHAPES = {f"h.{k}.weight": (64, 64) for k in range(6)}
D = 6 * 64 * 64
LINK = Link(mbit=4.0, ms=2.0)
FAMILY: dict[str, Callable[[], Plan]] = {
    "ddp": lambda: Plan([Sync(what=Gradients(bucket_mb=0))]),
    "local_sgd": lambda: plans.local_sgd(10),
    "diloco": lambda: plans.diloco(20),
    "streaming": lambda: plans.streaming_diloco(20, 2, 5),
    "eager": lambda: plans.eager_diloco(20, outer_momentum=0.0),
    "co2": lambda: plans.co2(20),
    "noloco": lambda: plans.noloco(20),
    "noloco later": lambda: plans.noloco(20, overlap=3),
    "desloc": lambda: plans.desloc(10),
    "qsr": lambda: plans.qsr(base=10, steps=600),
    "savic": lambda: plans.savic(10),
    "compressed_ddp": plans.compressed_ddp,  # gathered among 8 workers, in two phases among 64
}


@pytest.mark.parametrize("n", [8, 64])
@pytest.mark.parametrize("name", FAMILY)
def test_the_forecast_comes_to_the_formula(name: str, n: int) -> None:
    """Over 600 steps, all but the rounds that fragments' offsets cost and the last messages, which nothing hides."""
    plan = FAMILY[name]()
    formula, told = closed_form(plan, n, SHAPES, LINK, 0.05), forecast(plan, n, SHAPES, 600, LINK, 0.05)
    assert formula is not None
    assert told.bytes_per_step == pytest.approx(formula.bytes_per_step, rel=0.03)
    longest = LINK.all_reduce(4 * D, n)
    assert told.seconds / 600 == pytest.approx(formula.seconds_per_step, rel=0.03, abs=longest / 600)


def test_formulas_of_the_table() -> None:
    """``r B / H``, ``B / H`` and ``r B sum 1 / K`` with ``r = 2 (n - 1) / n``."""
    n, r = 8, 2 * 7 / 8

    def per_parameter(plan: Plan) -> float:
        formula = closed_form(plan, n, SHAPES, LINK)
        assert formula is not None
        return formula.bytes_per_step / D

    assert per_parameter(plans.diloco(50)) == pytest.approx(r * 4 / 50)
    assert per_parameter(plans.noloco(50)) == pytest.approx(4 / 50)
    assert per_parameter(plans.desloc(256)) == pytest.approx(r * 4 * 9 / 1536)
    assert per_parameter(plans.mt_dao(32)) == pytest.approx(r * 4 * 3 / 32)
    four_bits = plans.streaming_diloco(100, 3, codec=E3M0(block=2 * 64 * 64))
    assert per_parameter(four_bits) == pytest.approx(r * 0.5 / 100, rel=0.01)  # and a few scales
    assert per_parameter(plans.lo_fi()) == 0.0
    assert closed_form(plans.gossip(Tree()), n, SHAPES, LINK) is None  # ranks send unequally much
    assert closed_form(plans.post_local_sgd(), n, SHAPES, LINK) is None


@pytest.mark.parametrize("n", [3, 16])
def test_both_know_how_messages_travel(n: int) -> None:
    """16 workers send int8 gradients in two phases, as gathering them would take more bytes than floats do."""
    shapes, plan = square_layers(10_000_000), plans.compressed_ddp()
    formula, told = closed_form(plan, n, shapes, LINK), forecast(plan, n, shapes, 3, LINK)
    assert formula is not None
    assert formula.bytes_per_step == told.bytes_per_step
    assert formula.bytes_per_step < 20_100_000


def test_slow_workers_set_the_pace_of_all() -> None:
    times = spread(0.1, 0.5, 16)
    assert isinstance(times, list)
    assert sorted(times) != times
    assert sorted(times)[7] < 0.1 < sorted(times)[8]
    plan = plans.diloco(20)
    formula, told = closed_form(plan, 16, SHAPES, LINK, times), forecast(plan, 16, SHAPES, 200, LINK, times)
    assert formula is not None
    assert told.seconds / 200 == pytest.approx(formula.seconds_per_step)
    assert told.stall_s > 190 * (max(times) - min(times))
    pairs = forecast(plans.noloco(20), 16, SHAPES, 200, LINK, times)
    assert pairs.seconds < told.seconds  # the slowest holds up its partner only


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "n"),
    [("streaming_diloco", 64), ("noloco", 1024), ("desloc", 64), ("co2", 64), ("eager_diloco", 64)],
)
def test_many_workers_on_the_command_line(name: str, n: int, capsys: pytest.CaptureFixture[str]) -> None:
    given = f"-n {n} --mbit 100 --ms 20 --parameters 10e6 --steps 100 --step-seconds 0.2 --spread 0.1"
    run(["simulate", name, *given.split()])
    text = capsys.readouterr().out
    assert f"{n} ranks, 100 steps of 0.1" in text
    assert "closed formula, in the long run" in text
    assert ("nothing is sent in 100 steps" if name == "desloc" else "times fewer bytes") in text  # its rounds have 256


@pytest.mark.slow
def test_a_learning_rate_for_methods_that_read_it(capsys: pytest.CaptureFixture[str]) -> None:
    def sent(*more: str) -> str:
        run(["simulate", "qsr", "--steps", "400", "--parameters", "1e6", *more])
        return capsys.readouterr().out.split("bytes per rank")[1].split("\n")[0]

    assert sent() != sent("--lr", "0.008")
    with pytest.raises(BadInputError, match="--spread=9"):
        run(["simulate", "diloco", "--spread", "9"])


@pytest.mark.slow
def test_links_may_be_unequal_on_the_command_line(capsys: pytest.CaptureFixture[str]) -> None:
    given = "-n 64 --mbit 100 --parameters 10e6 --steps 100 --step-seconds 0.2 --link-spread 0.5"
    run(["simulate", "diloco", "--sync_every", "50", *given.split()])
    text = capsys.readouterr().out
    assert "29.9 to 335 Mbit/s" in text  # quantiles 1/128 and 127/128
    assert "closed formula, in the long run" in text
    with pytest.raises(BadInputError, match=r"--link_spread=0.5: needs --mbit, the median bandwidth"):
        run(["simulate", "diloco", "--link-spread", "0.5"])
    with pytest.raises(BadInputError, match="--link_spread=-1"):
        run(["simulate", "diloco", "--mbit", "5", "--link-spread", "-1"])
