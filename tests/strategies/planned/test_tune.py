"""The planner: known cases, what must hold for all links, and the lines that fix its choice."""

from __future__ import annotations

import math
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
import yaml
from lightning.pytorch.cli import LightningCLI
from lightning.pytorch.demos.boring_classes import BoringModel

import lightning_dopt as dopt
from lightning_dopt import Link, Plan, ReplicaStrategy
from lightning_dopt.cli import BadInputError, run
from lightning_dopt.engine.codec_ladder import CODECS
from lightning_dopt.engine.forecast import forecast, square_layers
from lightning_dopt.engine.forecast.closed_form import closed_form
from lightning_dopt.strategies.planned.planner import Candidate, Choice, Workload, choose, cost, evidence, report
from lightning_dopt.strategies.planned.planner.cost import in_one_message
from tests.support.command import command

SMALL = square_layers(1_030_000, 144)
LARGE = square_layers(125_000_000, 2048)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("n", "model", "link", "step_seconds", "steps", "method", "options"),
    [
        (4, SMALL, Link(20, 25), 0.13, 6000, "slow_link", (8, 2, 4)),
        (4, SMALL, Link(5, 25), 0.13, 6000, "slow_link", (8, 2, 1)),
        (4, SMALL, Link(1, 5), 0.13, 6000, "slow_link", (16, 4, 1)),
        (4, SMALL, Link(1000, 1), 0.13, 6000, "slow_link", (8, 2, 4)),
        (4, SMALL, Link(10_000, 0.1), 0.13, 6000, "ddp", ()),
        (4, SMALL, Link(20, 25), 0.13, 20, "adaptive_ddp", ()),  # too few rounds for local steps
        (8, LARGE, Link(100, 40), 1.0, 50_000, "slow_link", (16, 4, 4)),
        (8, LARGE, Link(400_000, 0.01), 0.25, 50_000, "ddp", ()),
        (8, LARGE, Link(200_000, 0.01), 0.3, 50_000, "ddp", ()),  # the backward pass hides its 35 ms
        (64, LARGE, Link(1000, 10), 0.5, 20_000, "adaptive_ddp", ()),  # local steps may take four times as long
        (4, SMALL, Link(), 0.13, 6000, "ddp", ()),
        (8, LARGE, Link(), 1e-3, 1_000_000, "ddp", ()),
        (130, SMALL, Link(20, 25), 0.13, 6000, "adaptive_ddp", ()),  # local steps: nothing was measured
    ],
)
def test_known_cases(
    n: int, model: Any, link: Link, step_seconds: float, steps: int, method: str, options: tuple[object, ...]
) -> None:
    best = choose(n, model, steps, link, step_seconds).best
    assert best.method == method
    assert tuple(best.options[name] for name in ("sync_every", "overlap", "bits") if best.options) == options
    assert (best.loss is None) is False


@pytest.mark.slow
@pytest.mark.parametrize(("model", "steps"), [(SMALL, 250), (LARGE, 10_000)])
def test_if_ddp_waits_the_choice_is_slow_link(model: Any, steps: int) -> None:
    """On the links of docs/measurements/same_loss.md, and on a faster one."""
    mbit = 32e-6 * sum(map(math.prod, model.values()))
    chosen = [choose(4, model, steps, Link(mbit / seconds), 1.0).best.method for seconds in (0.05, 1, 4, 16)]
    assert chosen == ["ddp", "slow_link", "slow_link", "slow_link"]


@pytest.mark.slow
def test_a_faster_link_is_never_worse() -> None:
    """Preferences for DDP, for fewer bytes and against one bit cost at most 12 %."""
    links = [Link(mbit, 5) for mbit in (0.2, 1, 5, 20, 100, 1000, 10_000)]
    times = [choose(4, SMALL, 6000, link, 0.13).best.seconds_to_loss()[1] for link in links]
    assert all(faster <= 1.13 * slower for slower, faster in pairwise(times))
    assert times[-1] < 0.9 * times[0]
    assert min(times) >= 6000 * 0.13


@pytest.mark.slow
def test_costs_are_those_of_the_forecast(monkeypatch: pytest.MonkeyPatch) -> None:
    """Of all candidates, in the long run: the difference of two forecasts. These know neither encoding nor the backward pass."""
    monkeypatch.setattr(cost, "buckets", lambda lane, _: [lane])
    link = Link(20, 25)
    for candidate in choose(4, SMALL, 200, link, 0.13, backward_seconds=0.0, copy_speed=1e30).candidates:
        gradients = "sync_every" not in candidate.options
        plan = in_one_message(candidate.plan) if gradients else candidate.plan
        period = int(candidate.options.get("sync_every", 4 if plan.fits_codec else 1))
        short, long = (forecast(plan, 4, SMALL, rounds * period, link, 0.13) for rounds in (2, 4))
        assert (long.seconds - short.seconds) / (2 * period) == pytest.approx(candidate.seconds_per_step, rel=0.01)
        assert (long.bytes[0] - short.bytes[0]) / (2 * period) == pytest.approx(candidate.bytes_per_step, rel=0.01)
        assert candidate.memory == pytest.approx(16 * 1_030_000 + sum(short.memory.values()), rel=0.05)


@pytest.mark.slow
def test_each_launch_of_the_real_buckets_pays_the_latency() -> None:
    """With endless bandwidth, the ten buckets of DDP leave one by one, and quantized ones together."""
    model = {f"layer{k}": (2500, 2500) for k in range(10)}
    link = Link(ms=25)
    found = by_name(choose(2, model, 1000, link, 1.0, backward_seconds=0.0, copy_speed=1e30))
    assert found["ddp"].seconds_per_step == pytest.approx(forecast(found["ddp"].plan, 2, model, 1, link, 1.0).seconds)
    assert found["compressed_ddp()"].seconds_per_step == pytest.approx(1.0 + link.latency)


def by_name(choice: Choice) -> dict[str, Candidate]:
    return {candidate.name: candidate for candidate in choice.candidates}


@pytest.mark.slow
def test_the_backward_pass_hides_all_buckets_but_the_last() -> None:
    model = {f"layer{k}": (2500, 2500) for k in range(10)}  # ten buckets

    def waiting(mbit: float) -> float:
        choice = choose(2, model, 1000, Link(mbit), 1.0, backward_seconds=0.5, copy_speed=1e30)
        return by_name(choice)["ddp"].seconds_per_step - 1.0

    assert waiting(10_000) == pytest.approx(0.02)  # all take 0.2 s
    assert waiting(1000) == pytest.approx(2.0 - 0.9 * 0.5)


@pytest.mark.slow
def test_slow_encoding_keeps_ddp() -> None:
    def best(copy_speed: float) -> str:
        return choose(2, LARGE, 1000, Link(10_000), 0.3, max_loss=0.0, copy_speed=copy_speed).best.method

    assert (best(5e11), best(7e9)) == ("compressed_ddp", "ddp")


@pytest.mark.slow
def test_a_short_fine_tune_takes_local_steps() -> None:
    choice = choose(2, square_layers(20_000_000), 200, Link(10, 50), 0.5, pretrained=True)
    assert {"slow_link", "diloco", "lo_fi", "powersgd"} <= {candidate.method for candidate in choice.candidates}
    assert choice.best.method == "slow_link"
    assert choice.best.seconds_per_step < 0.51
    assert "learning rate" not in report(choice)


@pytest.mark.slow
def test_one_machine_is_a_row_and_is_advised_where_a_second_does_not_pay() -> None:
    paying, too_slow = (choose(2, LARGE, 2000, Link(mbit, 25), 0.3) for mbit in (1000, 2))
    for choice in (paying, too_slow):
        (row,) = (line for line in report(choice).splitlines() if "one machine, batches accumulated" in line)
        assert row.split()[4:8] == ["0.6", "s", "20", "min"]
        assert ("does not pay" in report(choice)) == (choice is too_slow) == (not choice.pays)
    assert "as fast as one machine" in paying.why
    assert "one machine" not in report(choose(2, LARGE, 2000, Link(1000), 0.3, within=2))


@pytest.mark.slow
def test_many_tensors_are_stacked_without_changing_the_advice() -> None:
    many = square_layers(40_000_000, 256)
    run = Workload(2, many, 1000, Link(20, 25), 0.5)
    assert len(run.coarse) < 130 < 600 < len(many)
    assert sum(map(math.prod, run.coarse.values())) == run.count
    slow_link = next(each for each in choose(2, many, 1000, run.link, 0.5).candidates if each.method == "slow_link")
    exact = closed_form(slow_link.plan, 2, many, run.link, 0.5)
    assert slow_link.bytes_per_step == pytest.approx(exact.bytes_per_step, rel=0.001)


@pytest.mark.parametrize(("n", "steps", "pretrained"), [(2, 3, False), (16, 40, True), (130, 6000, False)])
def test_every_method_is_in_the_table_or_left_out_with_a_reason(n: int, steps: int, pretrained: bool) -> None:
    choice = choose(n, SMALL, steps, Link(20, 25), 0.13, max_loss=0.02, pretrained=pretrained)
    methods = {
        "ddp",
        "compressed_ddp",
        "terngrad",
        "drive",
        "powersgd",
        "diloco",
        "streaming_diloco",
        "slow_link",
        "lo_fi",
    }
    missing = methods - {candidate.method for candidate in choice.candidates}
    left_out = "".join(line for line in report(choice).splitlines() if line.startswith("left out: "))
    for method in (*missing, "powersgd"):
        assert method in left_out
    for candidate in choice.candidates:
        assert (candidate.name in choice.dropped) == (candidate.loss is None or candidate.loss.likely > 0.02)


def test_adapters_are_too_narrow_for_low_rank() -> None:
    adapters = {f"layer{k}.lora_A": (8, 768) for k in range(8)}
    assert "narrow" in choose(2, adapters, 200, Link(20), 0.5, pretrained=True).dropped["powersgd"]


@pytest.mark.slow
def test_nodes_become_sites() -> None:
    """Two sites cost what two ranks do, and lose as little."""
    link = Link(1000, 20)
    sites = choose(16, LARGE, 50_000, link, 2.0, within=8).best
    assert sites.options["within"] == 8
    assert sites.plan.syncs[0].topology.site_size == 8
    options = {name: value for name, value in sites.options.items() if name != "within"}
    two = cost.candidate(sites.method, options, Workload(2, LARGE, 50_000, link, 2.0))
    assert (sites.seconds_per_step, sites.loss) == (two.seconds_per_step, two.loss)
    assert "sites" in choose(16, LARGE, 50_000, link, 2.0).dropped


@pytest.mark.parametrize("method", ["powersgd", "adaptive_ddp"])
def test_a_step_waits_for_the_factors_of_a_table_that_leaves_last(method):
    """The table has half of the weights, and a far smaller share of the factors. Backward hides all other buckets."""
    table = (16_384, 1024)
    shapes = {"table": table} | {f"layer {k}": (512, 512) for k in range(64)}
    workload = Workload(2, shapes, 1000, Link(50), 1.0, copy_speed=math.inf)
    codec = dopt.LowRank(4) if method == "powersgd" else CODECS[cost.settled_ladder(workload).rung]
    assert isinstance(codec, dopt.LowRank)
    waiting = cost.candidate(method, {}, workload).seconds_per_step - workload.step_seconds
    assert waiting == pytest.approx(evidence.TRANSFER.likely * workload.link.transfer(codec.payload_bytes(table)))


def test_ranges_take_every_uncertain_number_at_its_end() -> None:
    for each in choose(64, LARGE, 20_000, Link(1000, 10), 0.5).candidates:
        low, likely, high = each.seconds_to_loss()
        steps = each.steps * each.seconds_per_step
        assert low <= steps * (1 + each.loss.low) ** (1 / evidence.EXPONENT.high) + each.mean_seconds <= likely
        assert high >= steps * (1 + each.loss.high) ** (1 / evidence.EXPONENT.low) + each.mean_seconds


@pytest.mark.slow
@pytest.mark.parametrize("mbit", [1000, 50, 20])
def test_validations_and_checkpoints_cost_the_means_that_a_forecast_counts(mbit: int) -> None:
    link = Link(mbit, 25)
    for each in choose(2, SMALL, 60, link, 0.13, pretrained=True, validate_every=18).candidates:
        told = forecast(each.plan, 2, SMALL, 60, link, 0.13, validate_every=18, evaluate="auto")
        at_the_end = told.bytes[0] if each.method == "lo_fi" else 0  # its only sync
        assert each.mean_bytes + each.final_bytes == told.mean_bytes + at_the_end, each.name
    run = Workload(2, SMALL, 100, link, 0.1, validate_every=10, save_every=25)
    assert run.evaluations() == len({*range(10, 101, 10), *range(25, 101, 25)})
    assert run.evaluations(multiple_of=15) == len({30, 60, 75, 90})


@pytest.mark.slow
def test_memory() -> None:
    """Weights, gradients and Adam's moments take 2 GB."""

    def choice(memory: float, **options: Any) -> Choice:
        return choose(8, LARGE, 50_000, Link(100, 40), 1.0, memory=memory, **options)

    roomy, tight, small = choice(24e9), choice(24e9, other_memory=20.7e9), choice(1e9, within=4)
    assert roomy.fits
    assert tight.fits
    assert tight.best.memory <= 24e9 < roomy.best.memory + 20.7e9
    assert "memory" in tight.dropped[roomy.best.name]
    assert "offload=True" in report(tight)
    assert not small.fits
    assert "\ndoes not fit: a rank needs " in report(small)
    assert "take ShardedStrategy over at least " in report(small)


@pytest.mark.parametrize(
    ("n", "parameters", "steps", "sync_every", "overlap", "codec", "measured"),
    [  # the stored results local_updates and compression: the loss of DDP is 1.805, 1.306, 1.229 and 2.007
        (4, 1_030_000, 400, 8, 0, "int8", 1.838 / 1.805),
        (4, 1_030_000, 400, 8, 3, "e3m0", 1.920 / 1.805),
        (4, 250_000, 2000, 8, 0, "int8", 1.325 / 1.306),
        (4, 250_000, 2000, 8, 3, "e3m0", 1.362 / 1.306),
        (4, 250_000, 6000, 8, 3, "e3m0", 1.237 / 1.229),
        (2, 1_030_000, 300, 25, 0, "int8", 2.315 / 2.007),
        (8, 178_000_000, 10**9, 30, 0, "int8", 1.024),  # arXiv 2607.03011, long runs
        (128, 178_000_000, 10**9, 30, 0, "int8", 1.165),
    ],
)
def test_measured_losses_are_in_the_range(
    n: int, parameters: int, steps: int, sync_every: int, overlap: int, codec: str, measured: float
) -> None:
    loss = evidence.local_steps(n, parameters, steps, sync_every, overlap, codec)
    assert loss is not None
    assert loss.low <= measured - 1 <= loss.high
    assert loss.low <= loss.likely <= loss.high


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:LightningCLI.s args parameter")
def test_the_printed_lines_make_the_chosen_plan(tmp_path: Path) -> None:
    chosen = choose(4, SMALL, 6000, Link(20, 25), 0.13)
    kinds: dict[tuple[str, object], Candidate] = {}
    for candidate in chosen.candidates:
        kinds[candidate.method, candidate.options.get("codec")] = candidate
    assert len(kinds) == 10
    for candidate in kinds.values():
        scope: dict[str, Any] = {"dopt": dopt}
        exec(candidate.python, scope)
        read = yaml.safe_load(candidate.yaml)["strategy"]
        if candidate.method == "ddp":
            assert scope["strategy"] == read == "ddp"
            continue
        assert scope["strategy"].plan == candidate.plan
        (tmp_path / "c.yaml").write_text(f"trainer:\n  devices: 2\n  {candidate.yaml}\n")
        strategy = command(["-c", str(tmp_path / "c.yaml")]).trainer.strategy
        assert isinstance(strategy, ReplicaStrategy)
        assert strategy.plan == candidate.plan
        plain = LightningCLI(BoringModel, run=False, args=["-c", str(tmp_path / "c.yaml"), "--trainer.accelerator=cpu"])
        assert plain.trainer.strategy.plan == candidate.plan


@pytest.mark.slow
def test_the_command_prints_the_choice(capsys: pytest.CaptureFixture[str]) -> None:
    given = "--parameters 1.03M --mbit 20 --ms 25 --step-seconds 0.13 --steps 6000"
    run(["tune", "-n", "4", *given.split()])
    text = capsys.readouterr().out
    assert "1,030,000 parameters in 5 tensors (4.12 MB), 4 ranks, 6000 steps of 0.13 s, 20 Mbit/s, 25 ms" in text
    assert text.count("\n-> ") == 1
    assert "\n-> slow_link 4 bit, every 8 steps " in text
    assert "why: the run is " in text
    assert "\nPython   strategy = dopt.SlowLinkStrategy(sync_every=8, fragments=4, overlap=2, bits=4)" in text
    assert "\nYAML     strategy: {class_path: lightning_dopt.SlowLinkStrategy, init_args: {sync_every: 8, " in text
    run(["tune", "-n", "130", *given.split()])
    assert "not measured" in capsys.readouterr().out
    run(["tune", "-n", "2", "--model", "torch.nn.Linear", "--model.in_features=3", "--model.out_features=2"])
    assert "8 parameters in 2 tensors" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("-n 1", r"choose\(n=1\): must be an integer of at least 2"),
        ("--step-seconds 0", r"choose\(step_seconds=0.0\): must be a number in \(0, inf\)"),
        ("--mbit -3", r"Link\(mbit=-3.0\): must be a number in \[0, inf\)"),
        ("-n 6 --within 4", r"choose\(within=4\): must divide the 6 ranks"),
        ("--save-every -1", r"choose\(save_every=-1\): must be an integer of at least 0"),
        ("--parameters x", "--parameters"),
        ("--mbits 3", "did you mean --mbit?"),
        ("--model torch.nn.Identity", "at least one trainable parameter"),
    ],
)
def test_errors_are_one_line(words: str, message: str) -> None:
    with pytest.raises(BadInputError, match=message) as error:
        run(["tune", *words.split()])
    assert "\n" not in str(error.value)


def test_terngrad_keeps_no_residual() -> None:
    """Error feedback of this codec would keep 20 times the gradient: its error is as large as what it packs."""
    assert "ErrorFeedback" not in repr(dopt.plans.terngrad())
    assert isinstance(dopt.plans.terngrad(), Plan)
