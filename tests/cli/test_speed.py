"""``dopt simulate slow_link`` begins with the speed of the same job on more machines."""

import pytest

from lightning_dopt.cli import speed
from lightning_dopt.cli.simulate import simulate
from lightning_dopt_command.errors import BadInputError

pytestmark = pytest.mark.slow
DOES_NOT_PAY, COSTS_LOSS = "A second machine does not pay.", "cost loss by our measurements"


def forecast(options):
    return simulate(f"slow_link -n 2 --parameters 100k --steps 64 {options}".split())


def rows(text):
    """The speed, the steps of a round and the largest loss, by the number of machines."""
    cells = (line.split(maxsplit=3) for line in text.splitlines()[1:4])
    return {int(n): (float(times), int(steps), loss) for n, times, steps, loss in cells}


def test_only_the_batch_and_the_validation_are_divided():
    text = forecast("--batch_seconds 3 --optimizer_seconds 1 --validate_every 16 --validation_seconds 16")
    assert {n: row[0] for n, row in rows(text).items()} == {2: 1.67, 4: 2.5, 8: 3.33}
    assert rows(text)[2][2].startswith("64 s for the optimizer")
    assert "64 steps of 2.5 s" in text
    assert "A GPU may gain less" in text
    assert DOES_NOT_PAY not in text
    assert COSTS_LOSS not in text


def test_a_step_of_each_rank_stands_for_its_part_of_the_batch():
    assert rows(forecast("--step_seconds 2 --optimizer_seconds 1")) == rows(
        forecast("--batch_seconds 2 --optimizer_seconds 1")
    )


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        ("--optimizer_seconds 9", "the optimizer"),
        ("--round_seconds 20", "computing for the rounds"),
        ("--validate_every 8 --checkpoint_seconds 20", "validations and checkpoints"),
        ("--ms 500", "the start and the end"),
        ("--mbit 0.01 --sync_every 4", "waiting for the rounds"),
    ],
)
def test_it_names_the_largest_loss_and_says_that_a_second_machine_does_not_pay(options, cause):
    text = forecast(f"--batch_seconds 1 {options}")
    assert f" for {cause}" in rows(text)[2][2]
    assert DOES_NOT_PAY in text


def test_rounds_that_cost_loss_do_not_pay_although_they_are_quick():
    text = forecast("--batch_seconds 1 --mbit 0.004 --steps 100k")
    times, steps, _ = rows(text)[2]
    assert times > 1.9
    assert steps >= 128
    assert COSTS_LOSS in text
    assert DOES_NOT_PAY in text


def test_a_long_run_is_extended_from_its_first_steps(monkeypatch):
    options = "--batch_seconds 1 --mbit 0.1 --ms 25 --sync_every 4 --steps 2400 --validate_every 200"
    extended = rows(forecast(options))
    monkeypatch.setattr(speed, "_FOLLOWED", 2400)
    for n, (times, _, _) in rows(forecast(options)).items():
        assert extended[n][0] == pytest.approx(times, abs=0.011)  # the output has two decimals


@pytest.mark.parametrize("options", ["--store host", "-n 4 --devices 2", "--spread 0.1", "--step_seconds 0"])
def test_other_layouts_have_no_such_table(options):
    assert forecast(options).startswith("100,000 parameters")


@pytest.mark.parametrize("options", ["--round_seconds -1", "--batch_seconds -1", "--batch_seconds 1 --step-seconds 1"])
def test_bad_times_are_refused(options):
    with pytest.raises(BadInputError, match=options.split()[0]):
        forecast(options.replace(" -1", "=-1"))
