"""Published methods. Each is a function that returns a :class:`~lightning_dopt.Plan`.

Costs and guarantees
--------------------

* *messages*: to each neighbor and round, each of the size of the model before compression.
* *vectors*: vectors of the size of the model that are kept between steps, without model and inner optimizer.
* *exact*: all ranks reach the minimum of the mean loss on non-IID data, with full gradients and a constant learning rate.
* *topology*: ``any`` if columns of the mixing matrix sum to one, ``balanced`` if rows do, too, ``undirected``, or ``fixed``, if
  it must not change between rounds. ``-``: not a choice, mostly the complete graph.

The test suite compares this table with the plans.

| method | messages | vectors | exact | topology |
|---|---|---|---|---|
| ``lo_fi`` | 0 | 0 | no | - |
| ``local_sgd``, ``post_local_sgd``, ``qsr``, ``terngrad``, ``qsgd``, ``drive``, ``sign_sgd``, ``local_gda`` | 1 | 0 | no | - |
| ``grass`` | 1 | 0 | yes | - |
| ``compressed_ddp``, ``adaptive_ddp``, ``l_greco`` | 1 | 1 | nearly | - |
| ``adloco``, ``distributed_lion``, ``demo``, ``one_bit_adam``, ``sketched``, ``fedavg``, ``apfl``, ``fedce`` | 1 | 1 | no | - |
| ``powersgd``, ``proxskip`` | 1 | 1 | yes | - |
| ``slowmo``, ``eager_diloco``, ``delayed_diloco``, ``sparseloco``, ``isoloco``, ``noloco``, ``co2``, ``dipaco``, ``dgc``, ``efficient_adam``, ``fedzip``, ``fedprox``, ``fsgld`` | 1 | 2 | no | - |
| ``ef21``, ``diana`` | 1 | 2 | yes | - |
| ``slow_link``, ``dilocox``, ``muloco``, ``gmf``, ``fedadagrad``, ``fedadam``, ``fedyogi`` | 1 | 3 | no | - |
| ``econtrol``, ``scaffold``, ``scallion``, ``fed_admm`` | 1 | 3 | yes | - |
| ``pooled`` | 1 | 4 | no | - |
| ``scafcom`` | 1 | 4 | yes | - |
| ``cellm`` | 1 | 5 | no | - |
| ``fedspeed``, ``robust_admm`` | 1 | 5 | yes | - |
| ``savic`` | 2 | 0 | no | - |
| ``dion`` | 2 | 1 | yes | - |
| ``fish_mask`` | 2 | 2 | no | - |
| ``proxy_prox`` | 2 | 2 | yes | - |
| ``masha`` | 2 | 4 | yes | - |
| ``desloc``, ``mt_dao`` | 3 | 0 | no | - |
| ``gossip``, ``dmsgd``, ``moniqua`` | 1 | 0 | no | balanced |
| ``weighted_gossip`` | 1 | 0 | no | fixed, undirected |
| ``single_merge`` | 1 | 0 | no | undirected |
| ``relay_sgd`` | 1 | 1 per neighbor | yes | fixed, undirected |
| ``sgp`` | 1 | 1 | no | any |
| ``deep_squeeze``, ``dfedsam`` | 1 | 1 | no | balanced |
| ``d2``, ``extra`` | 1 | 1 | yes | fixed, undirected |
| ``exact_diffusion`` | 1 | 1 | yes | undirected |
| ``qg_dsgdm``, ``choco_sgd``, ``fast_gossip`` | 1 | 2 | no | balanced |
| ``diloco``, ``decentlam`` | 1 | 2 | no | balanced; changing: low momentum |
| ``streaming_diloco`` | 1 | 3 | no | balanced |
| ``robust_tracking`` | 2 | 2 | as ``b`` fades | balanced |
| ``drcgd`` | 2 | 2 | as rates fall | balanced |
| ``gradient_tracking``, ``diging``, ``k_gt``, ``dprox_sgt`` | 2 | 2 | yes | balanced |
| ``push_diging`` | 2 | 3 | yes | any |
| ``riemannian_tracking`` | 2 | 3 | yes | balanced |
| ``beer`` | 2 | 6 | yes | balanced |

* ``dipaco`` sends one message per level of modules and is exact for none of them.
* ``fish_mask`` and ``masha`` send their second message, uncompressed, only when elements or reference point change.
  ``fish_mask`` sends ``k`` elements otherwise.
* ``fedspeed`` is exact with ``rho=0``. SAM gradients add a bias and one vector.
* ``choco_sgd`` and ``beer`` need more memory if the topology changes.
* ``slow_link`` needs a little more memory in long rounds, and with different data on the ranks.
* ``sgp`` and ``push_diging`` need one vector less if rows sum to one, too.
* If rows of a fixed directed graph sum to one and columns do not, ``balanced`` methods end in the mean (or minimum) weighted by
  ``stationary(n)``.
* ``weighted_gossip(correction=...)`` is exact for the weighted loss, also with Adam.
* ``dion`` sends matrices in one message, embeddings and the output layer in another.
* ``powersgd``, ``dion`` and ``grass`` are exact for vectors only, which they send uncompressed. Compressed methods were tested
  with 64 elements of which a quarter or a half is sent.
* ``exact_diffusion``, ``extra`` and ``relay_sgd`` are exact with SGD only. With Adam they end where plain gossip does.
  ``gradient_tracking``, ``diging``, ``k_gt``, ``push_diging``, ``beer`` and ``dprox_sgt`` are exact with Adam, too (one run
  each, learning rate falling from 0.02).
* *Exact* is tested in simulation, on quadratic problems in float64. With small batches every method stays in a neighborhood of
  the minimum that shrinks with the learning rate.

Inner optimizers
----------------

These plans are made for one kind of inner optimizer. All others take any, but plain gossip is biased with Adam. DiLoCo and most
of its variants were published with AdamW.

| method | inner optimizer |
|---|---|
| ``exact_diffusion``, ``d2``, ``extra``, ``relay_sgd``, ``robust_tracking``, ``dprox_sgt``, ``drcgd``, ``riemannian_tracking``, ``sign_sgd``, ``masha`` | SGD |
| ``scaffold``, ``scallion``, ``scafcom``, ``fedspeed``, ``proxskip``, ``fed_admm``, ``robust_admm``, ``proxy_prox``, ``fsgld`` | SGD |
| ``dgc``, ``gmf``, ``decentlam`` | SGD without momentum |
| ``dmsgd``, ``qg_dsgdm`` | SGD with momentum |
| ``efficient_adam``, ``one_bit_adam``, ``dion``, ``cellm`` | Adam or AdamW |
| ``pooled`` | Adam or AdamW, or any with ``lr=`` |
| ``muloco`` | Muon |
| ``desloc`` | one with states |
| ``mt_dao`` | ``optim.MultiMomentumAdam`` |
| ``savic`` | ``optim.FrozenScaling`` |
| ``grass`` | ``optim.Grass`` |

Bytes and memory of local updates
---------------------------------

In the next table ``B`` is the bytes per element of a message, and ``r = 2 (n - 1) / n`` for ``n`` ranks; a gathered codec has
``r = n - 1``. Memory is in copies of the weights.

| method | bytes per rank, parameter and step | extra memory | replicas equal after a round |
|---|---|---|---|
| ``local_sgd``, ``post_local_sgd``, ``lo_fi`` | ``r B / H`` | 0 | yes |
| ``diloco``, ``slowmo`` | ``r B / H`` | 2 | yes |
| ``streaming_diloco`` | ``r B / H`` | 3, and 1/n | anchors only |
| ``eager_diloco`` | ``r B / H`` | 2, and 2 messages of this rank | no |
| ``delayed_diloco``, ``co2`` | ``r B / H`` | 2, and a message | yes |
| ``dilocox`` | ``(n - 1) B / H`` of two thin factors per matrix | 3, and a message | yes |
| ``sparseloco`` | ``(n - 1) B / H``, ``B`` 0.027 by default | 2 | yes |
| ``muloco`` | ``r B / H``, ``B`` 0.53 by default | 3, and 1/n | yes |
| ``isoloco`` | ``r B / H`` | 2 | yes |
| ``adloco`` | ``r B / H`` (``(g - 1) B / H`` in groups of ``g``) | 1 | within groups |
| ``noloco`` | ``B / H`` | 2 | no |
| ``qsr`` | ``r B`` times rounds per step | 0 | yes |
| ``savic`` | ``2 r B / H`` | 0, and 2 in its optimizer | yes |
| ``desloc``, ``mt_dao`` | ``r B sum 1 / K`` over all periods ``K`` | 0 | each tensor after its own period |
"""  # noqa: E501  rows of tables cannot be broken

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
