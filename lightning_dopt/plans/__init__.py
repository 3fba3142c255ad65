"""Published methods. Each is a function that returns a :class:`~lightning_dopt.Plan`."""

from collections.abc import Callable

from lightning_dopt.plan import Plan
from lightning_dopt.plans.adloco import adloco
from lightning_dopt.plans.beer import beer
from lightning_dopt.plans.cellm import cellm
from lightning_dopt.plans.co2 import co2
from lightning_dopt.plans.compressed_ddp import adaptive_ddp, compressed_ddp
from lightning_dopt.plans.compressed_gossip import choco_sgd, deep_squeeze, moniqua
from lightning_dopt.plans.compressed_rounds import fedzip, scafcom, scaffold, scallion, sketched
from lightning_dopt.plans.controlled import fed_admm, fedspeed, local_gda, proxskip, robust_admm
from lightning_dopt.plans.demo import demo
from lightning_dopt.plans.desloc import desloc, mt_dao
from lightning_dopt.plans.dfedsam import dfedsam
from lightning_dopt.plans.diloco import diloco
from lightning_dopt.plans.dilocox import dilocox
from lightning_dopt.plans.dion import dion
from lightning_dopt.plans.dipaco import dipaco
from lightning_dopt.plans.directed import push_diging, sgp
from lightning_dopt.plans.distributed_lion import distributed_lion
from lightning_dopt.plans.dprox_sgt import dprox_sgt
from lightning_dopt.plans.eager_diloco import delayed_diloco, eager_diloco
from lightning_dopt.plans.efficient_adam import efficient_adam
from lightning_dopt.plans.exact import d2, diging, exact_diffusion, extra, gradient_tracking, k_gt
from lightning_dopt.plans.fedce import fedce
from lightning_dopt.plans.federated import apfl, fedadagrad, fedadam, fedavg, fedprox, fedyogi
from lightning_dopt.plans.few_levels import drive, qsgd, sign_sgd, terngrad
from lightning_dopt.plans.fish_mask import fish_mask
from lightning_dopt.plans.fsgld import fsgld
from lightning_dopt.plans.gossip import fast_gossip, gossip
from lightning_dopt.plans.grass import grass
from lightning_dopt.plans.isoloco import isoloco
from lightning_dopt.plans.l_greco import l_greco
from lightning_dopt.plans.lo_fi import lo_fi
from lightning_dopt.plans.local_sgd import local_sgd
from lightning_dopt.plans.masha import masha
from lightning_dopt.plans.momentum import decentlam, dmsgd, qg_dsgdm
from lightning_dopt.plans.momentum_correction import dgc, gmf
from lightning_dopt.plans.muloco import muloco
from lightning_dopt.plans.noloco import noloco
from lightning_dopt.plans.one_bit_adam import one_bit_adam
from lightning_dopt.plans.pooled import pooled
from lightning_dopt.plans.powersgd import powersgd
from lightning_dopt.plans.proxy_prox import proxy_prox
from lightning_dopt.plans.qsr import qsr
from lightning_dopt.plans.relay_sgd import relay_sgd
from lightning_dopt.plans.riemannian import drcgd, riemannian_tracking
from lightning_dopt.plans.robust_tracking import robust_tracking
from lightning_dopt.plans.savic import savic
from lightning_dopt.plans.shifts import diana, econtrol, ef21
from lightning_dopt.plans.single_merge import single_merge
from lightning_dopt.plans.slow_link import slow_link
from lightning_dopt.plans.slowmo import post_local_sgd, slowmo
from lightning_dopt.plans.sparseloco import sparseloco
from lightning_dopt.plans.streaming_diloco import streaming_diloco
from lightning_dopt.plans.weighted_gossip import weighted_gossip

__all__ = [  # noqa: RUF022  (by family, see FAMILIES)
    "slow_link",
    "pooled",
    "diloco",
    "lo_fi",
    "local_sgd",
    "post_local_sgd",
    "slowmo",
    "qsr",
    "streaming_diloco",
    "eager_diloco",
    "delayed_diloco",
    "dilocox",
    "sparseloco",
    "muloco",
    "isoloco",
    "noloco",
    "co2",
    "adloco",
    "dipaco",
    "desloc",
    "mt_dao",
    "savic",
    "single_merge",
    "compressed_ddp",
    "adaptive_ddp",
    "l_greco",
    "powersgd",
    "grass",
    "dgc",
    "gmf",
    "terngrad",
    "qsgd",
    "drive",
    "sign_sgd",
    "ef21",
    "econtrol",
    "diana",
    "masha",
    "efficient_adam",
    "distributed_lion",
    "demo",
    "one_bit_adam",
    "dion",
    "gossip",
    "fast_gossip",
    "dmsgd",
    "decentlam",
    "qg_dsgdm",
    "relay_sgd",
    "sgp",
    "weighted_gossip",
    "dfedsam",
    "dprox_sgt",
    "choco_sgd",
    "deep_squeeze",
    "moniqua",
    "beer",
    "gradient_tracking",
    "diging",
    "push_diging",
    "k_gt",
    "exact_diffusion",
    "d2",
    "extra",
    "robust_tracking",
    "drcgd",
    "riemannian_tracking",
    "fedavg",
    "fedadagrad",
    "fedadam",
    "fedyogi",
    "fedprox",
    "fedspeed",
    "fed_admm",
    "robust_admm",
    "proxy_prox",
    "proxskip",
    "scaffold",
    "scallion",
    "scafcom",
    "fedzip",
    "sketched",
    "fedce",
    "fsgld",
    "local_gda",
    "apfl",
    "cellm",
    "fish_mask",
]

FAMILIES = {
    "slow_link": "local steps, then an average",
    "compressed_ddp": "compressed gradients in every step",
    "efficient_adam": "optimizers with small messages in every step",
    "gossip": "gossip: averages with neighbors",
    "choco_sgd": "gossip with compressed messages",
    "gradient_tracking": "gossip that is exact for heterogeneous data",
    "drcgd": "gossip on the Stiefel manifold",
    "fedavg": "federated learning",
    "apfl": "parts of the model only",
}
"""The headings of ``dopt list``, by the method of ``__all__`` with which each family begins."""


def published() -> dict[str, Callable[..., Plan]]:
    """All methods by name."""
    return {name: globals()[name] for name in __all__}
