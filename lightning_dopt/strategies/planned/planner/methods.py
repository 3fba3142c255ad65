"""The methods and options that are worth a forecast for a run, and the reasons against the others."""

from __future__ import annotations

import math
from collections.abc import Iterator

from .cost import Options, between_replicas, factor_bytes, settled_ladder, slow_link_rung
from .run import Workload

Call = tuple[str, Options]

ROUNDS = 4
"""Fewest rounds of a run; with fewer, the outer momentum overshoots."""
HEADROOM = 1.25
"""Streaming DiLoCo gets rounds that leave the link idle for a fifth of the time."""
GATHERED = 8
"""Most ranks for codecs with messages that are gathered: their bytes grow with the world size."""


def calls(run: Workload) -> tuple[list[Call], dict[str, str]]:
    """Return the calls to forecast, and the reason against each method that has none."""
    by_node: Options = {"within": run.within} if run.has_sites else {}
    senders = run.n // int(by_node.get("within", 1))
    found: list[Call] = [("ddp", {}), ("compressed_ddp", by_node)]
    dropped: dict[str, str] = {}
    if settled_ladder(run, run.n // senders).rung > 0:
        found.append(("adaptive_ddp", by_node))
    else:
        dropped["adaptive_ddp"] = "it would keep the eight bits of compressed_ddp"
    if factor_bytes(run) < run.count:
        found.append(("powersgd", by_node))
    else:
        dropped["powersgd"] = "the matrices are so narrow that their factors take more bytes than 8 bits"
    for method in ("terngrad", "drive"):
        if senders <= GATHERED:
            found.append((method, by_node))
        else:
            dropped[method] = f"every rank gets the messages of all others, too many with more than {GATHERED} ranks"
    sites: list[Options] = [{}, {"within": run.within}] if run.has_sites else [{}]
    rounds = {
        "diloco": [options for site in sites for options in _diloco(run, site)],
        "slow_link": [options for site in sites for options in _slow_link(run, site)],
        "streaming_diloco": [] if run.pretrained else [*_streaming(run, "e3m0"), *_streaming(run, "sign")],
    }
    for method, variants in rounds.items():
        found += [(method, options) for options in variants]
        if not variants:
            dropped[method] = f"{run.steps} steps are fewer than {ROUNDS} of its rounds"
    if run.pretrained:
        found.append(("lo_fi", {}))
        dropped["streaming_diloco"] = "slow_link is its form for fine-tuning"
    else:
        dropped["lo_fi"] = "only for fine-tuning, which pretrained=True or --pretrained declares"
    if run.within == 1 and run.n > 3:
        dropped["sites"] = "no node is known to have several ranks; within= or --within says so"
    dropped["gossip"] = "the loss of fast_gossip cannot be forecast yet; try it with dopt compare"
    return found, dropped


def _diloco(run: Workload, site: Options) -> Iterator[Options]:
    replicas = run.n // int(site.get("within", 1))
    for every in (12, 24, 48, 100, 200, 500):
        if every * ROUNDS <= run.steps:
            yield {"sync_every": every, **_outer(replicas, run.steps // every), "codec": "int8", **site}


def _slow_link(run: Workload, site: Options) -> Iterator[Options]:
    """The rung that ``slow_link`` would take by itself."""
    options = {**slow_link_rung(run, int(site.get("within", 1))).options, **site}
    if int(options["sync_every"]) * ROUNDS <= run.steps:
        yield options


def _streaming(run: Workload, codec: str) -> Iterator[Options]:
    """Rounds as short as the link allows, and 2, 4 and 8 times as long."""
    fragments = min(4, len(run.parameters))
    blocking: Options = {"sync_every": fragments, "fragments": fragments, "overlap": 0, "codec": codec}
    waiting = between_replicas("streaming_diloco", blocking, run).seconds_per_step - run.step_seconds
    needed = HEADROOM * fragments * waiting / run.step_seconds  # steps that the messages of a round travel
    overlap = max(1, 2 * math.ceil(needed / (2 * fragments)))  # two phases, each in half of it
    shortest = max(12, 4 * math.ceil(needed / 4))
    for every in (shortest * 2**k for k in range(4)):
        if every * ROUNDS <= run.steps and overlap < every:
            outer = _outer(run.n, run.steps // every)
            yield {"sync_every": every, "fragments": fragments, "overlap": overlap, **outer, "codec": codec}


def _outer(n: int, rounds: int) -> Options:
    """Outer learning rate and momentum; many rounds allow more momentum, more ranks a higher rate (arXiv 2503.09799)."""
    if rounds < 300:
        return {"outer_lr": 0.7, "outer_momentum": 0.5}
    if n <= 2:
        return {"outer_lr": 0.4, "outer_momentum": 0.9}
    return {"outer_lr": 0.6 if n <= 4 else 0.8, "outer_momentum": 0.9}
