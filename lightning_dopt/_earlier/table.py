"""The table of earlier names. Paths are relative to ``lightning_dopt``; ``module:name`` is something in a module.
Only paths in ``lightning_dopt_command`` begin with their package.

``python -m tests.releases upgrading`` writes the ``README.md`` of this folder from it.
"""

from __future__ import annotations

import pkgutil
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

_CORRECTIONS = """ascend base clip control_variate controlled coordinate_clip download exact_diffusion extra extragradient
gradient_tracking langevin local_tracking loss_weights masks mixed_momentum moving_average prox prox_skip proximal quasi_global
restart robust_tracking rounds sam scaffold stiefel"""
_UTILS = "checks docstrings identity later names part patch random"
_SHARED = "consensus meter optimizers two_passes weights"
_STORE = "client credentials log places status stopping stores"
_MACHINE = """accounting averages batches constants continuing datasets first_pass frozen leader loaders position pretrained rates
rewound rounds schedules script start tensors traits validation writes"""
_FEATURES = "reporter unfrozen untrained variates whole_model"

COMMAND = "lightning_dopt_command"

PACKAGES: dict[str, str] = {
    "federated": "contrib.federated",
    "inference": "contrib.inference",
    "measures": "contrib.measures",
    "messages": "contrib.messages",
    "binary": "contrib.binary",
    "forecast": "engine.forecast",
    "audit": "privacy.audit",
    "report": "cli.report_page",
    "pipeline": "strategies.pipeline.runtime",
    "local_learning": "strategies.local_learning",
    "elastic": "strategies.elastic.runtime",
    "asynchronous": "strategies.asynchronous.runtime",
    "zeroth_order": "strategies.zeroth_order.runtime",
    "bilevel": "strategies.bilevel.runtime",
    "sharded": "strategies.sharded.runtime",
    "split": "strategies.sharded.split",
    "experts": "strategies.sharded.experts",
    "sequence": "strategies.sequence_parallel.runtime",
    "planner": "strategies.planned.planner",
    "strategies.export": "export",
    "strategies.loops": "loops",
    "apply": "sync.apply",
    "pace": "sync.pace",
    "schedules": "sync.schedules",
    "what": "sync.what",
    "simulate": "engine.simulate",
    "slots": "flat.slots",
    "limits": "files.limits",
}
"""Documented packages that have moved, with all their modules. Only the path of a module inside one gives a warning."""

INTERNAL_PACKAGES: dict[str, str] = {
    "strategies.processes": "processes",
    "strategies.resume": "checkpoints",
    "strategies.sites.runtime": "sites",
    "sites.metrics": "sites.features.metrics",
    "sites.host": f"{COMMAND}.store.host",
}
"""Other packages that have moved with all their modules. Each earlier path gives a warning."""

MODULES: dict[str, str | None] = {
    **INTERNAL_PACKAGES,
    **{f"_{name}": f"_utils.{name}" for name in _UTILS.split()},
    **{f"sites.{name}": f"{COMMAND}.store.{name}" for name in _STORE.split()},
    **{f"strategies.sites.runtime.{name}": f"{COMMAND}.store.{name}" for name in _STORE.split()},
    **{f"sites.{name}": f"sites.features.{name}" for name in ("gathering", "untrained", "variates")},
    **{f"strategies.sites.{name}": f"strategies.machine.{name}" for name in _MACHINE.split()},
    **{f"strategies.sites.{name}": f"strategies.machine.features.{name}" for name in _FEATURES.split()},
    **{f"strategies.sites.{name}": f"strategies.restarts.{name}" for name in ("best", "damaged")},
    "_command": COMMAND,
    "_units": f"{COMMAND}.units",
    "_utils.units": f"{COMMAND}.units",
    "adaptive": "outer.adaptive",
    "adversarial": "recipes.papers.adversarial",
    "asynchronous.hub_desk": "strategies.asynchronous.runtime.real_time_hub",
    "callbacks.diff2": "privacy.diff2",
    "callbacks.per_sample": "privacy.per_sample",
    "callbacks.privacy_budget": "privacy.budget",
    "client_errors": "contrib.federated.client_errors",
    "closed_form": "engine.forecast.closed_form",
    "comm.elastic": "strategies.elastic.runtime.world",
    "data.routing": None,
    "exchange": "engine.channel",
    "fragments": "sync.what",
    "local": "corrections",
    **{f"local.{name}": f"corrections.{name}" for name in _CORRECTIONS.split()},
    "loops.collectives": "strategies.base.user_collectives",
    "strategies.loops.collectives": "strategies.base.user_collectives",
    "lowrank.peers": "lowrank.cola_sltrain",
    "personal": "contrib.federated.personal",
    "show": None,
    "stability": "outer.stability",
    "strategies.async_gossip": "strategies.asynchronous.gossip",
    "strategies.async_local": "strategies.asynchronous.local",
    "strategies.elastic_diloco": "strategies.elastic.diloco",
    "strategies.named": "strategies",
    "strategies.nodes": "strategies.sharded.nodes",
    "strategies.options": "strategies.base.options",
    "strategies.processes.collectives": "strategies.base.collectives",
    "strategies.replica.start": "strategies.base.checks",
    **{f"strategies.replica.{name}": f"strategies.base.{name}" for name in _SHARED.split()},
    "strategies.sharded_checkpoints": "strategies.sharded.checkpoints",
    "strategies.wrapping": "strategies.sharded.wrapping",
    "workers": "strategies.elastic.runtime.workers",
    "callbacks.backward_lens": "contrib.measures.backward_lens",
    "callbacks.landscape": "contrib.measures.landscape",
    "callbacks.teleport": "contrib.measures.teleport",
    "measures.curvature": "optim.curvature",
    "callbacks.client_errors": "contrib.federated.callback",
    "callbacks.measured": "strategies.base.measured",
    "callbacks.copied": "strategies.base.copied",
    "callbacks.lockstep": "strategies.lockstep",
    "strategies.heads": "strategies.local_learning.attachment",
    "strategies.bilevel_module": "strategies.bilevel.module",
    "strategies.sequence": "strategies.sequence_parallel.strategy",
    "ladder": "sync.ladder",
    "layouts": "flat.layouts",
    "transport": "sync.transport",
    "_plan_checks": "sync.checks",
    "elastic.plans": "sync.elastic_checks",
    "strategies.elastic.runtime.plans": "sync.elastic_checks",
    "strategies._private": "lightning._private",
}
"""Modules that have moved; ``None``: it has only the names that :data:`NAMES` gives it."""


def absolute(module: str) -> str:
    """Return the full name of a module of this table."""
    if module.partition(".")[0] == COMMAND:
        return module
    return f"lightning_dopt.{module}"


ALIASES = {
    f"{earlier}.{module.name}": f"{present}.{module.name}"
    for earlier, present in (PACKAGES | INTERNAL_PACKAGES).items()
    for module in pkgutil.iter_modules([str(Path(__file__).parents[2].joinpath(*absolute(present).split(".")))])
} | {**PACKAGES, **MODULES}
"""All earlier paths of modules."""


class Name(NamedTuple):
    """An earlier name of a class, function or type."""

    name: str
    modules: tuple[str, ...]
    """The modules that had it."""
    target: str
    advice: str = ""
    """Replacement of something that only ``removed`` still has."""


NAMES = [
    Name(
        "Run",
        ("planner", "planner.run", "strategies.planned.planner", "strategies.planned.planner.run"),
        "planner:Workload",
    ),
    Name("Rounds", ("plans.slow_link",), "_earlier.removed.rounds:Rounds", 'the string "adaptive"'),
    Name("Site", ("lowrank.ranks",), "lowrank.ranks:TargetLayer"),
    Name("load", ("export.causal_lm",), "pretrained.causal_lm:load"),
    Name("HubDesk", ("asynchronous", "asynchronous.hub_desk"), "asynchronous:RealTimeHub"),
    Name("Median", ("combine.mixing",), "combine:Median"),
    Name("Talk", ("comm", "comm.world"), "comm:Comm"),
    Name("worker_of", ("data", "data.module"), "data:replica_of"),
    Name("worker_sampler", ("data", "data.module"), "data:rank_sampler"),
    Name("Note", ("strategies.pipeline.runtime.links",), "pipeline.links:MessageInfo"),
    Name("ExactResume", ("strategies.resume",), "checkpoints.resume:ExactResume"),
    Name("SECRET", ("strategies.resume",), "checkpoints.resume:SECRET"),
    Name("has_stages", ("strategies.resume",), "checkpoints.resume:has_stages"),
    Name("share_start", ("strategies.replica.start",), "strategies.base.start:share_start"),
    Name("make_engine", ("strategies.replica.start",), "strategies.base.driver:make_engine"),
    Name("Context", ("local", "local.base"), "_earlier.removed.corrections:Context", "corrections.Context"),
    Name(
        "DadaoConstants",
        ("asynchronous", "asynchronous.dadao"),
        "_earlier.removed.dadao:DadaoConstants",
        "Dadao.of(...) and Dadao.rate(...)",
    ),
    Name(
        "kmeans_routes", ("data", "data.routing"), "_earlier.removed.functions:kmeans_routes", "sklearn.cluster.KMeans"
    ),
    Name(
        "try_layout_of_llama",
        ("strategies.pipeline.runtime.family_check",),
        "_earlier.removed.functions:try_layout_of_llama",
        "cut, which finds the family by itself",
    ),
    Name("shapes_of", ("show",), "_earlier.removed.functions:shapes_of", "the shapes of model.named_parameters()"),
]

METHODS = [
    ("combine.base:Combine", "talk", "communicate"),
    ("compress.memory.base:Memory", "localise", "unwrap"),
    ("topology.base:Topology", "speaks", "contributes"),
    ("engine.outlook:EngineOutlook", "meets", "waits_for_all"),
    ("engine.engine:Engine", "land", "wait_pending"),
    ("asynchronous.virtual:AsyncSimulation", "landed", "apply_update"),
    ("comm.simulated:SimulatedWorld", "die", "fail"),
    ("asynchronous.edges:Matchings", "neighbours", "neighbors"),
    ("elastic.rounds:ElasticEngine", "adopt", "load_shared"),
    ("elastic.rounds:ElasticEngine", "settle", "apply_round"),
    ("elastic.rounds:ElasticRounds", "landed", "wait"),
    ("elastic.rounds:ElasticRounds", "tick", "after_step"),
    ("engine.channel:Channel", "stow", "set_storage"),
]
"""Class, earlier and present name. A subclass may call and override either."""

ATTRIBUTES = [
    ("plan:Sync", "peers", "topology"),
    ("engine.channel:RoundWire", "peers", "topology"),
    ("engine.channel:Channel", "allocation", "encoder.allocation"),
    ("engine.channel:Channel", "packing", "encoder.packing"),
    ("engine.channel:Channel", "message_bytes", "encoder.nbytes"),
    ("engine.channel:Channel", "memory_state", "state.memory"),
    ("engine.channel:Channel", "codec_state", "state.codec"),
    ("engine.channel:Channel", "combine_state", "state.combine"),
    ("comm.simulated:SimulatedWorld", "hub", "network"),
    ("elastic.rounds:ElasticEngine", "sends", "round_begins"),
    ("elastic.rounds:ElasticEngine", "lands", "round_ends"),
    ("topology.from_file:FromFile", "_inner", "topology"),
    ("engine.channel:Channel", "waits_its_turn", "sends_serially"),
    ("engine.engine:Engine", "carrier", "agreement_requests"),
    ("sync.ladder:Rung", "turn", "interval"),
]
"""Class, earlier name and present path. Pickles are renamed, too."""

KEYWORDS = [
    ("lowrank.method:Method.install", "sites", "layers"),
    ("combine.base:Combine.exchanges", "peers", "topology"),
    ("combine.base:Combine.state", "peers", "topology"),
    ("comm:lockstep", "talks", "comms"),
    ("comm.simulated:SimulatedWorld.__init__", "hub", "network"),
    ("comm.world:World.run", "talk", "comm"),
    ("corrections.base:BoundCorrection.on_round", "speaks", "contributes"),
    ("elastic.rounds:ElasticRounds.begin", "speaks", "contributes"),
    ("engine.engine:Engine.run", "talk", "comm"),
    *((f"pipeline.links:Link.{name}", "note", "info") for name in ("decode", "encode", "message", "payload_bytes")),
]
"""Function or method, earlier and present keyword. It holds for the package's subclasses, too."""


class Option(NamedTuple):
    """An option that configuration files may hold; ``options`` accepts it."""

    name: str
    owners: tuple[str, ...]
    advice: str
    default: float | None = None


OPTIONS = {
    option.name: option
    for option in (
        Option("peers", ("plan:Sync",), "topology"),
        Option(
            "kappa",
            ("corrections:ExactDiffusion", "corrections:Extra", "plans:exact_diffusion", "plans:extra"),
            "no kappa: without it steps are corrected, not gradients, which suits every optimizer",
            1.0,
        ),
        Option(
            "nu",
            ("corrections:QuasiGlobalMomentum", "plans:qg_dsgdm"),
            "no nu with SGD, GradientTracking with Adam: the variant for Adam, which nu selects, did not converge in tests",
            0.999,
        ),
    )
}


class Positions(NamedTuple):
    """Parameters that an earlier release took by position."""

    function: str
    start: int
    """Number of leading parameters that have kept their position, without ``self``."""
    names: tuple[str, ...]
    """The earlier parameters from there on."""
    is_earlier: Callable[[tuple[object, ...]], bool] | None = None
    """If the present signature uses the same positions: tells by the values from ``start`` on that a call is an earlier one."""


_FIRST = ("evaluate", "buffers", "measure_every", "link", "link_step_seconds", "timeout")
_LAST = ("process_group_backend", "start_method")
_REPLICA = (*_FIRST, *_LAST)
_LIGHTNING = ("accelerator", "parallel_devices", "cluster_environment", "checkpoint_io", "precision_plugin")
_ELASTIC = ("workers", "worker", "lighthouse", "min_workers", "on_missed_round", "joiner_optimizer", "start_timeout")

POSITIONS = [
    Positions("strategies:CompressedDDPStrategy", 1, _REPLICA),
    Positions("strategies:DiLoCoStrategy", 6, _REPLICA, lambda values: isinstance(values[0], str)),
    Positions("strategies:DSOBAStrategy", 9, _REPLICA),
    Positions("strategies:ElasticDiLoCoStrategy", 5, (*_ELASTIC, "evaluate", "buffers", "timeout")),
    Positions("strategies:GossipStrategy", 6, (*_FIRST, "on_lost_peer", "patience", "rest", *_LAST)),
    Positions("strategies:LocalSGDStrategy", 1, _REPLICA),
    Positions("strategies:LoFiStrategy", 0, _REPLICA),
    Positions(
        "strategies:PipelineStrategy",
        12,
        ("outputs", "whole_at_end", "seed", "timeout", *_LAST, *_LIGHTNING),
        lambda values: values[0] in ("all", "last"),
    ),
    Positions(
        "strategies:ShardedStrategy",
        7,
        ("save_distributed_checkpoint", "timeout", "process_group_backend"),
        lambda values: isinstance(values[0], bool),
    ),
    Positions("strategies:SparkleStrategy", 12, _REPLICA),
    Positions("corrections:ExactDiffusion", 0, ("kappa",)),
    Positions("corrections:Extra", 0, ("kappa",)),
    Positions("corrections:QuasiGlobalMomentum", 1, ("nu",)),
    Positions(
        "plans:exact_diffusion", 1, ("kappa", "sync_every"), lambda values: len(values) > 1 or type(values[0]) is float
    ),
    Positions("plans:extra", 1, ("kappa",)),
    Positions("plans:qg_dsgdm", 2, ("nu",)),
]

OVERRIDES = [
    ("asynchronous.hub_rules:HubWhen", "delay", ("gathered", "alive", "phase"), ("gathered", "alive")),
    ("schedules:ByBytes", "length", ("lr", "step", "share"), ("share",)),
    ("schedules:QSR", "length", ("lr", "step", "share"), ("lr", "step")),
]
"""Class, method, its present parameters, and the fewer that it had. An override with the fewer is called with those."""

GAINED_ATTRIBUTES = [
    *(f"schedules:{name}" for name in ("After", "Bernoulli", "ByBytes", "Either", "Every", "QSR", "Until")),
    *(f"compress:{name}" for name in ("BlockTopK", "DCTTopK", "EF21", "LowRank", "Sign")),
    "asynchronous:Count",
    "asynchronous:OnArrival",
    "topology:Hierarchical",
    "topology:RandomGroups",
    "what:Gradients",
]
"""Components with attributes that earlier pickles lack; the constructor computes them."""
