"""The planned strategy: it measures without a trace, trains with its choice, resumes with it, and watches the run."""

from __future__ import annotations

import os
import random
import sys
import threading
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest
import torch
import yaml
from lightning.pytorch import Callback
from lightning.pytorch.callbacks import LambdaCallback, LearningRateFinder, ModelCheckpoint
from torch import Tensor, nn
from torch.utils.data import DataLoader
from torchmetrics import MeanMetric

import lightning_dopt as dopt
from lightning_dopt import Link, PlannedStrategy, ReplicaStrategy, cli
from lightning_dopt.engine.forecast import square_layers
from lightning_dopt.strategies.planned import facts, step_times
from lightning_dopt.strategies.planned.planner import Workload, choose
from lightning_dopt.strategies.planned.planner.cost import candidate
from lightning_dopt.strategies.planned.planner.probe import link_of, measure_link
from lightning_dopt.strategies.planned.planner.report import slow_rank
from lightning_dopt.strategies.planned.planner.watch import PATIENCE, PlanWatch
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


class VirtualTime:
    """The clock of the measurements in one rank's process. Only training steps advance it."""

    now = 0.0

    def perf_counter(self) -> float:
        return self.now


class Careless(Regressor):
    """Does what a copy of a module cannot do, and leaves traces wherever a second run of its steps would.

    Args:
        first: Virtual seconds of the first training step.
        later: Those of the others.
    """

    def __init__(self, first: float = 0.1, later: float = 0.1) -> None:
        net = lambda: nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(), nn.Linear(8, 1))  # noqa: E731
        super().__init__(net, adam, 0.99)
        self.error, self.seen, self.features = MeanMetric(), list[Tensor](), dict[str, Tensor]()
        self.noise, self.lock = torch.Generator().manual_seed(3), threading.Lock()
        self.first, self.later = first, later
        self.net[0].register_forward_hook(lambda layer, given, out: self.features.update(hidden=out))
        forward = self.net.forward
        self.net.forward = lambda x: forward(x.float())
        self.clock = step_times.time = VirtualTime()

    def on_train_start(self) -> None:
        self.scale = 1.0 + 0.1 * random.random()

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        self.clock.now += self.later if self.global_step else self.first
        loss = self.scale * self.loss(batch) * (1 + 0.01 * torch.rand((), generator=self.noise))
        assert self.all_gather(loss.detach()).shape == (2,)
        assert self.trainer.checkpoint_callback is not None
        self.error.update(loss.detach())
        self.log("error", self.error)
        return loss + 0.01 * self.features["hidden"].square().mean()

    def on_after_backward(self) -> None:
        self.seen.append(self.net[0].weight.grad.clone())


def _data() -> DataLoader:
    shuffled = torch.Generator().manual_seed(5)
    return DataLoader(regression().dataset, batch_size=4, shuffle=True, generator=shuffled)


def _run(
    strategy: Any, module: Regressor, callbacks: Sequence[Callback] = (), ckpt: Any = None, **options: Any
) -> tuple[Tensor, Tensor]:
    """The weights after each step and at the end."""
    torch.manual_seed(0)
    random.seed(0)
    trace, callbacks = Trace(), callbacks or [ModelCheckpoint(save_top_k=0)]
    trainer(strategy, max_epochs=4, callbacks=[trace, *callbacks], **options).fit(module, _data(), ckpt_path=ckpt)
    return trace.stacked(), flat(module)


@pytest.mark.slow
def test_equals_the_printed_line() -> None:
    """Bit for bit: weights, statistics of BatchNorm, and the gradients that hooks see."""
    cases = [
        ("slow_link", SLOW, {}),
        ("compressed_ddp", Link(0.05), {"accumulate_grad_batches": 2, "gradient_clip_val": 0.1}),
        ("ddp", Link(), {}),
    ]

    def job(rank: int) -> None:
        for method, link, options in cases:
            max_loss = 0.0 if method == "compressed_ddp" else None
            planned, module = PlannedStrategy(max_loss=max_loss, steps=10_000, link=link), Careless()
            found = _run(planned, module, **options)
            assert planned.method == method
            assert int(module.net[1].num_batches_tracked) == 16
            again = Careless()
            fixed = _run(ReplicaStrategy(plan=planned.choice.best.plan, link=link), again, **options)
            assert torch.equal(found[0], fixed[0])
            assert torch.equal(found[1], fixed[1])
            assert torch.equal(torch.stack(module.seen), torch.stack(again.seen))

    on_ranks(job)


@pytest.mark.slow
def test_a_slow_first_step_is_corrected(tmp_path: Path) -> None:
    """As with ``torch.compile``. The run changes from DDP or from shorter rounds, and its checkpoints hold the new method."""

    def job(rank: int) -> None:
        for first, began_with in ((60.0, "ddp"), (0.1, "slow_link")):
            planned, methods = PlannedStrategy(steps=10_000, link=SLOW), []
            note = LambdaCallback(on_train_batch_end=lambda *_: methods.append(planned.choice.best))  # noqa: B023
            save = ModelCheckpoint(tmp_path, began_with, every_n_train_steps=13, save_top_k=-1)
            module = Careless(first, later=0.002)
            whole = _run(planned, module, [note, save])
            assert methods[0].method == began_with
            assert methods[:7] == [methods[0]] * 7
            assert methods[7:] == [planned.choice.best] * 9
            assert planned.engine.plan == planned.choice.best.plan != methods[0].plan
            assert planned.engine.step == 16
            assert planned.choice.run.step_seconds == pytest.approx(0.002, rel=0.05)
            weights = sum(p.numel() for p in module.parameters())
            at_the_change = planned.all_gather(whole[0][7, :weights])
            assert torch.equal(*at_the_change)
            resumed = PlannedStrategy(link=SLOW)
            _run(resumed, Careless(), [save], tmp_path / f"{began_with}.ckpt")
            assert resumed.plan == planned.plan

    on_ranks(job)


@pytest.mark.slow
def test_the_learning_rate_finder_does_not_choose_for_the_run(tmp_path: Path) -> None:
    def job(rank: int) -> None:
        planned, module = PlannedStrategy(step_seconds=0.01, link=SLOW), Regressor()
        module.lr = 0.1
        finder = LearningRateFinder(num_training_steps=60, early_stop_threshold=None, update_attr=False)
        trainer(planned, max_steps=5, callbacks=[finder], default_root_dir=tmp_path).fit(module, regression())
        assert planned.choice.run.steps == 5
        assert planned.engine.plan == planned.choice.best.plan

    on_ranks(job)


@pytest.mark.slow
def test_reads_validations_checkpoints_and_options_from_the_trainer(tmp_path: Path) -> None:
    def job(rank: int) -> None:
        planned = PlannedStrategy(steps=10_000, link=SLOW, step_seconds=0.01, pretrained=True)
        save = ModelCheckpoint(tmp_path, every_n_train_steps=50)
        options = {"max_steps": 2, "accumulate_grad_batches": 2, "check_val_every_n_epoch": 3, "callbacks": [save]}
        trainer(planned, **options).fit(Regressor(), regression(), regression())
        run = planned.choice.run
        assert (run.validate_every, run.save_every, run.pretrained) == (6, 50, True)
        assert run.memory > 0

    on_ranks(job)


@pytest.mark.slow
def test_an_optimizer_that_repeats_its_closure_gets_mean_gradients_each_time() -> None:
    class Twice(torch.optim.SGD):
        def step(self, closure: Any = None) -> Any:
            super().step(closure)
            return super().step(closure)

    def job(rank: int) -> None:
        modules = [Regressor(optimizer=lambda parameters: Twice(parameters, lr=0.1)) for _ in range(2)]
        for strategy, module in zip(("ddp", PlannedStrategy(link=Link())), modules, strict=True):
            trainer(strategy, max_steps=2).fit(module, regression())
        torch.testing.assert_close(*map(flat, modules), rtol=0, atol=1e-5)

    on_ranks(job)


@pytest.mark.slow
def test_nodes_of_several_ranks_train_as_sites() -> None:
    def job(rank: int) -> tuple[Any, Tensor]:
        os.environ.update(NODE_RANK=str(rank // 2), LOCAL_RANK=str(rank % 2))
        planned, trace = PlannedStrategy(steps=10_000, step_seconds=0.1, link=SLOW), Trace()
        trainer(planned, num_nodes=2, max_steps=2, callbacks=[trace]).fit(Regressor(), regression())
        return planned.choice.best.options["within"], trace.rows[2]

    within, weights = zip(*on_ranks(job, 4), strict=True)
    assert within == (2,) * 4
    assert [torch.equal(weights[0], other) for other in weights] == [True, True, False, False]


def test_trained_weights_are_told_from_new_ones() -> None:
    net = nn.Sequential(nn.Linear(4, 8), nn.LayerNorm(8), nn.Linear(8, 8), nn.BatchNorm1d(8))
    assert not facts.is_pretrained(net)
    assert not facts.is_pretrained(net[0])
    for norm in (net[1], net[3]):
        norm.weight.data = torch.linspace(0.5, 1.5, 8)
    assert facts.is_pretrained(net)


@pytest.mark.slow
def test_tune_measures_a_configuration_and_leaves_only_its_choice(tmp_path: Path) -> None:
    """No checkpoint, and no hook of the end, which might export the weights of a few steps."""
    model = {"class_path": f"{__name__}.Exports"}
    options = {"accelerator": "cpu", "devices": 2, "max_steps": 5000, "enable_progress_bar": False}
    (tmp_path / "c.yaml").write_text(yaml.safe_dump({"model": model, "trainer": options, "ckpt_path": "last"}))

    def job(rank: int) -> None:
        os.chdir(tmp_path)
        sys.argv[1:] = []
        cli.run(["tune", "-c", "c.yaml", "--mbit", "0.001", "--ms", "500"])

    on_ranks(job)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["c.yaml", "planned.yaml"]
    assert yaml.safe_load((tmp_path / "planned.yaml").read_text())["trainer"]["strategy"] != "ddp"


class Exports(Regressor):
    def __init__(self) -> None:
        super().__init__()

    def train_dataloader(self) -> DataLoader:
        return regression()

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        assert self.trainer.checkpoint_callback is not None
        return self.loss(batch)

    def on_train_epoch_end(self) -> None:
        Path("exported").touch()

    on_train_end = on_train_epoch_end


@pytest.mark.slow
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


@pytest.mark.slow
def test_refusals() -> None:
    """Before the first step, in one line."""

    class Manual(Regressor):
        automatic_optimization = False

    def job(rank: int) -> None:
        cases: list[tuple[str, Regressor, dict[str, Any]]] = [
            ("needs automatic optimization", Manual(), {"max_epochs": 1}),
            (r"does not know the number of steps, set steps=", Regressor(), {"max_epochs": -1}),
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


@pytest.mark.slow
def test_the_watch_reports_a_slower_link_once() -> None:
    """It sees step times and waiting only, and finds the speed of the link from them."""
    model = square_layers(1_030_000, 144)
    planned = choose(4, model, 6000, Link(20, 25), 0.13)
    best = planned.best
    watch = PlanWatch(planned.run, best.method, best.options)
    assert not any(watch.add(0.13, 0.001) for _ in range(5))
    now = Workload(4, model, 6000, Link(4, 25), 0.13)
    seconds = candidate(best.method, best.options, now).seconds_per_step
    said = [watch.add(0.13, seconds - 0.13) for _ in range(10)]
    assert [k for k, text in enumerate(said) if text] == [PATIENCE - 1]
    text = said[PATIENCE - 1]
    assert text.startswith("0.13 s per step and 4 Mbit/s instead of 0.13 s per step and 20 Mbit/s: slow_link(")
    assert text.endswith(" would reach the same loss 1.9 times as fast"), text[-40:]


@pytest.mark.slow
def test_the_watch_is_silent_where_nothing_is_better() -> None:
    planned = choose(4, square_layers(1_030_000, 144), 6000, Link(20, 25), 0.13)
    watch = PlanWatch(planned.run, planned.best.method, planned.best.options)
    assert not any(watch.add(0.3, 0.0) for _ in range(10))  # slower steps hide more


@pytest.mark.slow
def test_slow_ranks_are_named() -> None:
    local = next(
        c for c in choose(4, square_layers(1_030_000, 144), 6000, SLOW, 0.1).candidates if c.method == "diloco"
    )
    assert slow_rank([0.1, 0.12, 0.1, 0.11], local) == ""
    text = slow_rank([0.1, 0.1, 0.4, 0.1], local)
    assert text.startswith(
        "rank 2 takes 0.4 s per step, others 0.1 s, and these wait for it; with pace=dopt.LocalSteps("
    )
