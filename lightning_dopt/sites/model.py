"""The model of a run, from its newest snapshot and the rounds since, without the module that it trains."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Mapping
from functools import cache
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from lightning_dopt.errors import RefusalError
from lightning_dopt.plan import Sync

from . import pretrained, snapshots
from .anchors import Anchor
from .background import Background
from .client import Client, DamagedError
from .closer import Member
from .joining import Reminder
from .layout import Fragment, Layout
from .log import MODEL, RUN, Record, at, parse_record, steps_in
from .options import Options
from .places import is_hosted, locate, own_copy
from .pretrained import Lookup
from .results import Result
from .status import connect
from .stored_plan import stored_plan
from .stores import SCHEMES


def may_be_run(url: str) -> bool:
    """Return whether an address is that of a run rather than of a checkpoint; a bucket is not asked."""
    scheme, found, _ = url.partition("://")
    if found and scheme != "file":
        return scheme in (*SCHEMES, "dopt") and not url.rstrip("/").endswith((".ckpt", ".pt"))
    return is_hosted(url) or (Path(url.removeprefix("file://")).expanduser() / RUN).is_file()


def read_model(
    url: str, options: Mapping[str, Any] | None = None, start: Callable[[], nn.Module] | None = None
) -> dict[str, Any]:
    """Read the model of a run after its newest round. Nothing is written to the store.

    Args:
        url: Address of the run, its invitation, or the folder of one of its machines. A sealed one needs ``DOPT_SECRET``.
        options: See ``store_options`` of :class:`~lightning_dopt.SiteStrategy`.
        start: Creates the module as the run began with it, for pretrained weights that the store does not hold.

    Returns:
        ``state_dict``; ``about``, the module's description for ``dopt export``; ``step``; ``end``, the step at which the run
        will end, if it has not; and ``run_step``, which is larger than ``step`` if later rounds cannot be replayed, with the
        reason as ``problem``. If the run does not answer, a machine's folder gives its own copy, and ``away`` says why.

    Raises:
        ValueError: there is no run, or it has no model yet.
        OSError: the store cannot be reached, or no snapshot is whole.
    """

    async def read() -> dict[str, Any]:
        copy = own_copy(url)
        away = "" if copy is None else await _why_away(url, options)
        client, run = await (connect(str(copy)) if away else connect(url, options))
        try:
            return await model_in(client, run, start) | {"away": away}
        finally:
            await client.store.close()

    background = Background()  # notebooks have a running event loop already
    try:
        return background.run(read())
    finally:
        background.close()


async def _why_away(url: str, options: Mapping[str, Any] | None) -> str:
    """Ask the store of a run once, and return why it does not have the run; nothing if it does."""
    store = locate(url).open(options)
    try:
        if await store.get(MODEL) is None:
            return f"{store.url} has no model"
    except OSError as error:
        return str(error)
    finally:
        await store.close()
    return ""


async def model_in(
    client: Client, run: Mapping[str, Any], start: Callable[[], nn.Module] | None = None
) -> dict[str, Any]:
    """:func:`read_model` with a client and the manifest of the run that it has opened."""
    url = client.store.url
    client.establish(RUN)
    client.say = lambda line: print(line, file=sys.stderr)
    content, constants = await client.read_whole(MODEL), await snapshots.read_constants(client)
    if content is None or constants is None:
        raise RefusalError(f"{url}: no site has stored the model yet; let one start")
    model = json.loads(content)
    lookup = _lookup(constants.get("models", []), start)
    layout = _layout(run, model)
    fragments = _fragments(model) if layout is None else layout.fragments
    held = {f: Anchor(f, torch.zeros(f.numel, dtype=f.dtype, device="cpu")) for f in fragments}
    head = await _load_newest(client, model["start"], held, lookup)
    later = [step for step in steps_in(await client.names("rounds")) if step > head.step]
    problem = "its plan has components of your own; import them, and call export_checkpoint"
    if layout is not None:
        member = Member(client, Options("export"), -1, "", layout, model["start"])
        head, problem = await _replay(member, held, head, max(later, default=head.step))
    anchors = {name: t for f, anchor in held.items() for name, t in f.tensors(anchor.values).items()}
    state = dict(constants["rest"])
    for key, (name, reference, *kind) in constants.get("pretrained", {}).items():
        state[key] = _as_saved(pretrained.resolve(name, reference, [lookup]), *kind)
    state |= {key: _as_saved(anchors[name], *kind) for key, (name, *kind) in constants["aliases"].items()}
    return {
        "state_dict": state,
        "about": constants["about"],
        "step": head.reached,
        "end": None if head.last and not head.stopped else model["end"],
        "run_step": later[-1] if later and later[-1] > head.step else head.reached,
        "problem": problem,
    }


def _lookup(models: list[dict[str, Any]], start: Callable[[], nn.Module] | None) -> Lookup:
    if start is None:
        return pretrained.from_transformers(models, download=True)

    @cache
    def weights() -> Mapping[str, Tensor]:
        module = start()
        return dict(getattr(module, "pretrained_weights", module.state_dict)())

    return lambda name: weights().get(name)


def _layout(run: Mapping[str, Any], model: Mapping[str, Any]) -> Layout | None:
    """Return the layout of the run's sites; ``None`` if its plan cannot be created here."""
    plan = stored_plan(run["plan"])
    if plan is None:
        return None
    buffers = {name for about in model["fragments"] if about["buffers"] for name in about["names"]}
    shapes = [{n: s for n, s in model["shapes"].items() if (n in buffers) == kind} for kind in (False, True)]
    layout = Layout(plan, shapes[0], shapes[1], getattr(torch, model["dtype"])).as_in(model)
    return layout if all(layout.describe()[part] == model[part] for part in ("fragments", "pieces")) else None


def _fragments(model: Mapping[str, Any]) -> list[Fragment]:
    """Return fragments that can hold a snapshot, without the plan."""
    return [
        Fragment(
            Sync(what="buffers" if about["buffers"] else "parameters"),
            {name: model["shapes"][name] for name in about["names"]},
            getattr(torch, model["dtype"]),
            0,
            model.get("wide", False),
        )
        for about in model["fragments"]
    ]


async def _load_newest(client: Client, start: int, held: Mapping[Fragment, Anchor], lookup: Lookup) -> Record:
    problem = DamagedError(f"{client.store.url} has no snapshot yet")
    for step, site in await snapshots.complete(client, start):
        try:
            record = parse_record(await snapshots.needed(client, at("rounds", step)))
            await snapshots.load(client, step, site, held.values(), lookup)
            return record
        except DamagedError as error:
            problem = error
    raise problem


async def _replay(member: Member, held: Mapping[Fragment, Anchor], head: Record, last: int) -> tuple[Record, str]:
    """Apply the rounds up to a step. Return the last record that was applied, and why the next was not."""
    wait = Reminder(member.client.say, 10.0)
    while head.step < last:
        wait.remind(f"rounds to be replayed: step {head.step} of {last}")
        due = member.layout.round_after(head)
        try:
            record = parse_record(await snapshots.needed(member.client, at("rounds", due.step)))
            if record.parent != head.digest:
                return head, f"the round of step {record.step} builds on another history"
            result = Result(member, due, record, {}, reads_only=True)
            await result.collect()
        except DamagedError as error:
            return head, str(error)
        await result.apply(held)
        head = record
    return head, ""


def _as_saved(anchor: Tensor, shape: list[int], dtype_name: str) -> Tensor:
    """Give an anchor the type and shape that the module's tensor has."""
    dtype = getattr(torch, dtype_name.removeprefix("torch."))
    tensor = torch.view_as_complex(anchor.clone()) if dtype.is_complex else anchor
    return tensor.to(dtype).expand(shape)
