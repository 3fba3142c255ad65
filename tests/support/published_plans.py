"""One instance of each published plan."""

from __future__ import annotations

from collections.abc import Callable

from lightning_dopt import Plan, plans
from lightning_dopt.compress import Averaged, GaussianNoise, RandK
from lightning_dopt.outer import SGD
from lightning_dopt.topology import Directed

ELSEWHERE = ("drcgd", "riemannian_tracking", "local_gda")  # tested beside the manifold, and with games
MADE: dict[str, Callable[[], Plan]] = {
    name: getattr(plans, name) for name in plans.__all__ if name not in ELSEWHERE
} | {
    "weighted_gossip": lambda: plans.weighted_gossip(counts=[1, 2, 3, 4]),
    "weighted losses": lambda: plans.weighted_gossip(counts=[1, 2, 3, 4], weighting="loss"),
    "push-sum on a digraph": lambda: plans.sgp(Directed([[1, 2], [2], [3], [0]], "push")),
    "push-diging on a digraph": lambda: plans.push_diging(Directed([[1, 2], [2], [3], [0]], "push")),
    "single merge with a window": lambda: plans.single_merge(3, 0.5, dense_from=5, dense_steps=2),
    "robust with averages": lambda: plans.robust_tracking(codec=Averaged(GaussianNoise(0.01))),
    "streaming_diloco": lambda: plans.streaming_diloco(6, 1, 2),
    "eager_diloco": lambda: plans.eager_diloco(5, outer_momentum=0.5),
    "delayed_diloco": lambda: plans.delayed_diloco(5),
    "pooled": lambda: plans.pooled(2, lr=0.02),
    "pooled in one bit": lambda: plans.pooled(2, lr=0.02, bits=1),
    "slowmo": lambda: plans.slowmo(5),
    "post_local_sgd": lambda: plans.post_local_sgd(4, 3),
    "noloco": lambda: plans.noloco(5),
    "noloco with another pull": lambda: plans.noloco(5, gamma=0.4),
    "co2": lambda: plans.co2(5, 0.8),
    "co2 aware of gaps": lambda: plans.co2(5, 0.5, 0.3, gap_aware=True),
    "apfl": lambda: plans.apfl("*"),
    "cellm": lambda: plans.cellm("*", 5, 0.6, 0.8, SGD(1.0)),
    "fsgld": lambda: plans.fsgld(5, 8, temperature=1e-4),
    "dipaco": lambda: plans.dipaco([[0], [1], [0], [0]], ["*"], 4, 0.5, 0.5, rescale=True),
    "adloco": lambda: plans.adloco([[0], [1], [2, 3]], 4),
    "dilocox": lambda: plans.dilocox(5, keep=None),
    "sparseloco": lambda: plans.sparseloco(5, 0.5),
    "muloco": lambda: plans.muloco(5, 0.4, 0.5),
    "isoloco": lambda: plans.isoloco(5, 0.4, 0.5),
    "qsr": lambda: plans.qsr(0.05, 2),
    "savic": lambda: plans.savic(4, "local"),
    "desloc": lambda: plans.desloc(4, {"momentum_buffer": 8}, clip=2.0),
    "mt_dao": lambda: plans.mt_dao(4, {"momentum_buffer": 4}),
    "sketched": lambda: plans.sketched(RandK(0.5), sync_every=2),
    "scallion": lambda: plans.scallion(RandK(0.5), sync_every=4),
    "fish_mask": lambda: plans.fish_mask(0.8, batches=3, sync_every=3, refresh=2),
    "one_bit_adam": lambda: plans.one_bit_adam(4),
    "dmsgd mixed": lambda: plans.dmsgd(mix_momentum=True),
}
