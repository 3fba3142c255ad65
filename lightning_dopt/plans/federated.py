"""Federated averaging and its variants: some clients take local steps, and each round ends with one average.

Each rank is a client with its own data. There is **no server**: every rank keeps the common weights (the anchor) and computes
the same server step.

```text
anchor = server step with gradient  sum_{i in sample} w_i (anchor - x_i)        x_i: H local steps from the anchor
```

```python
import lightning_dopt as dopt

plan = dopt.plans.fedavg(sync_every=20, fraction=0.3, counts=[600, 120, 80, 400, 90, 310])
strategy = dopt.ReplicaStrategy(plan=plan)  # Trainer(strategy=strategy)
```

**Use** these plans to study client sampling, non-IID data or personalization. **Do not use** them for clients that come and go:
all ranks stay connected and train in lockstep. Hosted runs and elastic rounds allow that.

| case | plan |
|---|---|
| IID data | ``fedavg`` |
| non-IID data | ``scaffold``; with other optimizers than SGD ``scaffold(option="mean")`` |
| non-IID data, slow links | ``scallion`` (unbiased codec), ``scafcom`` (any codec) |
| an adaptive server optimizer | ``fedadam``, ``fedyogi``, ``fedadagrad`` |
| fairness between clients | ``fedce`` |
| personal models | ``apfl``, or a shared part |
| adapters of a frozen model | ``cellm`` |
| samples of the posterior | ``fsgld`` |

Non-IID data
------------

With several local steps, clients drift toward their own minima. For quadratic losses with curvatures ``A_i`` and minima
``c_i``, ``fedavg`` ends at ``(sum B_i)^-1 sum B_i c_i`` with ``B_i = I - (I - lr A_i)^H``.

``fedprox`` makes that bias smaller. With SGD, ``scaffold``, ``scallion``, ``scafcom``, ``fedspeed``, ``fed_admm``,
``robust_admm``, ``proxy_prox`` and ``proxskip`` remove it, at these costs. ``proxskip`` and both kinds of ADMM need all ranks
for that.

SCAFFOLD takes local steps with ``g - c_i + c``, where ``c_i`` estimates the client's gradient and ``c`` the mean gradient. By
default it learns both from the message with the change, so compression errors fade. ``option="I"`` (the round's first gradient)
and ``"mean"`` (its mean gradient) send a second message, and allow the learning rate to change within a round. With sampling,
``fedspeed`` is exact only with ``dual_mean="all"``.

``fedce`` gives more weight to clients with unusual changes. With ``errors="plus"`` or ``"times"`` a client also gets more
weight if the model of the other clients does badly on its data. ``callbacks.ClientErrors("val_loss")`` measures that.

Client sampling
---------------

``Sample(fraction, counts, seed)`` draws ``max(1, round(fraction n))`` ranks per round from the seed. The result is their mean,
weighted by ``counts``. ``sample.drawn(n, round)`` lists the ranks of a round.

* The other ranks send nothing and keep their memories. Their work of the round is dropped; their loaders and schedules
  continue.
* All ranks receive the result, so each sampled rank sends ``n - 1`` messages.
* ``fedavg`` resets the inner optimizer after each round, as a stateless client would, unless ``restart=False``.

The server steps of ``fedadam`` and its relatives also serve other plans, as outer optimizers.

Personalization
---------------

* **A personal head.** ``fedavg(match="body.*")`` shares only the body. Set ``evaluate="local"`` and ``buffers="local"``,
  because a mean of personal parts is meaningless.
* **APFL.** ``Personal(model)`` holds a shared copy ``w`` and a personal copy ``v``, and predicts with
  ``alpha v + (1 - alpha) w``. ``apfl`` averages the shared copy.
* **Adapters.** ``cellm("*lora_*", up=0.25, down=0.25)`` sends the largest quarter of the changes, and starts each round from
  the largest quarter of the entries.
* **DiPaCo.** Each rank trains one path through alternative modules, and each module is averaged among the ranks that have it.
  ``PartitionedDataModule(data, partition="routed", labels="routes")`` gives rank ``r`` the samples of route ``r``.

```python
import torch

from lightning_dopt.contrib.federated import Personal

net = Personal(torch.nn.Linear(4, 2))
x, y = torch.randn(8, 4), torch.randint(2, (8,))
net.loss(lambda model: torch.nn.functional.cross_entropy(model(x), y)).backward()  # in training_step: return it
plan = dopt.plans.apfl("net.shared.*")

plan = dopt.plans.dipaco([[0, 0], [0, 1], [1, 0], [1, 1]], ["net.low.*", "net.high.*"], sync_every=150)
assert [sync.topology.members for sync in plan] == [[[0, 1], [2, 3]], [[0, 2], [1, 3]]]
```

Games and sampling
------------------

``proxskip(maximise="critic.*")`` is ProxSkip-VIP for min-max problems, and ``local_gda`` is its biased baseline. For
adversarial training, call ``attacked`` of ``recipes/papers/adversarial.py`` in ``training_step``.

``fsgld`` samples the posterior. One chain per rank moves between the ranks, ``Langevin`` adds noise to SGD, and
``ConduciveGradient`` corrects for local data with Gaussians fitted in the first ``fit`` steps. ``fit=0`` is DSGLD.

Limits
------

Not included: secure aggregation, ADMM with one broadcast, and DiPaCo's learned routers.
"""

from __future__ import annotations

from collections.abc import Sequence

from lightning_dopt._utils.checks import check_flag, check_float, check_int
from lightning_dopt._utils.hints import OrName
from lightning_dopt.compress import Identity
from lightning_dopt.compress.base import Codec, Compressor
from lightning_dopt.compress.memory import ErrorFeedback
from lightning_dopt.corrections import Correction, Proximal, Restart
from lightning_dopt.outer import Outer
from lightning_dopt.outer.adaptive import FedAdagrad, FedAdam, FedYogi
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.plans._options import method_options
from lightning_dopt.sync.schedules import Every
from lightning_dopt.sync.what import Parameters
from lightning_dopt.topology import Complete, Sample
from lightning_dopt.topology.base import Topology
from lightning_dopt.topology.node_weights import Counts


def client_topology(owner: str, fraction: float, counts: Counts, seed: int) -> Topology:
    """Create the topology of a round: all ranks with equal weights, or a :class:`Sample` of them.

    Raises:
        ValueError: an option of the plan ``owner`` is out of range.
    """
    check_float(owner, "fraction", fraction, 0.0, 1.0, open_low=True)
    check_int(owner, "seed", seed, 0)
    return Complete() if fraction == 1.0 and counts is None else Sample(fraction, counts, seed)


def codec_for_changes(codec: Codec | None) -> Codec:
    """Wrap a bare lossy compressor in ``ErrorFeedback``, which adds what was not sent to the next round."""
    codec = codec or Identity()
    return ErrorFeedback(codec) if isinstance(codec, Compressor) and not codec.exact else codec


@method_options
def fedavg(
    sync_every: int = 20,
    fraction: float = 1.0,
    counts: Counts = None,
    outer: Outer | None = None,
    codec: OrName[Codec] | None = None,
    restart: bool = True,
    match: str = "*",
    seed: int = 0,
) -> Plan:
    """FedAvg: clients take local steps from common weights, then their results are averaged.

    The baseline of federated learning. ``fraction`` selects a random part of the clients in each round. Ranks that are not
    selected compute as well, but send nothing, and their local steps are discarded: they get the same weights as all others.

    Args:
        sync_every: Optimizer steps per round (local epochs times batches per epoch).
        fraction: Fraction of the ranks that take part in a round, in (0, 1].
        counts: Samples of each rank, its weight in the mean; ``"data"`` counts them, and ``None`` weights all ranks equally.
        outer: Outer optimizer; ``None`` uses the plain mean.
        codec: Compresses the changes; a bare lossy compressor is wrapped in ``ErrorFeedback``.
        restart: Reset the state of the inner optimizer at the start of each round, as stateless clients do.
        match: Pattern on the names of the parameters that are averaged; the others stay local, see :func:`apfl`.
        seed: Seed of the random choice of ranks.

    Raises:
        ValueError: an option out of range.

    Source: McMahan et al., arXiv 1602.05629, algorithm 1.
    """
    assert not isinstance(codec, str)
    topology = client_topology("fedavg", fraction, counts, seed)
    return federated_averaging("fedavg", sync_every, topology, outer, codec_for_changes(codec), restart, match)


def federated_averaging(
    owner: str,
    sync_every: int,
    topology: Topology,
    outer: Outer | None = None,
    codec: Codec | None = None,
    restart: bool = True,
    match: str = "*",
    corrections: Sequence[Correction] = (),
) -> Plan:
    """Create a plan with rounds of local steps from a common anchor, which moves by the mean change.

    Raises:
        ValueError: ``sync_every`` of the plan ``owner`` is below 1.
    """
    check_int(owner, "sync_every", sync_every, 1)
    check_flag(owner, "restart", restart)
    sync = Sync(Every(sync_every), Parameters(match), "delta", codec or Identity(), topology, outer=outer)
    return Plan([sync], [*corrections, *([Restart()] if restart else [])])


@method_options
def fedadagrad(
    sync_every: int = 20,
    outer_lr: float = 0.1,
    tau: float = 1e-3,
    fraction: float = 1.0,
    counts: Counts = None,
    seed: int = 0,
) -> Plan:
    """FedAdagrad: FedAvg with Adagrad as the outer optimizer.

    Use it instead of :func:`fedavg` if gradients are sparse or differ much in scale.

    Args:
        sync_every: Optimizer steps per round.
        outer_lr: Outer learning rate, above 0.
        tau: Degree of adaptivity, above 0; smaller adapts more.
        fraction: Fraction of the ranks that take part in a round, in (0, 1].
        counts: Samples of each rank, its weight in the mean; ``"data"`` counts them, and ``None`` weights all ranks equally.
        seed: Seed of the random choice of ranks.

    Raises:
        ValueError: an option out of range.

    Source: Reddi et al., "Adaptive Federated Optimization", arXiv 2003.00295.
    """
    check_float("fedadagrad", "outer_lr", outer_lr, 0.0, open_low=True)
    topology = client_topology("fedadagrad", fraction, counts, seed)
    return federated_averaging("fedadagrad", sync_every, topology, FedAdagrad(outer_lr, tau=tau))


@method_options
def fedadam(
    sync_every: int = 20,
    outer_lr: float = 0.1,
    beta1: float = 0.9,
    beta2: float = 0.99,
    tau: float = 1e-3,
    fraction: float = 1.0,
    counts: Counts = None,
    seed: int = 0,
) -> Plan:
    """FedAdam: FedAvg with Adam (without bias correction) as the outer optimizer.

    Use it instead of :func:`fedavg` for models that need Adam, such as transformers.

    Args:
        sync_every: Optimizer steps per round.
        outer_lr: Outer learning rate, above 0.
        beta1: Decay of the first moment, in [0, 1).
        beta2: Decay of the second moment, in [0, 1).
        tau: Degree of adaptivity, above 0; smaller adapts more.
        fraction: Fraction of the ranks that take part in a round, in (0, 1].
        counts: Samples of each rank, its weight in the mean; ``"data"`` counts them, and ``None`` weights all ranks equally.
        seed: Seed of the random choice of ranks.

    Raises:
        ValueError: an option out of range.

    Source: Reddi et al., "Adaptive Federated Optimization", arXiv 2003.00295.
    """
    check_float("fedadam", "outer_lr", outer_lr, 0.0, open_low=True)
    topology = client_topology("fedadam", fraction, counts, seed)
    return federated_averaging("fedadam", sync_every, topology, FedAdam(outer_lr, beta1, beta2, tau))


@method_options
def fedyogi(
    sync_every: int = 20,
    outer_lr: float = 0.1,
    beta1: float = 0.9,
    beta2: float = 0.99,
    tau: float = 1e-3,
    fraction: float = 1.0,
    counts: Counts = None,
    seed: int = 0,
) -> Plan:
    """FedYogi: FedAvg with Yogi as the outer optimizer.

    Like :func:`fedadam`, but the second moment decreases more slowly, which avoids sudden large steps.

    Args:
        sync_every: Optimizer steps per round.
        outer_lr: Outer learning rate, above 0.
        beta1: Decay of the first moment, in [0, 1).
        beta2: Decay of the second moment, in [0, 1).
        tau: Degree of adaptivity, above 0; smaller adapts more.
        fraction: Fraction of the ranks that take part in a round, in (0, 1].
        counts: Samples of each rank, its weight in the mean; ``"data"`` counts them, and ``None`` weights all ranks equally.
        seed: Seed of the random choice of ranks.

    Raises:
        ValueError: an option out of range.

    Source: Reddi et al., "Adaptive Federated Optimization", arXiv 2003.00295.
    """
    check_float("fedyogi", "outer_lr", outer_lr, 0.0, open_low=True)
    topology = client_topology("fedyogi", fraction, counts, seed)
    return federated_averaging("fedyogi", sync_every, topology, FedYogi(outer_lr, beta1, beta2, tau))


@method_options
def fedprox(
    sync_every: int = 20,
    mu: float = 0.01,
    fraction: float = 1.0,
    counts: Counts = None,
    outer: Outer | None = None,
    codec: OrName[Codec] | None = None,
    seed: int = 0,
) -> Plan:
    """FedProx: FedAvg with a proximal term that keeps local steps close to the common weights.

    Use it if local models drift apart on heterogeneous data. The bias gets smaller, but does not vanish; :func:`scaffold`
    removes it.

    Args:
        sync_every: Optimizer steps per round.
        mu: Weight of the proximal term ``|x - anchor|^2 / 2``.
        fraction: Fraction of the ranks that take part in a round, in (0, 1].
        counts: Samples of each rank, its weight in the mean; ``"data"`` counts them, and ``None`` weights all ranks equally.
        outer: Outer optimizer; ``None`` uses the plain mean.
        codec: As for :func:`fedavg`.
        seed: Seed of the random choice of ranks.

    Raises:
        ValueError: an option out of range.

    Source: Li et al., "Federated Optimization in Heterogeneous Networks", arXiv 1812.06127.
    """
    assert not isinstance(codec, str)
    check_float("fedprox", "mu", mu, 0.0)
    topology = client_topology("fedprox", fraction, counts, seed)
    return federated_averaging(
        "fedprox", sync_every, topology, outer, codec_for_changes(codec), corrections=[Proximal(mu)]
    )


@method_options
def apfl(
    match: str = "*.shared.*",
    sync_every: int = 20,
    fraction: float = 1.0,
    counts: Counts = None,
    seed: int = 0,
) -> Plan:
    """APFL: each client trains a mixture of a shared model and a personal one; only the shared one is averaged.

    Use it if one model cannot fit the data of all clients. Wrap the model in
    :class:`~lightning_dopt.contrib.federated.personal.Personal`, and train with ``ReplicaStrategy(evaluate="local",
    buffers="local")``, as the mean of personal models is meaningless.

    Args:
        match: Pattern on the names of the shared parameters.
        sync_every: Optimizer steps per round.
        fraction: Fraction of the ranks that take part in a round, in (0, 1].
        counts: Samples of each rank, its weight in the mean; ``"data"`` counts them, and ``None`` weights all ranks equally.
        seed: Seed of the random choice of ranks.

    Raises:
        ValueError: an option out of range.

    Source: Deng, Kamani, Mahdavi, "Adaptive Personalized Federated Learning", arXiv 2003.13461.
    """
    return federated_averaging("apfl", sync_every, client_topology("apfl", fraction, counts, seed), match=match)
