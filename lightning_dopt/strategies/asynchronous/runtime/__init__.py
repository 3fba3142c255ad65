"""Asynchronous training: pairwise gossip, and local updates with a hub. Both run in real processes or simulated in virtual time."""

from lightning_dopt.sync.pace import LocalSteps

from .a2cid2 import Acid
from .async_gossip import AsyncGossip
from .async_local import AsyncLocal
from .clock import EventClock
from .dadao import Dadao
from .edges import Matchings, edges
from .hub import Hub, Push
from .hub_methods import delayed_nesterov, fedasync, fedbuff, fedfix
from .hub_rules import (
    Arrival,
    Count,
    EqualWeights,
    HubRule,
    HubWeights,
    HubWhen,
    OnArrival,
    StalenessWeights,
    StepWeights,
    TimeCorrected,
    Timer,
)
from .hub_simulation import HubSimulation
from .mailbox import MailboxSimulation
from .pair_exchange import PairExchange
from .pairwise import Averaging, PairRule, PairState, PairwiseSimulation
from .real_time_hub import Answer, RealTimeHub
from .virtual import AsyncSimulation, VirtualNode

__all__ = [  # noqa: RUF022  (grouped as they are read: rules, simulations, real processes, tools)
    "PairRule",
    "PairState",
    "Averaging",
    "Acid",
    "Dadao",
    "AsyncSimulation",
    "PairwiseSimulation",
    "MailboxSimulation",
    "AsyncGossip",
    "AsyncLocal",
    "PairExchange",
    "HubRule",
    "HubWhen",
    "OnArrival",
    "Count",
    "Timer",
    "HubWeights",
    "EqualWeights",
    "StepWeights",
    "StalenessWeights",
    "TimeCorrected",
    "LocalSteps",
    "delayed_nesterov",
    "fedasync",
    "fedbuff",
    "fedfix",
    "Hub",
    "Push",
    "Arrival",
    "RealTimeHub",
    "Answer",
    "HubSimulation",
    "EventClock",
    "VirtualNode",
    "Matchings",
    "edges",
]
