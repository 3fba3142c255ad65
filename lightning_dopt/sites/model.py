"""The model of a run, read from its newest snapshot without the module that it trains."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from lightning_dopt.plan import Sync
from lightning_dopt.sites import snapshots
from lightning_dopt.sites.background import Background
from lightning_dopt.sites.client import Client, DamagedError
from lightning_dopt.sites.layout import Fragment
from lightning_dopt.sites.log import CONSTANTS, MODEL, RUN, SITE, at, read_record, steps_in
from lightning_dopt.sites.status import connect
from lightning_dopt.sites.stores import SCHEMES


def may_be_run(url: str) -> bool:
    """Return whether an address is that of a run rather than of a checkpoint; a bucket is not asked."""
    scheme, found, _ = url.partition("://")
    if found and scheme != "file":
        return scheme in SCHEMES and not url.rstrip("/").endswith((".ckpt", ".pt"))
    return (Path(url.removeprefix("file://")).expanduser() / RUN).is_file()


def read_model(url: str, options: Mapping[str, Any] | None = None) -> dict[str, Any]:
    """Read the model of a run.

    Args:
        url: Of the run. A sealed one needs ``DOPT_SECRET``.
        options: See ``store_options`` of :class:`~lightning_dopt.SiteStrategy`.

    Returns:
        ``state_dict``; ``about``, the module's description for ``dopt export``; ``step``; and ``run_step``, which is larger if
        rounds have closed since the newest snapshot.

    Raises:
        ValueError: there is no run, or it has no model yet.
        OSError: the store cannot be reached, or no snapshot is whole.
    """
    background = Background()  # notebooks have a running event loop already
    try:
        return background.run(_read(url, options))
    finally:
        background.close()


async def _read(url: str, options: Mapping[str, Any] | None) -> dict[str, Any]:
    client, _ = await connect(url, options)
    content = await client.read_whole(MODEL)
    writers = [name for name in await client.names(CONSTANTS) if SITE.fullmatch(name)]
    if content is None or not writers:
        raise ValueError(f"{url}: no site has stored the model yet; let one start or end")
    model = json.loads(content)
    (constants,) = await snapshots.read_blobs(client, f"{CONSTANTS}/{writers[0]}")
    step, states = await _newest(client, model["start"])
    anchors: dict[str, Tensor] = {}
    for about, state in zip(model["fragments"], states, strict=True):
        sync = Sync(what="buffers" if about["buffers"] else "parameters")
        shapes = {name: model["shapes"][name] for name in about["names"]}
        anchors |= Fragment(sync, shapes, state["anchor"].dtype, 0).tensors(state["anchor"])
    weights = {key: _as_saved(anchors[name], *kind) for key, (name, *kind) in constants["aliases"].items()}
    record = await read_record(client, step)
    head = await read_record(client, max(steps_in(await client.names("rounds")), default=step))
    assert record is not None
    state_dict = constants["rest"] | weights
    return {
        "state_dict": state_dict,
        "about": constants["about"],
        "step": record.reached,
        "run_step": (head or record).reached,
    }


async def _newest(client: Client, start: int) -> tuple[int, list[Any]]:
    problem = DamagedError(f"{client.store.url} has no snapshot yet")
    for step, site in await snapshots.complete(client, start):
        try:
            return step, await snapshots.read_blobs(client, at("snapshots", step, site))
        except DamagedError as error:
            problem = error
    raise problem


def _as_saved(anchor: Tensor, shape: list[int], dtype_name: str) -> Tensor:
    """Give an anchor the type and shape that the module's tensor has."""
    dtype = getattr(torch, dtype_name.removeprefix("torch."))
    tensor = torch.view_as_complex(anchor.clone()) if dtype.is_complex else anchor
    return tensor.to(dtype).expand(shape)
