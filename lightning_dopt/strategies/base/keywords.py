"""The keywords that strategies hand to their base classes, for editors. ``ReplicaStrategy`` explains them.

They come in layers, since a strategy that names one in its own signature must not have it here too.
"""

from __future__ import annotations

from datetime import timedelta
from typing import Literal, TypedDict

import torch

from lightning_dopt.comm import Link
from lightning_dopt.comm.links import OnLostPeer
from lightning_dopt.engine.placement import Offload
from lightning_dopt.lightning import Accelerator, CheckpointIO, ClusterEnvironment, Precision
from lightning_dopt.plan import StateDtype
from lightning_dopt.strategies.base.collectives import StartMethod
from lightning_dopt.sync.pace import LocalSteps


class CommonOptions(TypedDict, total=False):
    """The options of all strategies with replicas."""

    buffers: Literal["average", "local"]
    timeout: timedelta | float
    accelerator: Accelerator | None
    parallel_devices: list[torch.device] | None
    cluster_environment: ClusterEnvironment | None
    checkpoint_io: CheckpointIO | None
    precision_plugin: Precision | None
    log_metrics: bool


class FixedRankOptions(CommonOptions, total=False):
    """Those of ranks that start together."""

    measure_every: int
    link_step_seconds: float | None
    process_group_backend: str | None
    start_method: StartMethod


class PlanOptions(FixedRankOptions, total=False):
    """Those of ranks that follow one plan."""

    clock: int
    pace: LocalSteps | None
    on_lost_peer: OnLostPeer
    patience: float | None
    rest: int
    leave_out: int
    state_dtype: StateDtype | None
    shard_outer: bool | None
    last_round: bool | None
    sync_dist: Literal["logged", "always"]


class SlowLinkOptions(PlanOptions, total=False):
    """The further options of ``SlowLinkStrategy`` and ``PooledStrategy``."""

    link: Link | None


class OptionsButWithin(PlanOptions, total=False):
    """The options of ``ReplicaStrategy``, except ``plan`` and ``within``."""

    offload: Offload
    link: Link | None
    evaluate: Literal["auto", "consensus", "anchor", "local"]


class ReplicaOptions(OptionsButWithin, total=False):
    """The options of ``ReplicaStrategy``, except ``plan``."""

    within: int | Literal["auto"] | None
