"""Federated methods with dual variables or control variates: FedSpeed, ProxSkip, ADMM; and local GDA, their baseline for games."""

from __future__ import annotations

from typing import Literal

from lightning_dopt._utils.checks import check_float, check_int
from lightning_dopt._utils.hints import OrName
from lightning_dopt.compress.base import Codec, Compressor
from lightning_dopt.corrections import SAM, Ascend, ConsensusADMM, DualProximal, ProxSkip, RobustADMM
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.plans._options import method_options
from lightning_dopt.plans.federated import client_topology
from lightning_dopt.sync.schedules import Bernoulli, Every
from lightning_dopt.topology import Sample


@method_options
def fedspeed(
    sync_every: int = 20,
    rho: float = 0.1,
    weight: float = 0.1,
    dual_mean: Literal["participants", "all"] = "all",
    fraction: float = 1.0,
    seed: int = 0,
) -> Plan:
    """FedSpeed: local steps with a proximal term, a dual variable and sharpness-aware gradients.

    Use it on heterogeneous data with many local steps per round. The defaults are those of the authors' code.

    Args:
        sync_every: Optimizer steps per round.
        rho: Radius of the sharpness-aware perturbation; 0 uses plain gradients, with one backward pass per step instead of two.
        weight: Weight of the proximal term, ``1 / lambda`` in the paper.
        dual_mean: Ranks over which the dual variables are averaged, see :class:`~lightning_dopt.corrections.DualProximal`.
        fraction: Fraction of the ranks that take part in a round, in (0, 1].
        seed: Seed of the random choice of ranks.

    Raises:
        ValueError: an option out of range.

    Source: Sun et al., arXiv 2302.10429.
    """
    check_int("fedspeed", "sync_every", sync_every, 1)
    check_float("fedspeed", "rho", rho, 0.0)
    sync = Sync(Every(sync_every), signal="delta", topology=client_topology("fedspeed", fraction, None, seed))
    return Plan([sync], [*([SAM(rho)] if rho > 0 else []), DualProximal(weight, dual_mean)])


@method_options
def proxskip(p: float = 0.1, l1: float = 0.0, maximise: str | None = None, seed: int = 0) -> Plan:
    """ProxSkip: local steps with control variates; all ranks synchronize after a step with probability ``p``.

    Use it with plain SGD on heterogeneous data, also for min-max problems: it is exact with full gradients. All ranks share one
    random sequence, so they synchronize in the same steps.

    Args:
        p: Probability of a sync after a step, in (0, 1].
        l1: Weight of an l1 penalty that is added to the loss.
        maximise: Pattern on the names of parameters that maximize the loss, for min-max problems (ProxSkip-VIP); ``None``
            minimizes over all.
        seed: Seed of the random synchronization steps.

    Raises:
        ValueError: an option out of range.

    Source: Mishchenko et al., arXiv 2202.09357; Zhang, Choudhury et al., arXiv 2306.05100.
    """
    check_float("proxskip", "p", p, 0.0, 1.0, open_low=True)
    check_int("proxskip", "seed", seed, 0)
    skip = ProxSkip(p, l1)
    return Plan(
        [Sync(Bernoulli(p, seed), signal="value")], [*([Ascend(maximise)] if maximise is not None else []), skip]
    )


@method_options
def local_gda(maximise: str, sync_every: int = 8) -> Plan:
    """Local gradient descent-ascent: local SGD for min-max problems.

    A baseline: like local SGD it is biased on heterogeneous data. :func:`proxskip` and :func:`masha` are exact.

    Args:
        maximise: Pattern on the names of the parameters that maximize the loss.
        sync_every: Optimizer steps between averages.

    Raises:
        ValueError: an option out of range.

    Source: the baseline of Zhang, Choudhury et al., arXiv 2306.05100.
    """
    check_int("local_gda", "sync_every", sync_every, 1)
    return Plan([Sync(Every(sync_every))], [Ascend(maximise)])


@method_options
def fed_admm(sync_every: int = 20, rho: float = 1.0) -> Plan:
    """Consensus ADMM that solves the local problems inexactly, by ``sync_every`` optimizer steps.

    Use it on heterogeneous data if all ranks take part in every round.

    Args:
        sync_every: Optimizer steps per round.
        rho: Penalty parameter, above 0.

    Raises:
        ValueError: an option out of range.

    Source: Boyd et al. (2011), section 7.1, in the setting of arXiv 2409.13451; see
    :class:`~lightning_dopt.corrections.ConsensusADMM`.
    """
    check_int("fed_admm", "sync_every", sync_every, 1)
    check_float("fed_admm", "rho", rho, 0.0, open_low=True)
    return Plan([Sync(Every(sync_every), signal="delta")], [ConsensusADMM(rho)])


@method_options
def robust_admm(
    sync_every: int = 20,
    rho: float = 1.0,
    fraction: float = 1.0,
    continual: bool = False,
    codec: OrName[Codec] | None = None,
    downlink: Compressor | None = None,
    seed: int = 0,
) -> Plan:
    """RERCE-Fed: ADMM that sends no multipliers, for noisy links and sampled clients.

    Use it instead of :func:`fed_admm` if only some clients take part in a round, and the curvature of the loss is far above
    ``rho``. See :class:`~lightning_dopt.corrections.RobustADMM`.

    Args:
        sync_every: Optimizer steps per round.
        rho: Penalty parameter, above 0.
        fraction: Fraction of the ranks that take part in a round, in (0, 1].
        continual: Let the other ranks keep their steps, too. All ranks then take part in the first round.
        codec: Compressor of the clients' messages, such as ``GaussianNoise(0.01)``.
        downlink: Compressor of the server's message to each client; it sends no bytes.
        seed: Seed of the random choice of ranks.

    Raises:
        ValueError: an option out of range.

    Source: Lari et al., "Noise-Robust and Resource-Efficient ADMM-based Federated Learning", arXiv 2409.13451.
    """
    check_int("robust_admm", "sync_every", sync_every, 1)
    clients = client_topology("robust_admm", fraction, None, seed)
    if continual and clients.partial:  # the server begins with a message of each client
        clients = Sample(fraction, seed=seed, all_first=True)
    sync = Sync(Every(sync_every), signal="delta", codec=codec, topology=clients)
    return Plan([sync], [RobustADMM(rho, continual, downlink)])
