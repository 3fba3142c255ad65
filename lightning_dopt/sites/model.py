"""The model of a run, from its newest snapshot and the rounds since, without the module that it trains."""

from __future__ import annotations

import json
import math
import sys
from collections.abc import Callable, Mapping
from contextlib import closing
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from lightning_dopt.errors import RefusalError
from lightning_dopt.plan import Sync
from lightning_dopt_command.store import kept
from lightning_dopt_command.store.client import Client, DamagedError
from lightning_dopt_command.store.log import MODEL, RUN, Record, at, parse_record, steps_in
from lightning_dopt_command.store.places import is_hosted, own_copy
from lightning_dopt_command.store.status import connect, why_away
from lightning_dopt_command.store.stores import SCHEMES

from . import added, pretrained, snapshots, states, stored
from .anchors import Anchor
from .background import EventLoopThread
from .fragments import FlatFragment
from .joining import WaitReminder
from .layout import Layout
from .live import tensors_of
from .member import Member
from .options import SiteOptions
from .pretrained import Lookup
from .results import Result


def may_be_run(url: str) -> bool:
    """Return whether an address is that of a run rather than of a checkpoint; a bucket is not asked."""
    scheme, found, _ = url.partition("://")
    if found and scheme != "file":
        return scheme in (*SCHEMES, "dopt") and not url.rstrip("/").endswith((".ckpt", ".pt"))
    return is_hosted(url) or (Path(url.removeprefix("file://")).expanduser() / RUN).is_file()


def read_model(
    url: str,
    options: Mapping[str, Any] | None = None,
    start: Callable[[], nn.Module] | None = None,
    *,
    step: int | None = None,
) -> dict[str, Any]:
    """Read the model of a run after its newest round. Nothing is written to the store.

    Args:
        url: Address of the run, its invitation, or the folder of one of its machines. A sealed one needs ``DOPT_SECRET``.
        options: See ``store_options`` of :class:`~lightning_dopt.SiteStrategy`.
        start: Creates the module as the run began with it, for pretrained weights that the store does not hold.
        step: Read the newest stored model up to this step instead. A host keeps some earlier ones.

    Returns:
        ``state_dict``; ``about``, the module's description for ``dopt export``; ``facts``, the ``shared_facts()`` that the run
        began with; ``step``; ``end``, the step at which the run will end, if it has not; and ``run_step``, which is larger than
        ``step`` if later rounds cannot be replayed, with the reason as ``problem``. If the run does not answer, a machine's
        folder gives its own copy, and ``away`` says why.

    Raises:
        ValueError: there is no run, or it has no model yet.
        OSError: the store cannot be reached, or no snapshot is whole.
    """

    async def read() -> dict[str, Any]:
        copy = own_copy(url)
        away = ""
        if copy is not None:
            away = await why_away(url, options)
        if away and step is not None:
            raise RefusalError(f"--step {step}: {away}, and only the host has earlier models; export from its --dir")
        if away:
            client, run = await connect(str(copy))
        else:
            client, run = await connect(url, options)
        async with client.store:
            return await model_in(client, run, start, step) | {"away": away}

    with closing(EventLoopThread()) as background:  # notebooks have a running event loop already
        return background.run(read())


async def model_in(
    client: Client, run: Mapping[str, Any], start: Callable[[], nn.Module] | None = None, step: int | None = None
) -> dict[str, Any]:
    """:func:`read_model` with a client and the manifest of the run that it has opened."""
    url = client.store.url
    client.establish(RUN)
    client.say = lambda line: print(line, file=sys.stderr)
    content = await client.read_whole(MODEL)
    constants = await snapshots.read_constants(client)
    if content is None or constants is None:
        raise RefusalError(f"{url}: no machine has stored the model yet; start training first")
    model = json.loads(content)
    constants = stored.constants(run, constants)
    lookup = _lookup(constants.get("models", []), start)
    layout = _layout(run, model)
    fragments = _fragments(model) if layout is None else layout.fragments
    anchors = {f: added.empty_anchor(f) for f in fragments}
    complete = await snapshots.complete(client, model["start"])
    if step is not None:
        chosen = await kept.model_at(client, step)
        complete = [(found, site) for found, site in complete if found == chosen.step]
    head = await _load_first_whole(client, complete, anchors, layout, lookup)
    newest = head.step
    if step is None:
        newest = max([newest, *steps_in(await client.names("rounds", after=f"{head.step:010}"))])
    problem = "its plan has custom components; import them, and call export_checkpoint"
    if layout is not None:
        options = SiteOptions("export")
        member = Member(client, options, number=-1, token="", layout=layout, start=model["start"], manifest=run)
        head, problem = await _replay(member, anchors, head, newest, lookup)
    trained = tensors_of(anchors)
    changed = (await states.newest(client, math.inf if step is None else head.step)).tensors
    assigned = changed.keys() & {name for fragment in anchors if fragment.buffers for name in fragment.names}
    trained |= {name: changed[name] for name in assigned} | states.unstepped_in(changed)
    result = await states.result_at(client, head.step)
    trained |= {name: values for name, values in result.items() if name in trained}
    changed |= result
    has_ended = head.last and not head.stopped
    return {
        "state_dict": _state_dict(trained, changed, constants, lookup),
        "about": constants["about"],
        "facts": model.get("facts", {}),
        "step": head.reached,
        "end": None if has_ended else head.last_step(model["end"]),
        "run_step": newest if newest > head.step else head.reached,
        "problem": problem,
    }


def _state_dict(
    trained: Mapping[str, Tensor], changed: Mapping[str, Tensor], constants: Mapping[str, Any], lookup: Lookup
) -> dict[str, Any]:
    """Put the module's state together from stored constants, pretrained weights, and those that are trained or changed."""
    state = dict(constants["rest"])
    newest = {**constants["first"], **changed, **trained}
    for key, (name, shape, dtype) in constants.get("untrained", {}).items():
        if name in newest:
            state[key] = _as_saved(newest[name], shape, dtype)
    # The module leaves these out of its checkpoints while they are frozen.
    for key, (name, shape, dtype) in constants.get("left_out", {}).items():
        if name in trained:
            state[key] = _as_saved(trained[name], shape, dtype)
    for key, (name, reference, shape, dtype) in constants.get("pretrained", {}).items():
        if key not in state:
            state[key] = _as_saved(pretrained.resolve(name, reference, [lookup]), shape, dtype)
    for key, (name, shape, dtype) in constants["aliases"].items():
        state[key] = _as_saved(trained[name], shape, dtype)
    return state


def _lookup(models: list[dict[str, Any]], start: Callable[[], nn.Module] | None) -> Lookup:
    if start is None:
        return pretrained.from_transformers(models, download=True)

    def weights() -> Mapping[str, Tensor]:
        module = start()
        return dict(getattr(module, "pretrained_weights", module.state_dict)())

    return pretrained.from_mapping(weights)


def _layout(run: Mapping[str, Any], model: Mapping[str, Any]) -> Layout | None:
    """Return the layout of the run's sites; ``None`` if its plan cannot be created here."""
    plan = stored.plan_to_replay(run)
    if plan is None:
        return None
    buffer_names = {name for about in model["fragments"] if about["buffers"] for name in about["names"]}
    parameters = {name: shape for name, shape in model["shapes"].items() if name not in buffer_names}
    buffers = {name: shape for name, shape in model["shapes"].items() if name in buffer_names}
    layout = Layout(plan, parameters, buffers, getattr(torch, model["dtype"])).as_in(model)
    described = layout.describe()
    if described["fragments"] != model["fragments"] or described["pieces"] != model["pieces"]:
        return None
    return layout


def _fragments(model: Mapping[str, Any]) -> list[FlatFragment]:
    """Return fragments that can hold a snapshot, without the plan."""
    return [
        FlatFragment(
            Sync(what="buffers" if about["buffers"] else "parameters"),
            {name: model["shapes"][name] for name in about["names"]},
            getattr(torch, model["dtype"]),
            0,
            model.get("wide", False),
        )
        for about in model["fragments"]
    ]


async def _load_first_whole(
    client: Client,
    complete: list[tuple[int, str]],
    anchors: dict[FlatFragment, Anchor],
    layout: Layout | None,
    lookup: Lookup,
) -> Record:
    problem = DamagedError(f"{client.store.url} has no snapshot yet")
    for step, site in complete:
        try:
            record = parse_record(await snapshots.needed(client, at("rounds", step)))
            async with snapshots.downloaded(client, at("snapshots", step, site)) as files:
                added.match_snapshot(layout, anchors, files)
                await snapshots.restore(anchors.values(), files, lookup)
            return record
        except DamagedError as error:
            problem = error
    raise problem


async def _replay(
    member: Member, anchors: dict[FlatFragment, Anchor], head: Record, last: int, lookup: Lookup
) -> tuple[Record, str]:
    """Apply the rounds up to a step. Return the last record that was applied, and why the next was not."""
    wait = WaitReminder(member.client.say, 10.0)
    while head.step < last:
        wait.remind(f"rounds to be replayed: step {head.step} of {last}")
        due = member.layout.round_after(head)
        try:
            record = parse_record(await snapshots.needed(member.client, at("rounds", due.step)))
            if record.parent != head.digest:
                return head, f"the round of step {record.step} builds on a different history"
            result = Result(member, due, record, {}, reads_only=True)
            await result.collect()
        except DamagedError as error:
            return head, str(error)
        with stored.applying(member, head, record, anchors):
            await result.apply(anchors)
        await result.add_fragments(anchors, lookup)
        head = record
    return head, ""


def _as_saved(anchor: Tensor, shape: list[int], dtype_name: str) -> Tensor:
    """Give an anchor the type and shape that the module's tensor has."""
    dtype = getattr(torch, dtype_name.removeprefix("torch."))
    if dtype.is_complex:
        anchor = torch.view_as_complex(anchor.clone())
    return anchor.to(dtype).expand(shape)
