"""A run adds unfrozen weights while sites are slow, late or cut off; on the virtual clock."""

import pytest

from lightning_dopt import plans
from lightning_dopt.sites import added
from lightning_dopt.sites.layout import Layout
from tests.support.virtual_host import HostBucket, have_one_model, small, train_at_host
from tests.support.virtual_sites import Run, descend, start

UNFROZEN_AT = {"early.a": 20, "early.b": 20, "late": 40}


class Unfreezes(Run):
    """Each site has a layout of its own, since it grows."""

    def __post_init__(self):
        self.tensors = lambda: small() | start(dict.fromkeys(UNFROZEN_AT, (4, 4)))
        self.train = self.step
        self.unfrozen = set()

    @property
    def layout(self):
        return Layout(self.plan, {name: tensor.shape for name, tensor in small().items()})

    def step(self, number, tensors, step):
        (site,) = (site for site in self.sites.values() if site.weights.tensors is tensors)
        trained = {name: tensor for name, tensor in tensors.items() if step >= UNFROZEN_AT.get(name, 0)}
        for name in UNFROZEN_AT:
            if name in trained and (number, name) not in self.unfrozen:
                self.unfrozen.add((number, name))
                site.rounds.freezing.unfreeze({name: tensors[name].clone()})
        descend(number, trained, step)


STORIES = {
    "slow": ([1.0, 7.0], [{}, {}]),
    "far": ([1.0, 1.0], [{}, {"latency": 1.5}]),
    "late": ([1.0, 1.0], [{}, {}], [0.0, 38.0]),
    "cut off before": ([1.0, 1.0], [{}, {"outages": [(10, 70)]}]),
    "cut off between": ([1.0, 1.0], [{}, {"outages": [(21, 45)]}]),
    "all cut off": ([1.0, 1.0], [{"outages": [(15, 60)]}] * 2),
}


@pytest.mark.slow
@pytest.mark.parametrize("story", STORIES)
@pytest.mark.parametrize("plan", [plans.slow_link(), plans.diloco(4, outer_momentum=0.5)], ids=["fitted", "fixed"])
def test_all_sites_end_with_the_same_added_weights(plan, story):
    run = Unfreezes(plan, 120, bucket=HostBucket())
    sites = train_at_host(run, *STORIES[story])
    assert have_one_model(run, sites)
    for site in sites:
        assert sorted(added.names_in(site.layout, site.mode.anchors)) == sorted(UNFROZEN_AT)
        assert not site.history.reloads
    assert not [line for line in run.warnings if "left out" in line]
