"""The sweeps as tests. Each turn of the slices takes other entries of each public list, and ``make sweeps`` takes all."""

import random

import pytest

from lightning_dopt.errors import RefusalError
from lightning_dopt.lowrank.method import FactoredLinear
from tests.support.full import FULL, SLICES, TURN
from tests.sweeps import harness, lists
from tests.sweeps.cases import Case
from tests.sweeps.harness import CRASHES, REFUSED, WORKS, WRONG, Trial

pytestmark = pytest.mark.slow
SAMPLE = 2
WHOLE = lists.TITLES if FULL else ("architectures", "manual_optimization")
NEEDS = {"optimizers": "transformers", "architectures": "transformers", "adapters": "peft", "diffusion": "diffusers"}


def cases(title):
    pytest.importorskip(NEEDS.get(title, "timm"))
    return lists.cases(title)


@pytest.mark.timeout(1200)
@pytest.mark.parametrize(
    ("title", "number"),
    [(title, number) for title in lists.TITLES for number in range(SLICES if title in WHOLE else SAMPLE)],
)
def test_a_seeded_sample(title, number):
    names = sorted(cases(title).keys() - lists.WITHOUT_CONTROL.keys())
    random.Random(0).shuffle(names)
    drawn = names[(TURN * SAMPLE + number) % len(names)]
    for name in names[number % len(names) :: SLICES] if title in WHOLE else [drawn]:
        trial = lists.trial(title, name)
        for method in trial.case.methods:
            verdict, reason = trial.verdict(method)
            assert verdict in (WORKS, REFUSED), f"{name} under {method}: {reason}"


def test_the_harness_notices_wrong_results(monkeypatch):
    monkeypatch.setattr(harness, "_mean", lambda tensor: tensor)
    monkeypatch.setattr(FactoredLinear, "approximate", lambda *_: None)
    trial = Trial(Case())
    assert [trial.verdict(method)[0] for method in ("gossip", "LowRank")] == [WRONG, WRONG]


def test_a_refusal_needs_advice_that_works():
    def refuse(trainer, _):
        if not isinstance(trainer.strategy, harness.ByHand):
            raise RefusalError("do without it")

    advices = [{}, {"gossip": ("without", {})}, {"gossip": ("without", {"before": lambda *_: None})}]
    verdicts = [Trial(Case(before=refuse, advice=advice)).verdict("gossip")[0] for advice in advices]
    assert verdicts == [CRASHES, CRASHES, REFUSED]


@pytest.mark.smoke
@pytest.mark.parametrize("number", range(3))
def test_a_few_drawn_scripts_in_each_run(number):
    names = list(lists.cases("drawn_trainers"))
    verdict, reason = lists.trial("drawn_trainers", names[(3 * TURN + number) % len(names)]).verdict("lossy")
    assert verdict == WORKS, reason
