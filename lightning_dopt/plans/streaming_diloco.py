"""Streaming DiLoCo: send the model in fragments at different steps, in 4 bits per element, while training continues."""

from __future__ import annotations

from lightning_dopt._utils.checks import check_float, check_int
from lightning_dopt._utils.hints import OrName
from lightning_dopt.compress import E3M0
from lightning_dopt.compress.base import Codec, Compressor
from lightning_dopt.compress.memory import Difference
from lightning_dopt.errors import RefusalError
from lightning_dopt.outer import SGD, Outer
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.plans._options import method_options
from lightning_dopt.sync.apply import Apply, Blocking, Delay, Lerp, Replace
from lightning_dopt.sync.schedules import Every
from lightning_dopt.sync.transport import Transport
from lightning_dopt.sync.what import Fragment, Pattern
from lightning_dopt.topology import Complete
from lightning_dopt.topology.base import Topology


@method_options
def streaming_diloco(
    sync_every: int = 100,
    fragments: int = 3,
    overlap: int = 5,
    alpha: float = 0.5,
    outer_lr: float = 0.4,
    outer_momentum: float = 0.9,
    pattern: Pattern = "strided",
    codec: OrName[Codec] | None = None,
    topology: OrName[Topology] | None = None,
    transport: Transport = "auto",
) -> Plan:
    """Streaming DiLoCo: DiLoCo that sends one fragment of the model at a time, in the background.

    Use it instead of :func:`diloco` to lower the peak bandwidth and to hide communication.

    Each fragment has its own anchor and outer optimizer, and is sent every ``sync_every`` steps. Fragment ``p`` is sent
    ``p sync_every / fragments`` steps after the first one. ``overlap`` steps after a send, Nesterov momentum moves the anchor along
    the mean change, and ``x <- alpha x + (1 - alpha) anchor``. Anchors are always equal on all ranks, live weights are not.

    With a sparse ``topology`` the weights of the fragments are mixed, as in :func:`diloco`. A lossy codec is then wrapped in
    ``Difference``, and the momentum must be lower.

    Args:
        sync_every: Optimizer steps between two sends of one fragment (H); 30 and 100 in the paper.
        fragments: Number of fragments. The paper puts three transformer blocks in each.
        overlap: Optimizer steps that a message may take (tau), below ``sync_every``; 0 waits for it. Up to 5 in the paper.
        alpha: Weight of the live weights in the merge, in [0, 1]; 0 replaces them by the anchor.
        outer_lr: Outer learning rate.
        outer_momentum: Outer momentum in [0, 1), Nesterov unless 0.
        pattern: How blocks of the model are assigned to fragments, see :class:`~lightning_dopt.Fragment`.
        codec: Compresses the messages; ``None`` means ``E3M0()``, 4-bit floats with a sign and a power of two. Without
            ``topology``, a biased compressor gets error feedback (``ErrorFeedback``), which needs one more copy of the
            parameters.
        topology: Communication graph; ``None`` means all ranks.
        transport: How messages are sent, see :class:`~lightning_dopt.Sync`. ``"two_phase"`` sends ``2 (n - 1) / n`` messages
            per rank instead of ``n - 1``, but compresses the mean a second time. Its second phase starts half-way through
            ``overlap``.

    Raises:
        ValueError: an option out of range.

    Source: Douillard et al., "Streaming DiLoCo with overlapping communication: Towards a Distributed Free Lunch",
    arXiv 2501.18512; ``alpha=0.5`` is the middle of the range in its ablations.
    """
    assert not isinstance(codec, str)
    assert not isinstance(topology, str)
    check_int("streaming_diloco", "sync_every", sync_every, 1)
    check_int("streaming_diloco", "overlap", overlap, 0)
    check_float("streaming_diloco", "alpha", alpha, 0.0, 1.0)
    if overlap >= sync_every:
        raise RefusalError(f"streaming_diloco(overlap={overlap}, sync_every={sync_every}): must be below sync_every")
    merge = Lerp(alpha) if alpha else Replace()
    return fragmented(
        "streaming_diloco",
        sync_every,
        fragments,
        pattern,
        outer_optimizer("streaming_diloco", outer_lr, outer_momentum),
        Delay(overlap, merge) if overlap else Blocking(merge=merge),
        codec if codec is not None else E3M0(),
        topology or Complete(),
        transport,
    )


def outer_optimizer(owner: str, lr: float, momentum: float) -> Outer:
    """Create the outer optimizer: SGD with Nesterov momentum, or plain SGD if ``momentum`` is 0."""
    check_float(owner, "outer_lr", lr, 0.0, open_low=True)
    check_float(owner, "outer_momentum", momentum, 0.0, 1.0, open_high=True)
    return SGD(lr, momentum, nesterov=momentum > 0)


def fragmented(
    owner: str,
    sync_every: int,
    count: int,
    pattern: Pattern,
    outer: Outer,
    apply: Apply,
    codec: Codec,
    topology: Topology,
    transport: Transport = "auto",
) -> Plan:
    """Create a plan with one sync per fragment, at evenly spaced steps; with one fragment, a single sync of all parameters.

    Raises:
        ValueError: more fragments than steps in a period, or no fragment.
    """
    check_int(owner, "sync_every", sync_every, 1)
    check_int(owner, "fragments", count, 1)
    if count > sync_every:
        raise RefusalError(f"{owner}(fragments={count}, sync_every={sync_every}): must be at most sync_every")
    complete = isinstance(topology, Complete)
    if not complete and isinstance(codec, Compressor) and not codec.exact:
        codec = Difference(codec)
    return Plan(
        [
            Sync(
                Every(sync_every, p * sync_every // count),
                Fragment(p, count, pattern) if count > 1 else "parameters",
                "delta" if complete else "value",
                codec,
                topology,
                outer=outer,
                apply=apply,
                transport=transport,
            )
            for p in range(count)
        ]
    )
