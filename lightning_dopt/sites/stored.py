"""The door to :mod:`lightning_dopt.migrations.buckets`. Each function passes on what today's code has stored as it is."""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext
from importlib import import_module
from typing import TYPE_CHECKING, Any

from lightning_dopt._utils.identity import difference
from lightning_dopt.plan import Plan
from lightning_dopt_command.store.log import FORMAT, MODEL, Record

from .stored_plan import stored_plan

if TYPE_CHECKING:
    from .anchors import Anchor
    from .fragments import FlatFragment
    from .joining import RunEntry
    from .member import Member

Data = dict[str, Any]


def _migrations() -> Any:
    return import_module("lightning_dopt.migrations.buckets")


def _first_format(manifest: Mapping[str, Any]) -> int:
    return int(manifest.get("first_format", manifest.get("format", FORMAT)))


async def manifest_to_continue(entry: RunEntry, manifest: Data, plan: Plan) -> Data:
    """Return the manifest with which a site continues a run. From now on, earlier releases refuse that run."""
    if difference(manifest["plan"], plan, "") is not None:
        manifest = _with_present_options(manifest)
    if manifest["format"] == FORMAT:
        return manifest
    present: Data = await _migrations().upgrade(entry, manifest, plan)
    return present


def plan_to_replay(manifest: Mapping[str, Any]) -> Plan | None:
    """Return the plan of a run for an export; ``None`` if it cannot be created here."""
    if manifest["format"] < FORMAT:
        _migrations()  # defines the components that the package no longer has
    return stored_plan(manifest["plan"]) or stored_plan(_with_present_options(manifest)["plan"])


def _with_present_options(manifest: Mapping[str, Any]) -> Data:
    plan = import_module("lightning_dopt.migrations.plans").without_removed_options(manifest["plan"])
    return {**manifest, "plan": plan}


async def description(entry: RunEntry) -> Data | None:
    """Return the description of the run's model; ``None`` if the run has no model yet."""
    content = await entry.source.read_whole(MODEL)
    if content is None:
        return None
    model: Data = json.loads(content)
    if _first_format(entry.manifest) < FORMAT:
        model = _migrations().description(model, _first_format(entry.manifest))
    return model


def description_to_compare(url: str, model: Data, own: Mapping[str, Any]) -> Data:
    """Return the description of a run's model with all that the site's ``own`` says about untrained tensors.

    Raises:
        ValueError: the run has different frozen weights.
    """
    if "untrained" in own and "untrained" not in model:
        model = _migrations().with_untrained(url, model, own)
    return model


def constants(manifest: Mapping[str, Any], stored: Data) -> Data:
    """Return the constants of a run for an export."""
    if _first_format(manifest) < FORMAT:
        stored = _migrations().constants(stored)
    return stored


def site_state(saved: Data, owner: int) -> Data:
    """Return the state of a site in a checkpoint. ``owner`` is its number, if the state does not tell that."""
    if "digests" not in saved or "number" not in saved:
        saved = _migrations().site_state(saved, owner)
    return saved


def applying(
    member: Member, parent: Record, record: Record, anchors: Mapping[FlatFragment, Anchor]
) -> AbstractContextManager[None]:
    """Return the context in which the anchors take the outer step of a record.

    Raises:
        ValueError: a machine with an earlier release has closed a round of this site.
    """
    if not (parent.is_of_earlier_release or record.is_of_earlier_release):
        return nullcontext()
    context: AbstractContextManager[None] = _migrations().applying(member, record, anchors)
    return context
