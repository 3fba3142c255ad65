"""Read the schedules of ``torch.distributed.pipelining`` as programs, from torch's own tables, before any process starts.

The tables are private to torch, and only this file uses them. It needs the schedule classes and ``pipeline_order``, which are
public names, and ``pipeline_order_with_comms`` where it exists.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

import torch

from lightning_dopt.errors import RefusalError

from .checker import in_order
from .program import COMPUTE, Action, Kind, Program

TORCH_SCHEDULES = {
    "gpipe": "ScheduleGPipe",
    "1f1b": "Schedule1F1B",
    "interleaved": "ScheduleInterleaved1F1B",
    "looped_bfs": "ScheduleLoopedBFS",
    "interleaved_zero_bubble": "ScheduleInterleavedZeroBubble",
    "zbv": "ScheduleZBVZeroBubble",
    "dualpipev": "ScheduleDualPipeV",
}
"""The class in ``torch.distributed.pipelining.schedules`` of each schedule that torch can run."""

OLDEST = (2, 14)
"""The oldest torch tested with this; torch 2.4 has only some of the schedules, and tables in another format."""

ONE_STAGE = ("gpipe", "1f1b")
"""Schedules with one stage per rank: torch implements them in code, without a table."""

_KINDS: dict[str, Kind] = {
    "F": "forward",
    "B": "backward",
    "I": "backward_input",
    "W": "backward_weight",
    "SEND_F": "send_activation",
    "RECV_F": "recv_activation",
    "SEND_B": "send_gradient",
    "RECV_B": "recv_gradient",
}


def available(name: str) -> bool:
    """Whether the installed torch runs a schedule of ``TORCH_SCHEDULES``."""
    from torch.distributed.pipelining import schedules

    return _version() >= OLDEST and hasattr(schedules, TORCH_SCHEDULES[name])


def torch_schedule(name: str) -> type[Any]:
    """Return torch's class of a schedule.

    Raises:
        ValueError: The installed torch does not have it, or is older than ``OLDEST``.
    """
    from torch.distributed.pipelining import schedules

    if not available(name):
        oldest = ".".join(map(str, OLDEST))
        raise RefusalError(
            f"schedule={name!r}: needs {TORCH_SCHEDULES[name]} of torch >= {oldest}, installed is {torch.__version__}"
        )
    return getattr(schedules, TORCH_SCHEDULES[name])


def _version() -> tuple[int, ...]:
    return tuple(int(part) for part in torch.__version__.split("+")[0].split(".")[:2])


def torch_program(name: str, ranks: int, microbatches: int, chunks: int = 2) -> Program:
    """Return torch's schedule as a program: its order of computations and sends, with receives right before their use.

    Args:
        name: One of ``TORCH_SCHEDULES`` with several stages per rank.
        ranks: Ranks of the pipeline.
        microbatches: Micro-batches per optimizer step.
        chunks: Stages per rank.

    Raises:
        ValueError: The installed torch does not have the schedule, or refuses these numbers.
    """
    table = _table(name, ranks, microbatches, chunks)
    orders = {rank: list(_actions(row)) for rank, row in table.items()}
    placement = [0] * (ranks * chunks)
    for rank, order in orders.items():
        for action in order:
            placement[action.stage] = rank
    computed = [[a for a in orders[r] if a.kind in COMPUTE] for r in range(ranks)]
    program = Program.of(name, [placement], microbatches, computed)
    if any(action.kind.startswith("send") for order in orders.values() for action in order):
        late = tuple(_with_late_receives(orders[r]) for r in range(ranks))
        program = Program(name, program.placement, microbatches, late)
        asked = Program(name, program.placement, microbatches, tuple(tuple(orders[r]) for r in range(ranks)))
        if not in_order(asked, together=True):
            raise RefusalError(
                f"schedule={name!r}: torch {torch.__version__} receives messages in another order than it sends them"
            )
    return program


def _table(name: str, ranks: int, microbatches: int, chunks: int) -> dict[int, list[Any]]:
    """Return the rows of torch's table, created with stubs instead of torch's stages, which need processes."""
    kind = torch_schedule(name)
    stages = [_StageStub(ranks * chunks, ranks) for _ in range(chunks)]
    try:
        made = kind(stages, microbatches)
    except (ValueError, AssertionError, RuntimeError) as error:
        reason = " ".join(str(error).split())
        raise RefusalError(
            f"schedule={name!r}: torch {torch.__version__} does not run it with {ranks} ranks, {microbatches} micro-batches and "
            f"{chunks} stages per rank: {reason}"
        ) from error
    return getattr(made, "pipeline_order_with_comms", None) or made.pipeline_order


class _StageStub:
    """A stub for torch's stage that has its attributes; all methods do nothing."""

    def __init__(self, stages: int, ranks: int) -> None:
        self.num_stages, self.group_size, self.group_rank = stages, ranks, 0
        self.stage_index, self.submod, self.has_backward = 0, None, True
        self.is_first = self.is_last = False

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        return lambda *args, **kwargs: None


def _actions(row: Iterable[Any]) -> Iterator[Action]:
    """Convert a row to actions. Overlapping pairs become two consecutive actions; entries of other kinds are skipped."""
    for entry in row:
        if entry is None:
            continue
        inner = getattr(entry, "sub_actions", None)
        if inner:
            yield from _actions(inner)
        elif entry.computation_type.value in _KINDS:
            yield Action(_KINDS[entry.computation_type.value], entry.stage_index, entry.microbatch_index)


def _with_late_receives(order: list[Action]) -> tuple[Action, ...]:
    """Move each receive to where torch waits for it: right before its use."""
    made: list[Action] = []
    for action in order:
        if action.kind.startswith("recv"):
            continue
        if action.kind != "backward_weight":
            need: Kind = "recv_activation" if action.kind == "forward" else "recv_gradient"
            wanted = Action(need, action.stage, action.microbatch)
            if wanted in order and not action.kind.startswith("send"):
                made.append(wanted)
        made.append(action)
    return tuple(made)
