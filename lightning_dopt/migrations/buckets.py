"""Continue the buckets and hosted folders of earlier releases in place. :mod:`lightning_dopt.sites.stored` is the door.

| format | has brought |
|---|---|
| 1 | fixed rounds, and an outer step of SGD in ``slow_link`` |
| 2 | rounds that fit the link, and sites that train alone and return |
| 3 | calendars, the comparison of scripts, shared untrained tensors, and compact forms of large models |
| 4 | weights by data sets, a key for hashes, names without wrappers, and means of four bits |
| 5 | records with which several sites return |
| 6, 7 | the same objects, from sites with other inner steps and gains |
| 8 | one rule for all runs, and a mark in each record that earlier releases cannot read |

Senders apply all gains before a message leaves, and a record says how it is applied. So today's code replays every format, and
needs help only if the outer optimizer itself has changed. The flags of the layout in ``model.json`` fix the lengths of stored
objects, and so stay as they are.
"""

from __future__ import annotations

import json
import math
import os
from abc import ABC
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from copy import deepcopy
from typing import Any

from torch import Tensor
from torch.optim import Optimizer
from typing_extensions import override

from lightning_dopt._utils.identity import difference, identity
from lightning_dopt.errors import RefusalError
from lightning_dopt.outer import SGD, BoundedNesterov, Nesterov
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.sites.anchors import Anchor
from lightning_dopt.sites.fragments import FlatFragment
from lightning_dopt.sites.joining import RunEntry
from lightning_dopt.sites.member import Member
from lightning_dopt.sites.stored import Data
from lightning_dopt.sites.stored_plan import stored_plan
from lightning_dopt.strategies.machine.names import TensorNames
from lightning_dopt_command.store import log
from lightning_dopt_command.store.client import Checksum

_FIRST_OUTER = SGD(0.7, 0.5, nesterov=True)
"""The outer optimizer of ``slow_link`` in format 1."""
_RAMP = 16


class ScaledNesterov(Nesterov, ABC):
    """The part of a removed outer optimizer that replays its stored rounds. Stored plans name it by its class.

    The base ``ABC`` keeps it out of the components that users can choose by name.
    """

    def __init__(self, lr: float = 0.7, momentum: float = 0.7) -> None:
        super().__init__(lr, momentum)

    @override
    def begin_step(self, optimizer: Optimizer, replicas: int) -> None:
        momentum = 1.0 - (1.0 - self.momentum) / math.sqrt(min(max(replicas, 2), 8) / 2)
        for group in optimizer.param_groups:
            group["rounds"] = group.get("rounds", 0) + 1
            group["momentum"] = momentum * min(1.0, group["rounds"] / _RAMP)


# ---------------------------------------------------------------------- run.json


async def upgrade(entry: RunEntry, manifest: Data, plan: Plan) -> Data:
    """Return a manifest in the present format, and store it. That of a run with another plan or other options stays as it is.

    All sites derive the same manifest, so it does not matter which of them writes last.
    """
    options = entry.options
    present = {"key": "", **manifest, "first_format": manifest["format"]}
    del present["format"]
    with_outers = _with_present_outers(manifest, plan)
    is_same_call = difference(_with_rounds_of(with_outers, plan, manifest["format"]), plan, "") is None
    if not is_same_call or (manifest["shares"], manifest["closer"]) != (options.shares, options.closer):
        return present
    present |= {"plan": identity(plan), "plan_text": repr(plan)}
    line = "the run is of an earlier release, and continues by today's rules; update all its machines"
    if with_outers != manifest["plan"]:
        present["earlier_plan"] = manifest["plan"]
        line += "; its outer step has changed, so the outer momentum begins again"
    if manifest["format"] < 4 and await _has_wrappers(entry):
        present["plain_names"] = False
    # Without the store, the mark in this site's next record refuses earlier releases.
    if entry.copy is None:
        await _replace_manifest(entry, present)
    entry.client.warn(line)
    return present


def _with_present_outers(manifest: Data, plan: Plan) -> Any:
    """Return the stored plan with the outer steps that the call of ``slow_link`` has today."""
    stored = deepcopy(manifest["plan"])
    for saved, sync in zip(stored["arguments"]["syncs"], plan, strict=False):
        if isinstance(sync.outer, BoundedNesterov):
            _replace_outer(saved["arguments"], sync, manifest["format"])
    return stored


def _replace_outer(saved: Data, sync: Sync, version: int) -> None:
    outer = saved.get("outer")
    if isinstance(outer, dict) and outer.get("class") == ScaledNesterov.__name__:
        saved["outer"] = identity(sync.outer)
    elif version == 1 and difference(outer, _FIRST_OUTER, "") is None:
        saved["outer"] = identity(sync.outer)
        saved["isotropic"] = sync.isotropic
        saved["apply"]["arguments"]["merge"] = identity(sync.apply.merge)


def _with_rounds_of(stored: Any, plan: Plan, version: int) -> Any:
    """Return a stored plan with the ``fit_link`` of today's call. The run's rounds follow the layout in ``model.json``.

    No rounds fitted the link in format 1. Later those of ``slow_link(8)`` did, while 8 was the default.
    """
    if version > 1 and not stored["arguments"].get("fit_link"):
        return stored
    return stored | {"arguments": stored["arguments"] | {"fit_link": plan.fit_link}}


async def _has_wrappers(entry: RunEntry) -> bool:
    """Return whether the run's objects name tensors with their wrappers, such as that of ``torch.compile``."""
    model = json.loads(await entry.source.read_whole(log.MODEL) or b"{}")
    names = model.get("shapes", {}) | model.get("digests", {}) | model.get("untrained", {})
    return TensorNames(are_plain=True).of(names.items()).keys() != names.keys()


async def _replace_manifest(entry: RunEntry, manifest: Data) -> None:
    """Write ``run.json`` again. Its salt stays, since all other objects are sealed with it."""
    client = entry.client
    stored = await client.read_as_stored(log.RUN)
    salt = json.loads(Checksum().unwrap(log.RUN, stored or b"") or b"{}").get("salt")
    content = log.run_object(manifest, entry.options.secret, bytes.fromhex(salt) if salt else os.urandom(16))
    seal, client.envelope = client.envelope, Checksum()
    try:
        await client.write(log.RUN, content)
    finally:
        client.envelope = seal


# ---------------------------------------------------------------------- model.json and the constants


def description(model: Data, version: int) -> Data:
    """Return the description of a model with its facts, and with a script that today's can be compared with."""
    model = model | {"facts": model.get("facts", {})}
    if version < 4 and "script" in model:
        settings = model["script"]["settings"]
        # Texts are hashed today. Their stored form is cut short, so it gives no hash.
        for kind in ("hyperparameters", "data"):
            settings[kind] = {name: text for name, text in settings[kind].items() if not {"'", '"'} & set(text)}
    return model


def with_untrained(url: str, model: Data, own: Mapping[str, Any]) -> Data:
    """Let a run share the untrained tensors that change. Its store lacks their first values, so a site must bring them.

    Raises:
        ValueError: the site has different frozen weights.
    """
    if "digests" not in model:
        if model["frozen"] != own["frozen"]:
            raise RefusalError(
                f"{url}: the run has different frozen weights, which machines do not exchange; load the same ones, or use the "
                "same seed"
            )
        model = model | {"digests": own["digests"]}
    if model["digests"] != own["digests"]:  # the comparison of the models names them
        return model
    return model | {"untrained": own["untrained"]}


def constants(stored: Data) -> Data:
    """Name the untrained tensors among the constants, so that an export takes the values to which they have changed."""
    if "untrained" in stored:
        return stored
    tensors = {key: value for key, value in stored["rest"].items() if isinstance(value, Tensor)}
    return stored | {"untrained": {key: [key, list(value.shape), str(value.dtype)] for key, value in tensors.items()}}


# ---------------------------------------------------------------------- checkpoints and records


def site_state(saved: Data, owner: int) -> Data:
    """Return the state of a site with its number. Without digests, it knows its frozen weights only by one hash."""
    return {"number": owner, "digests": None} | saved


@contextmanager
def applying(member: Member, record: log.Record, anchors: Mapping[FlatFragment, Anchor]) -> Iterator[None]:
    """Apply a record of an earlier release with its outer optimizer. With the first of today's, another one begins.

    Raises:
        ValueError: a machine with an earlier release has closed a round of this site.
    """
    if record.is_of_earlier_release and any(offer.site == member.site for offer in record.offers):
        raise RefusalError(
            f"{member.client.store.url}: a machine with an earlier release of lightning_dopt still closes the rounds; "
            "stop that machine and update it"
        )
    earlier = stored_plan(member.manifest.get("earlier_plan"))
    if earlier is None:
        yield
    elif record.is_of_earlier_release:
        with _with_outers_of(earlier, member.layout.plan, anchors):
            yield
    else:
        for anchor in anchors.values():
            anchor.reset_optimizer()
        yield


@contextmanager
def _with_outers_of(earlier: Plan, present: Plan, anchors: Mapping[FlatFragment, Anchor]) -> Iterator[None]:
    outers = [(now.outer, then.outer) for now, then in zip(present, earlier, strict=True)]
    for anchor in anchors.values():
        anchor.outer = next((then for now, then in outers if now == anchor.outer), anchor.outer)
    try:
        yield
    finally:
        for fragment, anchor in anchors.items():
            anchor.outer = fragment.sync.outer
