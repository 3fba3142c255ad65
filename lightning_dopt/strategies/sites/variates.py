"""Give all devices of a machine the control variates that its leader computes."""

from __future__ import annotations

from collections.abc import Mapping

from lightning_dopt.engine.traits import ReplicaTraits
from lightning_dopt.engine.variates.replica import ControlVariates
from lightning_dopt.sites.site import Site
from lightning_dopt.strategies.sites.leader import Leader
from lightning_dopt.strategies.sites.tensors import is_sharded


def variates_of(traits: ReplicaTraits) -> ControlVariates | None:
    """Create the control variates of a rank, if it may need any."""
    has_shards = any(map(is_sharded, traits.inner.parameters.values()))
    return traits.control_variates("sharded weights" if has_shards else "")


def changed_variates(site: Site) -> dict[str, bool]:
    """Return the variates that have changed since the last call, each with whether it has values now."""
    if site.variates is None:
        return {}
    changed = {name: name in site.variates.variates.values for name in sorted(site.variates.changed)}
    site.variates.changed.clear()
    return changed


def share_variates(variates: ControlVariates, changed: Mapping[str, bool], leader: Leader) -> None:
    """Follow the leader's :func:`changed_variates`. Collective."""
    for name, has_values in changed.items():
        if has_values:
            variates.switch_on()
            leader.share(variates.variate(name))
        else:
            variates.clear([name])
