"""The planned strategy: it measures without a trace, trains with its choice, resumes with it, and watches the run."""

from __future__ import annotations

import random
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest
import torch
from lightning.pytorch import Callback
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import Tensor, nn
from torch.utils.data import DataLoader
from torchmetrics import MeanMetric

import lightning_dopt as dopt
from lightning_dopt import Link, PlannedStrategy, ReplicaStrategy
from lightning_dopt.forecast import square_layers
from lightning_dopt.planner import Run, choose
from lightning_dopt.planner.choice import candidate
from lightning_dopt.planner.probe import link_of, measure_link
from lightning_dopt.planner.report import slow_rank
from lightning_dopt.planner.watch import PATIENCE, PlanWatch
from tests.support.trainer_tools import Regressor, Trace, adam, flat, on_ranks, regression, trainer

SLOW = Link(1, 50)
"""Here the planner takes Streaming DiLoCo, if the run is long."""


# ---------------------------------------------------------------------- links


@pytest.mark.parametrize("link", [Link(1, 50), Link(5, 100), Link(20, 25), Link(500, 1), Link(20_000, 0.01)], ids=repr)
def test_finds_the_speed_of_a_link(link: Link) -> None:
    """Behind a buffer that takes the first 64 kB at once, on a machine that is late now and then."""
    noise = random.Random(0)
    spent = 0.0

    def exchange(nbytes: int) -> float:
        nonlocal spent
        seconds = link.exchange(max(1, nbytes - 2**16)) + 1e-5 * noise.random()
        seconds += 0.2 * (noise.random() < 0.1)
        spent += seconds
        return seconds

    found = link_of(exchange, lambda seconds: seconds)
    assert found.mbit == pytest.approx(link.mbit, rel=0.15)
    assert found.ms == pytest.approx(link.ms, rel=0.1, abs=0.01)
    assert spent < 10.0


def test_ranks_with_different_links_send_equal_messages() -> None:
    """And find the slowest link."""
    barrier, own, sent = threading.Barrier(2), [0.0, 0.0], ([], [])  # type: Any, list[float], tuple[list[int], list[int]]
    found: list[Link] = [Link(), Link()]

    def rank(i: int, link: Link) -> None:
        def exchange(nbytes: int) -> float:
            sent[i].append(nbytes)
            return link.exchange(nbytes)

        def largest(seconds: float) -> float:
            own[i] = seconds
            barrier.wait(10)
            result = max(own)
            barrier.wait(10)
            return result

        found[i] = link_of(exchange, largest)

    threads = [threading.Thread(target=rank, args=(i, link)) for i, link in enumerate((Link(100, 1), Link(5, 30)))]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(20)
    assert sent[0] == sent[1]
    assert found[0] == found[1] == Link(5, 30)


def _measure(world: dopt.ProcessGroupWorld) -> Link:
    return measure_link(world, torch.device("cpu"))


def test_measures_real_links(ranks: Callable[..., list[Any]]) -> None:
    one, other = ranks(_measure, 2)
    assert one == other
    assert one.mbit > 100  # through memory
    assert 0 < one.ms < 100


# ---------------------------------------------------------------------- training


class Careless(Regressor):
    """Leaves traces wherever a module can: in buffers, metrics, attributes, generators and options of its optimizer."""

    def __init__(self) -> None:
        net = lambda: nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(), nn.Linear(8, 1))  # noqa: E731
        super().__init__(net, adam, 0.99)
        self.error, self.losses = MeanMetric(), list[Tensor]()
        self.noise = torch.Generator().manual_seed(3)

    def on_train_start(self) -> None:
        self.scale = 1.0 + 0.1 * random.random()  # training_step needs this hook

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        time.sleep(0.01)  # long enough to hide messages, on any machine
        loss = self.scale * self.loss(batch) * (1 + 0.01 * torch.rand((), generator=self.noise))
        self.losses.append(loss.detach())
        self.error.update(loss.detach())
        self.log("error", self.error)
        self.optimizers().param_groups[0]["weight_decay"] = 0.001 * len(self.losses)  # type: ignore[union-attr]
        return loss


class Counts(Callback):
    """The batches that callbacks see."""

    batches = 0

    def on_train_batch_end(self, *_: Any) -> None:
        self.batches += 1


def _data() -> DataLoader:
    shuffled = torch.Generator().manual_seed(5)
    return DataLoader(regression().dataset, batch_size=4, shuffle=True, generator=shuffled)


def _run(
    strategy: Any, module: Regressor, callbacks: Sequence[Callback] = (), ckpt: Any = None
) -> tuple[Tensor, Tensor]:
    """The weights after each step and at the end."""
    torch.manual_seed(0)
    random.seed(0)
    trace = Trace()
    trainer(strategy, max_epochs=4, callbacks=[trace, *callbacks]).fit(module, _data(), ckpt_path=ckpt)
    return trace.stacked(), flat(module)


def test_equals_the_printed_line() -> None:
    """Bit for bit."""

    def job(rank: int) -> None:
        planned, counts = PlannedStrategy(steps=10_000, link=SLOW), Counts()
        found = _run(planned, Careless(), [counts])
        assert counts.batches == 16
        assert planned.choice is not None
        assert planned.choice.best.method == "streaming_diloco"
        scope: dict[str, Any] = {"dopt": dopt}
        exec(planned.choice.best.python, scope)
        fixed = _run(ReplicaStrategy(plan=scope["strategy"].plan, link=SLOW), Careless())
        assert torch.equal(found[0], fixed[0])
        assert torch.equal(found[1], fixed[1])

    on_ranks(job)


def test_a_resumed_run_measures_nothing(tmp_path: Path) -> None:
    def job(rank: int) -> None:
        save = ModelCheckpoint(tmp_path, "saved", every_n_train_steps=7, save_top_k=-1)
        planned, resumed = PlannedStrategy(steps=10_000, step_seconds=0.1, link=SLOW), PlannedStrategy(link=SLOW)
        whole = _run(planned, Regressor(), [save])
        rest = _run(resumed, Regressor(seed=2), ckpt=tmp_path / "saved.ckpt")
        assert planned.choice is not None
        assert resumed.choice is None
        assert resumed.plan == planned.plan
        assert len(rest[0]) == 2
        assert torch.equal(rest[0], whole[0][-2:])

    on_ranks(job)


def test_refusals() -> None:
    """Before the first step, in one line."""

    class Manual(Regressor):
        automatic_optimization = False

    class Locked(Regressor):
        def __init__(self) -> None:
            super().__init__()
            self.lock = threading.Lock()

    def job(rank: int) -> None:
        cases: list[tuple[str, Regressor, dict[str, Any]]] = [
            ("needs automatic optimization", Manual(), {"max_epochs": 1}),
            (r"does not know the number of steps, set steps=", Regressor(), {"max_epochs": -1}),
            (r"cannot copy Locked to measure .*lock.*set step_seconds=", Locked(), {"max_epochs": 1}),
        ]
        for message, module, options in cases:
            with pytest.raises(ValueError, match=message) as error:
                trainer(PlannedStrategy(link=SLOW), **options).fit(module, regression())
            assert "\n" not in str(error.value)

    on_ranks(job)


def test_one_rank_needs_no_plan() -> None:
    strategy = PlannedStrategy()
    with pytest.warns(UserWarning, match="there is one rank"):
        trainer(strategy, 1, max_steps=2).fit(Regressor(), regression())
    assert strategy.choice is None


# ---------------------------------------------------------------------- watch


def test_the_watch_reports_a_slower_link_once() -> None:
    """It sees step times and waiting only, and finds the speed of the link from them."""
    model = square_layers(1_030_000, 144)
    planned = choose(4, model, 6000, Link(20, 25), 0.13)
    best = planned.best
    watch = PlanWatch(planned.run, best.method, best.options)
    assert not any(watch.add(0.13, 0.001) for _ in range(5))
    now = Run(4, model, 6000, Link(4, 25), 0.13)
    seconds = candidate(best.method, best.options, now).seconds_per_step
    said = [watch.add(0.13, seconds - 0.13) for _ in range(10)]
    assert [k for k, text in enumerate(said) if text] == [PATIENCE - 1]
    text = said[PATIENCE - 1]
    assert text.startswith("0.13 s per step and 4 Mbit/s instead of 0.13 s per step and 20 Mbit/s: streaming_diloco(")
    assert text.endswith(" would reach the same loss 1.5 times as fast")


def test_the_watch_is_silent_where_nothing_is_better() -> None:
    planned = choose(4, square_layers(1_030_000, 144), 6000, Link(20, 25), 0.13)
    watch = PlanWatch(planned.run, planned.best.method, planned.best.options)
    assert not any(watch.add(0.3, 0.0) for _ in range(10))  # slower steps hide more


def test_slow_ranks_are_named() -> None:
    local = next(
        c for c in choose(4, square_layers(1_030_000, 144), 6000, SLOW, 0.1).candidates if c.method == "diloco"
    )
    assert slow_rank([0.1, 0.12, 0.1, 0.11], local) == ""
    text = slow_rank([0.1, 0.1, 0.4, 0.1], local)
    assert text.startswith(
        "rank 2 takes 0.4 s per step, others 0.1 s, and these wait for it; with pace=dopt.LocalSteps("
    )
