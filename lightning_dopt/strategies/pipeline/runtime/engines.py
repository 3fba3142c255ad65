"""Choose the engine of a pipeline: the one of torch, or the runtime of this package."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import nullcontext
from datetime import timedelta
from typing import Literal

import torch
import torch.distributed as dist
from torch import nn

from lightning_dopt._utils.checks import check_choice
from lightning_dopt.comm import plain, relayed
from lightning_dopt.comm.host import on_host
from lightning_dopt.errors import RefusalError

from .links import Link
from .p2p import BOTH
from .pipeline import Pipeline, first_of
from .program import Program
from .runner import Context, Inputs, Loss
from .torch_engine import TorchPipeline
from .torch_schedules import TORCH_SCHEDULES, available

Engine = Literal["auto", "torch", "native"]


def make_pipeline(
    stages: Sequence[nn.Module],
    program: Program,
    loss: Loss,
    inputs: Inputs = first_of,
    activation_link: Link | None = None,
    gradient_link: Link | None = None,
    seed: int = 0,
    timeout: timedelta = timedelta(minutes=30),
    group: dist.ProcessGroup | None = None,
    context: Context = nullcontext,
    engine: Engine = "auto",
) -> Pipeline:
    """Create a :class:`Pipeline` or a :class:`TorchPipeline`; all arguments but ``engine`` are theirs.

    Args:
        stages: As for :class:`Pipeline`, like all following arguments.
        program: The schedule.
        loss: ``loss(output, part)``.
        inputs: ``inputs(part)``.
        activation_link: Compression of activations.
        gradient_link: Compression of the gradients of activations.
        seed: Seed of dropout and codecs.
        timeout: How long a rank waits for another one.
        group: The process group of this pipeline.
        context: Entered for every forward.
        engine: ``"torch"``, ``"native"`` (the runtime of this package), or ``"auto"``: torch if there are no links, torch has
            the schedule, and, for stages on GPUs, NCCL is available.

    Raises:
        ValueError: ``engine="torch"`` with links, with a schedule that torch does not have, or on GPUs without NCCL; otherwise
            as for the two classes.
    """
    check_choice("make_pipeline", "engine", engine, ("auto", "torch", "native"))
    links = {"activation_link": activation_link, "gradient_link": gradient_link}
    given = [f"{name}={link!r}" for name, link in links.items() if link is not None]
    if engine == "torch" and given:
        raise RefusalError(
            f"make_pipeline(engine='torch', {given[0]}): torch sends tensors uncompressed; use engine='native'"
        )
    known = program.name in TORCH_SCHEDULES and available(program.name)
    far = [p.device for stage in stages for p in stage.parameters() if not on_host(p)]
    served = not far or "nccl" in dist.get_backend(group)
    if engine == "torch" and not served:
        raise RefusalError(
            f"make_pipeline(engine='torch'): sends tensors from {far[0]}, which needs a group over '{BOTH}', not "
            f"{str(dist.get_backend(group))!r}; use engine='native'"
        )
    # The machines of a hosted run may differ, and so do the messages of torch's engine between its versions.
    if relayed.is_active() and len(set(plain.all_gather((str(torch.__version__), served), group))) > 1:
        if engine == "torch":
            raise RefusalError("make_pipeline(engine='torch'): the machines differ in torch; use engine='native'")
        engine = "native"
    if engine == "torch" or (engine == "auto" and known and served and not given):
        return TorchPipeline(stages, program, loss, inputs, seed, timeout, group, context)
    return Pipeline(stages, program, loss, inputs, activation_link, gradient_link, seed, timeout, group, context)
