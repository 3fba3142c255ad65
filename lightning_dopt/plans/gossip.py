"""Gossip (decentralized SGD): each rank averages its weights with its neighbors only."""

from __future__ import annotations

import copy
from typing import Literal, get_args

from lightning_dopt._utils.checks import check_choice, check_int
from lightning_dopt._utils.hints import OrName
from lightning_dopt.combine import Mixing, Repeated
from lightning_dopt.compress import Identity
from lightning_dopt.compress.base import Codec, Compressor
from lightning_dopt.compress.memory import Difference, Rounded
from lightning_dopt.corrections import (
    Correction,
    ExactDiffusion,
    Extra,
    GradientTracking,
    LocalTracking,
    QuasiGlobalMomentum,
)
from lightning_dopt.errors import RefusalError
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.plans._options import method_options
from lightning_dopt.sync.apply import Blocking
from lightning_dopt.sync.schedules import Every
from lightning_dopt.sync.what import Fragment
from lightning_dopt.topology import Lazy, OnePeerExponential, Ring
from lightning_dopt.topology.base import Topology

Order = Literal["atc", "cta", "awc"]
CorrectionName = Literal[
    "none", "exact_diffusion", "d2", "extra", "gradient_tracking", "local_tracking", "quasi_global"
]
_CORRECTIONS: dict[str, type[Correction]] = {
    "exact_diffusion": ExactDiffusion,
    "d2": ExactDiffusion,
    "extra": Extra,
    "gradient_tracking": GradientTracking,
    "local_tracking": LocalTracking,
    "quasi_global": QuasiGlobalMomentum,
}


@method_options
def gossip(
    topology: OrName[Topology] | None = None,
    codec: OrName[Codec] | None = None,
    correction: CorrectionName | Correction = "none",
    order: Order | None = None,
    sync_every: int = 1,
    rounds: int = 1,
    *,
    scale_tables: bool = True,
    outer_step: bool = False,
) -> Plan:
    """Decentralized SGD (D-PSGD): average the weights with the neighbors in every step, ``x_i <- sum_j W_ij x_j``.

    Use it instead of data parallel training if an all-reduce is slow: each rank waits only for its neighbors. Any inner optimizer
    works.

    Args:
        topology: Communication graph. ``None`` means the one-peer exponential graph: one message per step for any world size, and
            the exact mean after ``log2(n)`` steps if ``n`` is a power of two. Exact diffusion, D2 and EXTRA need symmetric
            weights; for them ``None`` means the ring.
        codec: Compresses the messages, also those of gradient tracking. A lossy compressor is wrapped in ``Difference(codec)``
            (CHOCO-SGD). Strong compression needs a smaller ``gamma``: pass ``Difference(codec, gamma)``.
        correction: Reduces the bias caused by heterogeneous data. ``"exact_diffusion"`` uses the lazy matrix ``(I + W) / 2``,
            ``"d2"`` uses ``W`` itself, and ``"extra"`` is similar, with order ``"awc"``. ``"gradient_tracking"`` sends twice as
            many messages. So does ``"local_tracking"`` (K-GT), which stays exact with ``sync_every`` above 1.
            ``"quasi_global"`` keeps momentum from increasing the bias. A correction object with other settings works as well.
        order: ``"atc"`` is adapt-then-combine, ``"cta"`` combine-then-adapt, ``"awc"`` adapt-while-combine (messages are sent
            during the forward and backward pass). ``None`` means ``"atc"``, or ``"awc"`` with EXTRA.
        sync_every: Optimizer steps between exchanges (DFedAvg).
        rounds: Gossip exchanges in a row (multi-gossip).
        scale_tables: Whether Adam takes longer steps, which makes up for the averaging of replicas: on embedding tables, and
            with an outer step and three or more replicas on all weights.
        outer_step: Whether each replica takes outer steps on its own progress, as under ``"fast_gossip"``. With ``sync_every``
            above 1, the weights then travel in as many fragments, one in each step.

    Raises:
        ValueError: an unknown correction or order, or one that does not fit the other arguments.

    Source: Lian et al., "Can Decentralized Algorithms Outperform Centralized Algorithms?", arXiv 1705.09056; Koloskova
    et al., "Decentralized Deep Learning with Arbitrary Communication Compression", arXiv 1907.09356.
    """
    assert not isinstance(codec, str)
    assert not isinstance(topology, str)
    check_int("gossip", "sync_every", sync_every, 1)
    check_int("gossip", "rounds", rounds, 1)
    if order is not None:
        check_choice("gossip", "order", order, ("atc", "cta", "awc"))
    made = correction_by_name(correction)
    symmetric = isinstance(made, (ExactDiffusion, Extra))
    topology = topology or (Ring() if symmetric else OnePeerExponential())
    if isinstance(made, ExactDiffusion) and correction != "d2" and not isinstance(topology, Lazy):
        topology = Lazy(topology)
    when = Every(sync_every)
    codec = codec_for_values(codec)
    if isinstance(made, GradientTracking) and sync_every > 1:
        raise RefusalError(
            f"gossip(correction={correction!r}, sync_every={sync_every}): needs a message in every step, use 'local_tracking'"
        )
    extra = []
    if isinstance(made, GradientTracking):
        extra.append(Sync(what="gradients", codec=codec, topology=topology))
    elif isinstance(made, LocalTracking):
        extra.append(Sync(when, "tracker", codec=codec, topology=topology))
    mix = Sync(
        when,
        signal="value",
        codec=codec,
        topology=topology,
        combine=Mixing() if rounds == 1 else Repeated(rounds),
        apply=Blocking(order=order or ("awc" if isinstance(made, Extra) else "atc")),
    )
    mixes = _in_fragments(mix, sync_every) if outer_step and sync_every > 1 else [mix]
    return Plan([*extra, *mixes], [made] if made is not None else [], scale_tables=scale_tables, outer_step=outer_step)


def _in_fragments(sync: Sync, count: int) -> list[Sync]:
    syncs = [copy.copy(sync) for _ in range(count)]
    for index, each in enumerate(syncs):
        each.when = Every(count, index)
        each.what = Fragment(index, count, "balanced", optional=True)
    return syncs


@method_options
def fast_gossip(
    topology: OrName[Topology] | None = None,
    order: Order | None = None,
    sync_every: int = 1,
    *,
    scale_tables: bool = True,
) -> Plan:
    """Gossip in eight bits, in which each replica takes outer steps on its own progress.

    It is ``gossip(codec=Rounded(), outer_step=True)``, and needs similar data on all ranks.

    Args:
        topology: Communication graph. ``None`` means the one-peer exponential graph.
        order: As for :func:`gossip`; ``"awc"`` sends during the forward and backward pass.
        sync_every: Steps between two exchanges of a weight. With 4, a quarter of the model travels in each step.
        scale_tables: Whether Adam takes longer steps, which makes up for the averaging of replicas: on embedding tables, and
            with an outer step and three or more replicas on all weights.

    Source: Lian et al., "Can Decentralized Algorithms Outperform Centralized Algorithms?", arXiv 1705.09056, with the outer
    step of :func:`slow_link`.
    """
    return gossip(topology, Rounded(), order=order, sync_every=sync_every, scale_tables=scale_tables, outer_step=True)


def correction_by_name(correction: CorrectionName | Correction) -> Correction | None:
    """Create the correction with that name, with its default settings.

    Raises:
        ValueError: an unknown name; the message lists the known ones.
    """
    if isinstance(correction, Correction):
        return correction
    check_choice("gossip", "correction", correction, get_args(CorrectionName))
    return None if correction == "none" else _CORRECTIONS[correction]()


def codec_for_values(codec: Codec | None) -> Codec:
    """Wrap a bare lossy compressor in ``Difference``, as compressed weights alone do not converge."""
    codec = codec or Identity()
    return Difference(codec) if isinstance(codec, Compressor) and not codec.exact else codec
