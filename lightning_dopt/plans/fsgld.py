"""FSGLD: federated Langevin dynamics, which samples the posterior of the data of all ranks."""

from __future__ import annotations

from lightning_dopt._utils.checks import check_int
from lightning_dopt.corrections import ConduciveGradient, Langevin
from lightning_dopt.errors import RefusalError
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.plans._options import method_options
from lightning_dopt.sync.schedules import After, Every, Until
from lightning_dopt.topology import Permute


@method_options
def fsgld(sync_every: int = 20, fit: int = 200, temperature: float = 1.0, seed: int = 0) -> Plan:
    """FSGLD: sample the posterior of the data of all ranks with one Markov chain per rank.

    Use it for Bayesian inference on distributed data. Every ``sync_every`` steps each chain moves to another rank and continues on
    the data there. Nothing is averaged. The weights of a rank are one sample. Collect samples over time yourself, and train with
    ``ReplicaStrategy(evaluate="local", buffers="local")``.

    The inner optimizer must be plain SGD. The loss on rank ``s`` must be its part of ``-log p``:
    ``U_s(x) = -log prior(x) - n sum log p(data of s | x)`` for ``n`` ranks. For a mini-batch, scale the sum by ``n`` times the
    number of samples of the rank over the batch size. In the first ``fit`` steps the chains stay on their ranks and fit a Gaussian
    to the local likelihood. After that, conducive gradients correct for the local data, so that chains can stay longer on a rank.

    Args:
        sync_every: Optimizer steps that a chain stays on a rank.
        fit: Steps before chains first move, at least 4; 0 uses no conducive gradients (DSGLD).
        temperature: Temperature of the samples; 1 samples the posterior.
        seed: Seed of the noise and of the moves.

    Raises:
        ValueError: an option out of range.

    Source: El Mekkaoui et al., "Federated Stochastic Gradient Langevin Dynamics", UAI 2021; Ahn, Shahbaba, Welling,
    "Distributed Stochastic Gradient MCMC", 2014.
    """
    check_int("fsgld", "sync_every", sync_every, 1)
    check_int("fsgld", "seed", seed, 0)
    if check_int("fsgld", "fit", fit, 0) in (1, 2, 3):
        raise RefusalError(f"fsgld(fit={fit}): must be 0 or an integer of at least 4")
    noise = Langevin(temperature, seed)
    visits = Sync(After(fit, Every(sync_every)) if fit else Every(sync_every), signal="value", topology=Permute(seed))
    if not fit:
        return Plan([visits], [noise])
    once = [Sync(Until(fit, Every(fit)), what="tracker") for _ in range(2)]
    return Plan([*once, visits], [noise, ConduciveGradient(fit)])
