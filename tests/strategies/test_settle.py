"""One function leads from the user's plan to the plan that runs, for new and for resumed runs."""

import itertools
import json
from dataclasses import replace
from functools import cache
from importlib import import_module

import pytest
from torch import nn

import lightning_dopt as dopt
from lightning_dopt import plans, strategies
from lightning_dopt._utils.identity import identity
from lightning_dopt.checkpoints.format import FORMAT, stamp
from lightning_dopt.lightning import StrategyRegistry
from lightning_dopt.migrations.plans import without_removed_options
from lightning_dopt.strategies.base.machines import Machines, crosses_by_gloo
from lightning_dopt.strategies.base.replicas import Replicas
from lightning_dopt.strategies.base.settle import Facts, Given, Stored, obstacle, settle
from lightning_dopt.strategies.replica.settling import given_by
from tests.releases import settled

pytestmark = pytest.mark.filterwarnings("ignore")
released = cache(settled.plans)
module = cache(settled.module)


def facts(nodes=2, devices=2, clip=None):
    return Facts(Machines(nodes, devices), module(), clip, settled.EXAMPLES)


def of_release(key):
    return Stored({"format": 5, "plan": "", "identity": {"plan": released()[key]}})


def stored(plan):
    return Stored(stamp(plan=plan))


def as_of_0_6(plan):
    """Return the identity without the later options, which must have their defaults."""
    text = json.dumps(identity(plan))
    return json.loads(text.replace(', "outer_step": false', "").replace(', "bits": 32', ""))


def as_released(plan):
    """Return the identity without the option that the release lacks. A resumed engine takes that from its state."""
    found = as_of_0_6(plan)
    assert found["arguments"].pop("scale_tables")
    return found


def names_of_release():
    return sorted({key.split()[0] for key in released()})


def test_the_release_has_504_plans():
    assert len(released()) == 504


@pytest.mark.parametrize("name", names_of_release())
def test_each_name_runs_the_plan_of_the_release_in_the_trainer_and_in_other_loops(name):
    replicas = Replicas.of_name("attach", name, None)
    for (nodes, devices), clip in itertools.product(settled.LAYOUTS, settled.CLIPS):
        for given in (given_by(StrategyRegistry.get(name)), replicas.given(plans.published()[name]())):
            plan = settle(given, facts(nodes, devices, clip))
            expected = released(settled.FILE_OF_0_6)[f"{name} {nodes} {devices} {clip}"]
            assert as_of_0_6(plan) == without_removed_options(expected)


def test_each_name_runs_the_plan_of_the_newest_release():
    for key, plan in released(settled.FILE_OF_0_8).items():
        name, nodes, devices, clip = key.split()
        run = facts(int(nodes), int(devices), None if clip == "None" else float(clip))
        assert identity(settle(given_by(StrategyRegistry.get(name)), run)) == without_removed_options(plan), key


@pytest.mark.parametrize("name", settled.NEW_IN_0_7)
def test_each_later_name_runs_the_plan_of_its_release(name):
    for (nodes, devices), clip in itertools.product(settled.LAYOUTS, settled.CLIPS):
        plan = settle(given_by(StrategyRegistry.get(name)), facts(nodes, devices, clip))
        assert identity(plan) == released(settled.FILE_OF_0_7)[f"{name} {nodes} {devices} {clip}"]


@pytest.mark.parametrize("name", names_of_release())
def test_a_resume_on_any_layout_recovers_the_stored_plan_unless_its_replicas_would_span_machines(name):
    given = given_by(StrategyRegistry.get(name))
    for before, now, clip in itertools.product(settled.LAYOUTS, settled.LAYOUTS, settled.CLIPS):
        begun = of_release(f"{name} {before[0]} {before[1]} {clip}")
        run = replace(facts(*now, clip), examples=None)
        assert as_released(settle(given, run, begun)) == begun.identity
        spans = begun.within == 2 and now == (4, 1)
        assert obstacle(given, run, begun) == ("replicas of 2 ranks, which would now span machines" if spans else "")
        if spans:
            assert not obstacle(replace(given, plan=given.plan.across_machines(2), within=2), run, begun)


def test_gossip_averages_an_eighth_of_a_model_at_a_time_unless_it_began_otherwise():
    given = given_by(StrategyRegistry.get("gossip"))
    run = replace(facts(), module=nn.Linear(2000, 2000, bias=False, device="meta"))
    new = settle(given, run)
    assert (new.within, new.syncs[0].what.bucket_mb) == (2, 2.0)
    assert settle(given, run, stored(new)) == new
    assert not obstacle(given, run, Stored({"format": FORMAT, "plan": repr(new)}))
    earlier = of_release("gossip 2 2 None")
    assert as_released(settle(given, run, earlier)) == earlier.identity


@pytest.mark.parametrize("name", strategies.NAMES)
def test_a_name_is_its_class_without_arguments(name):
    assert not StrategyRegistry[name]["init_params"]
    by_class = settle(given_by(strategies.NAMES[name]()), facts())
    assert by_class == settle(given_by(dopt.ReplicaStrategy(plan=name)), facts())


@pytest.mark.parametrize(
    ("options", "within", "order"),
    [
        ({}, 2, "awc"),
        ({"codec": "int8"}, 2, "awc"),
        ({"sync_every": 2, "timeout": 60}, 2, "awc"),
        ({"within": 2}, 2, "awc"),
        ({"order": "atc"}, 2, "atc"),
        ({"correction": "gradient_tracking"}, 2, "atc"),
        ({"within": 1}, 1, "atc"),
        ({"within": 1, "order": "auto"}, 1, "awc"),
        ({"topology": "ring"}, 1, "atc"),
        ({"topology": "ring", "within": "auto"}, 2, "atc"),
        ({"on_lost_peer": "continue"}, 1, "awc"),
        ({"on_lost_peer": "continue", "topology": "ring"}, 1, "atc"),
    ],
)
def test_an_option_of_gossip_changes_only_what_it_names(options, within, order, monkeypatch):
    found = [settle(given_by(dopt.GossipStrategy(**options)), facts())]
    if options.keys() <= {"within"}:
        of_attach = Replicas.of_name("attach", "gossip", options.get("within"))
        found.append(settle(of_attach.given(of_attach.fixed(plans.gossip())), facts()))
        found.append(settle(given_by(dopt.ReplicaStrategy(plan="gossip", **options)), facts()))
    if "auto" not in options.values() and options.keys().isdisjoint(["timeout", "on_lost_peer"]):
        command = import_module("lightning_dopt.cli.simulate")
        monkeypatch.setattr(command, "comparison", lambda asked: found.append(asked.plan) or "")
        words = [f"--{name}={value}" for name, value in options.items()]
        command.simulate(["gossip", "-n", "4", "--devices", "2", "--parameters", "1M", *words])
    assert {(plan.within, plan.syncs[-1].apply.order) for plan in found} == {(within, order)}


def test_gossip_does_not_overlap_under_manual_optimization():
    manual = settled.module()
    manual.automatic_optimization = False
    plan = settle(given_by(dopt.GossipStrategy()), replace(facts(), module=manual))
    assert (plan.within, plan.syncs[-1].apply.order) == (2, "atc")


@pytest.mark.parametrize(
    ("plan", "within"),
    [
        *(
            (plans.published()[name](), 4)
            for name in ("powersgd", "efficient_adam", "dion", "demo", "distributed_lion")
        ),
        *((plans.published()[name](), 1) for name in ("gossip", "local_sgd", "diloco", "masha")),
        (dopt.Plan([dopt.Sync(what="gradients", combine=dopt.Median())]), 1),
        (dopt.Plan([dopt.Sync(what=dopt.Gradients("body.*"))]), 1),
    ],
)
def test_only_equal_replicas_are_joined_without_being_asked(plan, within):
    assert settle(Given(plan, None), Facts(Machines(2, 4))).within == within
    assert settle(Given(plan, 1), Facts(Machines(2, 4))) is plan
    assert settle(Given(plan, "auto", overlaps=True), Facts(Machines(1, 4))) is plan


@pytest.mark.parametrize(
    ("before", "now", "words"),
    [
        (plans.local_sgd(2), plans.local_sgd(3), "syncs[0].when.n was 2, and is 3"),
        (plans.gossip(), plans.gossip("ring"), "syncs[0].topology was OnePeerExponential, and is Ring"),
        (plans.gossip(), plans.slow_link(), "syncs was a list of 1, and is a list of 2"),
    ],
)
def test_another_plan_is_told_by_its_first_difference(before, now, words):
    assert obstacle(Given(now), Facts(), stored(before)) == f"another plan ({words})"


def test_no_pair_of_names_has_a_long_reason_or_a_false_match():
    run = facts()
    givens = {name: given_by(StrategyRegistry.get(name)) for name in strategies.METHODS}
    for name in ("gossip", "dion", "weighted_gossip"):
        plan = settle(givens[name], run)
        for other in givens.values():
            reason = obstacle(other, run, stored(plan))
            assert len(reason) < 160
            assert reason or settle(other, run, stored(plan)) == plan


@pytest.mark.parametrize(
    ("local_ranks", "machines"),
    [
        ([0, 1, 2, 3], Machines(1, 4)),
        ([0, 1, 0, 1], Machines(2, 2)),
        ([0, 0, 0, 0], Machines(4, 1)),
        ([0, 1, 2, 0], Machines(4, 1)),
        ([0, 0, 1, 1], Machines(4, 1, is_scattered=True)),
        ([0, 0, 0, 1, 1, 1], Machines(6, 1, is_scattered=True)),
    ],
)
def test_machines_follow_from_the_local_ranks(local_ranks, machines):
    assert Machines.of_local_ranks(local_ranks) == machines


@pytest.mark.parametrize(("name", "by_gloo"), [("slow_link", True), ("pooled", True), ("gossip", False)])
def test_rounds_for_slow_links_cross_by_gloo(name, by_gloo):
    assert crosses_by_gloo(plans.published()[name]().across_machines(2), 4) == by_gloo
