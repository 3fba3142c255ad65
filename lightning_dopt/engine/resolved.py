"""The choices that an engine has made for its plan: the transport of each message, and the class of each outer optimizer.

They are part of a plan's identity. Two phases compress twice, so the transport changes the result, and ``"auto"`` depends on the
link and on the version. A resumed run keeps the stored one.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

from lightning_dopt._earlier.defaults import say_continues
from lightning_dopt.comm.link import Link
from lightning_dopt.engine.channel import Channel
from lightning_dopt.engine.lane_runner import LaneRunner
from lightning_dopt.engine.phased import PhasedChannel
from lightning_dopt.engine.sites import SiteChannel
from lightning_dopt.engine.sync_runner import SyncRunner
from lightning_dopt.errors import RefusalError
from lightning_dopt.plan import Plan
from lightning_dopt.sync.transport import Transport, Way, busiest, choose, sums


def resolved(runners: Sequence[SyncRunner]) -> list[list[dict[str, Any]]]:
    """Return the entries of all lanes of all runners."""
    return [[_entry(lane) for lane in runner.lanes] for runner in runners]


def _entry(lane: LaneRunner) -> dict[str, Any]:
    outer = None if lane.optimizer is None else type(lane.optimizer).__name__
    return {"transports": [channel.transport for channel, _ in _channels(lane.channel)], "outer": outer}


def _channels(channel: Channel, prefix: str = "relay.") -> Iterator[tuple[Channel, str]]:
    """Iterate over a channel and those inside it, each with the prefix of its second phase's tensors in a checkpoint."""
    yield channel, prefix
    if isinstance(channel, SiteChannel):
        yield from _channels(channel.between, prefix)
    if isinstance(channel, PhasedChannel):
        for k, inner in enumerate(channel.channels):
            yield from _channels(inner, f"phase{k}.")


def restore(plan: Plan, runners: Sequence[SyncRunner], state: Mapping[str, Any], says: bool) -> None:
    """Give all channels the transports of a stored state; call it before their tensors are loaded.

    Args:
        plan: The plan of the runners; the state belongs to it.
        runners: The engine's runners.
        state: State of the engine, in the present format.
        says: Whether to tell the user if a new run would choose another transport.

    Raises:
        ValueError: the plan asks for another transport or outer optimizer than the stored run had.
    """
    stored = state["identity"]["plan"].get("arguments", {}).get("syncs", [])
    options = {id(sync): data["arguments"].get("transport") for sync, data in zip(plan, stored, strict=False)}
    changes: list[tuple[Channel, Way]] = []
    for k, (runner, saved) in enumerate(zip(runners, state["runners"], strict=True)):
        option: Transport = options.get(id(runner.sync)) or "auto"
        asked = runner.sync.transport
        # Some methods have come to name the transport that they left to "auto" in format 0.
        adapts = asked in ("auto", option) or (option == "auto" and state["defaults"] == 0)
        # A sync of optimizer states has no lanes before its first round, so the lengths may differ.
        for j, (lane, saved_lane) in enumerate(zip(runner.lanes, saved["lanes"], strict=False)):
            if state["resolved"] is not None:
                entry = state["resolved"][k][j]
            else:
                entry = _inferred_entry(lane, saved_lane["channel"], option, state["defaults"])
            changes += _transport_changes(runner.label, lane, entry, adapts)
    if changes and says:
        channel, transport = changes[-1]
        say_continues(f"the transport {transport!r} in sync '{channel.label}'", repr(channel.transport))
    # This comes last, so that a refusal leaves all channels as they were.
    for channel, transport in changes:
        channel._set_transport(transport, "as in the checkpoint")


def _transport_changes(
    label: str, lane: LaneRunner, stored: Mapping[str, Any], adapts: bool
) -> list[tuple[Channel, Way]]:
    """Return the channels of a lane that had another transport in the stored run, each with that transport."""
    outer = _entry(lane)["outer"]
    if stored["outer"] != outer:
        raise _refusal(label, "outer optimizer", stored["outer"], outer)
    changes = []
    for (channel, _), transport in zip(_channels(lane.channel), stored["transports"], strict=False):
        if transport == channel.transport or "neighbors" in (transport, channel.transport):
            continue
        if not adapts:
            raise _refusal(label, "transport", transport, channel.transport)
        changes.append((channel, transport))
    return changes


def _refusal(label: str, what: str, then: str, now: str) -> ValueError:
    return RefusalError(
        f"checkpoint was written by another plan: sync '{label}' had the {what} {then!r}, this run has {now!r}"
    )


def _inferred_entry(lane: LaneRunner, tensors: Collection[str], option: Transport, version: int) -> dict[str, Any]:
    """Return the entry of a lane for a checkpoint that has none."""
    transports = [_inferred(channel, prefix, tensors, option, version) for channel, prefix in _channels(lane.channel)]
    return _entry(lane) | {"transports": transports}


def _inferred(channel: Channel, prefix: str, tensors: Collection[str], option: Transport, version: int) -> Way:
    """Return the transport that a channel had in format 0 or 1, which did not store it."""
    if isinstance(channel, SiteChannel):
        channel = channel.between
    sync = channel.sync
    link = channel.world.link
    if option != "auto":
        return option
    if sums(sync.codec, sync.combine):
        return "all_reduce"
    if channel.two_phase.state:
        if any(name.startswith(prefix) for name in tensors):
            return "two_phase"
        return "all_gather"
    if version == 0 and not sync.combine.linear:
        return "all_gather"
    if version == 0 and link is not None:
        # In format 0, a message took one latency and not a round trip.
        link = Link(link.mbit, link.ms / 2)
    dense = channel.lane.numel * channel.lane.message_dtype.itemsize
    sent = busiest(channel.two_phase, channel.nbytes)
    transport, _ = choose("auto", sync.codec, sync.combine, channel.world.size, dense, sent, link)
    return transport
