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
        for j, (lane, tensors) in enumerate(zip(runner.lanes, saved["lanes"], strict=False)):  # as in SyncRunner
            now = _entry(lane)
            if state["resolved"] is not None:
                then = state["resolved"][k][j]
            else:
                inferred = [
                    _inferred(*pair, tensors["channel"], option, state["defaults"]) for pair in _channels(lane.channel)
                ]
                then = now | {"transports": inferred}
            if then["outer"] != now["outer"]:
                raise _refusal(runner.label, "outer optimizer", then["outer"], now["outer"])
            for (channel, _), transport in zip(_channels(lane.channel), then["transports"], strict=False):
                if transport == channel.transport or "neighbors" in (transport, channel.transport):
                    continue
                if not adapts:
                    raise _refusal(runner.label, "transport", transport, channel.transport)
                changes.append((channel, transport))
    if changes and says:
        channel, transport = changes[-1]
        say_continues(f"the transport {transport!r} in sync '{channel.label}'", repr(channel.transport))
    for channel, transport in changes:  # last, so that a refusal leaves all channels as they were
        channel._set_transport(transport, "as in the checkpoint")


def _refusal(label: str, what: str, then: str, now: str) -> ValueError:
    return RefusalError(
        f"checkpoint was written by another plan: sync '{label}' had the {what} {then!r}, this run has {now!r}"
    )


def _inferred(channel: Channel, prefix: str, tensors: Collection[str], option: Transport, version: int) -> Way:
    """Return the transport that a channel had in format 0 or 1, which did not store it."""
    if isinstance(channel, SiteChannel):
        channel = channel.between
    sync, link = channel.sync, channel.world.link
    if option != "auto":
        return option
    if sums(sync.codec, sync.combine):
        return "all_reduce"
    if channel.two_phase.state:
        return "two_phase" if any(name.startswith(prefix) for name in tensors) else "all_gather"
    if version == 0 and not sync.combine.linear:
        return "all_gather"
    if version == 0 and link is not None:
        link = Link(link.mbit, link.ms / 2)  # a message took one latency, not a round trip
    dense = channel.lane.numel * channel.lane.message_dtype.itemsize
    sent = busiest(channel.two_phase, channel.nbytes)
    return choose("auto", sync.codec, sync.combine, channel.world.size, dense, sent, link)[0]
