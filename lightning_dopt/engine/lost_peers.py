"""Checks which plans can continue without a rank, for good (``on_lost_peer="continue"``) or for a while (``patience``)."""

from __future__ import annotations

from lightning_dopt.comm.links import Links
from lightning_dopt.compress.memory import as_compressor
from lightning_dopt.errors import RefusalError
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.topology import Complete
from lightning_dopt.topology.base import Topology


def check_links(plan: Plan, n: int, links: Links) -> None:
    """Check that every mean and sum that the plan relies on stays right without a link between two of ``n`` ranks.

    Raises:
        ValueError: the plan needs every link; one line with the reason and what to use instead.
    """
    if n == 1:
        return
    option = "on_lost_peer='continue'" if links.continues else f"patience={links.patience!r}"
    for correction in plan.corrections:
        if not (correction.tolerates_loss or (correction.tolerates_rest and not links.continues)):
            raise RefusalError(
                f"{option}: {correction!r} remembers what lost or resting peers sent; use no such correction, "
                "QuasiGlobalMomentum(), or on_lost_peer='end' without patience"
            )
    for sync in plan:
        _check_sync(sync, n, option, links)


def _check_sync(sync: Sync, n: int, option: str, links: Links) -> None:
    topology = sync.topology
    codec = sync.codec
    if sync.when.measured and links.continues:
        raise RefusalError(f"Sync(when={sync.when!r}): needs all ranks to decide, with {option} use Every(...)")
    is_plain_mean = topology.is_mean(n) and codec.exact and sync.signal == "value" and sync.combine.linear
    if sync.when.at_end and is_plain_mean:
        # That is one sum over the ranks that are left.
        return
    if topology == Complete() or sync.signal == "delta":
        raise RefusalError(
            f"Sync(topology={topology!r}, signal={sync.signal!r}): needs every rank, with {option} use a neighbor topology such "
            "as OnePeerHypercube(), Ring() or RandomPairs()"
        )
    check_symmetric(topology, n, option)
    compressor, _ = as_compressor(codec)
    if compressor.budgeted:
        raise RefusalError(
            f"Sync(codec={codec!r}): all ranks add up errors for its choices, with {option} use a fixed codec"
        )
    if not (sync.combine.linear and sync.combine.tolerates_loss):
        raise RefusalError(f"Sync(combine={sync.combine!r}): loses mass with a message, with {option} use Mixing()")
    if not codec.tolerates_loss:
        raise RefusalError(
            f"Sync(codec={codec!r}): remembers a sum over the neighbors, with {option} use Difference(...), "
            "DeepSqueeze(...) or MoniQua(...)"
        )


def check_symmetric(peers: Topology, n: int, option: str) -> None:
    """Check that both ends of a link can give up its weight together without moving the mean.

    Raises:
        ValueError: the topology is directed or its weights are not reversible.
    """
    if peers.directed or not peers.reversible(n):
        raise RefusalError(
            f"Sync(topology={peers!r}): a lost or resting link needs reversible weights, with {option} use a symmetric topology "
            "such as OnePeerHypercube(), Ring() or RandomPairs()"
        )
