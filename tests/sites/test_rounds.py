"""The protocol of sites on the virtual clock, against simpler things that it must equal."""

from __future__ import annotations

import asyncio
import json
import zipfile
from pathlib import Path

import pytest
import torch

import lightning_dopt as dopt
from lightning_dopt import plans
from lightning_dopt.outer import BoundedNesterov, Nesterov, shaping
from lightning_dopt.sites import closing, trees
from lightning_dopt.sites.forecast import bucket_lines, forecast_layout
from lightning_dopt.sites.layout import Layout, check_plan
from lightning_dopt.strategies.asynchronous.runtime import Count, HubRule, HubSimulation, LocalSteps, StepWeights
from lightning_dopt_command.store import stopping
from lightning_dopt_command.store.client import Checksum
from tests.support.site_rounds import DILOCO, PLANS, anchors_at, simulated
from tests.support.virtual_sites import Run, descend, gradient, replayed, start, until_killed, useful_time
from tests.support.virtual_store import Bucket, VirtualStore, run_virtually


def flat(site):
    return torch.cat([anchor.values for anchor in site.history.anchors.values()])


def agree(run):
    assert all(len(states) == 1 for states in run.seen.values())


# ---------------------------------------------------------------------- without failures


@pytest.mark.slow
@pytest.mark.parametrize("name", PLANS)
def test_three_sites_equal_the_simulation_bit_for_bit(name):
    check_plan(PLANS[name])
    run = Run(PLANS[name], 16)
    kept = anchors_at(run, 15)
    run_virtually(run.together(3))
    torch.testing.assert_close(kept, simulated(PLANS[name], 3, 15), rtol=0, atol=0)
    agree(run)


@pytest.mark.slow
@pytest.mark.parametrize("isotropic", [True, False])
@pytest.mark.parametrize("outer", [Nesterov(0.7, 0.5), BoundedNesterov(), BoundedNesterov(roles={"tokens": "table"})])
def test_sites_treat_a_vocabulary_as_the_simulation_does(isotropic, outer, monkeypatch):
    def tensors():
        return start({"tokens": (30_000, 2), "h.0.w": (8, 6)})

    monkeypatch.setattr(shaping, "inner_kind", lambda _: "adam")  # virtual sites can only take steps of SGD
    plan = dopt.Plan([dopt.Sync(dopt.Every(2), outer=outer, isotropic=isotropic)])
    run = Run(plan, 8, tensors=tensors, piece_elements=1 << 14)
    for fragment in run.layout.fragments:
        fragment.sender = outer.sender(shaping.Sender.of(tensors(), (), None))
    kept = anchors_at(run, 7)
    run_virtually(run.together(2))
    torch.testing.assert_close(kept, simulated(plan, 2, 7, tensors))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("codec", "averaging"), [(None, "all"), (None, "pieces"), (dopt.ErrorFeedback(dopt.Int8(16)), "all")]
)
def test_pieces_do_not_change_the_result(codec, averaging):
    plan = plans.diloco(4, codec=codec)
    run = Run(plan, 12, {"averaging": averaging}, piece_elements=32)
    sites = run_virtually(run.together(3))
    assert len(run.layout.pieces(4)) == 5
    assert all(record["means"] == (averaging == "pieces") for record in run.records[1:])
    torch.testing.assert_close(sites[1].anchors(), simulated(plan, 3, 12), rtol=0, atol=0)


@pytest.mark.slow
def test_means_in_eight_bits_are_the_same_at_all_sites_and_close_to_the_exact_mean():
    plan = plans.diloco(4, outer_momentum=0.5, codec=dopt.Int8(16))
    run = Run(plan, 12, {"averaging": "pieces"}, piece_elements=32)
    sites = run_virtually(run.together(4))
    agree(run)
    torch.testing.assert_close(sites[0].anchors(), simulated(plan, 4, 12), rtol=0, atol=0.02)


def test_slow_sites_take_fewer_steps_and_weights_follow_them():
    """With plain averaging, the anchor is the mean of the sites' weights by their steps."""
    plan = plans.diloco(6, outer_lr=1.0, outer_momentum=0.0, nesterov=False)
    run, taken = Run(plan, 24, {"grace": 100.0, "quorum": 1.0}), {0: [], 1: [], 2: []}
    run.train = lambda number, tensors, step: (taken[number].append(step), descend(number, tensors, step))
    sites = run_virtually(run.together(3, seconds=[1.0, 2.0, 3.0]))
    anchor = start()
    for end in range(6, 25, 6):
        steps = {number: [s for s in all_ if end - 6 < s <= end] for number, all_ in taken.items()}
        assert end == 6 or [len(own) for own in steps.values()] == [6, 3, 2]
        ends = {number: {name: t.clone() for name, t in anchor.items()} for number in steps}
        for number, step in ((n, s) for n in steps for s in steps[n]):
            descend(number, ends[number], step)
        total = sum(map(len, steps.values()))
        anchor = {name: sum(len(steps[n]) / total * ends[n][name] for n in steps) for name in anchor}
    torch.testing.assert_close(sites[2].anchors(), anchor, rtol=0, atol=1e-6)


@pytest.mark.slow
def test_unequal_steps_equal_the_hub_with_step_weights():
    counts = [6, 3, 2]

    def backward(rank, replica, _):
        for name, tensor in replica.items():
            tensor.grad = gradient(rank, name, tensor.detach(), 0)

    def train(number, tensors, step):
        if (step - 1) % 6 < counts[number]:
            descend(number, tensors, 0)

    rule = HubRule(Count(3, wait=True), StepWeights(), outer=dopt.Nesterov(0.7, 0.5))
    steps, seconds = LocalSteps(6, dynamic=True, speeds=counts), [6 / count for count in counts]
    hub = HubSimulation(rule, 3, lambda _: start(), backward, lambda ps: torch.optim.SGD(ps, lr=0.1), steps, seconds)
    run = Run(plans.diloco(6, outer_lr=0.7, outer_momentum=0.5), 24, train=train)
    sites = run_virtually(run.together(3, samples=counts))
    torch.testing.assert_close(sites[0].anchors(), hub.run(24.5).reference, rtol=0, atol=1e-6)


@pytest.mark.parametrize("name", ["diloco", "slow_link"])
def test_steps_after_the_last_round_count_and_a_longer_run_continues(name):
    run = Run(PLANS[name], 10)

    async def story():
        first = await run.together(2)
        return first, await run.site("later"), await run.site("longer", steps=11)

    first, later, longer = run_virtually(story())
    for fragment in run.layout.fragments:
        offers = [o for r in run.records if fragment.sync.when.due(r["step"]) for o in r["counted"]]
        offers = [offer for offer in offers if offer["samples"] > 1]  # 1 is the weight of the last mean
        assert sum(offer["samples"] for offer in offers) == 4 * (2 * 10 + 1)
    assert torch.equal(flat(first[0]), flat(later))
    assert "later" not in run.busy
    assert longer.step == longer.head.reached == 11


@pytest.mark.slow
@pytest.mark.parametrize(("plan", "steps"), [(DILOCO, 10), (plans.slow_link(4, codec=dopt.Identity()), 12)])
def test_a_run_ends_with_the_mean_of_the_sites_as_replicas_do(plan, steps):
    def backward(rank, replica, step):
        for name, tensor in replica.items():
            tensor.grad = gradient(rank, name, tensor.detach(), step)

    simulation = dopt.Simulation(plan, 3, lambda _: start(), backward, lambda ps: torch.optim.SGD(ps, lr=0.1))
    simulation.run(steps).finish()
    sites = run_virtually(Run(plan, steps).together(3))
    mean = {name: simulation.stacked(name).mean(0) for name in start()}
    torch.testing.assert_close(sites[0].anchors(), mean, rtol=0, atol=1e-6)


@pytest.mark.slow
def test_the_transfer_runs_during_training():
    def seconds(plan):
        run = Run(plan, 200)
        stores = [VirtualStore(run.bucket, up=2e4, size=lambda k, n: 1e5 * k.startswith("data/")) for _ in range(2)]
        return run_virtually(run.together(2, store=stores))[0].ended_at

    assert (
        seconds(plans.streaming_diloco(20, 1, 8, codec=dopt.Identity())) < 216
    )  # the last round and the mean take 5 s each
    assert seconds(plans.streaming_diloco(20, 1, 0, codec=dopt.Identity())) > 250


# ---------------------------------------------------------------------- coming and going


def slow_uploads(bucket, seconds):
    return VirtualStore(bucket, up=1e5 / seconds, size=lambda key, _: 1e5 * key.startswith("data/"))


@pytest.mark.slow
def test_a_separate_reader_reproduces_every_anchor_with_late_and_joining_sites():
    run, anchors = Run(DILOCO, 32), {}

    def train(number, tensors, step):
        if number == 0:
            anchors[run.sites["a"].head.step] = flat(run.sites["a"]).clone()
        descend(number, tensors, step)

    async def later():
        await asyncio.sleep(14.3)
        return await run.site("joiner", samples=12)

    async def story():
        entry = await run.enter("a")
        return await asyncio.gather(
            run.site("a", entry=entry), run.site("slow", slow_uploads(run.bucket, 3.0)), later()
        )

    run.train = train
    _, slow, joiner = run_virtually(story())
    expected = replayed(run.bucket.objects, 0.7, 0.5)
    for step, anchor in anchors.items():
        torch.testing.assert_close(anchor.double(), expected[step], rtol=0, atol=1e-5)
    agree(run)
    assert slow.standing.late > 2
    assert joiner.skipped > 4
    for record in run.records:
        shares = [o["samples"] * (1.0 if o["step"] == record["step"] else 0.5) for o in record["counted"]]
        assert [o["weight"] for o in record["counted"]] == pytest.approx([s / sum(shares) for s in shares])
    assert any(o["name"] == "joiner" and o["step"] == r["step"] for r in run.records for o in r["counted"])


@pytest.mark.slow
@pytest.mark.parametrize("name", ["diloco", "slow_link"])
def test_statistics_are_those_of_all_samples_also_with_late_sites_and_constants_stay(name):
    constant = torch.tensor([0.1, -torch.inf, 1e-3])

    def tensors():
        return start() | {
            "buffer.running_mean": torch.zeros(1),
            "buffer.running_var": torch.full((1,), 100.0),
            "buffer": constant.clone(),
        }

    def train(number, tensors, step):
        seen.append(float(run.sites[0].anchors()["buffer.running_var"]))
        tensors["buffer.running_mean"].fill_(number)
        tensors["buffer.running_var"].fill_(1.0)

    run, seen = Run(PLANS[name], 12, {"pace": False}, tensors, train), []
    anchors = run_virtually(run.together(3))[0].anchors()
    assert float(anchors["buffer.running_var"]) == pytest.approx(1 + 2 / 3)
    assert torch.equal(anchors["buffer"], constant)
    run = Run(PLANS[name], 24, {"pace": False, "grace": 0.5}, tensors, train)
    sites = run_virtually(run.together(3, store=[None, None, slow_uploads(run.bucket, 1.6)]))
    assert sites[2].standing.late
    assert min(seen) >= 1.0


@pytest.mark.slow
def test_a_site_that_is_never_counted_is_told():
    run = Run(DILOCO, 60)
    _, slow = run_virtually(run.together(2, store=[None, slow_uploads(run.bucket, 25.0)]))
    assert slow.standing.counted == 0
    assert slow.standing.dropped > 100
    assert any("machine 1: none of its last 3 changes was counted" in line for line in run.warnings)


def seconds_with(other, **options):
    """The time that site ``a`` takes for five rounds of 40 s, with a grace of 10 s, next to ``other(run)``."""
    run = Run(plans.diloco(40), 200, options, train=lambda *_: None)

    async def story():
        return (await asyncio.gather(run.site("a"), other(run)))[0].ended_at

    return run_virtually(story()), run


@pytest.mark.slow
def test_a_dead_site_and_a_goodbye_cost_no_grace(monkeypatch):
    async def dies(run):
        await until_killed(run.site("b"), asyncio.sleep(60))

    async def leaves(run):
        await dies(run)
        await run.sites["b"].leave()

    assert seconds_with(dies)[0] < seconds_with(lambda run: run.site("b"))[0] < 206  # as next to a living one
    monkeypatch.setattr(closing, "BEATING_SITES", 0)
    after_goodbye = seconds_with(leaves)[0]
    assert after_goodbye < 205
    assert 8 < seconds_with(dies)[0] - after_goodbye < 15


def test_a_living_site_gets_its_grace_and_heartbeats_are_deleted():
    _, run = seconds_with(lambda run: run.site("b", seconds=1.2), pace=False)
    assert [[o["step"] for o in record["counted"]] for record in run.records[1:]] == [
        [s, s] for s in range(40, 201, 40)
    ]
    assert not run.bucket.keys("alive")


@pytest.mark.slow
def test_a_joiner_skips_to_the_step_of_the_living_and_not_of_the_dead():
    async def joins(run):
        await asyncio.sleep(100)
        await run.site("b")

    seconds, run = seconds_with(joins)
    assert seconds < seconds_with(lambda run: run.site("b"))[0] + 1.0  # less than a step above a common start
    assert [(o["step"], 15 < o["steps"] < 22) for o in run.records[3]["counted"]] == [(120, False), (120, True)]
    run = Run(plans.diloco(40), 80, train=lambda *_: None)

    async def story():
        await until_killed(run.site("a"), asyncio.sleep(75))
        return await run.site("b")

    assert run_virtually(story()).skipped == 40


def test_min_sites_holds_a_round_open_and_says_so():
    run = Run(DILOCO, 8, {"min_sites": 2})

    async def second():
        await asyncio.sleep(100)
        return await run.site("b")

    async def story():
        await asyncio.gather(run.site("a"), second())

    run_virtually(story())
    assert [len(record["counted"]) for record in run.records] == [0, 2, 2]
    assert "machine a: has waited" in run.warnings[0]
    assert "min_sites=2" in run.warnings[0]


@pytest.mark.slow
def test_stop_ends_all_sites_with_a_snapshot():
    run = Run(PLANS["slow_link"], 10_000)

    async def stopper():
        await asyncio.sleep(30)
        await stopping.request(run.sites[0].client)

    async def story():
        return (await asyncio.gather(run.together(2), stopper()))[0], await run.site("late")

    sites, late = run_virtually(story())
    assert sites[0].head.stopped
    assert sites[0].step < 40
    assert "late" not in run.busy
    assert torch.equal(flat(sites[1]), flat(late))
    assert run.bucket.keys(f"snapshots/{late.head.step:010}")


def test_stop_ends_the_wait_for_min_sites():
    run = Run(DILOCO, 100, {"min_sites": 2})

    async def story():
        site = asyncio.ensure_future(run.site("a"))
        await asyncio.sleep(50)
        await stopping.request(run.sites["a"].client)
        return await asyncio.wait_for(site, 30)

    assert run_virtually(story()).head.stopped


def test_sites_that_start_at_once_claim_all_shares():
    run = Run(DILOCO, 4, {"shares": 12})

    async def story():
        return await asyncio.gather(*map(run.enter, range(12)))

    assert sorted(entry.number for entry in run_virtually(story())) == list(range(12))


def test_two_running_sites_with_one_name_are_refused():
    run = Run(DILOCO, 40)

    async def story():
        await asyncio.gather(run.site("a"), run.site("a"))

    with pytest.raises(ValueError, match="another running machine has this name"):
        run_virtually(story())


def test_a_site_that_takes_the_name_of_a_running_one_does_not_end_it():
    run = Run(DILOCO, 120)

    async def late():
        await asyncio.sleep(40)
        return await run.site("a")

    async def story():
        return await asyncio.gather(run.site("a"), late(), return_exceptions=True)

    first, second = run_virtually(story())
    assert first.step == 120
    assert "another running machine has this name" in str(second)


@pytest.mark.slow
def test_a_site_that_cannot_catch_up_is_refused():
    run = Run(DILOCO, 1e9)

    async def story():
        first = asyncio.ensure_future(run.site("a"))
        await asyncio.sleep(20)
        try:
            await run.site("b", VirtualStore(run.bucket, down=1e4, size=lambda k, _: 6e4 * k.startswith("data/")))
        finally:
            first.cancel()

    with pytest.raises(TimeoutError, match="cannot catch up"):
        run_virtually(story())


@pytest.mark.slow
def test_after_200_rounds_the_store_holds_two_snapshots_their_tail_and_the_records():
    run = Run(plans.diloco(1), 205, {"pace": False}, tensors=lambda: start({"w": (4,)}))
    run_virtually(run.together(2))
    steps = lambda kind: sorted({int(key.split("/")[1]) for key in run.bucket.keys(kind)})  # noqa: E731
    assert steps("rounds") == list(range(206))
    assert steps("snapshots") == steps("parts") == [200, 205]
    assert steps("data") == steps("offers") == list(range(200, 206))


@pytest.mark.slow
def test_sites_of_speeds_1_to_6_are_busy():
    run = Run(plans.diloco(60), 900, train=lambda *_: None)
    seconds = [0.5 * k for k in range(1, 7)]
    sites = run_virtually(run.together(6, seconds=seconds))
    assert all(run.busy[k] > 0.9 * site.ended_at for k, site in enumerate(sites)), run.busy
    assert [offer["steps"] for offer in run.records[-3]["counted"]] == [60, 30, 20, 15, 12, 10]


@pytest.mark.slow
def test_eight_sites_with_a_kill_every_30_seconds_use_90_percent_of_their_time():
    assert useful_time(plans.diloco(20), 5.0, 480, seed=0) > 0.9


@pytest.mark.slow
def test_a_run_of_format_1_without_heartbeats_opens_and_continues():
    run = Run(plans.slow_link(4, outer_lr=0.7), 10)
    with zipfile.ZipFile(Path(__file__).with_name("format_1.zip")) as stored:
        for key in stored.namelist():
            run.bucket.write(key, stored.read(key))
    anchors = run_virtually(run.site("new")).anchors()
    assert not run.busy
    torch.testing.assert_close(anchors, run_virtually(Run(run.plan, 10).together(2))[0].anchors(), rtol=0, atol=1e-6)
    assert run_virtually(run.site(0, steps=16)).head.reached == run.records[-1]["reached"] == 16


# ---------------------------------------------------------------------- written weights


def writing(run, at):
    """Sites train until they write their weights, each at its step of ``at``, and then hold still."""

    def train(number, tensors, step):
        if step == at[number]:
            for tensor in tensors.values():
                tensor.copy_(torch.arange(tensor.numel()).view_as(tensor) / 4)
            run.sites[number].overwritten()
        elif step < min(filter(None, at)):
            descend(number, tensors, step)

    run.train = train


@pytest.mark.slow
@pytest.mark.parametrize("averaging", ["all", "pieces"])
@pytest.mark.parametrize("name", ["diloco", "slow_link", "sparseloco", "delay with Rebase"])
@pytest.mark.parametrize("at", [(9, 9), (10, 10), (9, 9, None), (20, 20)])
def test_written_weights_replace_the_model_exactly(name, at, averaging):
    run = Run(PLANS[name], 20, {"averaging": averaging})
    writing(run, at)
    for site in run_virtually(run.together(len(at))):
        for name, anchor in site.anchors().items():
            assert torch.equal(anchor.flatten(), torch.arange(anchor.numel()) / 4)
            assert torch.equal(site.weights.tensors[name], anchor)
    agree(run)


@pytest.mark.slow
def test_weights_that_one_site_of_three_writes_are_left_out_and_it_is_told():
    run = Run(PLANS["slow_link"], 20)
    writing(run, (None, None, 9))
    assert flat(run_virtually(run.together(3))[2]).abs().max() < 3
    assert (
        "machine 2: step 10: the weights that your code overwrote were not accepted; it continues from the run's model"
        in run.warnings
    )


# ---------------------------------------------------------------------- bad contributions


def reversed_tenfold(number, tensors, step):
    for name, tensor in tensors.items():
        tensor.add_(gradient(number, name, tensor, step), alpha=1.0)


def not_finite_once(number, tensors, step):
    descend(number, tensors, step)
    if step == 6:
        tensors["h.0.b"][0] = torch.nan


class Spoils(VirtualStore):
    """Changes objects as they are written."""

    def __init__(self, bucket, kind, change, rewraps=True):
        super().__init__(bucket)
        self.kind, self.change, self.rewraps = kind, change, rewraps

    async def put(self, key, data):
        if key.startswith(self.kind) and not key.endswith(".left"):
            data = (
                Checksum().wrap(key, self.change(Checksum().unwrap(key, data))) if self.rewraps else self.change(data)
            )
        await super().put(key, data)


def values(change):
    return lambda content: trees.pack(change(trees.unpack(content).view(torch.float32)).view(torch.uint8))


def fields(**changed):
    return lambda content: json.dumps(json.loads(content) | changed).encode()


HOSTILE = {
    "reversed and tenfold": ("outsized", reversed_tenfold, None),
    "large, with a small norm in its offer": ("outsized", descend, ("data", values(lambda v: v * -30))),
    "not finite, with a norm in its offer": ("not finite", descend, ("data", values(lambda v: v / 0))),
    "cut short": ("damaged", descend, ("data", lambda data: data[:-9], False)),
    "of another length": ("damaged", descend, ("data", values(lambda v: v[1:].clone()))),
    "a pickle": ("damaged", descend, ("data", lambda _: b"\x80\x04cos\nsystem\n.")),
    "negative samples": ("damaged", descend, ("offers", fields(samples=-5))),
    "text for a number": ("damaged", descend, ("offers", fields(steps="many"))),
    "of another history": ("built on another history", descend, ("offers", fields(parent="0" * 64))),
}


@pytest.mark.slow
@pytest.mark.parametrize("averaging", ["all", "pieces"])
@pytest.mark.parametrize("name", HOSTILE)
def test_one_bad_site_of_eight_is_left_out_and_named(name, averaging):
    problem, train, spoils = HOSTILE[name]
    run = Run(DILOCO, 8, {"averaging": averaging}, piece_elements=80)
    store = Spoils(run.bucket, *spoils) if spoils else VirtualStore(run.bucket)

    async def story():
        entries = [await run.enter(k) for k in range(7)]
        hostile = await run.enter(7, store, min_sites=9)  # whoever writes records controls the run
        hostile.client.timeout = 1e9
        asyncio.ensure_future(run.site(7, entry=hostile, train=train)).add_done_callback(lambda _: None)
        return await asyncio.gather(*(run.site(k, entry=entries[k]) for k in range(7)))

    sites = run_virtually(story())
    assert sites[0].head.means == (averaging == "pieces")
    torch.testing.assert_close(sites[0].anchors(), simulated(DILOCO, 7, 8), rtol=0, atol=1e-6)
    assert any(
        line.startswith("machine 0:") and line.endswith(f"machine 7 is left out: {problem}") for line in run.warnings
    )


def test_a_closer_does_not_name_its_own_pieces_if_they_were_cut_short():
    run = Run(DILOCO, 24)
    sites = run_virtually(run.together(2, store=[None, Spoils(run.bucket, "data", lambda data: data[:-9], False)]))
    assert [[offer["name"] for offer in record["counted"]] for record in run.records[1:]] == [["0"]] * 6
    assert torch.equal(flat(sites[0]), flat(sites[1]))


def test_claimed_samples_are_capped():
    run = Run(DILOCO, 4)
    run_virtually(run.together(3, samples=[4, 4, 1e9]))
    assert [offer["weight"] for offer in run.records[1]["counted"]] == pytest.approx([1 / 12, 1 / 12, 10 / 12])


def test_a_fast_site_is_not_outsized_and_a_slow_one_has_no_lower_limit():
    assert closing.outsized([1.0, 1.0, 5.0], [10, 10, 60]) == [False] * 3
    assert closing.outsized([6.0, 6.0, 2.5], [60, 60, 1]) == [False] * 3
    assert closing.outsized([1.0, 1.0, 3.1], [60] * 3) == [False, False, True]


def test_a_site_with_weights_that_are_not_finite_continues_from_the_anchors():
    run = Run(PLANS["8 bits with feedback"], 16)
    sites = run_virtually(run.together(2, train=[descend, not_finite_once]))
    assert [len(record["counted"]) for record in run.records] == [0, 2, 1, 2, 2]
    assert flat(sites[1]).isfinite().all()
    assert "machine 1: step 8: its change is left out: not finite" in run.warnings
    with pytest.raises(FloatingPointError, match="not finite in 3 rounds"):
        run_virtually(Run(DILOCO, 40).site("a", train=lambda _, tensors, step: tensors["h.0.b"].fill_(torch.inf)))


@pytest.mark.slow
@pytest.mark.parametrize("spoiled", range(3))
def test_a_spoiled_anchor_is_loaded_again_once_whoever_closes(spoiled):
    run = Run(DILOCO, 24)

    def train(number, tensors, step):
        if (number, step) == (spoiled, 10):
            next(iter(run.sites[spoiled].history.anchors.values())).values.mul_(1.01)
        descend(number, tensors, step)

    run.train = train
    sites = run_virtually(run.together(3))
    assert [site.history.reloads for site in sites] == [int(k == spoiled) for k in range(3)]
    assert all(torch.equal(flat(site), flat(sites[0])) for site in sites)


# ---------------------------------------------------------------------- refusals and secrets


def second_site(first, second, **options):
    async def story():
        await first.site("a")
        await second.site("b", **options)

    second.bucket = first.bucket
    run_virtually(story())


@pytest.mark.parametrize(
    ("first", "second", "said"),
    [
        ({"options": {"secret": "a"}}, {"options": {"secret": "b"}}, "is not the secret of this run"),
        ({"options": {"secret": "a"}}, {}, "the run is sealed"),
        ({}, {"options": {"secret": "a"}}, "the run is not sealed"),
        ({}, {"plan": plans.diloco(4, outer_lr=0.6, outer_momentum=0.5)}, r"syncs\[0\].outer.lr was 0.7, and is 0.6"),
        ({}, {"tensors": lambda: start({"h.0.w": (8, 7)})}, r"'h.0.w' is \[8, 6\] there and \[8, 7\] here"),
        ({}, {"options": {"shares": 2}}, "has shares=None"),
    ],
)
def test_a_site_that_does_not_fit_is_refused_before_training(first, second, said):
    if "secret" in str((first, second)):
        pytest.importorskip("cryptography")
    other = Run(**{"plan": DILOCO, "steps": 8} | second)
    with pytest.raises(ValueError, match=said) as raised:
        second_site(Run(DILOCO, 4, **first), other)
    assert not other.busy
    assert "\n" not in str(raised.value)


@pytest.mark.slow
def test_with_a_secret_nothing_is_readable_and_nothing_unsealed_counts():
    pytest.importorskip("cryptography")
    run = Run(DILOCO, 8, {"secret": "s3cret"})
    run.bucket.write("stop/00000000", Checksum().wrap("stop/00000000", b"{}"))
    sites = run_virtually(run.together(2))
    torch.testing.assert_close(sites[0].anchors(), simulated(DILOCO, 2, 8), rtol=0, atol=0)
    stored = b"".join(run.bucket.objects.values())
    weights = start()["h.0.w"].numpy().tobytes()[:16]
    assert not any(word in stored for word in (b"Every", b"h.0.w", b"samples", b"F32", b"s3cret", weights))
    seal = sites[0].client.envelope
    assert seal.unwrap("rounds/0000000008", run.bucket.objects["rounds/0000000004"]) is None


class Overwrites(VirtualStore):
    """Ignores the condition of ``create``."""

    async def create(self, key, data):
        await self.put(key, data)
        return True


def test_a_store_without_create_is_noticed_and_works_with_a_named_closer():
    with pytest.raises(ValueError, match=r"cannot create an object only if it is absent.*closer=NAME"):
        run_virtually(Run(DILOCO, 8).site("a", Overwrites(Bucket())))
    run = Run(DILOCO, 12, {"closer": "0"})
    sites = run_virtually(run.together(3, store=[Overwrites(run.bucket) for _ in range(3)]))
    torch.testing.assert_close(sites[2].anchors(), simulated(DILOCO, 3, 12), rtol=0, atol=0)


class Synchronized(VirtualStore):
    """Files appear in any order, and are short at first."""

    async def put(self, key, data):
        loop, delay = asyncio.get_running_loop(), 0.1 + (sum(key.encode()) % 7) * key.startswith("data") / 4
        loop.call_later(delay / 2, self.bucket.write, key, data[: len(data) // 2])
        loop.call_later(delay, self.bucket.write, key, data)


def test_in_a_synchronized_folder_a_missing_or_short_file_means_not_yet():
    run = Run(DILOCO, 12, {"closer": "0", "grace": 10.0})
    sites = run_virtually(run.together(3, store=[Synchronized(run.bucket) for _ in range(3)]))
    torch.testing.assert_close(sites[2].anchors(), simulated(DILOCO, 3, 12), rtol=0, atol=0)


def test_files_of_others_are_not_taken_for_a_run():
    run = Run(DILOCO, 4)
    run.bucket.write("data/0000000001/mine", b"x")
    with pytest.raises(ValueError, match="use an empty folder"):
        run_virtually(run.site("a"))


@pytest.mark.parametrize(
    ("plan", "said"),
    [
        (plans.diloco(4, codec=dopt.ErrorFeedback(dopt.LowRank(2))), "several sums"),
        (dopt.Plan(plans.diloco(4).syncs, state_dtype="bfloat16"), "use 'float32'"),
        (plans.diloco(4, topology=dopt.Ring()), "Complete"),
        (dopt.Plan([dopt.Sync(dopt.Every(4), dopt.Parameters("h.0.*"), "delta")]), "'h.1.w' is in 0 syncs"),
    ],
)
def test_plans_that_a_store_cannot_carry_are_refused(plan, said):
    with pytest.raises(ValueError, match=said):
        check_plan(plan) or Layout(plan, {name: t.shape for name, t in start().items()})


# ---------------------------------------------------------------------- many sites


def traffic(n, averaging="auto", steps=6):
    """Sites with messages of 0.5 MB in eight pieces."""
    run = Run(
        plans.diloco(2), steps, {"averaging": averaging}, lambda: {"w": torch.zeros(1 << 17)}, lambda *_: None, 1 << 14
    )
    run.watches = False
    stores = [VirtualStore(run.bucket, 5e4, 2e5) for _ in range(n)]
    sites = run_virtually(run.together(n, store=stores, seconds=[20.0] * n))
    return run, stores, sites


@pytest.mark.slow
def test_the_traffic_of_a_site_does_not_grow_with_their_number():
    few, many = (sum(store.moved["down"] for store in traffic(n, "pieces", 2)[1]) / n for n in (4, 16))
    assert many < 1.25 * few


def billed(stores):
    return sum(store.requests - store.deletes for store in stores)


@pytest.mark.slow
@pytest.mark.parametrize(("n", "averaging"), [(2, "auto"), (4, "all"), (6, "pieces")])
def test_the_forecast_is_close_to_the_protocol(n, averaging):
    run, stores, sites = traffic(n, averaging)
    cost = forecast_layout(run.layout, n, 6, bucket_lines(5e4, 2e5, 0.05), 20.0, averaging)
    assert cost.means == sites[0].head.means == (n == 6)
    assert cost.seconds == pytest.approx(max(site.ended_at for site in sites), rel=0.15)
    assert cost.downloaded == pytest.approx(sum(store.moved["down"] for store in stores), rel=0.15)
    assert cost.uploaded == pytest.approx(sum(store.moved["up"] for store in stores), rel=0.15)
    requests = billed(stores) - billed(traffic(n, averaging, 2)[1])
    assert (cost.writes + cost.reads) * 2 / 3 == pytest.approx(requests, rel=0.3)  # of rounds, without start and end
