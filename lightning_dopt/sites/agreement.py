"""Agree on the model of a run: propose this site's, or check it against the run's."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from lightning_dopt.errors import RefusalError

from . import joining, own_copy, stored
from .anchors import Anchor
from .features.base import SiteFeature
from .fragments import FlatFragment
from .joining import RunEntry
from .layout import Layout
from .live import Live
from .own_copy import Saved


class Agreed(NamedTuple):
    """The model of a run."""

    layout: Layout
    description: dict[str, Any]
    hosted: Saved | None
    """This machine's copy of a run that it had joined, if the new run begins from that."""


async def agree_on_model(
    entry: RunEntry, layout: Layout, about: dict[str, Any], features: Sequence[SiteFeature]
) -> Agreed:
    """Return the run's model, which is this site's if it is the first. ``about`` has further entries of its description.

    Raises:
        ValueError: the run has a different model.
    """
    fitted = layout.plan.fit_link and entry.options.store_decides
    layout = layout.with_options(fitted=fitted, rotates=layout.wants_rotation)
    hosted = await _copy_to_host(entry, layout.describe() | about)
    if hosted is not None:
        about = about | {"start": hosted.record.step}
        layout = layout.with_options(rotates=hosted.model.get("rotates", False))
    for feature in features:
        about = about | feature.describe(hosted)
    model = await joining.model_of_run(entry, layout.describe() | about)
    model = stored.description_to_compare(entry.client.store.url, model, about)
    # The flags of the run's layout fix the lengths of its stored objects.
    layout = layout.as_in(model)
    joining.check_model(entry.client, model, layout.describe() | about)
    return Agreed(layout, model, hosted)


async def first_anchors(live: Live, layout: Layout, hosted: Saved | None) -> dict[FlatFragment, Anchor]:
    """Return the anchors with which this site would begin the run.

    Raises:
        ValueError: the ``hosted`` copy is damaged.
    """
    anchors = await live.as_anchors(sends=True)
    if hosted is not None and not await hosted.load(anchors, layout):
        raise RefusalError("this machine's copy is damaged; host the run on another one, or use a different --dir")
    return anchors


async def _copy_to_host(entry: RunEntry, description: dict[str, Any]) -> Saved | None:
    """Return this machine's copy of a run that it had joined, if it now hosts one that has no model yet.

    Raises:
        ValueError: the copy is of a model with another ``description``.
    """
    if not entry.hosts or entry.options.folder is None:
        return None
    # A long run has very many records, but only a few snapshots.
    if await entry.client.names("snapshots") or await entry.client.names("rounds"):
        return None
    saved = await own_copy.newest(entry)
    if saved is None or saved.record.step <= description["start"]:
        return None
    # The run keeps its codec of one bit, and may get other means. Both change the lengths of its objects.
    if any(saved.model.get(name, False) != description[name] for name in ("rotates", "small_means")):
        description = description | {"pieces": saved.model["pieces"]}
    try:
        joining.check_model(saved.client, saved.model, description)
    except RefusalError as error:
        raise RefusalError(f"{str(error).partition(';')[0]}; to host a new run, use a different --dir") from None
    entry.client.say(
        f"now hosting the run that it had joined, from its own copy of step {saved.record.step}; "
        "for a new run, use a different --dir"
    )
    return saved
